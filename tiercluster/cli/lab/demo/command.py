"""`tiercluster demo`: real traffic on a real cluster while a real tier fails and recovers."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from tiercluster.cli.exit_codes import Code
from tiercluster.cli.lab.measuring import Narrator
from tiercluster.cli.options import json_flag
from tiercluster.cli.rendering import print_json
from tiercluster.cli.run.dev_nodes import Nodes
from tiercluster.cli.run.dev_plans import NodePlan, plans, port_offsets
from tiercluster.common.ports import reserved_ports

from .disk import real_disk
from .report import print_report
from .results import DISK_BYTES
from .show import REF, Show

# Small tiers: most of the trace must live on the disks, and those are soon full.
SIZES = ("--hot", "1MiB", "--warm", "1MiB", "--cold", str(DISK_BYTES), "--allow-faults")
READY_S = 90.0  # for a busy machine; usually a second or two


@click.command()
@click.option(
    "--inject",
    is_flag=True,
    help=(
        "Simulate the disk failure with injected I/O errors, even if this machine allows the demo "
        "to break a real file system."
    ),
)
@json_flag
@click.pass_context
def demo(ctx: click.Context, inject: bool, as_json: bool) -> None:
    """Watch a cluster survive a disk failure, and recover from it.

    The demo starts three nodes and fills their disks. It then breaks one disk while clients replay
    requests that were recorded from a real web application.

    Everything runs in a temporary directory on free local ports and is cleaned up afterwards. Exits
    with code 0 if no read failed or was stale, no expensive result was lost, and the tier failed
    over and recovered.

    The demo never touches another cluster: it ignores --cluster, --credentials and all
    TIERCLUSTER_* variables.

    \b
    Example:
      tiercluster demo
      tiercluster demo --json
    """
    with staged(Narrator(to_stderr=as_json), inject=inject) as show:
        report = show.run()
    if as_json:
        print_json(report.document())
    else:
        print_report(report)
    ctx.exit(Code.DONE if report.is_good else Code.FAILED)


@contextmanager
def staged(narrator: Narrator, *, inject: bool = False) -> Iterator[Show]:
    """Start a temporary cluster, and yield the demo to run on it. Clean up after the block."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tiercluster-")))
        narrator.say(f"all files are in {directory} and will be removed at the end")
        if not inject:
            narrator.say(
                f"if this machine allows it, {REF} (the disk tier of node {REF.node}) gets a "
                "temporary file system of its own, which the demo will break"
            )

        # This must come first: the kernel gives user namespaces only to single-threaded processes.
        disk = None if inject else real_disk(directory / REF.node / REF.tier, directory)
        if disk is not None:
            stack.callback(disk.close)

        _warn_if_busy(narrator)
        port = stack.enter_context(reserved_ports(port_offsets(3)))
        cluster = plans(3, port, directory, SIZES)
        _start_nodes(cluster, stack, narrator)
        yield Show(cluster, disk, narrator)


def _warn_if_busy(narrator: Narrator) -> None:
    """Tell the user that the demo will be slow if the load exceeds the number of processors."""
    load = os.getloadavg()[0]
    processors = os.cpu_count() or 1
    if load > processors:
        narrator.say(
            f"this machine is busy (load {load:.0f} on {processors} processors): "
            "the demo will take longer than usual"
        )


def _start_nodes(cluster: Sequence[NodePlan], stack: ExitStack, narrator: Narrator) -> None:
    """Start the nodes without the user's settings, and wait until they are serving."""
    environ = {
        name: value for name, value in os.environ.items() if not name.startswith("TIERCLUSTER_")
    }
    nodes = Nodes(environ=environ)
    stack.callback(nodes.stop_all)

    for plan in cluster:
        pid = nodes.start(plan)
        narrator.say(f"starting {plan.id} at {plan.listen}, process {pid}")
    nodes.wait_until_ready(cluster, READY_S)
    narrator.say("all three nodes are serving")
