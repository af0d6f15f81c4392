"""Different names and values look different in Chromium, and each can be read in full."""

import random
import re
import unicodedata

import pytest
from playwright.sync_api import expect

from tests.e2e.console.pages import follow, loaded, mounted, section
from tests.e2e.console.support import HTML

pytestmark = [pytest.mark.process, pytest.mark.same_on_etcd]

PIECES = [
    *(b"a", b"b", b" ", b"  ", b"\n", b"\r", b"\t", b"\0", b"\1", b"\2", b"\x7f", b"\xff", b"\xc3", b"\\", b"\\x00"),
    *(b"x20", b"\\xff", b"&amp;", b"&", b"<b>", b"<!--", HTML.replace(b"/", b"")),
    *(text.encode() for text in ("\xe9", "e\u0301", "\xa0", "\u200b", "\u202e", "\ufe0f", "\ufffd")),
]


def similar_strings(seed: int) -> list[bytes]:
    """Return strings that differ only in one place, which may be far from their beginning."""
    generator = random.Random(seed)
    before = b"".join(generator.choices(PIECES, k=seed % 3)) + b"long" * 300 * (seed == 3)
    after = b"".join(generator.choices(PIECES, k=seed % 2))
    return [before + piece + after for piece in PIECES]


def look(text: str) -> str:
    """Reduce rendered text to what the eye can tell apart."""
    visible = (char for char in text.replace("\xa0", " ") if char == "\n" or (char.isprintable() and char != "\ufe0f"))
    lines = unicodedata.normalize("NFC", "".join(visible)).split("\n")
    return "\n".join(line.rstrip() for line in lines).strip("\n")


@pytest.mark.parametrize("seed", range(4))
def test_different_byte_strings_look_different_and_markup_stays_text(url, client, visit, seed):
    strings = similar_strings(seed)
    for number, string in enumerate(strings):
        client.put(b"names%d/%s" % (seed, string))
        client.put(f"/values{seed}/{number}", string)

    page = visit(url, "keys")
    for path, selector in (
        (f"keys?prefix=names{seed}/", ".tree a"),
        (f"tail?q=names{seed}/", "tbody a"),
        (f"tail?q=values{seed}/", "tbody td:nth-child(4)"),
        (f"config?name=/values{seed}/", "[aria-label=Fields] pre"),
    ):
        page.goto(url.partition("?")[0] + path)
        cells = page.locator(selector)
        expect(cells).to_have_count(len(strings))
        texts = cells.all_inner_texts()

        assert len({look(text) for text in texts} - {""}) == len(strings), path
        assert page.locator(f"{selector} *").count() == 0, path
        assert page.evaluate("window.hacked") is None
        assert seed == 3 or any("<img src=x" in text for text in texts)


def test_the_revisions_of_a_key_look_different(url, client, visit):
    values = [
        bytes(16),
        (1).to_bytes(8, "big"),
        (2).to_bytes(8, "big"),
        b"\nfirst",
        b"\n\nfirst",
        b'{"a":1}',
        b'{"a": 1}',
    ]
    for value in values:
        client.put("revised", value)

    texts = visit(url, "keys?key=revised").locator(".padded > pre").all_inner_texts()

    assert len({look(text) for text in texts} - {""}) == len(values)


def test_long_values_can_be_read_in_full(url, client, visit):
    values = ["x" * 1500 + "one", "x" * 1500 + "two", "x" * 30_000 + "three"]
    for value in values:
        client.put("long", value)

    page = visit(url, "keys?key=long")
    for position, value in enumerate(reversed(values)):
        page.get_by_role("link", name="Show in full").nth(position).click()
        expect(page.locator("pre").first).to_have_text(value)
        page.go_back()


@pytest.mark.parametrize("length", [2500, 17_000])
def test_long_keys_and_folders_can_be_opened(url, client, visit, length):
    keys = [f"long{length}/{'k' * length}{end}/key" for end in "ab"]
    for key in keys:
        client.put(key, f"value of {key[-5]}")

    tail = visit(url, f"tail?q=long{length}")
    expect(tail.locator("tbody a")).to_have_count(2)
    tail.locator("tbody a").first.click()

    tree = visit(url, f"keys?prefix=long{length}/")
    tree.locator(".tree a").last.click()
    tree.get_by_role("link", name="key", exact=True).click()

    for page in (tail, tree):
        expect(page.locator("pre")).to_have_text("value of b")
        page.get_by_role("link", name="Show the whole name").click()
        expect(page.locator("[aria-label=Value] h2")).to_have_text(keys[1])


def test_a_binary_key_can_be_followed_and_read_after_its_deletion(url, client, visit):
    page = visit(url, "keys?key=gone/%ff%fe")
    client.put(b"gone/\xff\xfe", "before")
    client.delete(b"gone/\xff\xfe")

    page.get_by_role("link", name="Revisions before its deletion").click()
    expect(page.locator("pre")).to_have_text("before")

    page.get_by_role("link", name="Follow changes").click()
    expect(page.locator("tbody a")).to_have_count(2)


def test_on_a_phone_the_selected_key_is_in_view(url, client, visit):
    for number in range(30):
        client.put(f"phone/{number:02}", "selected")
    page = visit(url, "keys?prefix=phone/", viewport={"width": 390, "height": 664})

    page.get_by_role("link", name="01", exact=True).click()

    expect(page.locator("pre")).to_be_in_viewport()


def test_a_lock_whose_name_is_not_utf8_has_its_own_page(client):
    for name, host in ((b"binary\xff", "first"), (b"binary\xff", "waiter"), (rb"binary\xff", "second")):
        lease = client.lease.grant(ttl=600).id
        client.put(
            b"%s/%x-1" % (name, lease), f'{{"host":"{host}","pid":1,"task":"main","client":"{host}"}}', lease=lease
        )

    with mounted(client) as browser:
        listed = loaded(browser, "locks")

        for shown, holder, other in ((r"binary\xff", "first", "second"), (r"binary\x5cxff", "second", "first")):
            page = follow(browser, listed, re.escape(shown))
            for title in ("Queue now", "Holders and waiters"):
                assert f"{holder} (pid 1)" in section(page, title)
                assert f"{other} (pid 1)" not in section(page, title)


def test_a_shared_lock_whose_name_is_not_utf8_is_listed_under_it(client):
    with client.rwlock(b"rw/\xff").read(), client.semaphore(b"places/\xff", 2), mounted(client) as browser:
        listed = loaded(browser, "locks")

    assert r">rw/\xff</a>" in listed
    assert r">places/\xff</a>" in listed


def test_a_page_says_if_its_name_may_have_lost_bytes(client):
    client.config(b"/lossy\xff/").update_stored({"field": "1"})
    with client.lock(b"lossy\xff"), mounted(client) as browser:
        config = follow(browser, loaded(browser, "configs"), "/lossy\ufffd/")
        lock = follow(browser, loaded(browser, "history?q=lossy&group=locks"), r"lossy\\x5cxff")

        assert "not valid UTF-8" in config
        assert "not valid UTF-8" in lock
        assert "This lock is free" not in lock
        assert "not valid UTF-8" in loaded(browser, r"lock?name=lossy\udcff")  # as the form of the time range sends it
        assert "not valid UTF-8" not in loaded(browser, "lock?name=lossy")
