"""`tiercluster node`: commands for whole nodes."""

from __future__ import annotations

import click

from tiercluster.cli.connections import fetch_view, open_admin, read_view
from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import (
    DEFAULT_WAIT_S,
    Seconds,
    force_drain_flag,
    json_flag,
    reach_cluster,
    wait_flags,
)
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.last_copies import kept_by_stopped
from tiercluster.node.monitoring.health.findings import new_voter_for
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    MIN_MEMBERS_FOR_COPIES,
    Member,
    NodeState,
    OutcomeCode,
    RemoveNode,
    Tier,
    TierMap,
    listed,
)

from . import proposals, voter
from .documents import node_list_document
from .goals import Intent, reasons_nodes_are_needed
from .stopped_nodes import reasons_disks_are_needed, stopped_with_copies

removal_timeout_flag = click.option(
    "--timeout",
    type=Seconds(min=0),
    default=DEFAULT_WAIT_S,
    show_default=True,
    metavar="S",
    help="Seconds to wait for the new voters, and for the new copies. After that, this command "
    "exits with code 5.",
)


@click.group(cls=CommandGroup)
def node() -> None:
    """List, drain, restore, replace and remove nodes.

    For drain, restore and remove, NAME is either a node, including all its shards (n2 means n2,
    n2.1, ...), or a host, including every node on it. To select a single shard, use its ID, such as
    n2.1.

    \b
    Example:
      tiercluster node drain n2 --wait     # before maintenance
      tiercluster node restore n2 --wait   # after it
    """


@node.command("list")
@reach_cluster
@json_flag
@click.pass_context
def list_(ctx: click.Context, as_json: bool) -> None:
    """List all nodes with their state, address and tier states.

    \b
    Example:
      tiercluster node list
    """
    document = node_list_document(fetch_view(invocation_of(ctx)))
    if as_json:
        print_json(document)
        return

    columns = ("id", "state", "address", "raft", "#weight", "hot", "warm", "cold")
    # Show the host and the zone only if they differ between nodes.
    location_columns = [
        key for key in ("host", "zone") if len({member[key] for member in document}) > 1
    ]
    rows = [
        (*_node_cells(member), *(member[key] or "-" for key in location_columns), member["reason"])
        for member in document
    ]
    print_table((*columns, *location_columns, "reason"), rows)


def _node_cells(node: dict[str, object]) -> tuple[object, ...]:
    """Convert a node's JSON document to the first cells of its row in `node list`."""
    tier_states = node["tiers"]
    assert isinstance(tier_states, dict)
    raft = node["raft"] or "non-voter"
    weight = f"{node['weight']:g}"
    return node["id"], node["state"], node["address"], raft, weight, *tier_states.values()


@node.command()
@click.argument("id_", metavar="NAME")
@force_drain_flag
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def drain(
    ctx: click.Context, id_: str, force: bool, wait: bool, timeout: float, as_json: bool
) -> None:
    """Take a node or a host out of service and move its keys to the other nodes.

    All shards of the node are drained. The node stays DRAINING, and keeps its disk, until the other
    nodes have made new copies of its values; --wait shows what is still missing. The cluster
    refuses (exit code 6) if too little would remain in service, if the last copy of an expensive or
    frequently read value would be lost, or if the node is stopped and its copies have not been
    replaced yet. Nothing is drained then.

    \b
    Example:
      tiercluster node drain n2 --wait
    """
    wait_s = timeout if wait else None
    proposals.drain(invocation_of(ctx), id_, force=force, wait_s=wait_s, as_json=as_json)


@node.command()
@click.argument("id_", metavar="NAME")
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def restore(ctx: click.Context, id_: str, wait: bool, timeout: float, as_json: bool) -> None:
    """Return a node or a host to service once its probes succeed.

    All shards of the node are restored.

    \b
    Example:
      tiercluster node restore n2 --wait --timeout 30
    """
    wait_s = timeout if wait else None
    proposals.restore(invocation_of(ctx), id_, wait_s=wait_s, as_json=as_json)


