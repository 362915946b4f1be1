"""`tiercluster start`: one node in the foreground."""

from __future__ import annotations

import os
import select
import sys
import threading
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from tiercluster.cli.exit_codes import Code, Stop, drop_output, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, credentials_flag, replicas_flag
from tiercluster.common.addresses import port_problem
from tiercluster.node.memory_budget import plan_budget
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.default_ports import blame_direct_port
from tiercluster.node.workers.lost_log import rebuild_lost_log
from tiercluster.node.workers.process import END_OF_INPUT, StartError, run_node
from tiercluster.platforms.cgroups import read_memory_limit
from tiercluster.tiermap.raft import JournalError

from . import disk_size, preflight
from .config import Effective, load_or_stop, with_disk_size
from .layout import shard_count_of
from .machine import open_machine, supervise

OUTPUT_TIMEOUT_S = 1.0  # for the ready line; a slower reader gets it later
# Parameters whose name differs from that of their setting.
_SETTING_OF = {"hot": "hot.size", "warm": "warm.size", "cold": "cold.size"}


def _collect_flags(params: dict[str, Any]) -> dict[str, Any]:
    """Return the flags that the user has passed, by setting name.

    An empty value, as from an unset variable, is rejected: an empty --join would start a separate
    cluster. Only --http "" is valid, and turns that port off.
    """
    given = {name: value for name, value in params.items() if value not in (None, ())}
    for name, value in given.items():
        if value == "" and name != "http":
            raise click.BadParameter("must not be empty.", param_hint=f"--{name.replace('_', '-')}")
    return {_SETTING_OF.get(name, name): value for name, value in given.items()}


@click.command()
@click.option(
    "--config",
    "file",
    type=Location(),
    envvar="TIERCLUSTER_CONFIG",
    metavar="FILE",
    help="TOML configuration file. [env: TIERCLUSTER_CONFIG]",
)
@click.option("--id", "id", metavar="ID", help="Name of this node. [default: n1]")
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Address to listen on for clients and members. [default: 127.0.0.1:7701]",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Address that others should connect to. [default: same as --listen]",
)
@click.option(
    "--direct",
    metavar="HOST:PORT",
    help=(
        "Address for clients' faster, direct connections. [default: the --listen port - 100, or a "
        "free port if that is taken]"
    ),
)
@click.option(
    "--raft",
    metavar="HOST:PORT",
    help="Address to listen on for Raft. [default: the --listen port + 100]",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    metavar="ID=HOST:RAFTPORT",
    help="Raft address of another voter; repeat for each one.",
)
@click.option(
    "--join", metavar="HOST:PORT", help="Join a running cluster through any of its members."
)
@click.option(
    "--vote/--no-vote",
    default=None,
    help=(
        "Whether a joining node may become a voter automatically. Pass --no-vote to a temporary "
        "node, such as a spot instance. [default: on]"
    ),
)
@click.option(
    "--map",
    metavar="URL",
    help="Store the tier map in etcd instead of Raft: etcd://HOST:2379,HOST:2379/NAME.",
)
@click.option(
    "--map-secrets",
    metavar="DIR",
    help="Directory with the files for etcd: ca.crt, tls.crt, tls.key, username, password.",
)
@click.option("--data", metavar="DIR", help="Data directory. [default: tiercluster-data]")
@click.option("--hot", metavar="SIZE", help="Size of the hot tier (memory). [default: 64MiB]")
@click.option("--warm", metavar="SIZE", help="Size of the warm tier (memory). [default: 64MiB]")
@click.option(
    "--cold",
    metavar="SIZE",
    help=(
        "Size of the cold tier (disk). [default: the same as at the last start; on the first "
        "start, a quarter of the free space, between 256MiB and 16GiB for each disk]"
    ),
)
@click.option(
    "--cold-dir",
    multiple=True,
    metavar="DIR",
    help="Directory for the cold tier; repeat for each disk. [default: inside --data]",
)
@click.option(
    "--shards",
    metavar="N|auto",
    help=(
        "Number of processes, or auto for one per core. The tier sizes are divided among them. "
        "[default: one process, without shards]"
    ),
)
@click.option(
    "--http",
    metavar="HOST:PORT",
    help="Address for the dashboard, /metrics, /healthz and /readyz. [default: off]",
)
@click.option(
    "--host",
    metavar="NAME",
    help="Name of this machine; replicas are spread across hosts. [default: the hostname]",
)
@click.option(
    "--zone", metavar="NAME", help="Rack or availability zone; replicas are spread across zones."
)
@click.option(
    "--weight",
    metavar="W",
    help="This node's relative share of the keys. [default: the size of --cold, in GiB]",
)
@replicas_flag
@click.option(
    "--cluster-name",
    metavar="NAME",
    help="Name of the cluster; nodes with a different name are rejected.",
)
@credentials_flag
@click.option(
    "--insecure",
    is_flag=True,
    default=None,
    help="Serve other users and other machines without credentials.",
)
@click.option("--allow-faults", is_flag=True, default=None, help="Allow `fault inject`.")
@click.option("--until-eof", is_flag=True, help="Stop when standard input is closed.")
@click.pass_context
def start(ctx: click.Context, /, file: Path | None, until_eof: bool, **params: Any) -> None:
    """Run a node in the foreground. SIGTERM or Ctrl-C stops it cleanly.

    Without --peer, --join or --map, the node forms a single-node cluster. Flags override
    TIERCLUSTER_* environment variables, which override the --config file. Once the node has joined,
    it prints one line with the word "ready", its ID and its addresses.

    With --shards, this process supervises that many members, named ID, ID.1, ID.2 and so on. Shard
    k uses the configured ports plus k. All shards share one HTTP port. If you restart with a
    different number of shards, the values are redistributed.

    \b
    Example:
      tiercluster start
      tiercluster start --shards auto --hot 32GiB --cold 2TB --cold-dir /mnt/a --cold-dir /mnt/b
      tiercluster start --id n1 --listen 10.0.0.1:7701 --credentials credentials \\
          --peer n2=10.0.0.2:7801 --peer n3=10.0.0.3:7801
      tiercluster start --id n9 --listen 0.0.0.0:7701 --advertise n9.example:7701 \\
          --credentials credentials --join n1.example:7701
    """
    params["credentials"] = invocation_of(ctx).credentials
    effective = with_disk_size(load_or_stop(file, _collect_flags(params)))
    settings = effective.settings
    for problem in preflight.problems(settings):
        raise problem.stop()

    # Work out what the memory limit of this process leaves for the buffers of each shard.
    limit = read_memory_limit()
    budget = plan_budget(
        limit.limit_bytes if limit else None,
        hot_bytes=settings.hot.capacity_bytes,
        warm_bytes=settings.warm.capacity_bytes,
        shards=shard_count_of(settings),
    )
    settings = replace(settings, memory=budget)

    machine = open_machine(settings)
    _check_ports(settings)
    with suppress(OSError):  # the node reports what is wrong with its directory
        disk_size.record(settings)
    with suppress(OSError, JournalError):  # likewise
        problem_of_log = rebuild_lost_log(settings)
        if problem_of_log is not None:
            print_note(
                f"warning: {problem_of_log}, and was rebuilt from the saved tier map: check "
                "`dmesg` for disk errors"
            )

    if until_eof:
        threading.Thread(target=_stop_at_eof, name="stdin", daemon=True).start()
    if machine is not None:
        announce = partial(_print_ready, effective, f" shards={machine.count}")
        ctx.exit(supervise(machine, announce))
    try:
        code = run_node(settings, partial(_print_ready, effective, ""))
    except StartError as error:
        raise Stop(preflight.code_of(error), str(error)) from error
    ctx.exit(code)


