"""The `coord` command.

Exit codes: 0 success, 1 the request failed, 2 the command line is invalid, 75 a lock or an election was not acquired in
time, 76 it was lost, 130 interrupted. `coord lock NAME -- command` returns the exit code of the command.

Commands import the server only when they run. Otherwise every `coord get` would take almost twice as long to start.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Sequence
from typing import Annotated

import typer

from coord._client.local_server import default_directory
from coord._client.settings import Credentials
from coord.cli import (
    cluster,
    config,
    discovery,
    drain,
    elect,
    env,
    jobs,
    kv,
    lease,
    local,
    lock,
    locks,
    mirror,
    operations,
    output,
    queue,
    render,
    services,
    snapshot,
    status,
    ui,
    v2,
)
from coord.cli.options import GLOBAL_WITH_VALUE, SKIP_VERIFY, Format, Options
from coord.cli.output import error_message, problem
from coord.errors import CoordError, LocalServerNotice, UsageError
from coord.server.config.durations import parse_duration

app = typer.Typer(
    name="coord",
    help="Locks, service discovery and configuration on etcd, with a built-in server.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
_OWN_FLAGS = {"ignore_unknown_options": True, "allow_extra_args": True, "help_option_names": []}
_LOCK_ARGUMENTS = 2  # "lock" and the name; the next argument begins the command

for group in (kv, lock, locks, elect, services, env, render, mirror, operations, status):
    group.add(app)
ui.add(app)
app.add_typer(lease.app, name="lease")
app.add_typer(local.app, name="local")
app.add_typer(config.app, name="config")
app.add_typer(drain.app, name="drain")
app.add_typer(queue.app, name="queue")
app.add_typer(jobs.app, name="jobs")
app.add_typer(snapshot.app, name="snapshot")
app.add_typer(cluster.app, name="cluster")
app.add_typer(cluster.members, name="member")
app.add_typer(discovery.app, name="discovery")
app.add_typer(v2.app, name="v2")
app.command("move-leader")(cluster.move_leader)


def _version(wanted: bool) -> None:
    if wanted:
        output.line(f"coord {status.installed('coord')}")
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    endpoints: Annotated[
        str | None,
        typer.Option(
            envvar=["COORD_ENDPOINTS", "ETCDCTL_ENDPOINTS"],
            help="URL of the cluster, such as http://127.0.0.1:2379. By default a local server is used.",
        ),
    ] = None,
    write_out: Annotated[Format, typer.Option("-w", "--write-out", help="Output format.")] = Format.SIMPLE,
    namespace: Annotated[str, typer.Option(envvar="COORD_NAMESPACE", help="Prefix for all keys.")] = "",
    command_timeout: Annotated[
        str, typer.Option(envvar="ETCDCTL_COMMAND_TIMEOUT", help="Request timeout, in seconds or like 500ms.")
    ] = "5s",
    user: Annotated[str | None, typer.Option(envvar="ETCDCTL_USER", help="User, as NAME or NAME:PASSWORD.")] = None,
    password: Annotated[str | None, typer.Option(envvar="ETCDCTL_PASSWORD", help="Password of the user.")] = None,
    cacert: Annotated[str | None, typer.Option(envvar="ETCDCTL_CACERT", help="CA certificates (PEM file).")] = None,
    cert: Annotated[str | None, typer.Option(envvar="ETCDCTL_CERT", help="Client certificate (PEM file).")] = None,
    key: Annotated[
        str | None, typer.Option(envvar="ETCDCTL_KEY", help="Key of the client certificate (PEM file).")
    ] = None,
    insecure_skip_tls_verify: Annotated[
        bool,
        typer.Option(SKIP_VERIFY, envvar="ETCDCTL_INSECURE_SKIP_TLS_VERIFY", help="Accept any server certificate."),
    ] = False,
    version: Annotated[  # eager, so that no command is required
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print coord's version and exit.")
    ] = False,
) -> None:
    """Store the global options for the command."""
    credentials = Credentials(user, password, cacert, cert, key, insecure_skip_tls_verify)
    context.obj = Options(endpoints, write_out, namespace, _seconds(command_timeout), credentials)


def _seconds(text: str) -> float:
    """Parse a number of seconds, or a duration in etcdctl's format."""
    try:
        return parse_duration(text) if text[-1:].isalpha() else float(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a duration", param_hint="--command-timeout") from None


@app.command(context_settings=_OWN_FLAGS)
def server(context: typer.Context) -> None:
    """Run the bundled server.

    It accepts etcd's flags, environment variables and configuration file. `coord server --help` lists the flags.
    """
    raise typer.Exit(_serve(context.args))


@app.command("gateway", context_settings=_OWN_FLAGS, help="Forward TCP connections to healthy members.")
@app.command("grpc-proxy", context_settings=_OWN_FLAGS, help="Run a proxy that merges watches and caches reads.")
def proxy(context: typer.Context) -> None:
    """Run a proxy with its flags, including those that `reorder` treated as global options.

    Environment variables are ignored, because COORD_ENDPOINTS often names the proxy itself.
    """
    root = context.find_root()
    moved = [
        f"--{name.replace('_', '-')}={value}"
        for name, value in root.params.items()
        if (source := root.get_parameter_source(name)) is not None and source.name == "COMMANDLINE"
    ]
    raise typer.Exit(_serve([str(context.info_name), *moved, *context.args]))


def _serve(words: Sequence[str]) -> int:
    from coord.server.__main__ import run

    return run(words)


def main(argv: Sequence[str] | None = None) -> None:
    """Run the `coord` command."""
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["server"]:
        sys.exit(_serve(words[1:]))
    warnings.showwarning = _show_warning
    warnings.simplefilter("once", LocalServerNotice)
    # Although ERROR is its default, gRPC would otherwise print a line for each failed handshake.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    sys.exit(_run(reorder(words)))


def _run(words: list[str]) -> int:
    try:
        app(args=words)
    except CoordError as error:
        problem(f"Error: {error_message(error)}")
        return 2 if isinstance(error, UsageError) else 1
    except BrokenPipeError:
        # The reader of the output, such as `head`, has exited. This is not an error.
        sys.stderr.close()
    except OSError as error:  # from a file given on the command line, or from the output
        problem(f"Error: {error}")
        return 1
    return 0


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: object = None,
    line: str | None = None,
) -> None:
    """Print warnings without file and line. The use of the local server is only reported on a terminal."""
    if not issubclass(category, LocalServerNotice):
        problem(f"coord: {message}")
    elif sys.stderr.isatty():
        # Shorter than the library's warning, because it is printed for every command.
        problem(f"coord: using the local server in {default_directory()}; use --endpoints for another one")


