"""`tiercluster voter`: change the voters of a running cluster."""

from __future__ import annotations

import time
from collections.abc import Mapping

import click

from tiercluster.cli.connections import open_admin, read_statuses, read_view, up_members
from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import DEFAULT_WAIT_S, Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import print_json
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import Decided
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, NoQuorum, Unavailable
from tiercluster.node.monitoring.health.domains import best_new_voter
from tiercluster.node.monitoring.health.findings import check_voter_spread
from tiercluster.tiermap import MAX_VOTERS, Barrier, ChangeVoters, NodeState, RecoverVoters, TierMap
from tiercluster.tiermap.growth import ENOUGH_VOTERS

from . import proposals
from .goals import Step, VoteIntent, judge_votes

Intents = Mapping[str, VoteIntent]

POLL_S = 0.2
ANSWER_S = 5.0
WARNING = (
    "{node} will become the only voter, and {lost} will be treated as permanently lost.\nMake "
    "sure that they are dead and not just unreachable, or two clusters will serve (split "
    "brain).\n{cache}"
)
KEPT = (
    "The cache of {kept} will be kept. If the other nodes kept serving after they lost contact\n"
    "with {kept}, that cache holds stale values: add --forget if you cannot rule that out."
)
timeout_flag = click.option(
    "--timeout",
    type=Seconds(min=0),
    default=DEFAULT_WAIT_S,
    show_default=True,
    metavar="S",
    help="Seconds to wait for the new voters to agree. After that, this command exits with code 5.",
)


