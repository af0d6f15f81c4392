"""A file is refused if it would lose a part, or if it exceeds a limit."""

import pytest

from coord.errors import ConfigInvalid
from coord.recipes.config.reading import file_limits, yaml_loader


@pytest.fixture
def read(coord_client, tmp_path):
    """Return a function that gives the settings of a file with this extension and text."""

    def settings_of(suffix, text, encoding="utf-8"):
        file = tmp_path / f"app.{suffix}"
        file.write_text(text, encoding)
        with coord_client.config("/app/", file=file, report=False) as config:
            return config.current

    return settings_of


def multiplied(template):
    """Return a few lines of YAML in which each uses the one before it ten times."""
    lines = ["n0: &n0 {size: 1}"]
    for level in range(1, 10):
        aliases = ", ".join([f"*n{level - 1}"] * 10)
        lines.append(f"n{level}: &n{level} {template % aliases}")
    return "\n".join(lines)


OVERSIZED = {
    "bytes": ("yaml", "#" * 4_000_001, "larger than 4 MB"),
    "values": ("json", '{"a": [%s0]}' % ("0," * 100_000), "more than 100,000 values"),
    "aliases": ("yaml", multiplied("[%s]"), "more than 100,000 values"),
    "merge keys": ("yaml", multiplied("{<<: [%s]}"), "more than 100,000 values"),
    "a long alias": ("yaml", f"a: &a {'x' * 10_000}\nb: [{'*a,' * 2001}]", "20,000,000 characters"),
    "a long section name": ("toml", f"[{'x' * 10_000}]\n" + "".join(f"a{n}=1\n" for n in range(2001)), "characters"),
    "a circle": ("yaml", "db: &db\n  fallback: *db", r"contains itself \(line 2"),
    "deep JSON": ("json", "[" * 100_000, "more than 50 levels"),
    "deep YAML": ("yaml", "- " * 5000, "more than 50 levels"),
    "deep TOML": ("toml", "a . 'b'.\"c\"." * 100_000 + "z = 1", "more than 50 levels"),
    "dotted TOML": ("toml", "".join(f"[s{n}{'.a' * 40}]\n" for n in range(7501)), "more than 300,000 dots"),
    "one level too many": ("json", '{"a":' * 51 + "1" + "}" * 51, "more than 50 levels"),
}


@pytest.mark.parametrize("name", OVERSIZED)
def test_an_oversized_file_is_refused(read, name):
    suffix, text, limit = OVERSIZED[name]

    with pytest.raises(ConfigInvalid, match=limit):
        read(suffix, text)


def test_a_file_may_reach_the_limits(read, monkeypatch):
    assert "a" in read("toml", "a." * 49 + "a = 1")

    monkeypatch.setattr(file_limits, "MAX_VALUES", 6)
    monkeypatch.setattr(yaml_loader, "MAX_VALUES", 6)
    assert read("yaml", "a: &a [1, 2]\nb: *a") == {"a": [1, 2], "b": [1, 2]}
    with pytest.raises(ConfigInvalid, match="values"):
        read("yaml", "a: &a [1, 2]\nb: *a\nc: 1")


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("yaml", "db: {host: hunter2}\nlevel: info\ndb: {pool: 5}"),
        ("yaml", "shards:\n- {db: hunter2, 'db': other}"),
        ("json", '{"db": {"host": "hunter2"}, "db": {"pool": 5}}'),
    ],
)
def test_a_repeated_key_is_refused(read, suffix, text):
    with pytest.raises(ConfigInvalid, match="the key db is repeated") as caught:
        read(suffix, text)
    assert "hunter2" not in str(caught.value)


def test_a_repeated_merge_key_is_refused(read):
    """Recent versions of PyYAML drop the entries of the first."""
    with pytest.raises(ConfigInvalid, match="the key << is repeated"):
        read("yaml", "db: {<<: {host: primary}, <<: {pool: 5}}")


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("yaml", "db: {pool: 5}\ndb: {pool: 5}"),
        ("yaml", "db: {<<: [{pool: 1}, {pool: 2}], pool: 5}"),
        ("json", '{"db": {"pool": 5}, "db": {"pool": 5}}'),
        ("json", '{"db": {"//": "first", "pool": 5, "//": "second"}}'),
    ],
)
def test_a_repetition_that_loses_no_setting_is_accepted(read, suffix, text):
    assert read(suffix, text)["db"]["pool"] == 5


@pytest.mark.parametrize(("suffix", "text"), [("yaml", "a: é"), ("json", '{"a": "é"}'), ("toml", 'a = "é"')])
def test_a_byte_order_mark_is_not_content(read, suffix, text):
    assert read(suffix, text, "utf-8-sig") == {"a": "é"}
