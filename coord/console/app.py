"""The ASGI application: routing, login, and the audit log."""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, Self

import jinja2
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.types import Receive, Scope, Send

from coord.console import charts
from coord.console.account import Account, Accounts
from coord.console.commands import connection_options
from coord.console.formatting import FILTERS, decode_params, encode_params
from coord.console.masking import MASK, Values, clip
from coord.console.page import Action, PageRequest, View, audit_log
from coord.console.pages import cluster, config, keys, locks, overview, queues, services
from coord.console.security import LOOPBACK_HOSTS, RESPONSE_HEADERS, BrowserSession, matches, refusal
from coord.errors import (
    AuthenticationFailed,
    ConfigConflict,
    CoordError,
    PermissionDenied,
    RequestError,
    RequestRefused,
    UsageError,
)
from coord.types import Tls

_SECTIONS: Final = (overview, services, locks, queues, config, keys, cluster)
VIEWS: Final[dict[str, View]] = {path: view for section in _SECTIONS for path, view in section.VIEWS.items()}
ACTIONS: Final[dict[str, Action]] = {
    f"actions/{name}": action
    for section in (services, locks, queues, config)
    for name, action in section.ACTIONS.items()
}

_HERE: Final = Path(__file__).parent
_STATIC: Final = {"console.css": "text/css", "console.js": "text/javascript", "icon.svg": "image/svg+xml"}
_MAX_BODY: Final = 16 * 2**20
_MIN_TOKEN_LENGTH: Final = 16


