"""Submits an operator's changes to the tier map, waits for their effect, and reports the result."""

from __future__ import annotations

import getpass
import socket
import time
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, TypedDict

import click

from tiercluster.cli.connections import open_admin, read_view
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import Invocation
from tiercluster.cli.rendering import print_json
from tiercluster.cli.suggestions import not_found
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.last_copies import loss_by
from tiercluster.cluster.protocol.messages import Decided
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.monitoring.health.findings import FindingKind, findings
from tiercluster.node.monitoring.health.machines import machines, members_named
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    TIERS,
    Command,
    Drain,
    Member,
    OutcomeCode,
    RemoveNode,
    Restore,
    Tier,
    TierMap,
    TierRef,
    TierState,
    brief,
    listed,
)

from .documents import state_of
from .goals import Goal, Intent, Step, judge
from .stopped_nodes import refusal_for_stopped_nodes, stopped_with_copies

MAX_WHO_BYTES = 120  # of user@host; a command takes 128
CONFIRM_S = 5.0  # without --wait: until the members know of the decision, and probes succeed
PROGRESS_S = 5.0
# The nodes report an average rate of copying, which is far too low when the copying has just begun.
RATE_SETTLES_S = 5.0
POLL_S = 0.5  # between two checks of the cluster, unless the map changes
MAX_REASONS = 8  # listed in one message of a waiting command
# The usual steps after any change. A waiting command lists them only when its time has run out.
ROUTINE = (
    FindingKind.LACKS_COPIES,
    FindingKind.MOVING,
    FindingKind.OTHER_VERSION,
    FindingKind.SYNCING,
)


@dataclass(frozen=True, slots=True)
class Target:
    """The tiers that a command acts on.

    Attributes:
        node: The ID of the first member.
        tiers: The tiers to act on, which are the same for each member.
        along: The IDs of further members, such as the other shards of the node.
        name: The node or host that the user named; empty if the user named tiers.
    """

    node: str
    tiers: tuple[Tier, ...]
    along: tuple[str, ...] = ()
    name: str = ""

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.node, *self.along

    @property
    def refs(self) -> tuple[TierRef, ...]:
        return tuple(TierRef(node, tier) for node in self.nodes for tier in self.tiers)

    def __str__(self) -> str:
        if self.along:
            return self.name
        return f"{self.node}/*" if len(self.tiers) > 1 else str(self.refs[0])


def whole_node(tier_map: TierMap, name: str) -> Target:
    """Return a target for all tiers of the node or host with this name."""
    first, *along = (member.id for member in find_members(tier_map, name))
    return Target(first, TIERS, tuple(along), name)


def find_members(tier_map: TierMap, name: str) -> list[Member]:
    """Return all shards of the node with this name, or all members on the host with this name.

    Raises:
        Stop: The name is unknown. The message lists the known names.
    """
    members = members_named(tier_map, name)
    if members:
        return members

    node_names = [member.first_member for member in tier_map.members]
    machine_names = [machine.name for machine in machines(tier_map)]
    unique_names = dict.fromkeys(node_names + machine_names)
    raise not_found("node", name, unique_names)


def parse_target(text: str) -> Target:
    """Parse ``n2/cold`` or ``n2/*``, and raise a usage error for anything else."""
    node, slash, tier = text.partition("/")
    if node and slash and tier == "*":
        return Target(node, TIERS)
    try:
        return Target(node, (TierRef.parse(text).tier,))
    except ValueError as error:
        raise click.UsageError(f"{error} or NODE/*") from error


def find_member(tier_map: TierMap, node: str) -> Member:
    """Return the member with this ID, or raise `Stop` with a list of the known IDs."""
    member = tier_map.member(node)
    if member is None:
        raise not_found("node", node, (known.id for known in tier_map.members))
    return member


def find_target(tier_map: TierMap, target: Target) -> Member:
    """Return the target's first member, or raise `Stop` with a list of the known tiers."""
    member = tier_map.member(target.node)
    if member is None:
        raise not_found("tier", str(target), (str(ref) for ref, _ in tier_map.refs()))
    return member


class Envelope(TypedDict):
    """The fields that every command to the tier map has."""

    id: str
    by: str
    time: float


def envelope() -> Envelope:
    """Return the common fields for a new command: a unique ID, ``user@host`` and the time."""
    who = brief(f"{_user_name()}@{socket.gethostname()}", MAX_WHO_BYTES)
    return {"id": f"cli-{uuid.uuid4().hex}", "by": who, "time": time.time()}


def _user_name() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user often has no name
        return "somebody"


def propose(admin: Admin, command: Command, what: str) -> Decided:
    """Propose a change of the tier map, and return the cluster's decision.

    Args:
        admin: The connection, whose errors are passed on.
        command: The change.
        what: Names the subject of the command in an error message.

    Raises:
        Stop: The change was neither applied nor already in effect.
    """
    decided = admin.propose(command)
    if decided.code not in (OutcomeCode.DONE, OutcomeCode.NOOP):
        raise Stop(Code.FAILED, f"{what}: {decided.reason}")
    return decided