@node.command()
@click.argument("id_", metavar="NAME")
@click.option(
    "--force",
    is_flag=True,
    help="Remove the node even if it is UP or a voter, and even if values may be lost.",
)
@removal_timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def remove(ctx: click.Context, id_: str, force: bool, timeout: float, as_json: bool) -> None:
    """Permanently remove a node from the cluster.

    This removes all shards of the node, or all members on a host, and is refused while the node is
    UP. A removed node has the state LEFT: commands no longer list it, and it cannot rejoin until
    you run `node restore`. Its credentials stay valid until you revoke them: delete its .key file
    on every node, and send the nodes SIGHUP.

    A node that was stopped cleanly is removed only when the other nodes have replaced the copies on
    its disk. The command waits for that.

    If the node is a voter, a healthy non-voter takes its vote. If there is no such node, the
    removal is refused until you have run `voter remove` on the voter.

    A cluster of two nodes keeps no replicas, so removing one of three nodes is refused (exit code
    6) while the other two are missing replicas, or have expensive or frequently read values with
    too few copies.

    \b
    Example:
      tiercluster node remove n3
    """
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        target = proposals.whole_node(tier_map, id_)
        down_members = [
            member
            for member in tier_map.members
            if member.id in target.nodes and member.state is NodeState.DOWN
        ]
        if down_members and not force:
            _check_loses_nothing(read_view(admin), target.nodes)
            _hand_over_votes(admin, down_members, timeout)
            _wait_until_disks_are_replaced(admin, target, timeout)
        command = RemoveNode(
            node=target.node, force=force, along=target.along, **proposals.envelope()
        )
        decided, tier_map = proposals.achieve(admin, command, target, Intent.REMOVE)

    state = proposals.find_member(tier_map, target.node).state
    already = decided.code == OutcomeCode.NOOP
    if as_json:
        version = {"version": decided.version, "already": already}
        print_json({**version, "id": id_, "state": str(state), "members": target.nodes})
        return

    verb = "was already removed" if already else "was removed"
    members = f" ({listed(target.nodes)})" if target.nodes != (id_,) else ""
    click.echo(f"{id_}{members} {verb} (state {state}, map version {decided.version})")


def _hand_over_votes(admin: Admin, leaving: list[Member], timeout: float) -> None:
    """Give these members' votes to others, or else refuse their removal."""
    voters = [member.id for member in leaving if member.votes]
    if not voters:
        return

    # The cluster would refuse to lose values too, but only after the votes have moved.
    loss = kept_by_stopped(leaving)
    if loss:
        raise Stop(Code.REFUSED, f"{loss}; to accept losing these values, add --force")
    for node in voters:
        if not voter.hand_over_vote(admin, node, timeout):
            text = f"{node} is a voter and would still count toward the quorum"
            raise Stop(Code.REFUSED, f"{text}: {new_voter_for(admin.hello(), node)}")


def _wait_until_disks_are_replaced(admin: Admin, target: proposals.Target, timeout: float) -> None:
    """Have the other nodes copy what is on a stopped node's disk, before the removal gives it up.

    If another node fails meanwhile, the stopped node can still be started with its values.
    """
    tier_map = admin.hello()
    stopped = stopped_with_copies(tier_map, target.nodes)
    members = [member for member in tier_map.present if member.id in target.nodes]
    keeps_replicas = len(tier_map.present) - len(members) >= MIN_MEMBERS_FOR_COPIES
    is_refused_anyway = kept_by_stopped(members) or any(member in tier_map.up for member in members)
    if not stopped or not keeps_replicas or is_refused_anyway:
        return
    if not reasons_disks_are_needed(read_view(admin), stopped):
        return

    # The others begin to copy when they see that the node will not be back with its memory.
    first, *along = stopped
    memory = proposals.Target(first, (Tier.HOT, Tier.WARM), tuple(along))
    proposals.propose(admin, proposals.build_drain(memory), target.name)

    try:
        proposals.poll_until_ready(
            lambda view: reasons_disks_are_needed(view, stopped), admin, timeout, wanted="removed"
        )
    except Stop as stop:
        advice = (
            f"{target.name} keeps its disk until the other nodes have all copies. Repeat this "
            f"command, or start {target.name} and run `tiercluster node restore {target.name}`"
        )
        raise Stop(stop.code, f"{stop}. {advice}") from None


