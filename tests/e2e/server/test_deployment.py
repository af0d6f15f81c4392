"""Runs the commands, variables, health checks and probes defined in deploy/.

`host` imitates a container engine with Linux namespaces: `host.start(name, command, variables, mounts, user)` starts a
container, and `run` executes a command in it. `COMMAND`, `VARIABLES` and `USER` are read from the Dockerfile, and
`is_healthy` runs its health check. `Compose` and `StatefulSet` start the containers that compose.yaml and
kubernetes.yaml describe. `code_blocks(page, heading)` returns commands from docs/operations.

The example application, deploy/app.py, prints "leads and counts" while it is the elected leader.
"""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from copy import deepcopy
from functools import partial, reduce
from pathlib import Path
from typing import Any

import pytest
import yaml

from coord.server.config.environment import variable
from tests.e2e.support.containers import Container, Host
from tests.e2e.support.guides import code_blocks
from tests.e2e.support.revocation import request_version, revoke_a_certificate
from tests.support.servers import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow]

DEPLOY = ROOT / "deploy"
PATIENCE = 90
SERVING = "ready to serve client requests"


def instructions(name: str) -> list[str]:
    """The arguments of an instruction in the last stage of the Dockerfile."""
    stage = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    return re.findall(rf"^{name} (.*)", stage, re.M)


def assignments(lines: list[str]) -> dict[str, str]:
    """Parse lines of NAME=VALUE pairs."""
    return dict(word.split("=", 1) for line in lines for word in shlex.split(line))


COPIED = {target: str(ROOT / source) for source, target in (line.split()[-2:] for line in instructions("COPY"))}
ENTRYPOINT = [COPIED.get(word, str(word)) for word in json.loads(*instructions("ENTRYPOINT"))]
COMMAND = ENTRYPOINT + json.loads(*instructions("CMD"))
VARIABLES = {name: value for name, value in assignments(instructions("ENV")).items() if name != "PATH"}
DOCUMENTED = VARIABLES | assignments(re.findall(r" -e (\S+)", code_blocks("deployment.md", "Docker")[0]))
HEALTH_CHECK = json.loads(instructions("HEALTHCHECK")[0].partition(" CMD ")[2])
USER = int(instructions("USER")[0].partition(":")[0])


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with Host(tmp_path) as created:
        yield created


def is_healthy(container: Container) -> bool:
    return container.run(*HEALTH_CHECK).returncode == 0


def test_the_image_serves_as_documented_without_privileges(host: Host) -> None:
    """Runs the Dockerfile's default command as its ordinary user, with only the volume writable."""
    mounts = {path: host.volume("data") for path in instructions("VOLUME")}

    # The container itself: process 1, an ordinary user, no capabilities, and a read-only file system.
    script = "echo process $$; id -u; grep CapEff /proc/self/status; test ! -w / -a ! -w /tmp"
    shell = host.start("shell", ["sh", "-c", script], {}, mounts, USER)
    assert shell.wait_for_exit() == 0
    assert shell.text.split() == ["process", "1", str(USER), "CapEff:", "0" * 16]

    # Without the guide's variable, the server would be open to the network unasked.
    unasked = host.start("unasked", COMMAND, VARIABLES, mounts, USER)
    assert unasked.wait_for_exit(PATIENCE) == 1
    assert "ETCD_INSECURE=true" in unasked.text

    # The image's default command serves clients, but refuses a request from a web page.
    server = host.start("coord", COMMAND, DOCUMENTED, mounts, USER)
    server.wait_for(SERVING, PATIENCE)
    until(partial(is_healthy, server), "it is healthy", PATIENCE)
    assert server.run("coord", "put", "key", "value", "--command-timeout=60").stdout == "OK\n"

    page = server.run("curl", "-H", "Origin: http://page.example", f"http://{server.address}:2379/version")
    assert "Web pages may not" in page.stdout

    assert server.stop() == 0
    assert server.printed_at("closed etcd server")
    assert not is_healthy(server)