def achieve(
    admin: Admin, command: Command, target: Target, intent: Intent, timeout_s: float = CONFIRM_S
) -> tuple[Decided, TierMap]:
    """Propose a command, and wait until the cluster shows its intended effect.

    Returns:
        The cluster's decision, and the tier map that shows the effect.

    Raises:
        Stop: The effect has become impossible, or the time has run out.
    """
    if isinstance(command, Drain | RemoveNode) and command.force:
        loss = loss_by(command, admin.hello(), admin.status_of)
        if loss:
            click.echo(f"warning: {loss}", err=True)
    elif isinstance(command, Drain) and stopped_with_copies(admin.hello(), target.nodes):
        refusal = refusal_for_stopped_nodes(read_view(admin), command)
        if refusal:
            raise Stop(Code.REFUSED, refusal)

    subject = target.name if intent is Intent.REMOVE else str(target)
    decided = propose(admin, command, subject)
    goal = Goal(
        intent=intent,
        nodes=target.nodes,
        tiers=target.tiers,
        version=decided.version,
        is_new=decided.code == OutcomeCode.DONE,
    )

    view = poll_until_ready(
        lambda view: _check_goal(admin, goal, view),
        admin,
        timeout_s,
        wanted="done" if goal.waits else "confirmed",
        has_wait_flag=goal.waits,
    )
    return decided, view.map


def _check_goal(admin: Admin, goal: Goal, view: View) -> list[str]:
    """Return the reasons why a command has not had its effect yet, probing tiers if necessary.

    Raises:
        Stop: Waiting longer would not help.
    """
    progress = judge(goal, view)
    if progress.step is Step.FAIL:
        raise Stop(Code.FAILED, listed(progress.reasons, MAX_REASONS, "; "))

    reasons = list(progress.reasons)
    for ref in progress.probes:
        failure = probe_failure(admin.probe(ref.node, str(ref.tier)))
        if failure:
            reasons.append(f"{ref} failed its probe: {failure}")
    return reasons


def probe_failure(probed: Mapping[str, Any]) -> str:
    """Return why a tier's probe failed, according to the node's report; empty if it passed."""
    if probed.get("ok"):
        return ""
    details = [str(probed[key]) for key in ("failure", "detail") if probed.get(key)]
    return ": ".join(details) or "no reason given"


def states(tier_map: TierMap, target: Target) -> list[TierState]:
    """Return the effective state of each of the target's tiers, in the order of its refs."""
    members = [find_member(tier_map, node) for node in target.nodes]
    return [state_of(member, member.tier(tier)) for member in members for tier in target.tiers]


def _print_result(tier_map: TierMap, target: Target, decided: Decided, as_json: bool) -> None:
    """Print the states of the target's tiers after a drain or a restore."""
    was_noop = decided.code == OutcomeCode.NOOP
    rows = [
        {"ref": str(ref), "state": str(state)}
        for ref, state in zip(target.refs, states(tier_map, target), strict=True)
    ]
    if as_json:
        print_json({"version": tier_map.version, "already": was_noop, "tiers": rows})
        return

    already = "already " if was_noop else ""
    if len(target.nodes) == 1:
        for row in rows:
            click.echo(f"{row['ref']} is {already}{row['state']} (map version {tier_map.version})")
        return

    # Several members have too many tiers to list, so summarize them in one line.
    state_counts = Counter(row["state"] for row in rows)
    if len(state_counts) == 1:
        summary = f"all are {already}{rows[0]['state']}"
    else:
        summary = ", ".join(f"{count} {state}" for state, count in state_counts.items())
    subject = f"{len(rows)} tiers of {listed(target.nodes)}"
    click.echo(f"{target}: {subject}: {summary} (map version {tier_map.version})")


def drain(
    invocation: Invocation,
    target: Target | str,
    *,
    force: bool,
    wait_s: float | None,
    as_json: bool,
) -> None:
    """Drain tiers, or a whole node or host given by name, and print the resulting states.

    ``wait_s`` is the timeout of --wait, or None without that flag.
    """
    intent = Intent.DRAIN if wait_s is None else Intent.DRAIN_AND_WAIT
    _carry_out(invocation, target, partial(build_drain, force=force), intent, wait_s, as_json)


def build_drain(target: Target, *, force: bool = False) -> Drain:
    """Build the command that takes the target's tiers out of service."""
    return Drain(
        node=target.node, tiers=target.tiers, force=force, along=target.along, **envelope()
    )


def restore(
    invocation: Invocation, target: Target | str, *, wait_s: float | None, as_json: bool
) -> None:
    """Restore tiers, or a whole node or host given by name, and print the resulting states.

    ``wait_s`` is the timeout of --wait, or None without that flag.
    """
    intent = Intent.RESTORE if wait_s is None else Intent.RESTORE_AND_WAIT
    _carry_out(invocation, target, build_restore, intent, wait_s, as_json)


def build_restore(target: Target) -> Restore:
    """Build the command that returns the target's tiers to service."""
    return Restore(node=target.node, tiers=target.tiers, along=target.along, **envelope())