def _print_ready(effective: Effective, suffix: str, is_voter: bool) -> None:
    """Log the size of the cold tier, and print the line that says that the node is serving."""
    settings = effective.settings
    disk_size.log_choice(settings, effective.origins["cold.size"])

    line = ready_line(settings, is_voter) + suffix
    writer = threading.Thread(target=_print_when_possible, args=(line,), name="stdout", daemon=True)
    writer.start()
    writer.join(OUTPUT_TIMEOUT_S)


def _print_when_possible(line: str) -> None:
    """Print a line once stdout has room. The node must keep serving even if nobody reads it."""
    # A write to a full pipe would hold the lock of sys.stdout, which Python needs in order to exit.
    with suppress(OSError, TypeError, ValueError):  # sys.stdout may be closed, or not a real file.
        select.select([], [sys.stdout], [])

    try:
        click.echo(line)
        sys.stdout.flush()
    except OSError:
        drop_output(sys.stdout)


def ready_line(settings: NodeSettings, is_voter: bool) -> str:
    """Format the line that `start` prints once the node serves, with `-` for unused addresses.

    ``is_voter`` comes from the tier map, because the voters may have changed since the flags were
    written.
    """
    raft = settings.raft if is_voter else "-"
    return (
        f"ready id={settings.id} listen={settings.listen} advertise={settings.address} raft={raft} "
        f"http={settings.http or '-'}"
    )


def _check_ports(settings: NodeSettings) -> None:
    """End the command with an error if a port that the node needs is unavailable."""
    for port in preflight.ports(settings):
        problem = port_problem(port.address)
        if not problem:
            continue

        # A busy client port usually means that this very node is running, with its Raft port.
        cause = None if port.name == "listen" else blame_direct_port(port.address, f"--{port.name}")
        if cause:
            problem += f" ({cause})"
        shard_note = f" of shard {port.node}" if port.node else ""
        raise Stop(Code.FAILED, f"--{port.name} {port.address}{shard_note}: {problem}")


def _stop_at_eof() -> None:
    """Wait until standard input is closed, and then signal this process to shut down."""
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), END_OF_INPUT)
