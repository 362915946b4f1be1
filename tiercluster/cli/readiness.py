"""Waits until the next node can be stopped safely, and reports what is missing."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from tiercluster.cluster.errors import DeadlineExceeded, Unavailable
from tiercluster.tiermap import Member, NodeState, Tier

from .admin_connection import look_through
from .cluster_view import View
from .exit_codes import Code, Stop, tell
from .session import AdminLike

AGAIN_S = 0.5  # between two checks, unless the map changes


def awaited_copies(view: View) -> list[str]:
    """The reasons why some copies are still missing on the members in service."""
    return _lacks(view.map.members, view) + _moving(view)


def awaited_refills(view: View) -> list[str]:
    """The same without the members whose disk is out: waiting does not complete those."""
    return _lacks((m for m in view.map.members if not _has_no_room(m, view)), view) + _moving(view)


def awaited_of_others(view: View, node: str) -> list[str]:
    """The reasons why the other members cannot do without the entries of this one."""
    return _lacks((m for m in view.map.members if m.id != node), view)


def _has_no_room(member: Member, view: View) -> bool:
    return view.refill(member.id).waits_for == "room" and not member.tier(Tier.COLD).is_usable


def _lacks(members: Iterable[Member], view: View) -> list[str]:
    return [text for member in members if member.has_tier and (text := _lack(member, view))]


def _moving(view: View) -> list[str]:
    return ["keys are moving to other owners"] if view.map.old_ring else []


def awaited(view: View) -> list[str]:
    """The reasons why the next node cannot be stopped yet: all members must serve, too."""
    quorum = [] if view.newest.get("quorum") else ["there is no quorum"]
    absent = [f"{node} has not joined yet" for node in view.absent]
    return [*quorum, *absent, *_out(view), *awaited_copies(view), *_not_voting(view)]


def _out(view: View) -> Iterator[str]:
    for member in view.map.members:
        if member.state is not NodeState.UP:
            yield f"{member.id} is {member.state}"
        elif not member.has_tier:
            yield f"{member.id} is out of service (`node restore {member.id}` puts it back)"


def _not_voting(view: View) -> Iterator[str]:
    """A voter that returns without its disk votes only after catching up with all others."""
    for member in view.map.members:
        said = view.said.get(member.id, {})
        if member.votes and not said.get("voting", True):
            yield f"{member.id} does not vote: {said.get('note')}"


def _lack(member: Member, view: View) -> str:
    """The reason why this member is not ready; empty if it is."""
    said = view.said.get(member.id)
    if said is None:
        return f"{member.id} does not answer"
    if said["version"] != view.map.version:
        return f"{member.id} has a different version of the map"
    refill = view.refill(member.id).text
    if member.filling:
        return f"{member.id} is syncing" + (f": it {refill}" if refill else "")
    if not said["serving"]:
        return f"{member.id} serves no keys: {said['serving_reason']}"
    if refill:
        return f"{member.id} {refill}"
    if member.apart:
        return f"{member.id} is not replicating the keys of {', '.join(member.apart)} yet"
    return ""


def wait_until_none(
    awaited: Callable[[View], list[str]],
    admin: AdminLike,
    timeout_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> View:
    """Wait until ``awaited`` returns nothing and return that view; exit code 5 after ``timeout_s``.
    Prints the reasons on stderr whenever they change. Keeps waiting while no member answers: the
    only address given may be that of the node being restarted."""
    deadline, told = clock() + timeout_s, ""
    while True:
        try:
            view = look_through(admin)
            text = "; ".join(awaited(view))
            if not text:
                return view
        except (Unavailable, DeadlineExceeded) as error:
            view, text = None, str(error)
        left = deadline - clock()
        if left <= 0:
            raise Stop(Code.TIMED_OUT, f"not ready after {timeout_s:.3g} s: {text}")
        if text != told:
            tell(f"waiting: {text}")
        told = text
        _pause(admin, view, min(left, AGAIN_S))


def _pause(admin: AdminLike, view: View | None, pause_s: float) -> None:
    if view is None:
        time.sleep(pause_s)
        return
    with suppress(Unavailable, DeadlineExceeded):
        admin.watch(view.map.version, pause_s)