def _carry_out(
    invocation: Invocation,
    asked: Target | str,
    command_of: Callable[[Target], Command],
    intent: Intent,
    wait_s: float | None,
    as_json: bool,
) -> None:
    """Submit a drain or a restore, wait until it takes effect, and print the tiers' states.

    The wait lasts at most ``wait_s`` seconds, or `CONFIRM_S` if that is None.
    """
    with open_admin(invocation) as admin:
        tier_map = admin.hello()
        target = whole_node(tier_map, asked) if isinstance(asked, str) else asked
        find_target(tier_map, target)
        timeout_s = CONFIRM_S if wait_s is None else wait_s
        decided, tier_map = achieve(admin, command_of(target), target, intent, timeout_s)

    _print_result(tier_map, target, decided, as_json)

    # Warn about each tier whose drain could not move all entries.
    for ref in target.refs:
        record = tier_map.record(ref)
        if record is None:
            continue

        count = dict(record.evidence).get("left_behind")
        if count:
            text = (
                f"draining {ref} left {count} entries behind; they are lost unless another node "
                "has a copy. Lost entries are cache misses until they are written again"
            )
            click.echo(f"warning: {text}", err=True)

    is_drain = intent in (Intent.DRAIN, Intent.DRAIN_AND_WAIT)
    if is_drain and target.tiers == TIERS:
        _warn_of_undrained_members(tier_map, target)


def _warn_of_undrained_members(tier_map: TierMap, target: Target) -> None:
    """Warn if other members on the drained member's machine are still in service.

    The operator may be about to turn that machine off.
    """
    for machine in machines(tier_map):
        is_target_machine = any(member.id == target.node for member in machine.members)
        in_service = [
            member.id
            for member in machine.members
            if member.has_usable_tier and member.id not in target.nodes
        ]
        if is_target_machine and in_service:
            # Do not suggest the name that the operator has just drained.
            name = machine.name if machine.name != target.name else in_service[0]
            advice = f"run `tiercluster node drain {name}` before you turn the machine off"
            text = f"still in service on the same machine: {listed(in_service)}; {advice}"
            click.echo(f"warning: {text}", err=True)


def poll_until_ready(
    missing: Callable[[View], Sequence[str]],
    admin: Admin,
    timeout_s: float,
    wanted: str = "ready",
    *,
    has_wait_flag: bool = True,
) -> View:
    """Poll the cluster until there is no more reason to wait, and return its state.

    Polling continues while no member answers, because the only known address may belong to a node
    that is restarting.

    Args:
        missing: Returns the reasons to keep waiting, given the cluster's state.
        admin: The connection to poll.
        timeout_s: How long to wait.
        wanted: The adjective in the message "not ... after 60 s".
        has_wait_flag: Whether the user passed --wait. The progress is then printed on stderr when
            it has changed, at most every PROGRESS_S.

    Raises:
        Stop: The time has run out. The exit code is 5 with --wait, and otherwise 1.
    """
    deadline = monotonic() + timeout_s
    last_line = ""
    print_at_remaining_s = inf  # The next progress line is due once this much time remains.
    while True:
        try:
            view = read_view(admin)
            reasons = missing(view)
            if not reasons:
                return view
        except (Unavailable, DeadlineExceeded) as error:
            view = None
            reasons = [str(error)]

        remaining_s = deadline - monotonic()
        if remaining_s <= 0:
            text = listed(reasons, MAX_REASONS, "; ")
            code = Code.TIMED_OUT if has_wait_flag else Code.FAILED
            raise Stop(code, f"not {wanted} after {timeout_s:.3g} s: {text}")

        if has_wait_flag and remaining_s <= print_at_remaining_s:
            line = _format_progress(reasons, view, waited_s=timeout_s - remaining_s)
            if line != last_line:
                print_note(f"waiting: {line}")
                last_line = line
                print_at_remaining_s = remaining_s - PROGRESS_S

        _pause(admin, view, min(remaining_s, POLL_S))


def _format_progress(reasons: Sequence[str], view: View | None, waited_s: float) -> str:
    """Join the reasons to wait into a line. Routine reasons are replaced by the repair progress."""
    if view is None:  # The nodes may still be starting, so do not word this as an error.
        text = listed(reasons, MAX_REASONS, "; ")
        return text.replace("no member reachable", "for a node to answer")

    routine = {finding.text for finding in findings(view) if finding.kind in ROUTINE}
    shown = [reason for reason in reasons if reason not in routine]
    repair = view.repair
    if repair:
        shown.append(repair.text if waited_s >= RATE_SETTLES_S else repair.amount_text)
    return listed(shown, MAX_REASONS, "; ") or "the nodes are catching up"


def _pause(admin: Admin, view: View | None, pause_s: float) -> None:
    """Wait for ``pause_s`` seconds, or less if the tier map changes in the meantime."""
    if view is None:
        time.sleep(pause_s)
        return
    with suppress(Unavailable, DeadlineExceeded):
        admin.watch(view.map.version, pause_s)