@pytest.mark.parametrize("source", ["flags", "variables"])
def test_a_setting_replaces_only_its_own_default_in_the_image(host: Host, source: str) -> None:
    """Two settings are overridden and take effect. The server must still listen on the container's address."""
    settings = {"data-dir": "/var/lib/coord/a", "advertise-client-urls": "http://coord:2379"}
    flags = []
    variables = {}
    if source == "flags":
        flags = [word for name, value in settings.items() for word in (f"--{name}", value)]
    else:
        variables = {variable(name): value for name, value in settings.items()}

    server = host.start("coord", COMMAND + flags, DOCUMENTED | variables, {"/var/lib/coord": host.volume("data")}, USER)

    until(partial(is_healthy, server), "it is healthy", PATIENCE)
    members = server.run("coord", "member", "list", "--endpoints=http://coord:2379", "--command-timeout=60")
    assert "http://coord:2379" in members.stdout
    assert [path.name for path in host.volume("data").iterdir()] == ["a"]


def test_the_image_advertises_the_port_that_it_listens_on_and_ignores_empty_variables(host: Host) -> None:
    """Only the port to listen on is changed, so the advertised URL has to follow it. ETCD_CORS is set but empty."""
    command = [*COMMAND, "--listen-client-urls", "http://0.0.0.0:4001"]
    server = host.start("coord", command, DOCUMENTED | {"ETCD_CORS": ""}, {"/var/lib/coord": host.volume("data")}, USER)
    until(partial(is_healthy, server), "it is healthy", PATIENCE)
    members = server.run("coord", "member", "list", "--endpoints=http://coord:4001", "--command-timeout=60")
    assert "http://127.0.0.1:4001" in members.stdout


def test_the_image_is_healthy_with_the_folders_of_cluster_init(host: Host) -> None:
    """Three containers use the folders that the guide's `coord cluster init` creates.

    These require TLS from clients, and the image's health check must pass nevertheless.
    """
    _, secure_steps, *_ = code_blocks("deployment.md", "Compose")
    init = secure_steps.splitlines()[0]

    (host.home / "deploy").mkdir()
    assert host.succeeds("env", f"--chdir={host.home}", *shlex.split(init), "--config-dir=/srv/coord")

    variables = VARIABLES | {"ETCD_CONFIG_FILE": "/srv/coord/server.yaml"}

    members = []
    for name in ("coord1", "coord2", "coord3"):
        mounts = {"/var/lib/coord": host.volume(name), "/srv/coord": host.home / "deploy/prod" / name}
        members.append(host.start(name, COMMAND, variables, mounts, USER))

    for member in members:
        until(partial(is_healthy, member), "it is healthy", PATIENCE)


def documented(page: str, heading: str) -> list[str]:
    """The commands in the first block under a heading in docs/operations."""
    return re.findall(r"^(?:\$ )?(coord .*?)(?: …)?$", code_blocks(page, heading)[0], re.M)


FILL = """
import coord
with coord.connect(timeout=60) as client:
    while True:
        client.put("key", bytes(100_000))
"""


def test_backups_and_recovery_from_a_full_quota_work_as_documented(host: Host) -> None:
    """A server with the guide's backup flags and a quota of 2 MB is filled until it refuses writes."""
    [command] = documented("backups.md", "Schedule backups")
    variables = DOCUMENTED | {"ETCD_QUOTA_BACKEND_BYTES": "2000000"}
    mounts = {"/var/lib/coord": host.volume("data")}
    server = host.start("coord", ENTRYPOINT + shlex.split(command)[1:], variables, mounts, USER)
    server.wait_for("saved a backup", PATIENCE)

    def run(command: str, status: int = 0) -> str:
        result = server.run("env", f"--chdir={host.home}", *shlex.split(command), "--command-timeout=60")
        assert result.returncode == status, result
        return result.stdout

    # Fill the quota, and recover from that.
    assert "SpaceExceeded" in server.run("python", "-c", FILL).stderr
    show, compact, *rest = documented("server.md", "Keep the database small")

    # The status command fails because of the alarm. Its revision replaces the example's in the guide's compaction.
    [revision] = re.findall(r"(\d+) +memberID", run(show, status=1))

    for command in (re.sub(r"\d+", revision, compact), *rest, "coord put key value"):
        run(command)

    # Both a manual and a scheduled backup are readable.
    save, inspect = documented("backups.md", "Save a snapshot")
    run(save)
    shown = run(inspect)

    # The snapshot includes the one write since the recovery.
    assert f" {int(revision) + 1} " in shown

    [scheduled] = host.volume("data").glob("backups/*.db")
    run(f"coord snapshot status {scheduled}")


