"""The cluster actions behind the keys of `top`, and their result messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from tiercluster.cli.admin import proposals
from tiercluster.cli.admin.events import lines_about
from tiercluster.cli.admin.goals import Wish
from tiercluster.cli.admin.tier import explained, summary
from tiercluster.cli.exit_codes import Stop, advice_on, one_line
from tiercluster.cli.session import AdminLike
from tiercluster.cluster.errors import TierclusterError
from tiercluster.tiermap import OutcomeCode, Restore, TierRef
from tiercluster.units import short_size

from .rows import Row


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a deed: one line, or a page of text."""

    said: str
    page: tuple[str, ...] = ()


Deed = Callable[[AdminLike, TierRef], Done]


def drain(admin: AdminLike, ref: TierRef) -> Done:
    target = proposals.Target(ref.node, (ref.tier,))
    decided, _ = proposals.achieve(admin, proposals.drain_of(target), target, Wish.DRAIN)
    if decided.code == OutcomeCode.NOOP:
        return Done(f"{ref} is drained already")
    return Done(f"{ref} is being drained (map version {decided.version})")


def drain_question(row: Row) -> str:
    entries = f"{row.entries:,} entries ({short_size(row.bytes)}) are"
    held = entries if row.is_known else "data is"
    then = "nothing new is placed there until it is restored"
    return f"Drain {row.ref}? Its {held} moved, and {then}."


def restore(admin: AdminLike, ref: TierRef) -> Done:
    target = proposals.Target(ref.node, (ref.tier,))
    command = Restore(node=ref.node, tiers=(ref.tier,), **proposals.envelope())  # type: ignore[arg-type]
    decided, _ = proposals.achieve(admin, command, target, Wish.RESTORE)
    if decided.code == OutcomeCode.NOOP:
        return Done(f"{ref} is in service already")
    return Done(f"{ref} comes back once probes succeed (map version {decided.version})")


def probe(admin: AdminLike, ref: TierRef) -> Done:
    found = admin.probe(ref.node, str(ref.tier))
    if why := proposals.failure_of(found):
        return Done(f"{ref} does not work: {why}")
    return Done(f"{ref} works: probed in {found.get('took_ms', 0):.1f} ms")


def why(admin: AdminLike, ref: TierRef) -> Done:
    found = explained(admin.hello(), ref, admin.events(0))
    history = [line for event in reversed(found["history"]) for line in lines_about(event)]
    return Done("", (*summary(found), "", *(history or ["no decision about it is on record"])))


DEEDS: Mapping[str, Deed] = {"drain": drain, "restore": restore, "probe": probe, "why": why}


def carry_out(admin: AdminLike, deed: Deed, ref: str) -> Done:
    """Do the deed; an error becomes its result message."""
    try:
        return deed(admin, TierRef.parse(ref))
    except Stop as refused:
        return Done(one_line(refused.format_message()))
    except TierclusterError as error:
        return Done(one_line(f"{ref}: {error}{advice_on(error)}"))
