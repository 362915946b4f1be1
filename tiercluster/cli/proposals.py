"""Changes requested by an operator: find the tiers, propose, wait and report the result."""

from __future__ import annotations

import getpass
import socket
import time
import uuid
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import click

from tiercluster.cluster.wire import Decided
from tiercluster.node.health.view import View
from tiercluster.tiermap import (
    TIERS,
    Command,
    Drain,
    Member,
    NodeState,
    OutcomeCode,
    Restore,
    Tier,
    TierMap,
    TierRef,
    TierState,
)

from .admin_connection import ask_all, not_found, open_admin, up_members
from .cluster_view import state_of
from .exit_codes import Code, Stop, tell
from .forecast.preview import facts, foreseen
from .readiness import awaited_of_others, awaited_refills, wait_until_none
from .rendering import print_json
from .session import AdminLike, Invocation

WATCH_S = 1.0  # longest wait for a newer map in one request


@dataclass(frozen=True, slots=True)
class Target:
    """The tiers of one node that a command acts on; ``is_node``: the user named the node."""

    node: str
    tiers: tuple[Tier, ...]
    is_node: bool = False

    @property
    def refs(self) -> tuple[TierRef, ...]:
        return tuple(TierRef(self.node, tier) for tier in self.tiers)

    def __str__(self) -> str:
        return f"{self.node}/*" if len(self.tiers) > 1 else str(self.refs[0])


def whole_node(node: str) -> Target:
    return Target(node, TIERS, is_node=True)


def parse_target(text: str) -> Target:
    """``n2/cold`` or ``n2/*``; a usage error for anything else."""
    node, slash, tier = text.partition("/")
    if node and slash and tier == "*":
        return Target(node, TIERS)
    try:
        return Target(node, (TierRef.parse(text).tier,))
    except ValueError as error:
        raise click.UsageError(f"{error} or NODE/*") from error


def find_member(tier_map: TierMap, node: str) -> Member:
    """The member with this id; exit code 4 lists the known ones."""
    member = tier_map.member(node)
    if member is None:
        raise not_found("node", node, (m.id for m in tier_map.members))
    return member


def find_target(tier_map: TierMap, target: Target) -> Member:
    """The member that has these tiers; exit code 4 lists the known tiers (or nodes)."""
    if target.is_node:
        return find_member(tier_map, target.node)
    member = tier_map.member(target.node)
    if member is None:
        raise not_found("tier", str(target), (str(ref) for ref, _ in tier_map.refs()))
    return member


def envelope() -> dict[str, str | float]:
    """Id, proposer and time of a new command."""
    who = f"{_user()}@{socket.gethostname()}"[:120]
    return {"id": f"cli-{uuid.uuid4().hex}", "by": who, "time": time.time()}


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user often has no name
        return "somebody"


def propose(admin: AdminLike, command: Command, what: str) -> Decided:
    """Propose a command and return the decision; Stop unless it is done, or was already."""
    decided = admin.propose(command)
    match decided.code:
        case OutcomeCode.DONE | OutcomeCode.NOOP:
            return decided
        case OutcomeCode.REFUSED:
            raise Stop(Code.REFUSED, f"{what}: {decided.reason}")
        case OutcomeCode.UNKNOWN:
            raise Stop(Code.NOT_FOUND, f"{what}: {decided.reason}")
        case _:
            raise Stop(Code.FAILED, f"{what}: {decided.reason}")