class Compose:
    """Runs the services of compose.yaml."""

    def __init__(self, host: Host) -> None:
        self.services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
        self.host = host

    def start(self, name: str) -> Container:
        service = self.services[name]
        mounts = {
            target: DEPLOY / source if source.startswith(".") else self.host.volume(source)
            for source, target, *_ in (volume.split(":") for volume in service["volumes"])
        }

        files = [self.host.home / entry["path"] for entry in service.get("env_file", ())]
        variables = VARIABLES | assignments([file.read_text() for file in files if file.exists()])
        return self.host.start(
            name, service.get("entrypoint", COMMAND), variables | service["environment"], mounts, USER
        )

    def start_members(self) -> list[Container]:
        members = [self.start(name) for name in self.services["app"]["depends_on"]]
        for member in members:
            member.wait_for(SERVING, PATIENCE)
            until(partial(is_healthy, member), "it is healthy", PATIENCE)
        return members


def test_the_application_of_compose_survives_a_member_and_its_own_leader(host: Host) -> None:
    """Two copies of the application use three members. The second copy takes over when the first one stops."""
    compose = Compose(host)
    members = compose.start_members()
    first = compose.start("app")
    first.wait_for("leads and counts", PATIENCE)
    second = compose.start("app")

    # One member and the application's leader stop.
    assert members[0].stop() == 0
    assert first.stop() == 128 + signal.SIGTERM
    second.wait_for("leads and counts", PATIENCE)

    # Without a majority, the last member is unhealthy.
    members[1].kill()
    assert not is_healthy(members[2])


def test_the_application_of_compose_has_a_user_after_the_steps_for_the_console(host: Host) -> None:
    """The guide's steps for the console enable authentication, and write the application's credentials to app.env.

    Afterwards a client without credentials is refused, but the application still works.
    """
    compose = Compose(host)
    first, *_ = compose.start_members()

    # Run the steps directly in the first member, and turn the remaining docker commands into no-ops.
    steps = re.sub(r"docker compose exec (-T )?coord1 ", "", code_blocks("deployment.md", "Console")[0])
    script = f"cd {host.home}; export ETCDCTL_COMMAND_TIMEOUT=60; docker() {{ :; }}\n{steps}"
    first.run("sh", "-ec", script).check_returncode()

    assert "use COORD_USER and COORD_PASSWORD" in first.run("coord", "get", "a", "--command-timeout=60").stderr
    compose.start("app").wait_for("leads and counts", PATIENCE)


def test_compose_needs_the_data_directory_for_etcd_but_not_for_a_restore() -> None:
    """Docker creates the missing source of a mount, unless the mount has `create_host_path: false`."""
    services = yaml.safe_load((DEPLOY / "etcd/compose.yaml").read_text())["services"]

    def required(service: str) -> list[str]:
        mounts = [mount for mount in services[service]["volumes"] if isinstance(mount, dict)]
        return [mount["source"] for mount in mounts if mount["bind"]["create_host_path"] is False]

    assert required("etcd") == re.findall("^ExecStartPre=ls -d (.*)", (DEPLOY / "etcd/etcd.conf").read_text(), re.M)
    assert required("restore") == []
    assert services["restore"]["profiles"], "otherwise `up` would start it as a second etcd"


