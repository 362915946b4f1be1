"""Bugs of MULTI, WATCH and scripts (decision 0049)."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from tiercluster.cluster.protocol.messages import Kind
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.peers.replication.uncommitted_suffix import UncommittedSuffix
from tiercluster.node.redis import batches
from tiercluster.node.redis.owner import Transactions
from tiercluster.node.redis.resp import CommandError
from tiercluster.node.redis.view import View
from tiercluster.node.shard.requests import Gate
from tiercluster.node.shard.retries import Retries
from tiercluster.node.store.entries.verbs import Verbs
from tiercluster.node.store.entries.watches import Watches
from tiercluster.values.keys import DATABASES

from .atomicity import ONCE, TAKEN, VOID, WATCHED, WHOLE
from .planting import STALE, Bug, Plant, all_of, only, set_to, wrapped


class _OfManySlots(list[int]):
    def count(self, slot: int, /) -> int:
        return 0


def _looks_once(original: Any) -> Any:
    return lambda self, args, slots, *more: original(self, args, _OfManySlots(slots), *more)


def _keeps_first_reads(original: Any) -> Any:
    def run(
        self: Any, args: Any, commands: Any, slot: int, origin: Any, find: Any, now: float
    ) -> Any:
        if self.__dict__.setdefault("found", {}).get(id(origin), [None])[0] is not origin:
            self.found[id(origin)] = origin, {}
        found = self.found[id(origin)][1]

        def find_once(key: bytes) -> Any:
            return found.setdefault(key, find(key))

        return original(self, args, commands, slot, origin, find_once, now)

    return run


def _without_last(original: Any) -> Any:
    def put_all(self: Any, batch: Any, name: bytes) -> None:
        if kept := [at for at, key in enumerate(batch.keys) if not key.endswith(b"}log")]:
            original(self, batch.select(kept), name)

    return put_all


def _never_earlier(original: Any) -> Any:
    def earlier_answer(self: Any, request: Any, slots: Any, now: float) -> Any:
        return None if request.kind is Kind.TRANSACT else original(self, request, slots, now)

    return earlier_answer


def _not_undone(original: Any) -> Any:
    @contextmanager
    def confined(self: View, keys: Any, may_write: bool) -> Iterator[Any]:
        changes = self.changes
        try:
            with original(self, keys, may_write) as call:
                yield call
        except CommandError:
            self.changes = changes
            raise

    return confined


def _one_by_one(original: Any) -> Any:
    """Only for a batch of two commands: a larger one would be seen in parts first."""

    def groups(self: Any, stage: Any, may_split: bool) -> Any:
        parts = [part for parts in stage.by_slot.values() for part in parts]
        if len(parts) == 2:
            stage.by_slot = {at: [part] for at, part in enumerate(parts)}
        return original(self, stage, may_split)

    return groups


def _in_first_database(original: Any) -> Any:
    return lambda prefix, keys: original(DATABASES[0] if len(keys) == 1 else prefix, keys)


def _reads_without_lease(original: Any) -> Any:
    def check(self: Any, request: Any, slots: Any, now: float) -> Any:
        is_read = request.kind is Kind.TRANSACT_READ
        return original(self, request, slots, -math.inf if is_read else now)

    return check


def _bug(plant: Plant, seed: int, found: str, *faults: str, **more: Any) -> Bug:
    return Bug(plant, seed, only(found), faults, has_transactions=True, **more)


_STAGED = {"faults": (), "rough_s": 6.0}  # a visit brings the only fault

TRANSACTION_BUGS = {
    "a transaction reaches a replica in pieces": _bug(
        set_to(ReplicationSender, "together", lambda self, slot: nullcontext()), 2, WHOLE
    ),
    "a replica does not get one key of a transaction": _bug(
        wrapped(ReplicationSender, "put_all", _without_last),
        0,
        WHOLE,
        "crash",
        every_s=1.5,
        memory_bytes=2**20,
    ),
    "an MGET keeps what it found before it waited for the disk": _bug(
        wrapped(Verbs, "get", _looks_once), 2, WHOLE, "disk"
    ),
    "a transaction keeps what it found before it waited for the disk": _bug(
        wrapped(Transactions, "_run", _keeps_first_reads), 1, WHOLE, "disk"
    ),
    "a new owner runs a transaction again": _bug(
        wrapped(Retries, "earlier_answer", _never_earlier), 7, ONCE, "kill", "one_way", every_s=0.8
    ),
    "a script that fails keeps its changes": _bug(wrapped(View, "confined", _not_undone), 0, VOID),
    "the commands of a MULTI run one by one": _bug(
        all_of(
            wrapped(batches._Batch, "_groups", _one_by_one), set_to(batches, "MAX_UNDER_WAY", 1)
        ),
        0,
        TAKEN,
        "slow",
    ),
    "a watch compares only versions": _bug(
        set_to(Watches, "changed", lambda self, keys: None), 0, WATCHED, "depose"
    ),
    "a watch is always in database 0": _bug(
        wrapped(batches, "prefixed", _in_first_database), 0, WATCHED, "depose"
    ),
    "a transaction that only reads needs no lease": _bug(
        wrapped(Gate, "check", _reads_without_lease), 24, STALE, "pause", every_s=1.5
    ),
    "a backfill overwrites divergent writes one by one": _bug(
        set_to(UncommittedSuffix, "tear", lambda self, source, ops: None),
        0,
        WHOLE,
        replicas=3,
        changes={"only_calls": ("fatal_write",), "has_short_pages": True, **_STAGED},
    ),
    "a replica keeps the first attempt of an aborted EXEC": _bug(
        set_to(Verbs, "send_again", lambda self, entries, slot: None),
        1,
        VOID,
        replicas=3,
        changes={"only_calls": ("fatal_watch",), **_STAGED},
    ),
}
