"""The `tiercluster` command: its list of commands, and the exit code of each error.

Nothing else is imported here, so that `tiercluster --help` is fast.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Never

import click

from tiercluster import __version__
from tiercluster.common.credentials import credentials_in
from tiercluster.common.setting_text import VARIABLE_PREFIX, read_variable
from tiercluster.common.urls import redact_all
from tiercluster.platforms.processes import NO_NODES, RUNS_NODES, print_unicode
from tiercluster.platforms.signals import accept_reloads, defer_reloads

from .exit_codes import (
    INTERRUPTED,
    Code,
    Stop,
    advice_on,
    code_of,
    drop_output,
    one_line,
    print_note,
)
from .invocation import CREDENTIALS_META, PROXY_META, Invocation
from .local_flag import FLAG, position_of_local, with_local_last
from .options import credentials_flag, members, proxy_flag
from .suggestions import correction


class LazyCommand(NamedTuple):
    """A command whose module is imported only when the command runs.

    Attributes:
        path: Where the command is defined, as ``module:attribute``.
        short_help: The command's line in the main help, kept here so that --help imports nothing.
    """

    path: str
    short_help: str


def load(lazy: LazyCommand) -> click.Command:
    """Import the command; TypeError if the path leads to anything else."""
    module, _, attribute = lazy.path.partition(":")
    command = getattr(importlib.import_module(module), attribute)
    if not isinstance(command, click.Command):
        raise TypeError(f"{lazy.path} is not a command")
    return command


# The sections of the help: who needs the commands, and each one's name, location and line.
SECTIONS = {
    "Everyday Commands (on a laptop, add --local)": (
        ("functions", "admin.functions:functions", "List cached functions and the time they save."),
        ("clear", "admin.clear:clear", "Delete a function's results, a namespace or everything."),
        ("export", "admin.archives:export", "Write results to one file."),
        ("import", "admin.archives:import_", "Add the results in an exported file to the cache."),
        ("status", "admin.status:status", "Show the state of the cluster, its nodes and tiers."),
    ),
    "Application Developer Commands": (
        ("outdated", "admin.outdated:outdated", "Show which results a change would compute again."),
        ("keep", "admin.keep:keep", "Keep results across a change that cannot affect them."),
        ("get", "data:get", "Print the value of a key."),
        ("set", "data:set_", "Store a value."),
        ("delete", "data:delete", "Delete a key."),
        ("ttl", "data:ttl", "Print the remaining time to live of a key."),
        ("incr", "data:incr", "Increment a counter."),
        ("scan", "data:scan", "List keys."),
        ("locate", "admin.locate:locate", "Show where a key is stored, and why."),
        ("gateway", "gateway:gateway", "Serve the cache to Redis clients, for other languages."),
    ),
    "Operator Commands": (
        ("keygen", "run.keygen:keygen", "Create credentials for nodes, clients and the operator."),
        ("config", "run.config_command:config", "Check a configuration file."),
        ("start", "run.start:start", "Run a node in the foreground."),
        ("stop", "admin.stop:stop", "Shut down the whole cluster and keep its values."),
        ("node", "admin.node:node", "List, drain, restore and remove nodes."),
        (
            "tier",
            "admin.tier:tier",
            "List, drain, restore and probe tiers, and explain their state.",
        ),
        ("voter", "admin.voter:voter", "Add, remove and replace Raft voters."),
        ("namespace", "admin.namespace:namespace", "Set or remove the quota of a namespace."),
    ),
    "Monitoring Commands": (
        ("doctor", "admin.doctor:doctor", "Diagnose problems with this machine and the cluster."),
        ("top", "admin.top:top", "Show the status, and keep refreshing it."),
        ("events", "admin.events:events", "Show the history of the tier map."),
        (
            "namespaces",
            "admin.usage:namespaces",
            "Show entries, bytes, hits and misses per namespace.",
        ),
        ("keys", "admin.usage:keys", "List the hottest or the largest keys."),
        ("ping", "data:ping", "Measure the round-trip time to a member."),
        ("check", "admin.check:check", "Run a health check for Nagios and compatible systems."),
    ),
    "Demo and Test Commands": (
        ("demo", "lab.demo.command:demo", "Watch a tier fail over and recover on a real cluster."),
        ("dev", "run.dev:dev", "Run a local cluster for development."),
        ("bench", "lab.bench:bench", "Measure throughput, latency and hit ratio under load."),
        ("fault", "admin.fault:fault", "Inject faults into a tier to test failover."),
    ),
}
COMMANDS: dict[str, LazyCommand] = {
    name: LazyCommand(f"tiercluster.cli.{path}", short_help)
    for section in SECTIONS.values()
    for name, path, short_help in section
}
# With --local, these take the place of the commands that examine a cluster.
LOCAL_COMMANDS = {
    name: COMMANDS[name]._replace(path=f"tiercluster.cli.admin.local:{name}")
    for name in ("status", "doctor")
}
NODE_COMMANDS = ("start", "dev", "demo", "config")  # these run a node, or check that it can start
# Names that other caches and tools use for our commands.
OTHER_NAMES = {
    "del": "delete",
    "rm": "delete",
    "unlink": "delete",
    "flush": "clear",
    "flushall": "clear",
    "purge": "clear",
    "put": "set",
    "dump": "export",
    "backup": "export",
    "load": "import",
    "ls": "scan",
    "expire": "set",
    "increment": "incr",
    "info": "status",
    "stats": "status",
    "ps": "status",
    "usage": "namespaces",
    "du": "namespaces",
    "hotkeys": "keys",
    "bigkeys": "keys",
    "monitor": "events",
    "log": "events",
    "run": "start",
    "serve": "start",
    "server": "start",
}
# Subcommands that are often typed without their group.
GROUPS_OF = {
    "drain": ("node", "tier"),
    "restore": ("node", "tier"),
    "remove": ("node", "voter"),
    "replace": ("node", "voter"),
    "probe": ("tier",),
    "why": ("tier",),
    "recover": ("voter",),
}


class _ReaderLeft(Exception):
    """The reader of our output has closed the pipe."""


class RootGroup(click.Group):
    """The top-level command, which imports subcommands lazily and turns errors into exit codes.

    A traceback is shown only if TIERCLUSTER_DEBUG is 1.
    """

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        lazy = COMMANDS.get(cmd_name)
        return load(lazy) if lazy else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that the first argument names, or suggest one if it is unknown."""
        name = args[0]
        if name in NODE_COMMANDS and not RUNS_NODES:
            raise Stop(Code.USAGE, NO_NODES)

        has_local_flag = position_of_local(args) is not None
        if name in COMMANDS and has_local_flag:
            return name, _load_local_command(name), args[1:]
        if not name.startswith("-") and self.get_command(ctx, name) is None:
            ctx.fail(f"No such command {name!r}." + self._suggest_command(name))
        return super().resolve_command(ctx, args)

    def _suggest_command(self, name: str) -> str:
        """Return a "Did you mean" sentence for an unknown command; empty if nothing is similar."""
        if name in GROUPS_OF:
            full_commands = [f"'{group} {name}'" for group in GROUPS_OF[name]]
            return f" Did you mean {' or '.join(full_commands)}?"

        similar_name = OTHER_NAMES.get(name) or correction(name, COMMANDS)
        return f" Did you mean {similar_name!r}?" if similar_name else ""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for title, section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), line) for name, _, line in section])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, with_local_last(ctx, args))

    def main(  # type: ignore[override]  # click types it with overloads
        self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any
    ) -> Never:
        extra["standalone_mode"] = False
        sys.exit(self._run(args, prog_name or "tiercluster", extra))

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError as error:  # click would report a failure
            raise _ReaderLeft from error

    def _run(self, args: Sequence[str] | None, prog_name: str, extra: dict[str, Any]) -> int:
        """Run the command, print any error as a single line, and return the exit code."""
        try:
            result = super().main(args, prog_name, **extra)
            sys.stdout.flush()
        except click.Abort:
            return INTERRUPTED
        except _ReaderLeft, BrokenPipeError:
            return Code.DONE  # `tiercluster events | head` is not a failure
        except click.exceptions.NoArgsIsHelpError as error:
            print_note(error.format_message())
            return Code.USAGE
        except click.ClickException as error:
            message = _format_click_error(error)
            code = error.code if isinstance(error, Stop) else Code.USAGE
            return _print_error(message, code)
        except Exception as error:  # noqa: BLE001 - the last line before the user
            return _report_exception(error)
        finally:
            _discard_unwritten_output()

        return result if isinstance(result, int) else 0