class StatefulSet:
    """Runs kubernetes.yaml as Kubernetes would."""

    def __init__(self, host: Host, namespace: str = "shop") -> None:
        documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
        self.specs = {(document["kind"], document["metadata"]["name"]): document["spec"] for document in documents}
        self.spec = self.specs["StatefulSet", "coord"]
        self.pod = self.spec["template"]["spec"]
        [self.container] = self.pod["containers"]
        self.host = host
        self.namespace = namespace

    def kustomize(self) -> None:
        """Apply the patch in kustomization.yaml."""

        def find(path: str) -> Any:
            return reduce(lambda node, key: node[int(key) if key.isdigit() else key], path.split("/")[2:], self.spec)

        [patch] = yaml.safe_load((DEPLOY / "kustomization.yaml").read_text())["patches"]
        for step in yaml.safe_load(patch["patch"]):
            parent, _, last = step["path"].rpartition("/")
            value = deepcopy(find(step["from"])) if step["op"] == "copy" else step["value"]
            if last == "-":
                find(parent).append(value)
            else:
                find(parent)[last] = value

    def start(self, number: int) -> Container:
        for spec in self.pod.get("initContainers", ()):
            init = self._start(f"coord-{number}", spec)
            assert init.wait_for_exit(PATIENCE) == 0, init.text
        return self._start(f"coord-{number}", self.container)

    def _start(self, name: str, container: dict[str, Any]) -> Container:
        def expand(text: str) -> str:
            text = text.replace("/members/", "/srv/")  # nothing can be mounted directly below the root here
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        variables: dict[str, str] = {}
        fields = {"metadata.name": name, "metadata.namespace": self.namespace}
        for entry in container["env"]:
            variables[entry["name"]] = expand(entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]])

        secrets = {
            volume["name"]: volume["secret"]["secretName"]
            for volume in self.pod.get("volumes", ())
            if "secret" in volume
        }
        mounts = {
            expand(mount["mountPath"]): self.host.volume(secrets.get(mount["name"], mount["name"] + name))
            for mount in container["volumeMounts"]
        }

        command = [expand(word) for word in container.get("command", ())] or COMMAND
        domain = f"{name}.{self.spec['serviceName']}.{self.namespace}.svc.cluster.local"
        return self.host.start(domain, command, VARIABLES | variables, mounts, self.pod["securityContext"]["runAsUser"])

    def passes(self, pod: Container, kind: str) -> bool:
        """Return whether the pod passes its "startup", "readiness" or "liveness" probe."""
        probe = self.container[f"{kind}Probe"]
        [port] = (
            entry["containerPort"] for entry in self.container["ports"] if entry["name"] == probe["httpGet"]["port"]
        )
        url = f"http://{pod.address}:{port}{probe['httpGet']['path']}"
        return self.host.succeeds("curl", "--silent", "--fail", "--max-time", str(probe["timeoutSeconds"]), url)

    def wait_until_ready(self, pod: Container) -> None:
        pod.wait_for(SERVING, PATIENCE)
        until(lambda: self.passes(pod, "startup") and self.passes(pod, "readiness"), "it is ready", PATIENCE)


def test_pods_are_alive_without_a_majority_and_return_with_new_addresses(host: Host) -> None:
    """Starts the three pods of kubernetes.yaml, ends two of them, and brings one back."""
    members = StatefulSet(host)

    # Pods must start together and find each other before they are ready, and evictions must leave a majority.
    headless = members.specs["Service", members.spec["serviceName"]]
    budget = members.specs["PodDisruptionBudget", "coord"]
    assert headless["clusterIP"] == "None"
    assert headless["publishNotReadyAddresses"] is True
    assert headless["selector"] == budget["selector"]["matchLabels"] == members.spec["template"]["metadata"]["labels"]
    assert budget["maxUnavailable"] < members.spec["replicas"] / 2
    assert members.spec["podManagementPolicy"] == "Parallel"
    assert members.spec["updateStrategy"]["type"] == "OnDelete"  # a rolling update would ignore the budget

    pods = [members.start(number) for number in range(members.spec["replicas"])]
    for pod in pods:
        members.wait_until_ready(pod)

    # A pod that is left alone is not ready, but must pass its liveness probe, or Kubernetes would restart it.
    assert pods[2].stop() == 0
    pods[1].kill()
    assert not members.passes(pods[0], "readiness")
    assert members.passes(pods[0], "liveness")

    # A new container gets a new address, as a new pod does.
    members.wait_until_ready(members.start(1))


