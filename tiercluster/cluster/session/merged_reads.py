"""Merges the concurrent single-key reads of an event loop into one request for each owner."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import Protocol, cast

from tiercluster.cluster.protocol.messages import LEFT_OUT, Fields, Get, Kind, Reply, Values
from tiercluster.cluster.protocol.routing import Router
from tiercluster.operations.operations import GetOp, Operation

from .operations import ClusterOp, KeyIndices, split_values, store_value

MAX_MERGED = 100  # reads in one request
DEADLINES_S = 0.01  # reads whose deadlines differ by more are not merged


class PendingCall(Protocol):
    """Any waiting call that has an ``operation``, by which reads are grouped for merging."""

    operation: Operation


class MergedRead(ClusterOp):
    """Concurrent reads of single keys, merged into one request to their owner.

    The node answers at once, from memory. Keys that it leaves out (on disk, or only at a replica)
    are requested separately, so no read waits for another read's slow tier.

    Reads of the same key share one value, which is transferred once. All of them have begun before
    the request is sent, so that value is stale for none. Reads that ask for a claim stay apart.

    Attributes:
        answered: Whether each read has been answered.
    """

    kind = Kind.GET

    def __init__(self, reads: Sequence[GetOp]) -> None:
        self.reads = reads

        # Request each key only once, unless its reads have different claims. A claim asks the node
        # to let this caller compute the value if it is missing.
        read_indices: defaultdict[tuple[bytes, int], list[int]] = defaultdict(list)
        for read_index, read in enumerate(reads):
            read_indices[read.keys[0], read.claim].append(read_index)

        # These three lists have one item for each requested key.
        self.keys = [key for key, _ in read_indices]
        self._claims = [claim for _, claim in read_indices]
        self._read_indices_by_key = list(read_indices.values())

        self.until = min([read.until for read in reads])
        self.patience = reads[0].patience
        self.meta = reads[0].meta
        self.answered = [False] * len(reads)
        self.calls = 0

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        keys = tuple([self.keys[i] for i in subset])
        claims = tuple([self._claims[i] for i in subset])
        claims = claims if any(claims) else ()
        inline_bytes = self.reads[0].inline_bytes
        return Get(keys, self.meta, at_once=True, claims=claims, inline_bytes=inline_bytes), b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        """Pass each value in the reply to the reads that asked for it.

        Reads whose keys the node has left out stay unanswered, and are retried separately later.
        """
        fields = reply.fields
        assert isinstance(fields, Values)
        values = split_values(fields, reply.body, len(subset), has_meta=self.meta)

        for position_in_reply, key_index in enumerate(subset):
            if fields.sizes[position_in_reply] == LEFT_OUT:
                continue
            for read_index in self._read_indices_by_key[key_index]:
                read = self.reads[read_index]
                read.note_answer_of(self)
                # Each read has a single key, at index 0.
                store_value(read, 0, values[position_in_reply], fields, position_in_reply)
                self.answered[read_index] = True
                self.calls += 1

        # Only one caller may compute a missing value, so a granted claim goes to the first read.
        for key_index, claim_version in zip(subset, fields.claimed, strict=False):
            first_read_index = self._read_indices_by_key[key_index][0]
            self.reads[first_read_index].claimed = claim_version
        return ()


def may_merge(operation: Operation) -> bool:
    """Return whether this is a read of one key, which can share a request with others."""
    return type(operation) is GetOp and len(operation.keys) == 1


def group_reads[C: PendingCall](calls: Iterable[C], router: Router) -> list[list[C]]:
    """Group up to MAX_MERGED reads with the same owner and options, and similar deadlines."""
    groups_by_kind: defaultdict[Hashable, list[list[C]]] = defaultdict(list)
    for call in calls:
        operation = cast(GetOp, call.operation)
        owner = router.owner_of(operation.keys[0])
        kind = owner, operation.patience, operation.meta, operation.inline_bytes
        groups = groups_by_kind[kind]

        # Add the read to the newest group of its kind, or begin another group.
        if groups and _may_join(operation, groups[-1]):
            groups[-1].append(call)
        else:
            groups.append([call])

    return [group for groups in groups_by_kind.values() for group in groups]


def _may_join(operation: Operation, group: Sequence[PendingCall]) -> bool:
    first = group[0].operation
    return len(group) < MAX_MERGED and abs(operation.until - first.until) < DEADLINES_S
