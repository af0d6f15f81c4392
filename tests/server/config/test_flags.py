"""Command line, environment and configuration file, as etcd reads them.

`flags.split` returns the flags of a command line by name, and the remaining arguments. `flags.build` makes a
configuration from such flags, and `config_of` does both. `read` writes a configuration file and returns the flags that
it sets. `FLAGS` is the table of etcd's flags, each of which sets a field (`Support.SET`), is accepted without effect,
or is refused.
"""

from operator import attrgetter
from pathlib import Path

import pytest

from coord.server.__main__ import configure
from coord.server.config import flags
from coord.server.config.durations import parse_duration
from coord.server.config.environment import from_environment
from coord.server.config.errors import ConfigError
from coord.server.config.file import from_file
from coord.server.config.flag_table import FLAGS, Support
from coord.server.config.flags import FlagError
from coord.server.config.server_config import ServerConfig


def config_of(*argv: str) -> ServerConfig:
    """Return the configuration for this command line."""
    given, rest = flags.split(argv)
    assert rest == []
    return flags.build(given)


def test_one_dash_two_dashes_equals_sign_and_next_word_mean_the_same() -> None:
    for argv in (["--name=x"], ["-name=x"], ["--name", "x"], ["-name", "x"]):
        assert config_of(*argv).name == "x"


@pytest.mark.parametrize(
    ("argv", "value"),
    [
        (["--unsafe-no-fsync"], True),
        (["--unsafe-no-fsync=true"], True),
        (["--unsafe-no-fsync=false"], False),
        (["-unsafe-no-fsync=F"], False),
        ([], False),
    ],
)
def test_booleans_have_no_value_or_one_after_an_equals_sign(argv: list[str], value: bool) -> None:
    assert config_of(*argv).unsafe_no_fsync is value


def test_a_boolean_does_not_consume_the_next_argument() -> None:
    """As in Go, "false" is not the flag's value here. It remains as an ordinary argument."""
    _, rest = flags.split(["--unsafe-no-fsync", "false"])
    assert rest == ["false"]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--nonsense"], "flag provided but not defined: -nonsense"),
        (["--name"], "flag needs an argument: -name"),
        (["---name=x"], "bad flag syntax: ---name=x"),
        (["--=x"], "bad flag syntax: --=x"),
    ],
)
def test_invalid_flags(argv: list[str], message: str) -> None:
    with pytest.raises(FlagError) as caught:
        flags.split(argv)
    assert str(caught.value) == message


@pytest.mark.parametrize(
    "argv",
    [
        "--max-txn-ops=x",
        "--max-txn-ops=-1",
        "--unsafe-no-fsync=perhaps",
        "--watch-progress-notify-interval=10",
        "--initial-cluster-state=old",
        "--log-format=xml",
    ],
)
def test_invalid_values(argv: str) -> None:
    with pytest.raises(FlagError, match=r"^invalid value "):
        flags.split([argv])


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10m", 600), ("1h30m", 5400), ("100ms", 0.1), ("1.5s", 1.5),
        ("0", 0), ("0s", 0), ("-1s", -1), ("250us", 0.00025),
    ],
)  # fmt: skip
def test_durations_have_the_syntax_of_go(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "10", "m", "1x", "1m 2s", "1mm", "s1"])
def test_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="not a duration"):
        parse_duration(text)


def test_durations_reach_the_field_in_its_unit() -> None:
    config = config_of("--warning-apply-duration=2s", "--grpc-keepalive-interval=1h")
    assert config.warning_apply_ms == 2000
    assert config.grpc_keepalive_interval_s == 3600


def test_lists_are_split_at_commas() -> None:
    config = config_of(
        "--listen-client-urls=http://127.0.0.1:1, unix:///x", "--advertise-client-urls=http://127.0.0.1:1"
    )
    assert config.listen_client_urls == ("http://127.0.0.1:1", "unix:///x")


