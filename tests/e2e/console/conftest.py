"""The fixtures of the tests that use Chromium."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from playwright.sync_api import Browser, Page, expect

import coord
from tests.e2e.console.support import launch_browser, serve

expect.set_options(timeout=30_000)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    if not shutil.which("chromium") and os.environ.get("CI") != "true":
        pytest.skip("chromium is not installed")
    with launch_browser() as launched:
        yield launched


@pytest.fixture(scope="module")
def url(endpoint: str) -> Iterator[str]:
    with serve(endpoint) as printed:
        yield printed


@pytest.fixture
def client(endpoint: str) -> Iterator[coord.Client]:
    with coord.connect(endpoint) as connected:
        yield connected


@pytest.fixture
def quick_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a mounted console repeat its checks several times a second."""
    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.2)


@pytest.fixture
def visit(browser: Browser):
    """Opens a page in a new browser profile. Script errors and violations of the CSP fail the test.

    With `live=False`, it may be any page, such as the login form.
    """
    errors: list[str] = []

    def open_page(url: str, path: str, *, live: bool = True, **options) -> Page:
        page = stack.enter_context(browser.new_context(**options)).new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if "Content Sec" in message.text else None)
        root, _, token = url.partition("?")
        page.goto(f"{root}{path}{'&' if '?' in path else '?'}{token}")
        if live:
            expect(page.locator("#status")).to_have_text("Live")
        page.evaluate("window.notReloaded = true")
        return page

    with ExitStack() as stack:
        yield open_page
    assert not errors
