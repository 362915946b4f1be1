"""Runs many procedures side by side, and merges their like operations into bulk requests.

So code that is written for one key takes as few round trips for a thousand. The idea is that of
S. Marlow et al.: There is no Fork: an Abstraction for Efficient, Concurrent, and Concise Data
Access. ICFP 2014.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tiercluster.errors import TierclusterError
from tiercluster.values.limits import MAX_VALUE_BYTES

from .operations import DeleteOp, GetOp, OnceStoreOp, Operation, PeekOp, StoreOp
from .steps import Pause, Procedure, Step

BARRIER: Final = Pause(0.0)  # a procedure that yields this waits for the next `Lockstep.advance`
MAX_MERGED: Final = 512  # operations in one, which has to end within one timeout
MAX_ATTACHED_BYTES: Final = 2**18  # no more are added beyond this, as they travel in the header


class Lockstep:
    """Procedures that advance together. Their results are discarded."""

    def __init__(self, procedures: Iterable[Procedure[Any]]) -> None:
        self._next: dict[Procedure[Any], Step] = dict.fromkeys(procedures, BARRIER)
        self._abort: BaseException | None = None

    def advance(self, error: BaseException | None = None) -> Procedure[None]:
        """Run each procedure to its next `BARRIER`, or to its end. After any exception, call this
        again with that ``error``: it is raised in all procedures, so that they clean up."""
        self._abort = error
        for procedure in list(self._next):
            self._resume(procedure, None, error)
        while alike := self._alike():
            yield from self._merged(alike)
        failure = None
        for procedure in list(self._next):
            failure = yield from self._alone(procedure, failure)

    def _resume(self, procedure: Procedure[Any], answer: Any, error: BaseException | None) -> None:
        del self._next[procedure]
        try:
            step = procedure.send(answer) if error is None else procedure.throw(error)
            self._next[procedure] = step
        except StopIteration:
            pass
        except BaseException as raised:
            if raised is not self._abort:
                raise

    def _alike(self) -> dict[Procedure[Any], Any]:
        """The next operations that fit into one. Those whose deadlines are running come first."""
        ready = {one: step for one, step in self._next.items() if isinstance(step, Operation)}
        kinds = {one: kind for one, step in ready.items() if (kind := _kind_of(step))}
        order = sorted(kinds, key=lambda one: ready[one].until)
        alike = dict[Procedure[Any], Operation]()
        size_bytes = attached_bytes = 0
        for procedure in order:
            is_small = size_bytes < MAX_VALUE_BYTES and attached_bytes < MAX_ATTACHED_BYTES
            if is_small and len(alike) < MAX_MERGED and kinds[procedure] == kinds[order[0]]:
                alike[procedure] = operation = ready[procedure]
                size_bytes += operation.total_size()
                attached_bytes += _attached_bytes(operation)
        return alike

    def _merged(self, alike: dict[Procedure[Any], Any]) -> Procedure[None]:
        bulk, failure = _merge(list(alike.values())), None
        bulk.until = min(one.until for one in alike.values())
        try:
            yield bulk
        except TierclusterError as error:
            failure = error
        for at, (procedure, operation) in enumerate(alike.items()):
            _answer(operation, bulk, at)
            # One owner's failure does not undo what the others have acknowledged.
            is_acknowledged = isinstance(operation, StoreOp) and operation.versions[0]
            self._resume(procedure, None, None if is_acknowledged else failure)

    def _alone(
        self, procedure: Procedure[Any], failure: Exception | None
    ) -> Procedure[Exception | None]:
        """Run a procedure without a break, as the transfer of a large value needs. Takes and
        returns the ``failure`` of a delete, which then stands for that of all further ones:
        otherwise cleaning up on a dead cluster would take a timeout for each procedure."""
        while (step := self._next.get(procedure, BARRIER)) is not BARRIER:
            answer, error = None, failure if type(step) is DeleteOp else None
            try:
                answer = None if error else (yield step)
            except Exception as raised:  # noqa: BLE001 - the procedure handles it
                error, failure = raised, raised if type(step) is DeleteOp else failure
            self._resume(procedure, answer, error)
        return failure


def _attached_bytes(operation: Operation) -> int:
    attachments = operation.attachments if isinstance(operation, StoreOp) else ()
    return sum([len(one.value) for one in attachments])


def _kind_of(operation: Operation) -> object:
    """The same for operations that can be merged; None for one that cannot."""
    if len(operation.keys) != 1 or operation.is_transfer:
        return None
    if type(operation) is StoreOp or type(operation) is OnceStoreOp:
        return type(operation), operation.mode, operation.ttl, len(operation.attachments)
    if type(operation) is GetOp:
        return GetOp, operation.meta
    return (PeekOp, operation.with_heads) if type(operation) is PeekOp else None


def _merge(operations: list[Any]) -> Operation:
    first, keys = operations[0], [one.keys[0] for one in operations]
    if isinstance(first, GetOp):
        return GetOp(keys, first.meta)
    if isinstance(first, PeekOp):
        return PeekOp(keys, with_heads=first.with_heads)
    datas, flags = [one.datas[0] for one in operations], b"".join(one.flags for one in operations)
    bulk: StoreOp = type(first)(first.mode, keys, datas, flags, first.ttl)
    bulk.each_expected = [one.expected for one in operations]
    bulk.attachments = [attachment for one in operations for attachment in one.attachments]
    return bulk


def _answer(operation: Any, bulk: Any, at: int) -> None:
    """Give one operation its share of the answer."""
    operation.until, operation.waived_s = bulk.until, bulk.waived_s
    operation.note_answer_of(bulk)
    if isinstance(operation, GetOp):
        if bulk.datas[at] is not None:
            operation.take_over(0, bulk, at)
        return
    operation.versions[0] = bulk.versions[at]
    if isinstance(operation, PeekOp):
        operation.ttls[0], operation.flags[0] = bulk.ttls[at], bulk.flags[at]
        operation.heads[0] = bulk.heads[at]
