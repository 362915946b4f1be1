"""Bugs that only large values meet (decision 0035)."""

from __future__ import annotations

from typing import Any

from xxhash import xxh3_128_digest

from tiercluster.calls.api import Api
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.large.chunks import lease_key
from tiercluster.large.transfer import Upload
from tiercluster.node.entries import collector
from tiercluster.node.entries.tiering import Tiering

from .large_users import KEPT, LEFT, WHOLE
from .planting import Bug, only, set_to, wrapped

# Nothing explains a miss: no delete, no fault and no eviction.
NO_EXCUSES = {
    "only_calls": ("get", "set"),
    "faults": (),
    "work": (),
    "evicts_large_values": False,
    "cold_bytes": 2**23,
}


def _named_after_its_key(original: Any) -> Any:
    def begin(self: Any, encoded_key: bytes, *rest: Any) -> None:
        original(self, encoded_key, *rest)
        self._id = xxh3_128_digest(encoded_key)
        self._lease = lease_key(self._id)

    return begin


def _without_leases(original: Any) -> Any:
    def ended(table: Any, values: Any) -> Any:
        round_ = original(table, values)
        wanted = round_.send(dict.fromkeys(next(round_)))
        try:
            while True:
                wanted = round_.send((yield wanted))
        except StopIteration as end:
            return end.value

    return ended


def _silence_is_absence(original: Any) -> Any:
    def answered(self: Any, keys: Any, reply: Any, now: float) -> None:
        self._entries.update(dict.fromkeys(keys))
        original(self, keys, reply, now)

    return answered


def _never_again(self: Any, read: Any, index: int, sealed: bytes, tries: int) -> Any:
    yield from ()
    return {}


def _only_as_owner(original: Any) -> Any:
    def put(self: Any, record: Any, slot: int, expires: float, now: float) -> int:
        place: int = original(self, record, slot, expires, now)
        if not self._store.directory.owned[slot_of(record.key)]:
            self._store.chunks._strike(record.key)
        return place

    return put


def _bug(plant: Any, seed: int, invariant: str) -> Bug:
    return Bug(plant, seed, only(invariant), has_large_values=True)


LARGE_BUGS = {
    "the writes of a key share their chunks": _bug(
        wrapped(Upload, "__init__", _named_after_its_key), 2, WHOLE
    ),
    "chunks are collected under their writer": _bug(
        wrapped(collector, "ended", _without_leases), 1, KEPT
    ),
    "a collector takes silence for absence": _bug(
        wrapped(collector.Collector, "_answered", _silence_is_absence), 1, KEPT
    ),
    "a reader that is overtaken does not look again": _bug(
        set_to(Api, "_read_again", _never_again), 1, KEPT
    )._replace(changes=NO_EXCUSES),
    "replicas do not collect their chunks": _bug(
        wrapped(Tiering, "_put_chunk", _only_as_owner), 1, LEFT
    ),
    "a collector looks only at the manifest": _bug(
        set_to(collector, "_lacks", lambda wanted, found: False), 5, LEFT
    ),
}
