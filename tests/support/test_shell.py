"""Which variables of the developer's shell reach the tests. `nox -s readme` runs all of them in such a shell."""

import os
from unittest import mock

from tests.support import shell


def test_only_downloads_use_the_proxy_and_nothing_uses_the_cluster() -> None:
    kept = {"PATH": "/bin", "COORD_SEED": "7", "COORD_FUZZ_CALLS": "9"}
    proxies = {"http_proxy": "http://proxy.test", "HTTPS_PROXY": "http://secure.test"}
    ignored = dict.fromkeys(["COORD_ENDPOINTS", "ETCDCTL_USER", "ETCD_NAME", "FORCE_COLOR", "COLUMNS"], "1")

    with mock.patch.object(os, "environ", kept | proxies | ignored):
        shell.ignore_settings()
        shell.ignore_settings()  # as in a worker of pytest
        for_tests = dict(os.environ)
        for_downloads = shell.download_environment()

    assert for_tests.items() >= kept.items()
    assert for_tests.keys().isdisjoint(proxies | ignored)
    assert for_downloads == for_tests | proxies
