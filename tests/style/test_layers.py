"""Imports point downward, and each layer knows only what it may know.

The first row whose pattern fits a module holds for it. ``coord`` lists what the module may import of coord (prefixes;
its own package is not implied); ``never`` lists outside modules that it may not know. Imports inside functions and for
type checking count like all others: a layer that names a thing knows it.
"""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.style.sources import Source, imported, library, report, sample

TASKS = ("asyncio", "threading", "queue", "concurrent", "multiprocessing", "uvloop")
NETWORK = ("grpc", "socket", "ssl", "http", "urllib.request")
DISK = ("os", "io", "pathlib", "shutil", "tempfile", "fcntl", "mmap", "lmdb", "subprocess")
CHANCE = ("time", "datetime", "random", "secrets", "uuid")
FRAMEWORKS = ("fastapi", "django", "flask", "starlette", "celery", "typer", "rich", "click", "structlog", "pytest")

VALUES = ("coord.errors", "coord.statuses", "coord.model", "coord.keys", "coord.ops", "coord.clock", "coord.events")
PROGRAMS = (
    *VALUES,
    "coord.builder",
    "coord.callables",
    "coord.port",
    "coord.program",
    "coord.signals",
    "coord.waiting",
)
WIRE = "coord.wire"
HOOKS = ("coord._child_hooks", "coord._exit_handlers")  # two lists that `import coord` registers
SERVER_VALUES = (
    "coord.errors",
    "coord.statuses",
    "coord.server.invariant",
    "coord.server.runtime.steps",
    "coord.server.storage.backend",
)


class Layer(NamedTuple):
    """What the modules that fit `pattern` may and may not import."""

    pattern: str
    coord: tuple[str, ...]
    never: tuple[str, ...] = ()