def test_no_port_of_the_pods_is_open_to_every_source() -> None:
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    [policy] = [document for document in documents if document["kind"] == "NetworkPolicy"]

    assert all(rule.get("from") for rule in policy["spec"]["ingress"])


KUBECTL = """
kubectl() {  # stores each Secret and ConfigMap as a folder; as in a pod, a Secret's files are links
    case $2 in
        secret) rm -rf "$4"; mkdir "$4"; cp -r "${5#*=}" "$4/..data"; (cd "$4"; ln -s ..data/* .) ;;
        configmap) mkdir "$3"; cp "${4#*=}" "$3" ;;
    esac
}
"""


def test_the_secure_steps_for_kubernetes_end_with_a_running_application(host: Host) -> None:
    """Follows "A secure cluster" in the guide, with a shell function in place of kubectl."""
    prelude = f"cd {host.home}; export ETCDCTL_COMMAND_TIMEOUT=60{KUBECTL}"
    init, add_user, deploy, save, replace_secrets, *_ = code_blocks("deployment.md", "A secure cluster")

    (host.home / "deploy").symlink_to(DEPLOY)
    assert host.succeeds("sh", "-ec", prelude + init)

    # This creates the folder "leaked", with a revoked certificate for root.
    revoke_a_certificate(host.home / "prod")
    assert host.succeeds("sh", "-ec", prelude + replace_secrets)

    members = StatefulSet(host, namespace="default")
    members.kustomize()
    pods = [members.start(number) for number in range(3)]
    for pod in pods:
        members.wait_until_ready(pod)

    pods[0].run("sh", "-ec", prelude + add_user + deploy + save).check_returncode()  # where a forwarded port ends
    assert host.succeeds("sh", "-ec", prelude + replace_secrets)

    # Every member accepts root's certificate, and closes the connection for the revoked one (curl prints 000).
    for pod in pods:
        requests = (prelude + request_version("127.0.0.1", user) for user in ("prod/root", "leaked"))
        assert [pod.run("sh", "-ec", request).stdout for request in requests] == ["200", "000"]

    # Start the application as its manifest describes, with the Secret and the ConfigMap from the steps above.
    spec = yaml.safe_load((DEPLOY / "kubernetes-app.yaml").read_text())["spec"]["template"]["spec"]
    [app] = spec["containers"]
    [user, code] = spec["volumes"]
    sources = {user["name"]: user["secret"]["secretName"], code["name"]: code["configMap"]["name"]}
    mounts = {mount["mountPath"]: host.volume(sources[mount["name"]]) for mount in app["volumeMounts"]}
    variables = VARIABLES | {entry["name"]: entry["value"] for entry in app["env"]}
    host.start("shop", app["command"], variables, mounts, USER).wait_for("leads and counts", PATIENCE)