def test_the_experimental_prefix_of_older_releases_is_understood() -> None:
    assert config_of("--experimental-watch-progress-notify-interval=1s").watch_progress_interval_s == 1


def test_feature_gates_set_the_same_fields_as_flags() -> None:
    config = config_of("--feature-gates=LeaseCheckpoint=true,InitialCorruptCheck=true,StopGRPCServiceOnDefrag=true")
    assert config.lease_checkpoint is True
    assert config.initial_corrupt_check is True
    assert config.lease_checkpoint_persist is False
    assert not config_of("--feature-gates=LeaseCheckpoint=false").lease_checkpoint

    # Older releases have experimental flags instead.
    older = config_of("--experimental-enable-lease-checkpoint", "--experimental-corrupt-check-time=10m")
    assert older.lease_checkpoint is True
    assert older.corrupt_check_s == 600


def test_flags_that_kubernetes_distributions_pass_are_accepted() -> None:
    """The first flag takes effect. The second has none in this server, and only causes a warning."""
    config = config_of("--experimental-compact-hash-check-enabled", "--socket-reuse-port")
    assert config.compact_hash_check
    assert any("--socket-reuse-port" in warning for warning in config.warnings)


@pytest.mark.parametrize(
    ("gates", "message"),
    [
        ("Nonsense=true", "unrecognized feature gate: Nonsense"),
        ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
        ("LeaseCheckpoint=perhaps", 'invalid value of LeaseCheckpoint=perhaps: parsing "perhaps": invalid syntax'),
        (
            "LeaseCheckpointPersist=true",
            "enabling --enable-lease-checkpoint-persist requires --enable-lease-checkpoint",
        ),
    ],
)
def test_invalid_feature_gates(gates: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config_of(f"--feature-gates={gates}")
    assert str(caught.value) == message


def test_listening_without_advertising_is_refused() -> None:
    with pytest.raises(ConfigError) as caught:
        config_of("--listen-client-urls=http://127.0.0.1:1")
    assert str(caught.value) == "--advertise-client-urls is required when --listen-client-urls is set explicitly"


@pytest.mark.parametrize("name", [name for name, flag in FLAGS.items() if flag.support is Support.REFUSED])
def test_unsupported_features_are_refused_with_a_reason(name: str) -> None:
    with pytest.raises(ConfigError, match=rf"--{name}=true is not supported: \w+"):
        config_of(f"--{name}=true")


def test_a_flag_without_effect_causes_a_warning_unless_it_has_its_default() -> None:
    """Neither --enable-pprof nor --max-wals has an effect here, but 5 is the default of --max-wals."""
    warnings = config_of("--name=a", "--data-dir=a", "--enable-pprof", "--max-wals=5").warnings
    assert warnings == ["--enable-pprof is accepted for compatibility with etcd, and has no effect"]


def test_zero_means_the_default_where_etcd_accepts_it() -> None:
    zeros = ("--snapshot-count=0", "--auth-token-ttl=0", "--watch-progress-notify-interval=0s", "--auth-token=")
    assert config_of(*zeros, "--grpc-keepalive-timeout=0") == config_of()
    assert config_of("--warning-unary-request-duration=0") != config_of(), "this logs every call"


def test_clients_and_members_have_separate_certificates() -> None:
    config = config_of("--cert-file=a", "--key-file=b", "--peer-cert-file=c", "--peer-key-file=d")
    assert config.client_security.cert_file == "a"
    assert config.peer_security.key_file == "d"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--tls-min-version=TLS1.1"], 'unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)'),
        (
            ["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (["--cipher-suites=x"], 'unexpected TLS cipher suite "x"'),
        (
            ["--tls-min-version=TLS1.3", "--cipher-suites=TLS_AES_128_GCM_SHA256"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
    ],
)
def test_invalid_tls_limits(argv: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config_of(*argv)
    assert str(caught.value) == message


def test_an_unknown_token_type_has_etcds_text() -> None:
    with pytest.raises(ConfigError, match="auth: invalid auth options"):
        config_of("--auth-token=magic")


def test_every_flag_may_be_given_with_its_default() -> None:
    """All flags that have a default are given it at once. None is refused, not even one of an unsupported feature."""
    config_of(*(f"--{flag.name}={flag.default}" for flag in FLAGS.values() if flag.default))


def test_every_flag_that_sets_a_field_has_the_fields_default() -> None:
    """The defaults are written down twice: as text in the table of flags, and as values in `ServerConfig`."""
    plain = ServerConfig()
    for flag in FLAGS.values():
        if flag.support is Support.SET:
            # --enable-v2 has no fixed default. `scale` converts a duration from seconds to the unit of its field.
            value = None if flag.name == "enable-v2" else flags.read_value(flag, flag.default)
            in_field_unit = value * flag.scale if isinstance(value, float) else value
            assert in_field_unit == attrgetter(flag.field)(plain), flag.name


def test_arguments_after_the_flags_are_returned() -> None:
    _, rest = flags.split(["--name=x", "extra"])
    assert rest == ["extra"]

    _, rest = flags.split(["--", "--name=x"])
    assert rest == ["--name=x"]


def test_the_help_names_every_flag_once() -> None:
    """This covers the flags that set a field, not those that have no effect or are refused."""
    text = flags.usage()
    for flag in FLAGS.values():
        if flag.support is Support.SET:
            assert text.count(f"--{flag.name} ") == 1, flag.name


# --- environment


def test_environment_variables_may_have_the_experimental_prefix() -> None:
    name = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL"
    found, _ = from_environment({}, {name: "1s"})
    assert found == {"watch-progress-notify-interval": "1s"}


def test_an_unknown_variable_is_a_warning() -> None:
    """Only variables that begin with ETCD_ are meant for the server, so ETCDCTL_API causes no warning."""
    found, warnings = from_environment({}, {"ETCD_NONSENSE": "1", "ETCDCTL_API": "3"})
    assert found == {}
    assert warnings == ['unrecognized environment variable "ETCD_NONSENSE"']


# --- configuration file


def read(tmp_path: Path, text: str) -> dict[str, str]:
    """Return the flags that a configuration file with this text sets."""
    path = tmp_path / "etcd.yml"
    path.write_text(text)
    return from_file(str(path))


def test_a_file_uses_the_names_of_the_flags(tmp_path: Path) -> None:
    """A bare number for a duration means nanoseconds, as in etcd. The unknown key "nonsense" is ignored."""
    found = read(
        tmp_path,
        "name: x\nmax-txn-ops: 4\nunsafe-no-fsync: true\nlog-outputs: [stderr, /dev/null]\n"
        "listen-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\nadvertise-client-urls: http://127.0.0.1:1\n"
        "watch-progress-notify-interval: 1000000000\nnonsense: 3\n",
    )

    config = flags.build(found)
    assert config.name == "x"
    assert config.max_txn_ops == 4
    assert config.unsafe_no_fsync is True
    assert config.log_outputs == ("stderr", "/dev/null")
    assert config.listen_client_urls == ("http://127.0.0.1:1", "http://127.0.0.1:2")
    assert config.watch_progress_interval_s == 1


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "etcd.yml"
    path.write_text("name: x", encoding)
    assert from_file(str(path)) == {"name": "x"}


def test_a_file_may_have_a_whole_float_and_an_unquoted_off(tmp_path: Path) -> None:
    found = read(tmp_path, "quota-backend-bytes: 8.589934592e+09\nproxy: off\nenable-pprof: off\n")
    assert found == {"quota-backend-bytes": "8589934592", "proxy": "off", "enable-pprof": "false"}


def test_a_file_may_be_json(tmp_path: Path) -> None:
    assert read(tmp_path, '{"name": "x", "quota-backend-bytes": 7}') == {"name": "x", "quota-backend-bytes": "7"}


def test_certificates_in_a_file_are_read_like_flags(tmp_path: Path) -> None:
    found = read(tmp_path, "client-transport-security:\n  cert-file: /x\n  key-file: /y\n  auto-tls: false\n")
    assert found == {"cert-file": "/x", "key-file": "/y", "auto-tls": "false"}
    assert flags.build(found).client_security.cert_file == "/x"


def test_socket_options_in_a_file_are_read_like_flags(tmp_path: Path) -> None:
    assert read(tmp_path, "socket-options:\n  reuse-port: true\n") == {"socket-reuse-port": "true"}


def test_restrictions_of_clients_and_members_have_the_same_names_in_a_file(tmp_path: Path) -> None:
    """The key `allowed-cn` sets the flag for clients or the one for peers, depending on its section."""
    assert read(tmp_path, "client-transport-security:\n  allowed-cn: [a, b]\n") == {"client-cert-allowed-cn": "a,b"}
    assert read(tmp_path, "peer-transport-security:\n  allowed-cn: [m]\n") == {"peer-cert-allowed-cn": "m"}


@pytest.mark.parametrize("text", ["[1, 2]", "name: [", "just text"])
def test_a_file_must_contain_a_map(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="config-file"):
        read(tmp_path, text)


def test_an_empty_file_sets_nothing(tmp_path: Path) -> None:
    assert read(tmp_path, "") == {}


def test_a_binary_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "binary"
    path.write_bytes(b"\x7fELF\xd0")
    with pytest.raises(ConfigError, match="cannot read --config-file"):
        from_file(str(path))


def test_a_syntax_error_does_not_quote_a_password(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="line 1") as caught:
        read(tmp_path, "discovery-password: *hunter2")
    assert "hunter2" not in str(caught.value)


def test_a_missing_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read --config-file"):
        from_file(str(tmp_path / "none"))


def test_a_bad_value_in_a_file_is_a_start_failure(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="max-txn-ops"):
        flags.build(read(tmp_path, "max-txn-ops: many\n"))


def test_unknown_keys_in_a_file_are_warnings(tmp_path: Path) -> None:
    """A misspelled key, a section that is not a map, and an unknown key in a section are named.

    An empty value is fine.
    """
    path = tmp_path / "server.yaml"
    path.write_text("nmae: a\nwal-dir:\nsocket-options: 1\npeer-transport-security: {name: a, auto-tls: false}\n")

    warnings = configure([f"--config-file={path}"], {}).warnings

    # Each of these warnings has the key in double quotes.
    named = [warning.split('"')[1] for warning in warnings if "unrecognized" in warning]
    assert named == ["nmae", "socket-options", "peer-transport-security.name"]


@pytest.mark.parametrize(("port", "key"), [("client", "client-crl-file"), ("peer", "crl-file")])
def test_a_revocation_list_in_a_tls_section_is_refused(tmp_path: Path, port: str, key: str) -> None:
    """Other misplaced keys only cause a warning, but ignoring this one would admit revoked certificates."""
    with pytest.raises(ConfigError, match=f"set {port}-crl-file at the top level"):
        read(tmp_path, f"{port}-transport-security:\n  {key}: /x\n")


def test_a_backup_interval_below_a_second_needs_a_unit(tmp_path: Path) -> None:
    """In a file, a bare number means nanoseconds, so 3600 is not an hour but far below a second.

    Such continuous backups would rotate out all earlier ones. The error suggests a unit, as in "1h".
    """

    def interval(value: object) -> float:
        return flags.build(read(tmp_path, f"backup-interval: {value}")).backup_interval_s

    assert interval(10**9) == 1
    assert interval("500ms") == 0.5
    assert read(tmp_path, "backup-interval: 0") == {"backup-interval": "0ns"}
    for value in (3600, 10**9 - 1):
        with pytest.raises(ConfigError, match="backup-interval: 1h"):
            interval(value)


def test_require_auth_needs_client_certificates(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="requires --client-cert-auth"):
        flags.build(read(tmp_path, "require-auth: true\n"))


def test_a_quiet_watch_is_notified_well_within_five_minutes_of_history() -> None:
    """It resumes from its last notification, and an event suppresses the next one."""
    assert config_of().watch_progress_interval_s == ServerConfig().watch_progress_interval_s
    assert config_of().watch_progress_interval_s < 5 * 60 / 3


def test_one_warning_names_the_settings_that_a_file_overrides(tmp_path: Path) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("name: a")
    harmless = {"ETCD_CONFIG_FILE": str(path), "ETCD_CORS": "", "ETCD_VERSION": "3"}
    ignored = {"ETCD_BACKUP_KEEP": "24", "ETCD_EXPERIMENTAL_MAX_LEARNERS": "invalid", "ETCD_NAME": "c"}

    usual = configure([], harmless).warnings
    warnings = configure(["--name=b"], harmless | ignored).warnings

    assert not any("ignor" in warning for warning in usual)
    assert set(warnings) - set(usual) == {
        f"ignoring --name, {', '.join(ignored)}, because all settings come from {path}"
    }


@pytest.mark.parametrize(
    "flag",
    [
        "backup-dir=b",
        "backup-interval=2h",
        "backup-keep=3",
        "client-cert-allowed-cn=a",
        "join=127.0.0.1:1",
        "require-auth",
    ],
)
def test_a_flag_that_protects_data_must_agree_with_the_file(tmp_path: Path, flag: str) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("{backup-dir: a, backup-interval: 1h}")
    configure([f"--config-file={path}", "--backup-dir=a", "--backup-interval=60m"], {})

    with pytest.raises(ConfigError, match="has no effect with --config-file"):
        configure([f"--config-file={path}", f"--{flag}"], {})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("ETCD_BACKUP_DIR", "b"),
        ("ETCD_BACKUP_INTERVAL", "daily"),
        ("ETCD_EXPERIMENTAL_BACKUP_KEEP", "3"),
        ("ETCD_REQUIRE_AUTH", "true"),
    ],
)
def test_a_variable_that_protects_data_must_agree_with_the_file(tmp_path: Path, name: str, value: str) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("{backup-dir: a, backup-interval: 1h}")
    agreeing = {"ETCD_CONFIG_FILE": str(path), "ETCD_BACKUP_DIR": "a", "ETCD_BACKUP_INTERVAL": "60m", "ETCD_JOIN": ""}
    assert configure([], agreeing).backup_dir == "a"

    with pytest.raises(ConfigError, match=f"^{name} has no effect with --config-file"):
        configure([], agreeing | {name: value})


@pytest.mark.parametrize(
    "flag",
    [
        "backup-dir=",
        "backup-interval=1h",
        "backup-interval=60m",
        "backup-keep=24",
        "client-cert-allowed-cn=",
        "join=",
        "require-auth=false",
        "require-auth=False",
        "require-auth=0",
    ],
)
def test_a_flag_may_repeat_its_default_beside_a_file(tmp_path: Path, flag: str) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("name: a")
    name, _, _ = flag.partition("=")

    config = configure([f"--{flag}"], {"ETCD_CONFIG_FILE": str(path)})

    assert f"ignoring --{name}, because all settings come from {path}" in config.warnings


def test_an_empty_flag_leaves_the_protection_of_a_file_on(tmp_path: Path) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("backup-dir: a")

    assert configure([f"--config-file={path}", "--backup-dir="], {}).backup_dir == "a"


def test_only_a_default_may_differ_from_the_file(tmp_path: Path) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("{backup-dir: a, backup-keep: 48}")

    assert configure([f"--config-file={path}", "--backup-keep=24"], {}).backup_keep == 48
    with pytest.raises(ConfigError, match="--backup-keep has no effect"):
        configure([f"--config-file={path}", "--backup-keep=100"], {})
