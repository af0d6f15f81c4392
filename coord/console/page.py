"""The argument and return types of views and actions."""

from __future__ import annotations

import getpass
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from coord import aio
from coord.console.account import Account
from coord.console.commands import Command
from coord.console.escaping import clip, to_bytes
from coord.console.formatting import encode_params
from coord.console.masking import Values
from coord.errors import UsageError

PAGE_SIZE: Final = 50
_MAX_URL: Final = 16_000

audit_log: Final = logging.getLogger("coord.console.audit")


@dataclass(frozen=True, slots=True)
class Paginated[T]:
    """One page of a list. `offset` is the index of its first item, and `param` the URL parameter that selects it."""

    items: Sequence[T]
    offset: int
    total: int
    size: int
    param: str


@dataclass(frozen=True, slots=True)
class PageRequest:
    """A request from a logged-in user.

    Attributes:
        account: The user's client and data.
        params: The parameters of the URL, or of the submitted form.
        base: The path under which the console is mounted.
        path: The path of the page or action, relative to `base`.
        peer: The address of the browser, for the audit log.
        values: Decides which values this browser may see.
        is_refresh: Whether a page that is already open is updating itself.
    """

    account: Account
    params: Mapping[str, str]
    base: str
    path: str
    peer: str
    values: Values
    is_refresh: bool = False

    @property
    def client(self) -> aio.Client:
        """The user's client."""
        return self.account.client

    @property
    def author(self) -> str:
        """The name of the requester: the cluster user, or else the OS user who runs the console."""
        try:
            return f"{self.client.user or getpass.getuser()} (console)"
        except KeyError, OSError:  # the user ID has no name, as in some containers
            return "console"

    @property
    def author_without_user(self) -> str:
        """`author` for the calls of the library that add the cluster user themselves."""
        return "console" if self.client.user else self.author

    def text(self, name: str) -> str:
        """Return a parameter, or an empty string."""
        return self.params.get(name, "")

    def raw(self, name: str) -> bytes:
        """Return a parameter as bytes."""
        return to_bytes(self.text(name))

    def number(self, name: str, base: int = 10) -> int:
        """Return a parameter as a 64-bit integer, or 0 if it is missing or empty.

        Raises:
            UsageError: If it is not a 64-bit integer.
        """
        try:
            value = int(self.text(name) or "0", base)
            if abs(value) < 2**63:
                return value
        except ValueError:
            pass
        raise UsageError(f"{name} must be a 64-bit integer, got '{clip(self.text(name))}'")

    def matches(self, *texts: str) -> bool:
        """Return whether any of the strings contains the search term."""
        term = self.text("q").strip().lower()
        return not term or any(term in text.lower() for text in texts)

    def paginate[T](self, items: Sequence[T], param: str = "offset", size: int = PAGE_SIZE) -> Paginated[T]:
        """Return the requested page of a list, or the last page if the list has become shorter."""
        last_page_offset = (len(items) - 1) // size * size
        offset = max(0, min(self.number(param), last_page_offset))
        return Paginated(items=items[offset : offset + size], offset=offset, total=len(items), size=size, param=param)

    def url(self, path: str, /, **params: object) -> str:
        """Return the URL of a page. If the parameters are too long for a URL, all of them are dropped."""
        query = encode_params(params)
        if 0 < len(query) < _MAX_URL:
            return f"{self.base}/{path}?{query}"
        return f"{self.base}/{path}"

    @property
    def target(self) -> str:
        """The URL of this page, relative to the console."""
        return self.here().removeprefix(self.base + "/")

    def here(self, **changes: object) -> str:
        """Return the URL of this page with some parameters changed, or removed if they are None."""
        return self.url(self.path, **{**self.params, **changes})


@dataclass(frozen=True, slots=True)
class Field:
    """An input field of a dialog."""

    name: str
    label: str
    value: str = ""
    hint: str = ""
    required: bool = False
    multiline: bool = False


@dataclass(frozen=True, slots=True)
class Prompt:
    """A dialog that asks for confirmation or input.

    Attributes:
        title: The question.
        button: The label of the confirmation button.
        dismiss: The label of the button that closes the dialog.
        text: A description of the effect.
        warning: The risk; also marks the button as dangerous.
        items: The affected objects.
        diff: The field, old value and new value of each change.
        fields: The inputs.
        command: The equivalent command line.
        state: Additional parameters for the next step.
        next: The action whose dialog follows this one. If empty, this action is applied.
    """

    title: str
    button: str
    dismiss: str = "Cancel"
    text: str = ""
    warning: str = ""
    items: Sequence[str] = ()
    diff: Sequence[tuple[str, str | None, str | None]] = ()
    fields: Sequence[Field] = ()
    command: Command | None = None
    state: Mapping[str, object] = field(default_factory=dict)
    next: str = ""


@dataclass(frozen=True, slots=True)
class Action:
    """A change. `prompt` describes it without side effects; `apply` executes it and returns a log message."""

    prompt: Callable[[PageRequest], Awaitable[Prompt]]
    apply: Callable[[PageRequest], Awaitable[str]] | None = None


type View = Callable[[PageRequest], Awaitable[dict[str, Any]]]
"""Returns the variables of a template."""
