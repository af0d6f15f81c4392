"""ServerConfig: etcd's messages for invalid settings, and the derived values.

`refusal(**settings)` validates a configuration that must be invalid, and returns the error's message. Where a test only
calls `validate`, it checks that nothing is raised. By default, the member is named "default" and advertises the peer
URL http://localhost:2380.
"""

from pathlib import Path

import pytest

from coord.server.config.errors import ConfigError
from coord.server.config.security import Security
from coord.server.config.server_config import ServerConfig
from coord.server.config.urls import Url, parse_url


def refusal(**settings: object) -> str:
    """Return the message with which these settings are refused."""
    with pytest.raises(ConfigError) as caught:
        ServerConfig(**settings).validate()
    return str(caught.value)


def test_the_defaults_are_valid_and_warn_of_nothing() -> None:
    config = ServerConfig()
    config.validate()
    assert config.warnings == []


def test_five_heartbeats_are_enough() -> None:
    """The election timeout must be at least five heartbeat intervals. Exactly five is valid."""
    ServerConfig(heartbeat_interval_ms=200, election_timeout_ms=1000).validate()


@pytest.mark.parametrize(
    ("field", "flag"), [("heartbeat_interval_ms", "heartbeat"), ("election_timeout_ms", "election")]
)
def test_timing_must_be_positive(field: str, flag: str) -> None:
    assert refusal(**{field: 0}).startswith(f"--{flag}-")


def test_a_host_name_cannot_be_listened_on() -> None:
    assert refusal(listen_client_urls=("http://example.com:2379",)) == (
        "expected IP in URL for binding (http://example.com:2379)"
    )


def test_localhost_can_be_listened_on() -> None:
    ServerConfig(listen_client_urls=("http://localhost:2379",)).validate()


def test_https_without_certificates_is_refused() -> None:
    assert "TLS key/cert (--cert-file, --key-file) must be provided" in refusal(
        listen_client_urls=("https://127.0.0.1:2379",)
    )
    assert refusal(listen_metrics_urls=("https://127.0.0.1:2381",)) == (
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    )


def test_a_long_socket_path_is_refused() -> None:
    assert "longer than 100 bytes" in refusal(listen_client_urls=("unix:///" + "x" * 101,))


def test_the_initial_cluster_may_end_with_a_comma() -> None:
    config = ServerConfig(name="n1", initial_cluster="n1=http://localhost:2380,")
    config.validate()
    assert config.members() == {"n1": ("http://localhost:2380",)}
    assert not config.names_other_members


def test_this_member_must_be_in_the_initial_cluster() -> None:
    assert refusal(name="n1", initial_cluster="n2=http://localhost:2380") == (
        'couldn\'t find local name "n1" in the initial cluster configuration'
    )


def test_the_initial_cluster_is_not_checked_if_there_is_a_data_directory(tmp_path: Path) -> None:
    """A member whose address was changed by ``etcdctl member update`` is restarted with its old flags."""
    log = tmp_path / "member" / "wal"
    log.mkdir(parents=True)
    (log / "0-1.wal").touch()
    ServerConfig(data_dir=str(tmp_path), initial_cluster="default=http://127.0.0.1:9").validate()


def test_the_initial_cluster_must_have_the_advertised_peer_urls() -> None:
    assert "missing from --initial-advertise-peer-urls=http://localhost:2380" in refusal(
        initial_cluster="default=http://127.0.0.1:9"
    )


def test_members_of_a_cluster_must_have_different_urls() -> None:
    cluster = "default=http://localhost:2380,b=http://localhost:2380"
    assert "duplicate URLs" in refusal(initial_cluster=cluster)


def test_peers_on_https_need_a_certificate() -> None:
    assert "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url" in refusal(
        listen_peer_urls=("https://127.0.0.1:2380",)
    )


def test_unused_certificates_cause_a_warning() -> None:
    """The client URL is plain HTTP by default, so the certificate is never used."""
    config = ServerConfig(client_security=Security(cert_file="c", key_file="k"))
    config.validate()
    assert "Ignored client key/cert files" in " ".join(config.warnings)


def test_a_certificate_without_key_is_refused() -> None:
    assert "must both be present" in refusal(peer_security=Security(cert_file="c"))


def test_joining_a_cluster_requires_its_members() -> None:
    """The state "existing" means joining a running cluster, but no --initial-cluster says where that is."""
    assert "requires the other members" in refusal(initial_cluster_state="existing")


def test_http2_has_32_bits_for_the_number_of_streams() -> None:
    assert "--max-concurrent-streams must fit into 32 bits" in refusal(max_concurrent_streams=1 << 32)


def test_a_huge_request_size_is_allowed_with_a_warning() -> None:
    config = ServerConfig(max_request_bytes=64 * 1024 * 1024)
    config.validate()
    assert "recommended" in config.warnings[0]


@pytest.mark.parametrize(("given", "bytes_"), [(0, 2 * 1024**3), (-1, 0), (5, 5)])
def test_quota_zero_is_the_default_and_negative_is_none(given: int, bytes_: int) -> None:
    assert ServerConfig(quota_backend_bytes=given).quota_bytes == bytes_


@pytest.mark.parametrize(("heartbeat", "election", "ttl"), [(100, 1000, 2), (100, 500, 1), (500, 5000, 8), (10, 50, 1)])
def test_the_shortest_lease_is_one_and_a_half_elections_rounded_up(heartbeat: int, election: int, ttl: int) -> None:
    """The heartbeat interval and the election timeout are in milliseconds, and the TTL is in seconds."""
    assert ServerConfig(heartbeat_interval_ms=heartbeat, election_timeout_ms=election).lease_ttl_min_s == ttl


def test_a_request_may_take_seven_seconds_by_default() -> None:
    """As in etcd, the timeout is five seconds plus two election timeouts, which are one second each by default."""
    assert ServerConfig().request_timeout_s == 7.0


def test_the_data_directory_follows_the_name() -> None:
    assert ServerConfig(name="a").directory == "a.etcd"
    assert ServerConfig(name="a", data_dir="/d").directory == "/d"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ftp://a:1", "URL scheme must be http, https, unix, or unixs: ftp://a:1"),
        ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
        ("http://localhost", 'URL address does not have the form "host:port": http://localhost'),
        ("http://localhost:x", 'URL address does not have the form "host:port": http://localhost:x'),
        ("http://localhost:99999", 'URL address does not have the form "host:port": http://localhost:99999'),
        ("http://localhost:1/x", "URL must not contain a path: http://localhost:1/x"),
        ("unix://", "URL has no socket path: unix://"),
    ],
)
def test_invalid_addresses(text: str, message: str) -> None:
    with pytest.raises(ValueError, match="URL") as caught:
        parse_url(text)
    assert str(caught.value) == message


def test_addresses_as_grpc_writes_them() -> None:
    assert parse_url("http://[::1]:2379").grpc_address == "[::1]:2379"
    assert parse_url("http://127.0.0.1:2379").grpc_address == "127.0.0.1:2379"
    assert parse_url("unix:///run/c.sock").grpc_address == "unix:/run/c.sock"


def test_addresses_print_as_they_were_given() -> None:
    for text in ("http://127.0.0.1:2379", "https://[::1]:1", "unix:///run/c.sock"):
        assert str(parse_url(text)) == text


def test_unix_urls() -> None:
    assert parse_url("unix:///x") == Url("unix", path="/x")
    assert parse_url("unixs:///x").secure
