"""Go programs that tests run: releases of etcd, etcdctl, etcd's tests, and `gopeer`, which uses etcd's own client.

Each folder of `tests/etcd` is a Go module that pins one release. A program is built into `.etcd/` when it is first
needed, which takes half a minute; the modules come through Go's module proxy. `tests/etcd/kubernetes` pins a Kubernetes
API server, which takes minutes to build; only `nox -s kubernetes` needs it. `tests/etcd/h2spec` pins h2spec.
`tests/etcd/client-3.6.4` pins a Go client whose resolver is stricter about metadata than the newest one.

    python -m tests.support.golang 3.7 3.6      # builds these releases now
"""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import shell

ROOT = Path(__file__).resolve().parents[2]
MODULES = ROOT / "tests" / "etcd"
BUILT = ROOT / ".etcd"
PACKAGES = {
    "etcd": "go.etcd.io/etcd/server/v3",
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
    "benchmark": "go.etcd.io/etcd/v3/tools/benchmark",
    "gopeer": "./gopeer",
    "dialer": "./dialer",
    "common.test": "go.etcd.io/etcd/tests/v3/common",
    "e2e.test": "go.etcd.io/etcd/tests/v3/e2e",
    "kube-apiserver": "k8s.io/kubernetes/cmd/kube-apiserver",
    "h2spec": "github.com/summerwind/h2spec/cmd/h2spec",
}
NEWEST = "3.7"
OLD_CLIENT = "client-3.6.4"
NO_DEBUG_INFO = ("-gcflags=all=-dwarf=false", "-ldflags=-w")  # builds faster; stack traces do not need it

skip_unbuilt = False  # set by tests/conftest.py, so that pytest compiles only on request


class GoMissing(Exception):
    """The program cannot be built here. The message explains why."""


def program(name: str, release: str = NEWEST) -> Path:
    """Return the path of a program of `PACKAGES`, built if necessary.

    Raises:
        GoMissing: If Go is missing or too old, or the modules cannot be downloaded.
    """
    path, problem = _built(name, release)
    if problem:
        raise GoMissing(problem)
    return path


@functools.cache  # a failed build would fail again, possibly after a long time
def _built(name: str, release: str) -> tuple[Path, str]:
    """Build a program unless it is up to date. Return its path, and the reason if it cannot be built."""
    module = MODULES / release
    path = BUILT / release / name
    path.parent.mkdir(parents=True, exist_ok=True)

    import fcntl  # not on Windows, where no test builds etcd

    # Several test processes may need the same program. One builds it, and the others wait.
    with open(path.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_up_to_date(path, module):
            return path, ""

        if skip_unbuilt:
            import pytest  # only here, to keep it out of the processes that the benchmarks measure

            pytest.skip(f"{name} {release} is not built; pass --build-etcd to compile it")

        go = shutil.which("go")
        if go is None:
            return path, f"{name} {release} needs Go, which is not installed"

        part = path.with_suffix(".part")  # an interrupted build must not leave a partial binary
        if name.endswith(".test"):
            command = ["test", "-c", "-tags=e2e", "-vet=off"]
        else:
            command = ["build"]
        build = subprocess.run(
            [go, *command, *NO_DEBUG_INFO, "-o", part, PACKAGES[name]],
            cwd=module,
            env={**shell.download_environment(), "CGO_ENABLED": "0"},
            capture_output=True,
            text=True,
            check=False,
        )
        if build.returncode:
            return path, f"{name} {release} cannot be built: {build.stderr.strip()[-500:]}"

        os.utime(part)  # `_is_up_to_date` compares this time
        part.rename(path)
        return path, ""


def _is_up_to_date(binary: Path, module: Path) -> bool:
    if not binary.exists():
        return False
    return binary.stat().st_mtime > max(source.stat().st_mtime for source in module.rglob("*"))


def main() -> None:
    """Build the binaries that tests need for the given releases."""
    for release in sys.argv[1:]:
        names = ["etcd"]
        if release == NEWEST:
            names += ["etcdctl", "etcdutl", "gopeer"]

        try:
            for name in names:
                program(name, release)
            if release == NEWEST:
                program("dialer", OLD_CLIENT)
        except GoMissing as missing:
            sys.exit(str(missing))


if __name__ == "__main__":
    main()