class Console:
    """The web console, as an ASGI application: ``app.mount("/coord", Console(token=...))``.

    It connects on first use. Sessions are kept in memory, so run it in a single process. A mounted application receives
    no lifespan events: use it as an async context manager in the parent's lifespan, or call `close`.

    Args:
        url: The endpoints, as for `coord.Client`.
        namespace: A prefix for all keys, as for `coord.Client`.
        tls: Certificates for https endpoints.
        write: Allow changes.
        show_values: Start each session with "Show values" turned on.
        token: The secret that a browser must present once, as ``?token=...``. Random by default.
        allowed_hosts: The host names, without ports, under which the console may be reached.

    Raises:
        UsageError: If the token is shorter than 16 characters.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        namespace: str | None = None,
        tls: Tls | None = None,
        write: bool = False,
        show_values: bool = False,
        token: str | None = None,
        allowed_hosts: Collection[str] = LOOPBACK_HOSTS,
    ) -> None:
        self.token = secrets.token_urlsafe(32) if token is None else token
        if len(self.token) < _MIN_TOKEN_LENGTH:
            raise UsageError(f"token must have at least {_MIN_TOKEN_LENGTH} characters")
        self._write = write
        self._show_values = show_values
        self._allowed_hosts = {host.lower() for host in allowed_hosts}
        self._accounts = Accounts(url=url, namespace=namespace, tls=tls, timeout=5)
        self._connection_options = connection_options(url, tls)
        self._sessions: dict[str, BrowserSession] = {}
        self._templates = _compile_templates()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End all sessions and close their clients."""
        self._sessions.clear()
        await self._accounts.retain(())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        if scope["type"] == "http":
            response = await self._respond(Request(scope, receive))
            response.headers.update(RESPONSE_HEADERS)
            await response(scope, receive, send)
        elif scope["type"] == "lifespan":
            await receive()
            await send({"type": "lifespan.startup.complete"})
            await receive()
            await self.close()
            await send({"type": "lifespan.shutdown.complete"})
        else:
            await send({"type": "websocket.close"})

    async def _respond(self, request: Request) -> Response:
        if reason := refusal(request.method, request.headers, self._allowed_hosts):
            return PlainTextResponse(reason, 403)
        path, params = _path(request), decode_params(request.scope["query_string"])
        if path in _STATIC:
            return Response((_HERE / "static" / path).read_bytes(), media_type=_STATIC[path])
        if matches(params.pop("token", ""), self.token):
            return await self._admit(request, f"{path}?{encode_params(params)}" if path in VIEWS else "")
        session = self._sessions.get(request.cookies.get(_cookie_name(request), ""))
        if session is None or session.expired:
            return self._render(request, "login.html", 401, needs_token=True)
        session.last_seen = time.monotonic()
        if request.method == "POST":
            form = await _read_form(request)
            if not matches(form.pop("csrf", ""), session.csrf):
                return PlainTextResponse("The CSRF token is missing or invalid. Reload the page.", 403)
            params = decode_params(form.pop("state", "")) | form
        try:
            return await self._route(request, session, path, params)
        except AuthenticationFailed as error:  # a wrong or changed password, or authentication was just enabled
            session.account = None
            await self._release_accounts()
            return self._render(request, "login.html", 401, error=error, csrf=session.csrf)
        except CoordError as error:
            return self._error(request, session, _status_of(error), error)

    async def _route(self, request: Request, session: BrowserSession, path: str, params: dict[str, str]) -> Response:
        if request.method == "POST" and path == "login":
            account = await self._accounts.log_in(params.get("user", ""), params.get("password", ""))
            self._sessions.pop(session.id, None)  # another user may have planted or seen the old cookie
            session = BrowserSession(account=account, show_values=self._show_values)
            self._sessions[session.id] = session
            return _redirect(request, session, "")
        if request.method == "POST" and path == "logout":
            session.account = None
            await self._release_accounts()
            return RedirectResponse(_base(request) + "/", 303)
        if session.account is None:
            session.account = await self._accounts.anonymous()
        if session.account is None:
            return self._render(request, "login.html", 401, csrf=session.csrf)
        if "x-refresh" in request.headers and (problem := session.account.problem):
            return PlainTextResponse(problem.encode("utf-8", "backslashreplace"), 503)
        values = Values(session.account.feed.schemas, session.show_values, session.revealed)
        page = PageRequest(session.account, params, _base(request), path, _peer(request), values)
        if request.method == "POST" and path == "values":
            _set_visibility(session, page)
            return _redirect(request, session, _own_page(page.text("next")))
        await session.account.ready()  # the schemas are known from here on
        if path in ACTIONS:
            return await self._act(request, session, page, ACTIONS[path])
        if path not in VIEWS:
            return self._error(request, session, 404, "There is no such page.")
        variables, counts = await asyncio.gather(VIEWS[path](page), overview.counts(session.account))
        return self._render(
            request, f"{path or 'overview'}.html", page=page, session=session, counts=counts, **variables
        )

    async def _admit(self, request: Request, target: str) -> Response:
        """Exchange the token for a cookie and remove it from the address bar."""
        session = self._sessions.get(request.cookies.get(_cookie_name(request), ""))
        if session is None or session.expired:
            session = BrowserSession(show_values=self._show_values)
            self._sessions[session.id] = session
        await self._release_accounts()
        return _redirect(request, session, target)

    async def _release_accounts(self) -> None:
        self._sessions = {name: session for name, session in self._sessions.items() if not session.expired}
        await self._accounts.retain([session.account for session in self._sessions.values()])

    async def _act(self, request: Request, session: BrowserSession, page: PageRequest, action: Action) -> Response:
        """Show the dialog of an action, or apply it once that dialog has been confirmed."""
        if not self._write:
            return self._error(request, session, 403, "The console is read-only. Start it with --write.")
        if request.method != "POST" or "confirmed" not in page.params or action.apply is None:
            params = {name: value for name, value in page.params.items() if name != "confirmed"}
            prompt = await action.prompt(replace(page, params=params))
            state = encode_params({**params, **prompt.state})
            command = prompt.command and prompt.command.format(self._global_options(page.account))
            return self._render(
                request, "prompt.html", page=page, session=session, prompt=prompt, state=state, command=command
            )
        try:
            message = await action.apply(page)
        except CoordError as error:
            audit_log.warning("%s from %s: %s failed: %r", page.author, page.peer, page.path, clip(error, 500))
            raise
        audit_log.info("%s from %s: %s", page.author, page.peer, json.dumps(message, ensure_ascii=False))
        page.account.ticks += 1  # expires cached results
        return PlainTextResponse(message.encode("utf-8", "backslashreplace"))

    def _global_options(self, account: Account) -> list[str]:
        """Return the options that make a `coord` command act on the same data, as the same user."""
        values = {"namespace": account.client.namespace.decode("utf-8", "surrogateescape"), "user": account.user}
        return self._connection_options + [f"--{name}={value}" for name, value in values.items() if value]

    def _error(self, request: Request, session: BrowserSession, status: int, error: object) -> Response:
        template = "prompt.html" if _path(request) in ACTIONS else "error.html"
        return self._render(request, template, status, session=session, error=error, status_code=status)

    def _render(self, request: Request, template: str, status: int = 200, /, **variables: Any) -> Response:
        html = self._templates[template].render(
            base=_base(request), path=_path(request), write=self._write, **variables
        )
        return HTMLResponse(html.encode("utf-8", "backslashreplace"), status)


