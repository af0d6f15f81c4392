"""Reads the command line before click does, to move its options and to find mistakes that click would accept.

An unset shell variable leaves a gap, which click would fill with the next word. ``--author $UNSET --dry-run`` would
make a real change, and ``lock $UNSET -- nice backup`` would run ``backup`` under the lock ``nice``.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import click

from coord.cli.options import SKIP_VERIFY

_ARGUMENTS_BEFORE_COMMAND: Final = {"lock": ("NAME",), "env": ("PREFIX",), "register": ("SERVICE", "ADDRESS")}
"""The subcommands that run another program, and their own arguments."""

_SURVEYS: Final = frozenset(
    (
        "config list",
        "doctor",
        "drain list",
        "history",
        "jobs list",
        "list",
        "locks",
        "queue list",
        "record-history",
        "services",
        "snapshot finish",
    )
)
"""The subcommands that can cover a whole namespace. Given two, they would seem to have covered both.

The other subcommands act on one named object. For them, the last ``--namespace`` wins, because scripts rely on that.
"""


class Gap(NamedTuple):
    """A missing word. It is not an error if the command line also has a valid meaning, as ``lock -- NAME cmd`` has."""

    message: str
    is_error: bool


class CommandLine:
    """A command line, read up to ``--`` or to the command that ``coord lock`` runs, which has its own options.

    Attributes:
        gap: An option that lacks its value, or a word that is missing before or after ``--``.
        ambiguous_option: The first option after the command that ``coord env`` or ``coord register`` runs without
            ``--``. It could be meant for either program. Taking it would hide it from the command, and passing it on
            would silently move ``coord env /app/ server --endpoints URL`` to another cluster.
    """

    def __init__(self, root: click.Command, words: Sequence[str]) -> None:
        self.gap: Gap | None = None
        self.ambiguous_option: str | None = None

        self._subcommand = root
        self._root_options = _options(root)
        self._own_options = {"-h": False, "--help": False}
        self._arguments = 0
        self._path: list[str] = []  # such as ["queue", "list"]
        self._namespaces: defaultdict[int, set[str]] = defaultdict(set)  # by the length of the path before them

        self._unread = deque(words)
        self._global_words: list[str] = []
        self._leading_words: list[str] = []  # up to the name of the subcommand, and then the options of `lock`
        self._other_words: list[str] = []
        self._read()

    @property
    def surveys_several_namespaces(self) -> bool:
        """Whether one of `_SURVEYS` has different namespaces on the same side of its name.

        One that follows the name overrides one that precedes it, as in a shell alias.
        """
        return " ".join(self._path) in _SURVEYS and any(len(values) > 1 for values in self._namespaces.values())

    def reordered(self) -> list[str]:
        """Return the words with the options where click expects them, so that they can appear anywhere, as in etcdctl.

        Global options other than --version and --help come first, and those of ``coord lock`` precede the lock's name.
        """
        return [*self._global_words, *self._leading_words, *self._other_words, *self._unread]

    def _read(self) -> None:
        while self._unread and not self.gap:
            word = self._unread[0]
            name = self._subcommand.name or ""

            if word == "--":
                self._check_ambiguity(word)
                self.gap = _missing_around_separator(name, self._arguments, after=list(self._unread)[1:])
                return

            if word.startswith("-") and word != "-":
                self._check_ambiguity(word)
                self._read_option()
            elif isinstance(self._subcommand, click.Group):
                found = self._subcommand.get_command(click.Context(self._subcommand), word)
                if found is None:
                    return  # click reports the unknown command
                self._subcommand = found
                self._path.append(word)
                self._own_options |= _options(found)
                self._leading_words.append(self._unread.popleft())
            elif name == "lock" and self._arguments:
                return  # the command begins without "--"
            else:
                self._arguments += 1
                self._other_words.append(self._unread.popleft())

    def _check_ambiguity(self, option: str) -> None:
        expected = _ARGUMENTS_BEFORE_COMMAND.get(self._subcommand.name or "")
        if expected and self._arguments > len(expected) and not self.ambiguous_option:
            # Keep only the name, because the value may be a secret.
            self.ambiguous_option = option.partition("=")[0] if option.startswith("--") else option[:2]

    def _read_option(self) -> None:
        """Read the next option with its value, and put it where click expects it."""
        word = self._unread.popleft()
        words = [word]

        takes_value = self._root_options | self._own_options
        if takes_value.get(word):
            following = self._unread.popleft() if self._unread else "--"
            if following.partition("=")[0] in ("--", *takes_value):
                message = f"{word} needs a value; if the value looks like an option, write {word}=VALUE"
                self.gap = Gap(message, is_error=True)
            words.append(following)

        name, equals, value = word.partition("=")
        if name == "--namespace":
            self._namespaces[len(self._path)].add(value if equals else words[-1])

        is_lock_option = self._subcommand.name == "lock" and name in self._own_options
        if name == "-w" and equals:  # after a short option, click would take "=" for a part of the value
            self._global_words += [name, value]
        elif self._root_options.get(name):
            self._global_words += words
        elif word.removesuffix("=true") == SKIP_VERIFY:
            self._global_words.append(SKIP_VERIFY)
        elif is_lock_option or isinstance(self._subcommand, click.Group):
            self._leading_words += words
        else:
            self._other_words += words


def _options(command: click.Command) -> dict[str, bool]:
    """Map each spelling of a command's options to whether it takes a value."""
    options = [option for option in command.params if isinstance(option, click.Option)]
    return {name: not option.is_flag for option in options for name in (*option.opts, *option.secondary_opts)}


def _missing_around_separator(subcommand: str, arguments: int, after: Sequence[str]) -> Gap | None:
    """Check a command line that has this number of `arguments` before ``--``, and these words `after` it."""
    expected = _ARGUMENTS_BEFORE_COMMAND.get(subcommand)
    if expected is None:
        return None

    if not after:
        return Gap("there is no command after --", is_error=False)
    if arguments == len(expected) and not after[0]:
        return Gap("the command after -- is empty", is_error=True)

    # An argument that begins with "-" can only be written after "--".
    if arguments < len(expected) and not after[0].startswith("-"):
        # The message omits the word, because an address may contain a password.
        message = f"expected {' and '.join(expected)} before --; using the next word as {expected[arguments]}"
        return Gap(message, is_error=False)
    return None
