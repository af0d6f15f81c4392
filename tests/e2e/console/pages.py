"""Loads and parses the console's pages without a real browser."""

import html
import re
from collections.abc import Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

import coord
from coord.console import Console
from tests.support.waiting import until


@contextmanager
def mounted(store: coord.Client, **options: Any) -> Iterator[TestClient]:
    """A browser that has presented the token to a console mounted at /ops."""
    console = Console(store.endpoints, **{"write": True, "show_values": True, **options})

    @asynccontextmanager
    async def lifespan(_):
        async with console:
            yield

    with TestClient(Starlette(routes=[Mount("/ops", console)], lifespan=lifespan), "http://localhost/ops/") as browser:
        assert console.token not in str(browser.get("", params={"token": console.token}).url)
        yield browser


def hidden_fields(page: str) -> dict[str, str]:
    """Return the names and values of the hidden inputs of a page's forms."""
    return {name: html.unescape(value) for name, value in re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', page)}


def loaded(browser, path: str) -> str:
    """Return the HTML of a page once its data has loaded."""

    def finished() -> str | None:
        response = browser.get(path)
        assert response.status_code == 200, (path, response.text[-1500:])
        is_loading = re.search("Loading…|Running checks…|Still scanning|Still searching", response.text)
        return None if is_loading else response.text

    return until(finished, f"{path} has loaded")


def wait_for_text(browser, path: str, text: str) -> str:
    """Return the HTML of a page once it contains a text."""
    return until(lambda: page if text in (page := loaded(browser, path)) else None, f"{path} shows {text}")


def confirm(browser, action: str, **fields: str):
    """Open the dialog of an action, fill in its fields, and return the response to its confirmation."""
    form = hidden_fields(loaded(browser, f"actions/{action}"))
    return browser.post(f"actions/{action}", data=form | fields)


def section(page: str, title: str) -> str:
    """Return the HTML of the section with this title."""
    return page.partition(f'aria-label="{title}"')[2].partition("</section>")[0]


def follow(browser, page: str, label: str) -> str:
    """Follow the first link with this label, and return the page that it leads to."""
    return loaded(browser, html.unescape(re.findall(f'href="/ops/([^"]*)"[^>]*>{label}<', page)[0]))
