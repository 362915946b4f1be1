"""`tiercluster stop`: stops the whole cluster, so that it starts again with all its values."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import NamedTuple

import click

from tiercluster.cli.connections import open_admin, read_view
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cluster, yes_flag
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.admin import Admin
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.monitoring.health.findings import FindingKind, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import NodeState, StopCluster, TierMap

from . import proposals

DEFAULT_TIMEOUT_S = 900.0  # as long as the files in deploy/ wait
EXIT_S = 10.0  # for the processes to end, once all have saved


class Outcome(NamedTuple):
    """What a node has saved to disk during a shutdown of the cluster.

    Attributes:
        id: The node's ID.
        saved: The number of saved entries, including replicas; None if the node did not report.
        lost: The number of entries that could not be saved; None if the node did not report.
        note: Why there is no report.
    """

    id: str
    saved: int | None
    lost: int | None
    note: str = ""


@click.command()
@yes_flag
@click.option("--wait/--no-wait", default=True, help="Wait until all nodes have stopped. [default]")
@click.option(
    "--timeout",
    type=Seconds(min=0),
    default=DEFAULT_TIMEOUT_S,
    show_default=True,
    metavar="S",
    help=(
        "Seconds to wait for the nodes to stop. After that, this command exits with code 5, but "
        "the shutdown continues."
    ),
)
@reach_cluster
@json_flag
@click.pass_context
def stop(ctx: click.Context, yes: bool, wait: bool, timeout: float, as_json: bool) -> None:
    """Shut down the whole cluster and keep its values for the next start.

    Each node saves its in-memory entries to disk and exits with code 0. The command lists how many
    entries each node saved, including replicas. It exits with code 1 if a node could not save all
    its entries or did not report back.

    If stopping may lose the values on a failed disk, the command warns you first. In that case, if
    there is no terminal to ask for confirmation and you did not pass --yes, it stops nothing and
    exits with code 6.

    To bring the cluster back, start the nodes as before, in any order.

    \b
    Example:
      tiercluster stop
      tiercluster stop --yes --json
    """
    with open_admin(invocation_of(ctx)) as admin:
        view = read_view(admin)
        before = view.map
        _confirm_stop(view, yes=yes)
        decided = proposals.propose(admin, StopCluster(**proposals.envelope()), "stop")
        print_note(f"the cluster is stopping (map version {decided.version})")
        if not wait:
            if as_json:
                print_json({"version": decided.version, "nodes": []})
            return

        after = _watch_shutdown(admin, before, decided.version, monotonic() + timeout)
        _wait_for_exits(admin)

    results = outcomes(before, after, decided.version)
    if as_json:
        print_json(
            {"version": decided.version, "nodes": [outcome._asdict() for outcome in results]}
        )
    else:
        rows = [["-" if cell is None else cell for cell in outcome] for outcome in results]
        print_table(("id", "#saved", "#lost", "note"), rows)

    # Fail if a node that was running has lost entries, or has not reported.
    stopped_ids = {member.id for member in before.up}
    stopped = [outcome for outcome in results if outcome.id in stopped_ids]
    problems = []
    nodes_with_losses = ", ".join(outcome.id for outcome in stopped if outcome.lost)
    if nodes_with_losses:
        text = "values that no other node saved are lost; see the node's log for the cause"
        problems.append(f"not all entries were saved by {nodes_with_losses}: {text}")

    silent_nodes = ", ".join(outcome.id for outcome in stopped if outcome.lost is None)
    if silent_nodes:
        text = "it crashed, is unreachable, or is still saving; look for `saved` in its log"
        problems.append(f"no report from {silent_nodes}: {text}")

    if problems:
        raise Stop(Code.FAILED, ". ".join(problems))


def _confirm_stop(view: View, *, yes: bool) -> None:
    """Ask before stopping the cluster. Without a terminal, refuse a stop that may lose values."""
    # Name the failed disks whose values a stop may lose.
    unsafe = [finding for finding in findings(view) if finding.kind is FindingKind.UNSAFE_STOP]
    for finding in unsafe:
        print_note(f"{finding.text}; {finding.advice}")

    if yes:
        return

    if sys.stdin.isatty():
        nodes = f"all {len(view.map.up)} running nodes of cluster {view.map.cluster}"
        click.confirm(f"Stop {nodes}?", abort=True, err=True)
    elif unsafe:
        raise Stop(Code.REFUSED, "nothing was stopped; to stop anyway, pass --yes")


def _watch_shutdown(admin: Admin, tier_map: TierMap, version: int, deadline: float) -> TierMap:
    """Watch a shutdown until no member is stopping or none answers; return the last tier map.

    ``version`` is the map version at which the shutdown began.
    """
    while tier_map.version < version or any(member.stopping for member in tier_map.members):
        if monotonic() > deadline:
            busy = [member.id for member in tier_map.up if not tier_map.stop.report_of(member)]
            raise Stop(
                Code.TIMED_OUT,
                "timed out, but the shutdown continues; nodes that are still saving: "
                f"{', '.join(busy)}",
            )

        try:
            newer = admin.watch(tier_map.version, proposals.POLL_S)
        except Unavailable, DeadlineExceeded:
            break
        if tier_map.version >= version and not newer.is_stopped:
            break  # a supervisor has started the nodes again
        tier_map = newer
    return tier_map


def _wait_for_exits(admin: Admin) -> None:
    """Wait up to EXIT_S until no node answers any more.

    A script may start the nodes next, and needs their ports and directories to be free.
    """
    deadline = monotonic() + EXIT_S
    with suppress(Unavailable, DeadlineExceeded):
        while monotonic() < deadline:
            tier_map = admin.hello()
            has_restarted_node = any(tier_map.is_back(member) for member in tier_map.members)
            if not tier_map.is_stopped or has_restarted_node:
                print_note(
                    "nodes are running again, so something has restarted them, such as a service "
                    "manager"
                )
                return
            time.sleep(proposals.POLL_S / 5)


def outcomes(before: TierMap, after: TierMap, version: int) -> list[Outcome]:
    """Return what each member has saved in the shutdown that began at this map version."""
    results = []
    for member in before.present:
        report = after.stop.report_of(member) if after.version >= version else None
        if report is not None:
            results.append(Outcome(member.id, report.entries, report.lost))
        elif member.state is NodeState.DOWN:
            results.append(Outcome(member.id, saved=None, lost=None, note="it was DOWN"))
        else:
            results.append(Outcome(member.id, saved=None, lost=None, note="it did not report"))
    return results