def reorder(words: Sequence[str]) -> list[str]:
    """Move options to where typer expects them, so that they can appear anywhere, as in etcdctl.

    Global options are moved to the front, and the options of ``coord lock`` before the lock name. The command that
    ``coord lock`` runs is left unchanged, because it has its own options. It begins after ``--``, or with the first
    word after the name.
    """
    global_options: list[str] = []
    lock_options: list[str] = []
    rest: list[str] = []
    arguments = 0
    position = 0
    while position < len(words):
        word = words[position]
        is_lock = rest[:1] == ["lock"]
        if word == "--" or (is_lock and arguments == _LOCK_ARGUMENTS and not word.startswith("-")):
            break
        name, equals, _ = word.partition("=")
        takes_value = name in GLOBAL_WITH_VALUE or (is_lock and name in lock.WITH_VALUE)
        end = position + (2 if takes_value and not equals else 1)
        if name in GLOBAL_WITH_VALUE:
            global_options += words[position:end]
        elif word.removesuffix("=true") == SKIP_VERIFY:
            global_options.append(SKIP_VERIFY)
        elif is_lock and name in lock.OPTIONS:
            lock_options += words[position:end]
        else:
            arguments += not word.startswith("-")
            rest.append(word)
        position = end
    return [*global_options, *rest[:1], *lock_options, *rest[1:], *words[position:]]


if __name__ == "__main__":
    main()
