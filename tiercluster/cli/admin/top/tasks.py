"""What the keys of `top` do to a tier, and their result messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from tiercluster.cli.admin import proposals
from tiercluster.cli.admin.events import lines_about
from tiercluster.cli.admin.goals import Intent
from tiercluster.cli.admin.tier import explained, summary
from tiercluster.cli.exit_codes import Stop, advice_on, one_line
from tiercluster.cli.invocation import AdminLike
from tiercluster.common.units import short_size
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import OutcomeCode, TierRef

from .rows import Row


@dataclass(frozen=True, slots=True)
class TaskResult:
    """The result of a task: one line, or a page of text."""

    message: str
    page: tuple[str, ...] = ()


Task = Callable[[AdminLike, TierRef], TaskResult]


def drain(admin: AdminLike, ref: TierRef) -> TaskResult:
    target = proposals.Target(ref.node, (ref.tier,))
    decided, _ = proposals.achieve(admin, proposals.drain_of(target), target, Intent.DRAIN)
    if decided.code == OutcomeCode.NOOP:
        return TaskResult(f"{ref} is already drained")
    return TaskResult(f"{ref} is being drained (map version {decided.version})")


def drain_question(row: Row) -> str:
    entries = f"{row.entries:,} entries ({short_size(row.bytes)}) will be"
    held = entries if row.is_known else "data will be"
    then = "nothing new will be stored there until it is restored"
    return f"Drain {row.ref}? Its {held} moved, and {then}."


def restore(admin: AdminLike, ref: TierRef) -> TaskResult:
    target = proposals.Target(ref.node, (ref.tier,))
    decided, _ = proposals.achieve(admin, proposals.restore_of(target), target, Intent.RESTORE)
    if decided.code == OutcomeCode.NOOP:
        return TaskResult(f"{ref} is already in service")
    return TaskResult(
        f"{ref} will return to service once its probes succeed (map version {decided.version})"
    )


def probe(admin: AdminLike, ref: TierRef) -> TaskResult:
    found = admin.probe(ref.node, str(ref.tier))
    if why := proposals.failure_of(found):
        return TaskResult(f"{ref} failed its probe: {why}")
    return TaskResult(f"{ref} passed its probe in {found.get('took_ms', 0):.1f} ms")


def why(admin: AdminLike, ref: TierRef) -> TaskResult:
    found = explained(admin.hello(), ref, admin.events(0))
    history = [line for event in reversed(found["history"]) for line in lines_about(event)]
    return TaskResult("", (*summary(found), "", *(history or ["no decisions recorded"])))


TASKS: Mapping[str, Task] = {"drain": drain, "restore": restore, "probe": probe, "why": why}


def carry_out(admin: AdminLike, task: Task, ref: str) -> TaskResult:
    """Run the task; an error becomes its result message."""
    try:
        return task(admin, TierRef.parse(ref))
    except Stop as refused:
        return TaskResult(one_line(refused.format_message()))
    except TierclusterError as error:
        return TaskResult(one_line(f"{ref}: {error}{advice_on(error)}"))