@cache
def _compile_templates() -> dict[str, jinja2.Template]:
    """Compile all templates in advance, so that the first visit of a page does not wait for it."""
    loader = jinja2.FileSystemLoader(_HERE / "templates")
    environment = jinja2.Environment(
        loader=loader, autoescape=True, trim_blocks=True, lstrip_blocks=True, auto_reload=False
    )
    environment.filters.update(FILTERS)
    environment.globals.update(MASK=MASK, charts=charts)
    return {name: environment.get_template(name) for name in environment.list_templates()}


def _set_visibility(session: BrowserSession, page: PageRequest) -> None:
    """Switch "Show values", or reveal or hide the secret in one key."""
    show = page.text("show") == "1"
    if key := page.raw("key"):
        session.revealed = session.revealed | {key} if show else session.revealed - {key}
        what = f"the secret in {clip(key, 500)!r}"
    else:
        session.show_values, session.revealed, what = show, frozenset(), "values"
    audit_log.info("%s from %s: %s %s", page.author, page.peer, "showed" if show else "hid", what)


def _own_page(target: str) -> str:
    """Return the target of a redirect if it is one of the console's pages, and otherwise the overview."""
    path, _, query = target.partition("?")
    return f"{path}?{encode_params(decode_params(query))}" if path in VIEWS else ""


def _base(request: Request) -> str:
    return str(request.scope.get("root_path", "")).rstrip("/")


def _path(request: Request) -> str:
    return str(request.scope["path"]).removeprefix(_base(request)).strip("/")


def _peer(request: Request) -> str:
    return request.client.host if request.client else ""


def _cookie_name(request: Request) -> str:
    """Browsers share cookies between ports, so consoles on one host need different names."""
    port = request.headers["host"].rpartition(":")[2]
    return f"coord-console-{port if port.isdigit() else 'default'}"


def _redirect(request: Request, session: BrowserSession, target: str) -> Response:
    """Redirect to a page and set the session cookie."""
    response = RedirectResponse(f"{_base(request)}/{target}".removesuffix("?"), 303)
    secure = request.scope["scheme"] == "https"
    response.set_cookie(_cookie_name(request), session.id, path=_base(request) + "/", httponly=True, secure=secure)
    return response


async def _read_form(request: Request) -> dict[str, str]:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > _MAX_BODY:
            return {}
    return decode_params(bytes(body))


def _status_of(error: CoordError) -> int:
    if isinstance(error, PermissionDenied):
        return 403
    if isinstance(error, ConfigConflict):
        return 409
    return 503 if isinstance(error, RequestError) and not isinstance(error, RequestRefused) else 400