@pytest.mark.parametrize(
    ("unit", "instance"), [("coord", ""), ("coord-proxy@", "gateway"), ("coord-proxy@", "grpc-proxy")]
)
def test_a_unit_notifies_systemd_that_it_is_ready(host: Host, unit: str, instance: str) -> None:
    """Runs the unit's ExecStart with its variables. The test plays systemd by listening on NOTIFY_SOCKET."""
    text = (DEPLOY / f"systemd/{unit}.service").read_text()
    for placeholder, value in {"%i": instance, "%H": "machine", "$FLAGS": "", "/usr/local/coord/bin/": ""}.items():
        text = text.replace(placeholder, value)

    def values(name: str) -> list[str]:
        return re.findall(rf"^{name}=(.*)", text, re.M)

    mounts = {f"/var/lib/{name}": host.volume(name) for name in values("StateDirectory")}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(host.home / "notify"))
        systemd.settimeout(PATIENCE)
        variables = assignments(values("Environment")) | {"NOTIFY_SOCKET": systemd.getsockname()}
        service = host.start("machine", shlex.split(values("ExecStart")[0]), variables, mounts, USER)
        assert systemd.recv(100) == b"READY=1"
        assert service.stop() == 0
        assert systemd.recv(100) == b"STOPPING=1"


def test_the_units_use_only_specifiers_that_systemd_249_knows() -> None:
    """An unknown specifier, such as the %d of systemd 251, makes a unit invalid."""
    texts = [path.read_text() for path in DEPLOY.rglob("*.service")] + code_blocks("deployment.md", "Console")

    assert set(re.findall("%(.)", "".join(texts).replace("=%s", ""))) <= set("%Hi")


UNITS = (
    "systemd/coord.service systemd/coord-proxy@.service systemd/coord-console.service "
    "etcd/coord-backup.service etcd/coord-history@.service"
)
ETCD_UNITS = "etcd/coord.service etcd/coord-backup.timer"
LINTERS = {
    "dockerfile": "hadolint Dockerfile",
    "compose": "check-jsonschema --builtin-schema vendor.compose-spec compose.yaml etcd/compose.yaml",
    "kubernetes": "kubernetes-validate --strict kubernetes.yaml kubernetes-console.yaml kubernetes-app.yaml",
    "units": f"systemd-analyze verify --recursive-errors=no {UNITS}",
    "etcd-units": f"systemd-analyze verify --recursive-errors=no {ETCD_UNITS}",
    "hardening": f"systemd-analyze security --offline=yes --threshold=14 {UNITS}",
}


@pytest.mark.parametrize("subject", LINTERS)
def test_a_linter_accepts_the_files(subject: str, tmp_path: Path) -> None:
    """Each command in `LINTERS` must succeed on a copy of deploy/."""
    name, *arguments = LINTERS[subject].split()
    program = shutil.which(name, path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if program is None:
        pytest.skip(f"{name} is not installed")
    shutil.copytree(DEPLOY, tmp_path, dirs_exist_ok=True)

    # A drop-in has the same effect as lines at the end of its unit. etcd itself need not be installed.
    drop_in = (DEPLOY / "etcd/etcd.conf").read_text().replace("ExecStart=etcd ", "ExecStart=true ")
    (tmp_path / "etcd/coord.service").write_text((DEPLOY / "systemd/coord.service").read_text() + drop_in)

    for unit in tmp_path.glob("*/*.service"):  # systemd checks that the program exists
        unit.write_text(unit.read_text().replace("/usr/local/coord/bin", str(Path(sys.executable).parent)))
    subprocess.run([program, *arguments], cwd=tmp_path, check=True)


@pytest.mark.timeout(900)
def test_an_engine_builds_and_starts_the_compose_file() -> None:
    """With real Docker, the image is built and the example application becomes the leader."""
    if subprocess.run(["sh", "-c", "docker compose ls"], capture_output=True, check=False).returncode:
        pytest.skip("needs a container engine: `docker compose ls` fails")
    compose = ["docker", "compose", f"--project-name=coord-test-{os.getpid()}", f"--file={DEPLOY}/compose.yaml"]
    try:
        subprocess.run([*compose, "up", "--build", "--detach"], check=True)
        until(lambda: b"leads and counts" in subprocess.check_output([*compose, "logs", "app"]), "it counts", PATIENCE)
    finally:
        subprocess.run([*compose, "down", "--volumes", "--rmi=local"], check=True)
