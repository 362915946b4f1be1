"""`tiercluster voter`: change the voters of a running cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping

import click

from tiercluster.cli.connections import open_admin, read_statuses, read_view, up_members
from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import DEFAULT_WAIT_S, Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import print_json
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import Decided
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, NoQuorum, Unavailable
from tiercluster.node.monitoring.health.domains import best_new_voter
from tiercluster.node.monitoring.health.findings import of_voters_together
from tiercluster.tiermap import MAX_VOTERS, Barrier, ChangeVoters, NodeState, RecoverVoters, TierMap
from tiercluster.tiermap.growth import ENOUGH_VOTERS

from . import proposals
from .goals import Step, VoteIntent, judge_votes

Intents = Mapping[str, VoteIntent]

POLL_S = 0.2
ANSWER_S = 5.0
WARNING = (
    "{node} will become the only voter, and {lost} will be abandoned.\n"
    "Make sure that they are dead and not just unreachable, or two clusters will serve (split "
    "brain).\n"
    "{cache}"
)
KEPT = (
    "The cache of {kept} will be kept. If the others kept serving after they lost contact with\n"
    "{kept}, it holds stale values: add --forget if you cannot rule that out."
)
timeout_flag = click.option(
    "--timeout",
    type=Seconds(min=0),
    default=DEFAULT_WAIT_S,
    show_default=True,
    metavar="S",
    help="Seconds to wait for the new voters to agree before exiting with 5.",
)


@click.group()
def voter() -> None:
    """Add, remove and replace Raft voters, one at a time and without downtime.

    A cluster with three voters tolerates the loss of one; a cluster with five, the loss of two. Any
    running node can become a voter. `tiercluster node list` shows the current voters.

    \b
    Example:
      tiercluster voter add n4
      tiercluster voter replace n3 n4      # n3 stays a member
    """


@voter.command()
@click.argument("id_", metavar="ID")
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def add(ctx: click.Context, id_: str, timeout: float, as_json: bool) -> None:
    """Make a node a voter. It must already be running, started with --join.

    The change takes effect only after the node has written to its disk and the other voters have
    reached its Raft port. If that takes longer than --timeout, nothing changes.

    \b
    Example:
      tiercluster voter add n4
    """
    with open_admin(invocation_of(ctx)) as admin:
        raft = _raft_of(admin, admin.hello(), id_, timeout)
        _change(admin, id_, raft, timeout)
        _print_voters(admin.hello(), as_json)


@voter.command()
@click.argument("id_", metavar="ID")
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def remove(ctx: click.Context, id_: str, timeout: float, as_json: bool) -> None:
    """Remove a node from the voters, whether or not it is running. It remains a cache node.

    If it is one of three voters, a healthy non-voter takes its vote, if there is one. Nothing
    changes unless a majority of the resulting voters confirm that they can vote.

    The node gets no vote automatically until it rejoins. To get only that effect, name a non-voter.

    \b
    Example:
      tiercluster voter remove n5
    """
    with open_admin(invocation_of(ctx)) as admin:
        voters = [m.id for m in admin.hello().voters]
        is_needed = id_ in voters and len(voters) == ENOUGH_VOTERS
        if not (is_needed and hand_over_vote(admin, id_, timeout)):
            _change(admin, id_, "", timeout)
        _print_voters(admin.hello(), as_json, old=id_)


@voter.command()
@click.argument("old")
@click.argument("new")
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def replace(ctx: click.Context, old: str, new: str, timeout: float, as_json: bool) -> None:
    """Transfer a vote from OLD to NEW.

    OLD keeps its vote until NEW is voting, unless OLD is not UP.

    \b
    Example:
      tiercluster voter replace n3 n4
    """
    with open_admin(invocation_of(ctx)) as admin:
        pass_vote(admin, old, new, timeout)
        _print_voters(admin.hello(), as_json, old=old)


@voter.command()
@click.argument("id_", metavar="ID")
@click.option(
    "--force", is_flag=True, help="Perform the recovery. Without this, only show what would happen."
)
@click.option("--forget", is_flag=True, help="Also empty the cache of the surviving nodes.")
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def recover(
    ctx: click.Context, id_: str, force: bool, forget: bool, timeout: float, as_json: bool
) -> None:
    """Recover from the permanent loss of most voters by making one node the only voter.

    The nodes that respond keep their cache, and all others are marked DOWN. Make sure that those
    nodes are really dead. If they may have kept serving after losing contact with the survivors,
    use --forget. Afterwards, add more voters.

    \b
    Example:
      tiercluster voter recover n1             # says what would happen; exit 6
      tiercluster voter recover n1 --force
    """
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        command = _recovery(admin, tier_map, id_, forget)
        click.echo(_warning(tier_map, command), err=True)
        if not force:
            raise Stop(Code.REFUSED, "nothing was changed: add --force to proceed")
        version = proposals.propose(admin, command, id_).version
        if why := _achieve(admin, {id_: VoteIntent.RECOVER}, version, timeout):
            raise Stop(Code.TIMED_OUT, why)
        _print_voters(admin.hello(), as_json)


def _recovery(admin: Admin, tier_map: TierMap, node: str, forget: bool) -> RecoverVoters:
    """Build the command that makes a node the only Raft voter, after the quorum was lost.

    Raises:
        Stop: The node does not answer, or another member has a quorum or a newer tier map.
    """
    member = proposals.find_member(tier_map, node)
    statuses = read_statuses(admin, tier_map.present)  # without a quorum none can rejoin
    if node not in statuses:
        running = (
            f"choose one of {', '.join(statuses)}" if statuses else "neither is any other member"
        )
        raise Stop(Code.FAILED, f"{node} is {member.state} and is not responding: {running}")
    if deciding := [other for other in statuses if statuses[other].hears_quorum]:
        raise Stop(Code.REFUSED, f"{deciding[0]} has a quorum: use `tiercluster voter replace`")
    known = statuses[node].version
    if newer := [other for other in statuses if statuses[other].version > known]:
        raise Stop(Code.REFUSED, f"{newer[0]} has a newer map than {node}: choose that node")
    raft = statuses[node].raft
    survivors = () if forget else tuple(m.id for m in up_members(tier_map) if m.id in statuses)
    envelope = proposals.envelope()
    return RecoverVoters(node=node, raft=raft, known=known, survivors=survivors, **envelope)


def _warning(tier_map: TierMap, command: RecoverVoters) -> str:
    kept = ", ".join(command.survivors)
    lost = ", ".join(m.id for m in tier_map.present if m.id not in command.survivors)
    return WARNING.format(
        node=command.node,
        lost=(lost or "no node") if kept else "all unresponsive nodes",
        cache=KEPT.format(kept=kept) if kept else "The whole cache will be emptied.",
    )


def hand_over_vote(admin: Admin, old: str, timeout: float) -> bool:
    """Transfer a vote to the most suitable non-voter. Return False if there is none."""
    new = best_new_voter(admin.hello(), old)
    if new is None:
        return False
    click.echo(f"moving the vote of {old} to {new.id}", err=True)
    pass_vote(admin, old, new.id, timeout)
    return True


def pass_vote(admin: Admin, old: str, new: str, timeout: float) -> None:
    """Transfer a Raft vote from one node to another. This is safe to repeat if interrupted.

    Nothing changes unless the new node answers. An old voter that is not UP is removed first,
    because it would make every majority harder to reach.
    """
    tier_map = admin.hello()
    is_out = proposals.find_member(tier_map, old).state is not NodeState.UP
    changes = [(new, _raft_of(admin, tier_map, new, timeout)), (old, "")]
    if old == new or is_out or len(tier_map.voters) == MAX_VOTERS:
        changes.reverse()
    intents = _change(admin, *changes[0], timeout)
    try:
        _change(admin, *changes[1], timeout, also=intents)
    except Stop as error:
        half = f"{new} is now a voter" if changes[0][1] else f"{old} is no longer a voter"
        voters = ", ".join(m.id for m in admin.hello().voters)
        rest = f"{half}, and the voters are {voters}: repeat the command to finish"
        raise Stop(error.code, f"{error.message}; {rest}") from error


def _raft_of(admin: Admin, tier_map: TierMap, node: str, timeout: float) -> str:
    """Ask a node for its Raft address, and retry for a while if the node is busy."""
    member = proposals.find_member(tier_map, node)
    until = monotonic() + min(timeout, ANSWER_S)
    while member.state is NodeState.UP:
        if (status := admin.status_of(member.id)) is not None:
            return status.raft
        if monotonic() >= until:
            break
        time.sleep(POLL_S)
    text = f"{node} is {member.state} and is not responding: start it with --join, then try again"
    raise Stop(Code.FAILED, text)


def _change(
    admin: Admin, node: str, raft: str, timeout: float, also: Intents | None = None
) -> Intents:
    """Add or remove a voter, and wait until the change has taken effect.

    Args:
        admin: The connection to the cluster.
        node: The ID of the node.
        raft: The node's Raft address to add it as a voter, or "" to remove it.
        timeout: Seconds after which a change that is still pending is canceled.
        also: Earlier changes that must remain in effect.

    Returns:
        The intent of this change, together with ``also``.
    """
    intents = {**(also or {}), node: VoteIntent.GIVE if raft else VoteIntent.TAKE}
    before = proposals.find_member(admin.hello(), node).raft
    version = _propose_change(admin, node, raft, timeout).version
    if not (why := _achieve(admin, intents, version, timeout)):
        return intents
    tier_map = admin.hello()
    if tier_map.version < version or tier_map.voter_change.node == node:
        _propose_change(admin, node, before, timeout)
        why = f"the change was canceled after {timeout:g} s: {why}"
    raise Stop(Code.TIMED_OUT, why)


def _propose_change(admin: Admin, node: str, raft: str, timeout: float) -> Decided:
    """Propose a change of the voters, and retry for a while, since they may be in an election."""
    command = ChangeVoters(node=node, raft=raft, **proposals.envelope())
    until = monotonic() + min(timeout, ANSWER_S)
    while True:
        try:
            return proposals.propose(admin, command, node)
        except NoQuorum as error:
            if monotonic() >= until:
                raise Stop(Code.UNREACHABLE, f"{error}: {_missing(admin)}") from error
        time.sleep(POLL_S)


def _achieve(admin: Admin, intents: Intents, version: int, timeout: float) -> str:
    """Wait for changes of the voters to take effect; return "", or why the wait timed out."""
    until = monotonic() + timeout
    while True:
        try:
            progress = judge_votes(intents, version, read_view(admin))
            why = _undecided(admin) if progress.step is Step.PROBE else "; ".join(progress.reasons)
            if progress.step is Step.FAIL:
                raise Stop(Code.FAILED, f"another change was made in the meantime: {why}")
        except (Unavailable, DeadlineExceeded) as error:
            why = str(error)
        if not why or monotonic() >= until:
            return why
        time.sleep(POLL_S)


def _undecided(admin: Admin) -> str:
    """Test whether the voters can commit a command; return "", or why they cannot."""
    try:
        admin.propose(Barrier(**proposals.envelope()))
    except NoQuorum:
        return f"the voters were changed but have not reached agreement yet: {_missing(admin)}"
    return ""


def _missing(admin: Admin) -> str:
    """Return a message that lists the voters, and says which of them do not answer."""
    voters = admin.hello().voters
    silent = [m.id for m in voters if admin.status_of(m.id) is None]
    named = f"the voters are {', '.join(m.id for m in voters)}"
    if not silent:
        return f"{named}, and all of them are responding: try again"
    missing = ", ".join(silent)
    return f"{named}, a majority of them must be running, and there is no response from {missing}"


def _print_voters(tier_map: TierMap, as_json: bool, old: str = "") -> None:
    """Print the current voters and advice. ``old`` names a node that has just lost its vote."""
    voters = [m.id for m in tier_map.voters]
    if as_json:
        print_json({"version": tier_map.version, "voters": voters})
    else:
        click.echo(f"the voters are {', '.join(voters)} (map version {tier_map.version})")
    for line in _next_steps(tier_map, old):
        click.echo(line, err=True)


def _next_steps(tier_map: TierMap, old: str) -> Iterator[str]:
    if tier_map.recovered_in and tier_map.voters_since == tier_map.recovered_in:
        yield "start more nodes with --join, then make each a voter: `tiercluster voter add NODE`"
    if len(tier_map.voters) == 2:
        yield "with two voters, losing either one loses the quorum: `tiercluster voter add NODE`"
    if len({m.machine for m in tier_map.present}) > 1:
        yield from (f"{finding.text}; {finding.advice}" for finding in of_voters_together(tier_map))
    member = tier_map.member(old)
    if member is not None and member.state is NodeState.DOWN:
        yield f"if {old} does not come back: `tiercluster node remove {old}`"
