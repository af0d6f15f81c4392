"""No file refers to a path on a particular machine, or to a host that is not known to exist."""

import re

from tests.style.sources import ROOT, report, text_files

MACHINE_PATHS = re.compile(r"(?<![\w./])/(?:home|root|Users|work|opt|mnt)/\w+")
URL_HOST = re.compile(r"https?://([\w.-]+\.[a-z]{2,})\b")
HOSTS = {"etcd.io", "github.com", "grpc.io", "protobuf.dev", "docs.python.org", "raft.github.io", "www.apache.org"}
RESERVED_HOSTS = re.compile(r"(^|\.)(example|example\.(com|org|net)|test|invalid|localhost|local|internal|svc)$")

# The project's URLs and its security contact are the owner's choice.
OWN_HOSTS = {
    host for name in ("pyproject.toml", "SECURITY.md") for host in URL_HOST.findall((ROOT / name).read_text("utf-8"))
}


def offences(text: str) -> list[str]:
    known = HOSTS | OWN_HOSTS
    hosts = [host for host in URL_HOST.findall(text) if host not in known and not RESERVED_HOSTS.search(host)]
    return [*MACHINE_PATHS.findall(text), *hosts]


def test_paths_and_hosts():
    report([f"{path}: {found}" for path in text_files() for found in offences((ROOT / path).read_text("utf-8"))])

    # The rule finds the first two of these four. They are split so that this file does not break the rule itself.
    assert len(offences("/" + "home/me https://" + "nowhere.xyz https://etcd.io http://a.example.com")) == 2
