"""Merges concurrent single-key reads into one request per owner.

The node answers a merged read immediately, from memory. Keys that it leaves out (on disk, or only
at a replica) are requested separately, so no read waits for another read's slow tier.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Protocol, TypeVar

from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import LEFT_OUT, Fields, Get, Kind, Reply, Values

from .operation import Operation, Part
from .operations import GetOp, check, cut

MOST = 100  # reads in one request
DEADLINES_S = 0.01  # reads whose deadlines differ by more are not merged


class PendingCall(Protocol):
    operation: Operation


C = TypeVar("C", bound=PendingCall)


class MergedRead(Operation):
    """``answered``: whether each read has been answered."""

    kind = Kind.GET

    def __init__(self, reads: Sequence[GetOp]) -> None:
        self.reads = reads
        self.keys = [read.keys[0] for read in reads]
        self.until = min([read.until for read in reads])
        self.answered = [False] * len(reads)
        self.calls = 0

    def ask(self, part: Part) -> tuple[Fields, bytes]:
        return Get(tuple([self.keys[i] for i in part]), at_once=True), b""

    def take(self, part: Part, reply: Reply) -> Part:
        fields = reply.fields
        assert isinstance(fields, Values)
        check(len(fields.sizes) == len(fields.flags) == len(part), "sizes of values")
        datas = cut(reply.body, fields.sizes)
        for i, data, flags, size in zip(part, datas, fields.flags, fields.sizes, strict=True):
            read = self.reads[i]
            if size != LEFT_OUT:
                read.datas[0], read.flags[0] = data, flags
                read.answered_by, read.router = self.answered_by, self.router
                self.answered[i] = True
                self.calls += 1
        return ()

    def hits_and_misses(self) -> tuple[int, int]:
        hits = sum([read.datas[0] is not None for read in self.reads])
        return hits, self.calls - hits


def may_merge(operation: Operation) -> bool:
    return type(operation) is GetOp and len(operation.keys) == 1 and not operation.meta


def groups(calls: Iterable[C], router: Router) -> list[list[C]]:
    """The calls in groups whose reads may be merged."""
    by_owner: defaultdict[str | None, list[list[C]]] = defaultdict(list)
    for call in calls:
        operation = call.operation
        mine = by_owner[router.owner_of(operation.keys[0])]
        if mine and _may_join(operation, mine[-1]):
            mine[-1].append(call)
        else:
            mine.append([call])
    return [group for mine in by_owner.values() for group in mine]


def _may_join(operation: Operation, group: Sequence[PendingCall]) -> bool:
    first = group[0].operation
    return len(group) < MOST and abs(operation.until - first.until) < DEADLINES_S