def wait_for(
    admin: AdminLike,
    target: Target,
    wanted: TierState,
    version: int,
    timeout_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> TierMap:
    """Wait for a map in which all these tiers are ``wanted``; exit code 5 reports their states. A
    map older than ``version`` is ignored: it comes from a member that lags behind the decision."""
    deadline, told = clock() + timeout_s, ""
    tier_map = admin.hello()
    while tier_map.version < version or not _are_all(tier_map, target, wanted):
        why = _holding_up(admin, tier_map, target) if wanted is TierState.DRAINED else ""
        left = deadline - clock()
        if left <= 0:
            text = f"not {wanted} after {timeout_s:g} s: {described(tier_map, target)}"
            raise Stop(Code.TIMED_OUT, f"{text}; {why}" if why else text)
        if why and why != told:
            tell(f"waiting: {why}")
        told = why
        tier_map = admin.watch(tier_map.version, min(left, WATCH_S))
    return tier_map


def _holding_up(admin: AdminLike, tier_map: TierMap, target: Target) -> str:
    """What a drain waits for at the other members."""
    view = View(tier_map, ask_all(admin, up_members(tier_map)))
    return "; ".join([*awaited_of_others(view, target.node), *_earlier_drains(tier_map, target)])


def _earlier_drains(tier_map: TierMap, target: Target) -> list[str]:
    """Drains take turns, so that two members do not rely on each other's copies; those of whole
    nodes come first."""
    member = find_target(tier_map, target)
    began = min(member.tier(tier).since_version for tier in target.tiers)
    return [
        f"{other.id}/{record.tier} is drained first"
        for other in tier_map.serving
        for record in other.tiers
        if other is not member and not member.is_going and record.state is TierState.DRAINING
        if other.is_going or record.since_version < began
    ]


def _are_all(tier_map: TierMap, target: Target, wanted: TierState) -> bool:
    return all(state is wanted for state in states(tier_map, target))


def states(tier_map: TierMap, target: Target) -> list[TierState]:
    member = find_target(tier_map, target)
    return [state_of(member, member.tier(tier)) for tier in target.tiers]


def described(tier_map: TierMap, target: Target) -> str:
    pairs = zip(target.refs, states(tier_map, target), strict=True)
    return ", ".join(f"{ref} is {state}" for ref, state in pairs)


def _print_result(tier_map: TierMap, target: Target, decided: Decided, as_json: bool) -> None:
    already = decided.code == OutcomeCode.NOOP
    pairs = zip(target.refs, states(tier_map, target), strict=True)
    rows = [{"ref": str(ref), "state": str(state)} for ref, state in pairs]
    if as_json:
        print_json({"version": tier_map.version, "already": already, "tiers": rows})
        return
    for line in _lines(rows, already, tier_map.version):
        click.echo(line)


def _lines(rows: Iterable[dict[str, str]], already: bool, version: int) -> list[str]:
    word = "already " if already else ""
    return [f"{row['ref']} is {word}{row['state']} (map version {version})" for row in rows]


def drain(
    session: Invocation, target: Target, *, force: bool, wait_s: float | None, as_json: bool
) -> None:
    """`tier drain` and `node drain`."""

    def make(admin: AdminLike) -> Drain:
        return drain_of(admin, target, force=force)

    _carry_out(session, target, make, TierState.DRAINED, wait_s, as_json)


def drain_of(admin: AdminLike, target: Target, *, force: bool = False) -> Drain:
    """The command to drain these tiers, with a forecast as evidence if there is only one."""
    tier_map = admin.hello()
    member = find_target(tier_map, target)
    is_single = len(target.tiers) == 1 and member.tier(target.tiers[0]).is_usable
    known = facts(foreseen(admin, tier_map, target.refs[0])) if is_single else ()
    return Drain(node=target.node, tiers=target.tiers, force=force, evidence=known, **envelope())  # type: ignore[arg-type]


def restore(session: Invocation, target: Target, *, wait_s: float | None, as_json: bool) -> None:
    """`tier restore` and `node restore`."""
    command = Restore(node=target.node, tiers=target.tiers, **envelope())  # type: ignore[arg-type]
    _carry_out(session, target, lambda _: command, TierState.UP, wait_s, as_json)


def _carry_out(
    session: Invocation,
    target: Target,
    make: Callable[[AdminLike], Command],
    wanted: TierState,
    wait_s: float | None,
    as_json: bool,
) -> None:
    """Propose, wait for up to ``wait_s`` if given, and print the states."""
    with open_admin(session) as admin:
        find_target(admin.hello(), target)
        decided = propose(admin, make(admin), str(target))
        if wanted is TierState.UP and decided.code == OutcomeCode.NOOP:
            _check_runs(find_target(admin.hello(), target))
        if wait_s is None:
            tier_map = map_at(admin, decided.version)
        else:
            until = time.monotonic() + wait_s
            wait_for(admin, target, wanted, decided.version, wait_s)
            left_s = max(0.0, until - time.monotonic())
            tier_map = wait_until_none(awaited_refills, admin, left_s).map
        _print_result(tier_map, target, decided, as_json)


def _check_runs(member: Member) -> None:
    if member.state is NodeState.DOWN:
        text = f"{member.id} is DOWN: start it, and its tiers come back with it"
        raise Stop(Code.FAILED, text)


def map_at(admin: AdminLike, version: int) -> TierMap:
    """The map at ``version`` or newer, or the newest one available after WATCH_S."""
    tier_map = admin.hello()
    return tier_map if tier_map.version >= version else admin.watch(tier_map.version, WATCH_S)