def _load_local_command(name: str) -> click.Command:
    """Load the --local variant of a command, or raise Stop if the command needs a cluster."""
    command = load(LOCAL_COMMANDS.get(name, COMMANDS[name]))
    accepts_local = any(FLAG in param.opts for param in command.params)
    if not accepts_local:
        raise Stop(
            Code.USAGE,
            f"`tiercluster {name}` needs a cluster, so it does not take --local: a local cache is "
            "only a directory, with no server. To look at one, run `tiercluster status --local`",
        )
    return command


def _format_click_error(error: click.ClickException) -> str:
    """Format a click error as one line. A usage error also points to the command's help."""
    text = one_line(error.format_message())
    if not isinstance(error, click.UsageError) or error.ctx is None:
        return text
    text = redact_all(text)  # click quotes the arguments that it rejects
    end = "" if text.endswith("?") else "."
    return f"{text.rstrip('.')}{end} See `{error.ctx.command_path} --help`"


def _report_exception(error: Exception) -> int:
    """Print the exception that ended a command, and return the matching exit code."""
    if os.environ.get("TIERCLUSTER_DEBUG") == "1":
        traceback.print_exc()

    code = code_of(error)
    if code is not None:
        message = one_line(str(error) + advice_on(error))
        return _print_error(message or type(error).__name__, code)

    summary = one_line(f"{type(error).__name__}: {error}")
    message = f"unexpected {summary}; please report it (TIERCLUSTER_DEBUG=1 shows more)"
    return _print_error(message, 1)


