"""`tiercluster dev`: a whole local cluster in one command, with one process per node."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import click

from tiercluster.cli.addresses import DEFAULT_CLUSTER
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, replicas_flag
from tiercluster.common.addresses import port_problem
from tiercluster.common.files import replace_file
from tiercluster.common.ports import reserved_ports
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import Tier
from tiercluster.tiermap.raft import JournalError, groups

from . import disk_size
from .children import describe_exit
from .config import DEFAULT_ORIGIN, ConfigError, Effective, load, load_or_stop
from .dev_nodes import Nodes, describe_saved_data, was_stopped_with_cluster
from .dev_plans import HTTP_OFFSET, SHARD_PORTS, Layout, NodePlan, plans, port_offsets
from .setting_values import read_path

MAX_NODES = 100  # with more, client ports would overlap the Raft ports
MAX_SHARDS = 9
READY_S = 60.0
WATCH_S = 0.1  # between two checks for nodes that have exited
SIZES = "sizes.toml"


def _choose_layout(nodes: int, hosts: int | None, zones: int | None) -> Layout:
    """Validate --hosts and --zones. With --zones alone, each node gets a host of its own."""
    default_hosts = nodes if zones else 0
    layout = Layout(hosts=hosts or default_hosts, zones=zones or 0)
    if layout.hosts > nodes:
        raise Stop(Code.USAGE, f"{hosts} hosts require at least as many nodes: add --nodes {hosts}")
    if layout.zones > layout.hosts:
        flag = "--hosts" if hosts else "--nodes"
        raise Stop(
            Code.USAGE, f"{zones} zones require at least as many hosts: pass {flag} {zones} or more"
        )
    return layout


def _count_previous_voters(data: Path | None) -> int:
    """Return the number of voters in an earlier run with this data directory, or 0 if unknown."""
    if data is None:
        return 0

    try:
        peers = groups.peers_of(data / "n1", 0)
    except JournalError:  # The node will report the problem when it starts.
        return 0
    return 0 if peers is None else 1 + len(peers)


def _save_sizes(plan: NodePlan) -> None:
    """Save the chosen tier sizes, so that the next run does not shrink them to the defaults."""
    value_by_flag = dict(pairwise(plan.arguments))
    sizes = {tier: value_by_flag[f"--{tier}"] for tier in Tier if f"--{tier}" in value_by_flag}
    if not sizes:
        return

    toml_lines = [f'{tier} = "{size}"\n'.encode() for tier, size in sizes.items()]
    summary = ", ".join(f"{tier} {size}" for tier, size in sizes.items())
    try:
        replace_file(plan.data.parent / SIZES, *toml_lines)
    except OSError as error:
        print_note(
            f"cannot save the tier sizes in {SIZES} ({error.strerror}); pass them again on the "
            f"next run: {summary}"
        )
    else:
        print_note(f"tier sizes, kept for the next run: {summary}")


def _load_saved_sizes(data: Path) -> dict[str, str]:
    """Return the tier sizes that an earlier run saved in the data directory, by setting name."""
    try:
        return _chosen_sizes(load(data / SIZES, {})) if (data / SIZES).exists() else {}
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def _chosen_sizes(effective: Effective) -> dict[str, str]:
    """Return the tier sizes that the user has set explicitly, by setting name."""
    return {
        row.name: str(row.value)
        for row in effective.rows()
        if row.origin != DEFAULT_ORIGIN and row.name.endswith(".size")
    }


@click.command()
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_NODES),
    default=3,
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--hosts",
    type=click.IntRange(1, MAX_NODES),
    metavar="N",
    help="Simulate N hosts (h1, h2, ...), with nodes assigned round-robin.",
)
@click.option(
    "--zones",
    type=click.IntRange(1, MAX_NODES),
    metavar="N",
    help="Simulate N zones (z1, z2, ...), with hosts or nodes assigned round-robin.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535 - HTTP_OFFSET - MAX_NODES),
    default=7701,
    show_default=True,
    help=(
        "Port of the first node; Raft uses this port + 100, and HTTP this port + 200. 0 chooses "
        "free ports."
    ),
)
@click.option(
    "--data",
    type=Location(file_okay=False),
    metavar="DIR",
    help=(
        "Data directory. It is kept on exit, and the next run reuses its tier sizes. [default: a "
        "temporary directory]"
    ),
)
@click.option(
    "--shards",
    type=click.IntRange(1, MAX_SHARDS),
    metavar="N",
    help=(
        "Processes per node; the tier sizes are divided among them. [default: one process, "
        "without shards]"
    ),
)
@click.option("--hot", metavar="SIZE", help="Size of each hot tier (memory). [default: 64MiB]")
@click.option("--warm", metavar="SIZE", help="Size of each warm tier (memory). [default: 64MiB]")
@click.option("--cold", metavar="SIZE", help="Size of each cold tier (disk). [default: 256MiB]")
@replicas_flag
@click.option("--allow-faults", is_flag=True, help="Allow `fault inject`.")
@click.pass_context
def dev(
    ctx: click.Context,
    nodes: int,
    hosts: int | None,
    zones: int | None,
    port: int,
    data: Path | None,
    shards: int | None,
    hot: str | None,
    warm: str | None,
    cold: str | None,
    replicas: str | None,
    allow_faults: bool,
) -> None:
    """Run a local cluster for development, with one process per node. Ctrl-C stops it.

    The nodes are named n1, n2 and so on. n1 listens on PORT (clients), PORT+100 (Raft) and PORT+200
    (HTTP), and each further node adds 1 to these ports. The files and log of n1 are in DIR/n1. The
    first five nodes are voters, or only the first three if there are three or four hosts. If
    TIERCLUSTER_CREDENTIALS is set, the nodes use those credentials.

    If a node dies, it is reported and the others keep running. Try kill -9 on one node, or on all
    nodes of a host or zone.

    With --shards, the nodes' ports are ten apart, and each node is on a separate simulated host
    unless you pass --hosts.

    \b
    Example:
      tiercluster dev
      tiercluster dev --nodes 6 --zones 3
      tiercluster dev --nodes 5 --data ./cluster --cold 1GiB --allow-faults
    """
    flags = {"hot.size": hot, "warm.size": warm, "cold.size": cold, "replicas": replicas}
    given = {name: value for name, value in flags.items() if value is not None}
    credentials = invocation_of(ctx).credentials
    if credentials is not None:
        given["credentials"] = str(credentials)

    if shards is not None:
        max_nodes = MAX_NODES // SHARD_PORTS
        if nodes > max_nodes:
            raise Stop(
                Code.USAGE,
                f"with --shards, there are ports for at most {max_nodes} nodes: reduce --nodes",
            )
        given["shards"] = str(shards)
        hosts = hosts or nodes
    elif data is not None and any(data.glob("n*/shards/[1-9]")):
        # The old shards would run until their keys have moved, on the ports of other nodes.
        raise Stop(
            Code.USAGE,
            f"the nodes in {data} have shards from an earlier run: add --shards N (to go back to "
            "one process per node, use --shards 1)",
        )

    # Report invalid settings once, before any node starts.
    file = os.environ.get("TIERCLUSTER_CONFIG")  # which the nodes inherit
    effective = load_or_stop(read_path(file) if file else None, given | {"listen": DEFAULT_CLUSTER})
    if effective.settings.credentials is not None:
        given["credentials"] = str(effective.settings.credentials.absolute())
    layout = replace(_choose_layout(nodes, hosts, zones), kept_voters=_count_previous_voters(data))
    if not port and layout.kept_voters > 1:  # each voter remembers the others' addresses
        raise Stop(
            Code.USAGE,
            f"the cluster in {data} cannot change ports: instead of --port 0, pass the port that "
            "n1 had on its first run, or use a new --data directory",
        )
    if port == 0:
        offsets = port_offsets(nodes, has_shards=shards is not None)
        port = ctx.with_resource(reserved_ports(offsets))
    if data is not None:
        given |= _load_saved_sizes(data) | _chosen_sizes(effective)
    extra = ["--allow-faults"] if allow_faults else []
    for name, value in given.items():
        extra += [f"--{name.removesuffix('.size')}", value]

    directory = data or Path(tempfile.mkdtemp(prefix="tiercluster-dev-"))
    try:
        cluster = plans(nodes, port, directory.resolve(), extra, layout)
        ctx.exit(run(cluster, is_kept=data is not None))
    finally:
        if data is None:
            shutil.rmtree(directory, ignore_errors=True)


def run(cluster: Sequence[NodePlan], *, is_kept: bool) -> int:
    """Run a development cluster until a signal stops it, and return the exit code.

    A message says when all nodes are serving. ``is_kept`` means that the data directory outlasts
    the run (--data), so the nodes get as long as they need to save their entries.
    """
    for plan in cluster:
        for where in (plan.listen, plan.http):
            problem = port_problem(where)
            if problem:
                raise Stop(Code.FAILED, f"{where}: {problem} Try another --port")

    for plan in cluster:
        # Record the small default size, so that the node does not size itself by the free space.
        with suppress(OSError):  # The node itself reports an unusable directory.
            disk_size.record(NodeSettings(data=plan.data))

    nodes = Nodes()
    stop_signals = (signal.SIGTERM, signal.SIGINT)
    previous_handlers = {number: signal.getsignal(number) for number in stop_signals}
    for number in stop_signals:
        signal.signal(number, lambda *_: nodes.request_stop())
    try:
        _run_until_stopped(nodes, cluster, is_kept)
    finally:
        for number in stop_signals:  # From now on, a signal cuts the shutdown short.
            signal.signal(number, lambda *_: nodes.terminate())
        print_note("stopping; a second ctrl-c discards unsaved entries" if is_kept else "stopping")
        for node in nodes.stop_all(has_no_deadline=is_kept):
            print_note(f"{node} did not stop in time and was killed")
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
    if is_kept:
        for line in describe_saved_data(cluster, nodes):
            print_note(line)
    return Code.DONE


def _run_until_stopped(nodes: Nodes, cluster: Sequence[NodePlan], is_kept: bool) -> None:
    """Start the nodes, tell the user once they are serving, and watch them until a stop."""
    for plan in cluster:
        pid = nodes.start(plan)
        addresses = f"listen={plan.listen} http={plan.http}"
        print_note(f"{plan.id} pid={pid} {plan.domains}{addresses} log={plan.log}")
    if not nodes.wait_until_ready(cluster, READY_S):
        return

    first_node = cluster[0]
    if is_kept:
        _save_sizes(first_node)

    ids = ",".join(plan.id for plan in cluster)
    seeds = ",".join(plan.listen for plan in cluster)
    click.echo(f"ready nodes={ids} cluster={seeds} data={cluster[0].data.parent}")
    sys.stdout.flush()
    print_note(f"dashboard: http://{first_node.http}/")
    print_note("data is saved on exit" if is_kept else "data is temporary and is removed on exit")

    listen = first_node.listen
    export = "" if listen == DEFAULT_CLUSTER else f"export TIERCLUSTER_CLUSTER={listen}; "
    print_note(f"ctrl-c stops the cluster; in another terminal, try `{export}tiercluster status`")

    _watch(nodes, cluster)


def _watch(nodes: Nodes, cluster: Sequence[NodePlan]) -> None:
    """Report each node that exits, until a signal arrives or no node is left.

    Raises:
        Stop: All nodes have exited, and the last one failed.
    """
    alive = list(cluster)
    last_exit_failed = False
    while nodes.running_again or alive:
        time.sleep(WATCH_S)
        if nodes.is_stop_requested:
            return
        nodes.note_restarted()

        for plan in list(alive):
            code = nodes.processes[plan.id].code
            if code is None:
                continue

            alive.remove(plan)
            last_exit_failed = code != 0
            if last_exit_failed or not was_stopped_with_cluster(plan, nodes):
                is_last = not alive and not nodes.running_again
                _report_exit(nodes, plan, code, is_last=is_last)

    if last_exit_failed:
        raise Stop(Code.FAILED, "all nodes have exited: run `tiercluster dev` again")


def _report_exit(nodes: Nodes, plan: NodePlan, code: int, *, is_last: bool) -> None:
    others = "" if is_last else "; the others keep running"
    print_note(f"{plan.id} {describe_exit(code)}{others}. Its log: {plan.log}")
    if not is_last:
        print_note(f"to restart it: {nodes.restart_command(plan)}")