@click.group(cls=CommandGroup)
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
        raft = _fetch_raft_address(admin, admin.hello(), id_, timeout)
        _change_vote(admin, id_, raft, timeout)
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

    The cluster will not make the node a voter automatically until the node rejoins. You can also
    run this command on a non-voter, to keep it from becoming a voter.

    \b
    Example:
      tiercluster voter remove n5
    """
    with open_admin(invocation_of(ctx)) as admin:
        voters = [member.id for member in admin.hello().voters]
        needs_successor = id_ in voters and len(voters) == ENOUGH_VOTERS
        was_handed_over = needs_successor and hand_over_vote(admin, id_, timeout)
        if not was_handed_over:
            _change_vote(admin, id_, raft="", timeout=timeout)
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

    OLD keeps its vote until NEW is voting, so there are never fewer voters than before.

    \b
    Example:
      tiercluster voter replace n3 n4
    """
    with open_admin(invocation_of(ctx)) as admin:
        check_keeps_voter_count(admin.hello(), old, new)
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

    The nodes that respond keep their cache, and all others are marked DOWN. Make sure that the
    unresponsive nodes are really dead. If they may have kept serving after losing contact with the
    survivors, use --forget, which empties the survivors' cache. Afterwards, add more voters.

    \b
    Example:
      tiercluster voter recover n1             # only says what would happen (exit code 6)
      tiercluster voter recover n1 --force
    """
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        command = _build_recovery_command(admin, tier_map, id_, forget)
        click.echo(_recovery_warning(tier_map, command), err=True)
        if not force:
            raise Stop(Code.REFUSED, "nothing was changed: add --force to proceed")

        version = proposals.propose(admin, command, id_).version
        problem = _wait_for_votes(admin, {id_: VoteIntent.RECOVER}, version, timeout)
        if problem:
            raise Stop(Code.TIMED_OUT, problem)
        _print_voters(admin.hello(), as_json)


def _build_recovery_command(
    admin: Admin, tier_map: TierMap, node: str, forget: bool
) -> RecoverVoters:
    """Build the command that makes a node the only Raft voter, after the quorum was lost.

    Raises:
        Stop: The node does not answer, or another member has a quorum or a newer tier map.
    """
    member = proposals.find_member(tier_map, node)
    # Ask the members that are DOWN too, because without a quorum they cannot have rejoined.
    statuses = read_statuses(admin, tier_map.present)
    if node not in statuses:
        running = (
            f"choose one of {', '.join(statuses)}"
            if statuses
            else "no other member is responding either"
        )
        raise Stop(Code.FAILED, f"{node} is {member.state} and is not responding: {running}")

    for other, status in statuses.items():
        if status.hears_quorum:
            raise Stop(
                Code.REFUSED,
                f"{other} still has a quorum, so no recovery is needed: to replace a lost voter, "
                "use `tiercluster voter replace`",
            )

    map_version = statuses[node].version
    for other, status in statuses.items():
        if status.version > map_version:
            raise Stop(
                Code.REFUSED,
                f"{other} has a newer map than {node}, so {other} should become the only voter: "
                f"run `tiercluster voter recover {other}` instead",
            )

    # Only the survivors keep their cached values.
    responding = tuple(member.id for member in up_members(tier_map) if member.id in statuses)
    return RecoverVoters(
        node=node,
        raft=statuses[node].raft,
        known_version=map_version,
        survivors=() if forget else responding,
        **proposals.envelope(),
    )


def _recovery_warning(tier_map: TierMap, command: RecoverVoters) -> str:
    """Explain which nodes and which cached values a recovery would give up."""
    if command.survivors:
        lost_ids = [member.id for member in tier_map.present if member.id not in command.survivors]
        lost = ", ".join(lost_ids) or "no node"
        cache = KEPT.format(kept=", ".join(command.survivors))
    else:
        lost = "all unresponsive nodes"
        cache = "The whole cache will be emptied."
    return WARNING.format(node=command.node, lost=lost, cache=cache)


def hand_over_vote(admin: Admin, old: str, timeout: float) -> bool:
    """Transfer a vote to the most suitable non-voter. Return False if there is none."""
    new = best_new_voter(admin.hello(), old)
    if new is None:
        return False
    click.echo(f"moving the vote of {old} to {new.id}", err=True)
    pass_vote(admin, old, new.id, timeout)
    return True


def pass_vote(admin: Admin, old: str, new: str, timeout: float) -> None:
    """Make ``new`` a Raft voter, and then remove ``old`` as one.

    In this order, no failure or interruption leaves fewer voters than before. That needs a ``new``
    that is not a voter yet (`check_keeps_voter_count`).
    """
    tier_map = admin.hello()
    if len(tier_map.voters) == MAX_VOTERS and not proposals.find_member(tier_map, new).votes:
        raise Stop(
            Code.REFUSED,
            f"there are {MAX_VOTERS} voters, which is the limit: run `tiercluster voter remove "
            f"{old}`, and then `tiercluster voter add {new}`",
        )

    raft = _fetch_raft_address(admin, tier_map, new, timeout)
    intents = _change_vote(admin, new, raft, timeout)
    try:
        _change_vote(admin, old, raft="", timeout=timeout, also=intents)
    except Stop as error:
        voters = [member.id for member in admin.hello().voters]
        advice = f"the voters are now {', '.join(voters)}"
        if old in voters:
            advice += f": run `tiercluster voter remove {old}` to finish"
        raise Stop(error.code, f"{error.message}; {advice}") from error


def check_keeps_voter_count(tier_map: TierMap, old: str, new: str) -> None:
    """Raise Stop if replacing ``old`` by ``new`` would only remove a voter."""
    old_member = proposals.find_member(tier_map, old)
    new_member = proposals.find_member(tier_map, new)
    if old == new:
        raise Stop(Code.REFUSED, f"{old} cannot replace itself: choose a node that is not a voter")
    if old_member.votes and new_member.votes:
        raise Stop(
            Code.REFUSED,
            f"{new} is already a voter: choose a node that is not a voter, or run `tiercluster "
            f"voter remove {old}` to finish an interrupted replacement or to have one voter fewer",
        )


def _fetch_raft_address(admin: Admin, tier_map: TierMap, node: str, timeout: float) -> str:
    """Ask a node for its Raft address, and retry for a while if the node is busy."""
    member = proposals.find_member(tier_map, node)
    deadline = monotonic() + min(timeout, ANSWER_S)
    while member.state is NodeState.UP:
        status = admin.status_of(member.id)
        if status is not None:
            return status.raft
        if monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    text = f"{node} is {member.state} and is not responding: start it with --join, then try again"
    raise Stop(Code.FAILED, text)


def _change_vote(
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
    intents = dict(also or {})
    intents[node] = VoteIntent.GIVE if raft else VoteIntent.TAKE

    previous_raft = proposals.find_member(admin.hello(), node).raft
    version = _propose_change(admin, node, raft, timeout).version
    problem = _wait_for_votes(admin, intents, version, timeout)
    if not problem:
        return intents

    # The wait has timed out. Cancel a pending change by proposing the previous state.
    tier_map = admin.hello()
    may_be_pending = tier_map.version < version or tier_map.voter_change.node == node
    if may_be_pending:
        _propose_change(admin, node, previous_raft, timeout)
        problem = f"the change was canceled after {timeout:g} s: {problem}"
    raise Stop(Code.TIMED_OUT, problem)


def _propose_change(admin: Admin, node: str, raft: str, timeout: float) -> Decided:
    """Propose a change of the voters, and retry for a while, since they may be in an election."""
    command = ChangeVoters(node=node, raft=raft, **proposals.envelope())
    until = monotonic() + min(timeout, ANSWER_S)
    while True:
        try:
            return proposals.propose(admin, command, node)
        except NoQuorum as error:
            if monotonic() >= until:
                raise Stop(Code.UNREACHABLE, f"{error}: {_describe_voters(admin)}") from error
        time.sleep(POLL_S)


def _wait_for_votes(admin: Admin, intents: Intents, version: int, timeout: float) -> str | None:
    """Wait for the changes of voters that were committed at ``version`` to take effect.

    Returns:
        None on success, or else what was still missing when the time ran out.

    Raises:
        Stop: A conflicting change was made in the meantime.
    """
    deadline = monotonic() + timeout
    while True:
        try:
            progress = judge_votes(intents, version, read_view(admin))
            problem = (
                _test_quorum(admin) if progress.step is Step.PROBE else "; ".join(progress.reasons)
            )
            if progress.step is Step.FAIL:
                raise Stop(
                    Code.FAILED,
                    "another change was made to the cluster while this command was waiting: "
                    f"{problem}",
                )
        except (Unavailable, DeadlineExceeded) as error:
            problem = str(error)

        if not problem:
            return None
        if monotonic() >= deadline:
            return problem
        time.sleep(POLL_S)


def _test_quorum(admin: Admin) -> str | None:
    """Test whether the voters can commit a command; return why not, or None if they can."""
    try:
        admin.propose(Barrier(**proposals.envelope()))
    except NoQuorum:
        return (
            f"the voters were changed but have not reached agreement yet: {_describe_voters(admin)}"
        )
    return None


def _describe_voters(admin: Admin) -> str:
    """Return a message that lists the voters, and says which of them do not answer."""
    voter_ids = [member.id for member in admin.hello().voters]
    silent_ids = [node for node in voter_ids if admin.status_of(node) is None]

    introduction = f"the voters are {', '.join(voter_ids)}"
    if not silent_ids:
        return f"{introduction}, and all of them are responding: try again"
    return (
        f"{introduction}, a majority of them must be running, "
        f"and there is no response from {', '.join(silent_ids)}"
    )


def _print_voters(tier_map: TierMap, as_json: bool, old: str = "") -> None:
    """Print the current voters and advice. ``old`` names a node that has just lost its vote."""
    voters = [member.id for member in tier_map.voters]
    if as_json:
        print_json({"version": tier_map.version, "voters": voters})
    else:
        click.echo(f"the voters are {', '.join(voters)} (map version {tier_map.version})")

    # Advise the operator on what to do next.
    has_just_recovered = (
        tier_map.recovery_version and tier_map.voters_since == tier_map.recovery_version
    )
    if has_just_recovered:
        click.echo(
            "start more nodes with --join, then make each a voter: `tiercluster voter add NODE`",
            err=True,
        )
    if len(tier_map.voters) == 2:
        click.echo(
            "with two voters, losing either one loses the quorum; add a third with `tiercluster "
            "voter add NODE`",
            err=True,
        )

    machines = {member.machine for member in tier_map.present}
    if len(machines) > 1:  # Only then could the voters be spread more widely.
        for finding in check_voter_spread(tier_map):
            click.echo(f"{finding.text}; {finding.advice}", err=True)
    member = tier_map.member(old)
    if member is not None and member.state is NodeState.DOWN:
        click.echo(f"if {old} does not come back: `tiercluster node remove {old}`", err=True)