def _print_error(text: str, code: int) -> int:
    print_note(f"error: {text}")
    return code


def _open_standard_streams() -> None:
    """Open /dev/null in place of each standard stream that is closed.

    `>&-` and some supervisors close them. The next file or socket would then take the descriptor.
    """
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is not None:
            continue

        null_descriptor = os.open(os.devnull, os.O_RDWR)  # This takes the lowest free number.
        if null_descriptor != descriptor:
            os.dup2(null_descriptor, descriptor)
            os.close(null_descriptor)

        mode = "r" if name == "stdin" else "w"
        setattr(sys, name, os.fdopen(descriptor, mode, closefd=False))


def _discard_unwritten_output() -> None:
    """Discard buffered output that cannot be written, as on a full disk or a closed pipe.

    Otherwise Python would retry at exit, print its own error and change the exit code.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            drop_output(stream)


def _print_versions(ctx: click.Context, _option: click.Parameter, is_requested: bool) -> None:
    """Handle --version. Nodes and clients can work together only if their protocols are equal."""
    if not is_requested or ctx.resilient_parsing:
        return

    from tiercluster.common.codec import PROTOCOL  # noqa: PLC0415 - --help does not need cbor2

    click.echo(f"tiercluster, version {__version__}\nprotocol version {PROTOCOL}")
    ctx.exit()


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_versions,
    help="Show the versions of tiercluster and its protocol, and exit.",
)
@click.option(
    "--cluster",
    type=members,
    envvar="TIERCLUSTER_CLUSTER",
    metavar="HOST:PORT[,HOST:PORT...]",
    help="Addresses of one or more members. [env: TIERCLUSTER_CLUSTER; default: 127.0.0.1:7701]",
)
@credentials_flag
@proxy_flag
@click.pass_context
def cli(ctx: click.Context, cluster: str | None) -> None:
    """Inspect and manage a cache for large Python results, on this machine or on a cluster.

    Commands connect to a cluster, or with --local to the cache of tiercluster.local().

    Exit codes: 0 success, 1 failure or cache miss, 2 usage error, 3 no member reachable or no
    quorum, 4 not found, 5 timed out while waiting, 6 refused for safety.

    \b
    Example:
      tiercluster functions --local    # what is cached on this machine
      tiercluster dev                  # a local cluster of three nodes
      tiercluster status               # in another terminal
      tiercluster tier drain n2/cold --wait
    """
    # The command's module has been imported, so turn the garbage collector back on. Imported
    # objects live until exit, so they are frozen, and later collections skip them.
    if not gc.isenabled():
        gc.freeze()
        gc.enable()

    if ctx.invoked_subcommand != "start":  # `start` first installs its handler for SIGHUP
        accept_reloads()

    # Flags take precedence over environment variables.
    proxy = os.environ.get("TIERCLUSTER_PROXY")
    if proxy:
        ctx.meta.setdefault(PROXY_META, proxy)
    credentials = ctx.meta.pop(CREDENTIALS_META, None) or credentials_in(os.environ)
    credentials_path = Path(os.path.expanduser(credentials)) if credentials else None

    invocation = ctx.obj if isinstance(ctx.obj, Invocation) else Invocation()
    ctx.obj = invocation.at(cluster, credentials_path)


def main() -> None:
    """Run the `tiercluster` command, and exit with its code."""
    defer_reloads()
    _open_standard_streams()
    print_unicode()

    # Trim our environment variables, before click or any command reads them.
    for name in [name for name in os.environ if name.startswith(VARIABLE_PREFIX)]:
        os.environ[name] = read_variable(os.environ, name)

    gc.disable()  # Collections would slow the imports down. `cli` turns them on again.
    cli(prog_name="tiercluster", windows_expand_args=False)  # "*" in a key names no files