LAYERS = (
    # values: everybody may know them, they know nothing
    # queue and threading only for their errors, which programs catch
    Layer("coord.errors", (), ("asyncio", *NETWORK, *DISK, *CHANCE)),
    Layer("coord.exports", ()),
    Layer("coord.lazy", ("coord.exports",)),
    Layer("coord.statuses", (), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.clock", (), (*TASKS, *NETWORK, *DISK)),
    Layer("coord.events", ("coord.clock",), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.model", VALUES, (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.keys", ("coord.errors",), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.ops", VALUES, (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.builder", VALUES, (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.port", VALUES, (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.program", VALUES, (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.callables", ("coord.errors",), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.waiting", ("coord.clock",), (*NETWORK, *DISK, *CHANCE)),
    Layer("coord.signals", (), (*NETWORK, "io", "pathlib", *CHANCE)),
    Layer("coord.listening", ("coord.errors",), (*(name for name in TASKS if name != "threading"), *CHANCE)),
    Layer("coord.defaults", ("coord.connection_url", "coord.keys"), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer("coord.inheritance", ("coord.connection_url", "coord.errors"), (*NETWORK, *CHANCE)),
    # wire: messages and translation, no policy
    Layer("coord.wire*", (*VALUES, WIRE), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    # the client's state machines: told things, return actions; only chance for jitter
    *(
        Layer(f"coord.client.{name}", (*PROGRAMS, "coord.client", WIRE), (*TASKS, *NETWORK, *DISK, "time"))
        for name in ("watch_machine", "keeper", "session", "declarations", "retry")
    ),
    # the client's shells: threads, loops and grpc; they know recipes only as what they make
    Layer(
        "coord.client*",
        (*PROGRAMS, "coord.client", "coord.recipes", "coord.connection_url", WIRE, *HOOKS),
        (*FRAMEWORKS, "lmdb"),
    ),
    # the server's deterministic core: the same log gives the same state on every member
    Layer("coord.server.invariant", (), (*TASKS, *NETWORK, *CHANCE)),
    Layer("coord.server.consensus", (), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    Layer(
        "coord.server.raft*",
        ("coord.server.consensus", "coord.server.invariant", "coord.server.raft"),
        (*TASKS, *NETWORK, *DISK, *CHANCE),
    ),
    Layer("coord.server.mvcc*", (*SERVER_VALUES, "coord.server.mvcc"), (*TASKS, *NETWORK, *DISK, *CHANCE)),
    *(
        Layer(f"coord.server.{name}", (*SERVER_VALUES, "coord.server", WIRE), (*TASKS, *NETWORK, *DISK, *CHANCE))
        for name in ("machine*", "member.commands", "v2.store")
    ),
    # storage: bytes and files; not what the bytes mean
    Layer(
        "coord.server.storage*",
        ("coord.errors", "coord.server.consensus", "coord.server.invariant", "coord.server.storage"),
        ("asyncio", *NETWORK, "time", "datetime"),
    ),
    # HTTP/2: bytes and streams; not what they are for
    Layer(
        "coord.server.http2*",
        ("coord.server.http2", "coord.wire.frames", "coord.wire.hpack"),
        (*NETWORK, *DISK, "datetime", "random", "secrets", "uuid"),
    ),
    # handlers: the transport is the adapter's business
    Layer("coord.server.api*", (*VALUES, "coord.server", WIRE), (*NETWORK, *DISK, *FRAMEWORKS)),
    Layer("coord.server*", (*VALUES, "coord.server", WIRE), ("typer", "rich", "pytest", "fastapi", "django")),
    # recipes: programs over a port
    *(Layer(name, ("coord.recipes", "coord.lazy")) for name in ("coord.recipes", "coord.recipes.blocking")),
    Layer("coord.recipes._wait_queue", (*PROGRAMS, "coord.recipes"), ("grpc", *FRAMEWORKS)),  # asks for the host's name
    Layer("coord.recipes*.serving", (*PROGRAMS, "coord.listening", "coord.recipes"), (*NETWORK, *FRAMEWORKS)),
    Layer("coord.recipes.*", (*PROGRAMS, "coord.recipes"), (*NETWORK, *FRAMEWORKS, "lmdb")),
    # integrations: public names
    Layer(
        "coord.integrations*",
        (
            "coord.aio",
            "coord.aio_client",
            "coord.callables",
            "coord.waiting",
            "coord.recipes",
            "coord.integrations",
            *VALUES,
        ),
    ),
    # testing: everything; nobody imports it
    Layer("coord.testing*", ("coord",)),
    # the places that know client and server
    Layer(
        "coord.connection_url", (*VALUES, "coord.local", "coord.server.embedded", "coord.client.address"), FRAMEWORKS
    ),
    Layer("coord.local", VALUES, (*FRAMEWORKS, "grpc", "asyncio")),
    Layer("coord.cli*", ("coord",)),
    Layer("coord.__main__", ("coord.cli.main",)),
    Layer(
        "coord.sync",
        (
            "coord.connection_url",
            "coord.defaults",
            "coord.inheritance",
            "coord.client",
            "coord.recipes",
            *PROGRAMS,
            *HOOKS,
        ),
        ("asyncio", *FRAMEWORKS),
    ),
    Layer("coord.recipe_functions", ("coord.sync", "coord.defaults", "coord.recipes")),
    Layer(
        "coord.aio*",
        (
            "coord.lazy",
            "coord.aio_client",
            "coord.aio_recipe_functions",
            "coord.sync",
            "coord.defaults",
            "coord.client",
            "coord.recipes",
            *PROGRAMS,
        ),
        ("threading", *FRAMEWORKS),
    ),
    Layer(
        "coord",
        (
            "coord.lazy",
            "coord.sync",
            "coord.recipe_functions",
            "coord.aio",
            "coord.client",
            "coord.recipes",
            *PROGRAMS,
        ),
        FRAMEWORKS,
    ),
)


def layer_of(module: str) -> Layer:
    for layer in LAYERS:
        if fnmatchcase(module, layer.pattern):
            return layer
    raise LookupError(f"{module}: no row of tests/style/test_layers.py fits")


def below(name: str, prefixes: tuple[str, ...]) -> bool:
    return any(name == prefix or name.startswith(prefix + ".") for prefix in prefixes)


def upward_imports(source: Source) -> Iterator[str]:
    layer = layer_of(source.module)
    for line, name in imported(source):
        where = f"{source.path}:{line}: {source.module} imports {name}"
        if name == "coord" and below(source.module, ("coord.integrations",)):
            continue  # its public functions; `private_names` checks the modules below it
        if below(name, ("coord",)):
            if not below(name, layer.coord):
                yield f"{where}; row {layer.pattern!r} lets it know {', '.join(layer.coord) or 'nothing of coord'}"
        elif below(name, layer.never):
            yield f"{where}; row {layer.pattern!r} forbids it"


def forbidden_everywhere(source: Source) -> Iterator[str]:
    """Rules that no row may soften."""
    for line, name in imported(source):
        where = f"{source.path}:{line}: {source.module} imports {name}"
        if below(name, ("coord.testing",)) and not below(source.module, ("coord.testing",)):
            yield f"{where}; only tests use coord.testing"
        if below(source.module, ("coord.client",)) and below(name, ("coord.server",)):
            yield f"{where}; the client speaks to servers over the wire alone"
        if below(source.module, ("coord.server",)) and below(
            name, ("coord.client", "coord.connection_url", "coord.sync", "coord.recipes")
        ):
            yield f"{where}; the server knows no client"
        if below(name, ("tests",)):
            yield f"{where}; tests are not shipped"


def private_names(source: Source) -> Iterator[str]:
    """Integrations use what users may use."""
    if not below(source.module, ("coord.integrations",)):
        return
    for line, name in imported(source):
        if below(name, ("coord.integrations",)):
            continue  # what several of them share
        if below(name, ("coord",)) and any(part.startswith("_") for part in name.split(".")):
            yield f"{source.path}:{line}: {name} is private"


def test_imports_point_downward():
    report([offence for source in library() for offence in upward_imports(source)])


def test_client_server_and_testing_stay_apart():
    report([offence for source in library() for offence in forbidden_everywhere(source)])


def test_integrations_use_public_names():
    report([offence for source in library() for offence in private_names(source)])


def test_the_rules_can_fail():
    assert list(upward_imports(sample("import grpc\n", "coord.client.watch_machine")))
    assert list(
        upward_imports(sample("def f():\n    from coord.server.machine.lessor import Lessor\n", "coord.server.mvcc.x"))
    )
    assert list(upward_imports(sample("from coord.client import blocking\n", "coord.model")))
    assert not list(upward_imports(sample("from coord.errors import CoordError\n", "coord.client.watch_machine")))
    assert list(forbidden_everywhere(sample("import coord.server\n", "coord.client.x")))
    assert list(forbidden_everywhere(sample("from coord import client\n", "coord.server.x")))
    assert list(forbidden_everywhere(sample("from coord.testing import sim\n", "coord.sync")))
    assert list(private_names(sample("from coord.recipes.lock import _take\n", "coord.integrations.x")))