def _check_loses_nothing(view: View, nodes: tuple[str, ...]) -> None:
    """Refuse to remove these DOWN nodes if that could lose values.

    Usually the removal is safe: a DOWN node serves nothing, and with replicas, keys move only once
    they are copied. But a cluster that shrinks to two nodes drops its replicas, and with them every
    value that its owner lacks.
    """
    remaining_members = len(view.map.present) - len(nodes)
    ends_replication = view.map.copies > 1 and remaining_members < MIN_MEMBERS_FOR_COPIES
    if not ends_replication:
        return

    problems = "; ".join(reasons_nodes_are_needed(view, nodes))
    if problems:
        text = f"values may be lost, because a two-node cluster keeps no replicas: {problems}"
        raise Stop(Code.REFUSED, f"{text}; try again later, or override with --force")


@node.command()
@click.argument("id_", metavar="ID")
@voter.timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def join(ctx: click.Context, id_: str, timeout: float, as_json: bool) -> None:
    """Make a running node a voter. This is an alias of `voter add`.

    A node does not have to be a voter to serve keys: `start --join` is enough.

    \b
    Example:
      tiercluster node join n4
    """
    ctx.invoke(voter.add, id_=id_, timeout=timeout, as_json=as_json)


@node.command()
@click.argument("old")
@click.argument("new")
@removal_timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def replace(ctx: click.Context, old: str, new: str, timeout: float, as_json: bool) -> None:
    """Permanently replace a dead voter: make NEW a voter, then remove OLD.

    NEW must already be running, started with --join. The credentials of OLD stay valid until you
    revoke them, as after `node remove`. If the command is interrupted, repeat it.

    \b
    Example:
      tiercluster node replace n3 n4
    """
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        _check_replacement(admin, tier_map, old, new)
        old_member, new_member = (proposals.find_member(tier_map, node) for node in (old, new))
        was_already_voter = new_member.votes and not old_member.votes
        voter.pass_vote(admin, old, new, timeout)

    if was_already_voter:
        message = f"{new} was already a voter and {old} was not: the voters are unchanged"
    else:
        message = f"{new} has replaced {old} as a voter"
    click.echo(message, err=True)

    ctx.invoke(remove, id_=old, force=False, timeout=timeout, as_json=as_json)


def _check_replacement(admin: Admin, tier_map: TierMap, old: str, new: str) -> None:
    """Raise Stop unless node ``new`` can replace the dead voter ``old`` without losing values."""
    if old == new or not _is_half_replaced(admin, tier_map, new):
        voter.check_keeps_voter_count(tier_map, old, new)

    old_member = proposals.find_member(tier_map, old)
    new_member = proposals.find_member(tier_map, new)
    if old_member.state is NodeState.UP:
        text = (
            f"{old} is UP: stop it first, or run `voter replace {old} {new}` to move only its vote "
            "and keep it in the cluster"
        )
        raise Stop(Code.REFUSED, text)

    if not old_member.votes and not new_member.votes:
        text = (
            f"{old} is not a voter: run `node remove {old}`, and `node join {new}` if {new} should "
            "be a voter"
        )
        raise Stop(Code.REFUSED, text)

    shard_ids = proposals.whole_node(tier_map, old).nodes
    loss = kept_by_stopped([member for member in tier_map.present if member.id in shard_ids])
    if loss:
        override = f"`voter replace {old} {new}` and `node remove {old} --force`"
        raise Stop(Code.REFUSED, f"{loss}; to accept losing these values, run {override}")


def _is_half_replaced(admin: Admin, tier_map: TierMap, new: str) -> bool:
    """Return whether an interrupted `node replace` may have given ``new`` its vote already.

    That leaves an even number of voters, of which ``new`` was the last to be added. Removing a dead
    voter from an even number never costs the cluster any tolerance of failures.
    """
    if len(tier_map.voters) % 2:
        return False

    since = tier_map.voters_since
    events = admin.events(max(since - 1, 0))
    return (since, new, "VOTER") in [(event.version, event.ref, event.to_state) for event in events]
