"""Bugs that only large values meet (docs/design/large-values.md)."""

from __future__ import annotations

from typing import Any

from xxhash import xxh3_128_digest

from tests.simulation.checkers.part_checkers import COPIED, FITS, LEFT
from tests.simulation.worlds.large_users import KEPT, STALE, WHOLE
from tiercluster.cluster.large.download import Download
from tiercluster.cluster.large.transfer import Transfer
from tiercluster.cluster.large.upload import Upload
from tiercluster.cluster.protocol.messages import PartState
from tiercluster.node.store.parts import collector
from tiercluster.node.store.parts.collector import Collector
from tiercluster.node.store.parts.files import PartFiles
from tiercluster.node.store.parts.replicator import Replicator
from tiercluster.node.store.parts.room import Room
from tiercluster.operations.parts import lease_key
from tiercluster.procedures.api import Api

from .planting import Bug, all_of, only, set_to, wrapped

# Nothing explains a miss: no delete, no fault and no eviction.
NO_EXCUSES = {
    "only_calls": ("get", "set"),
    "faults": (),
    "work": (),
    "evicts_large_values": False,
    "cold_bytes": 2**23,
}
# Some values lose a part, and keep their manifest.
ONE_DISK_LOST = {
    **NO_EXCUSES,
    "has_large_values": True,
    "has_users": False,
    "nodes": 3,
    "replicas": 1,
    "crashes": ("wiped",),
}


def _named_after_its_key(original: Any) -> Any:
    def begin(self: Any, access: Any, encoded_key: bytes, *rest: Any, **options: Any) -> None:
        original(self, access, encoded_key, *rest, **options)
        self._id = xxh3_128_digest(encoded_key)
        self._lease_key = lease_key(self._id, self._key)

    return begin


def _without_leases(self: Any, values: Any) -> Any:
    yield from ()
    return values


def _silence_is_absence(original: Any) -> Any:
    def inspect(self: Any, keys: Any, without_values: bool = False) -> Any:
        absent = dict.fromkeys(keys)
        return absent | (yield from original(self, absent, without_values))

    return inspect


def _never_again(self: Any, read: Any, index: int, sealed: bytes, tries: int) -> Any:
    yield from ()
    return {}


def _skips(original: Any) -> Any:
    def ask(self: Any, node: str, wanted: Any, jobs: Any) -> Any:
        state = yield from original(self, node, wanted, jobs)
        if node in wanted.nodes_without_part:
            wanted.advance(len(wanted.piece))
        return state

    return ask


def _drops_at_once(original: Any) -> Any:
    def order_copies(self: Any, held: Any, placement: Any, states: Any) -> Any:
        if not self._is_surplus(held.part, placement):
            return original(self, held, placement, states)
        self.table.remove(held)
        return True

    return order_copies


def _only_when_leaving(original: Any) -> Any:
    def order_copies(self: Any, held: Any, placement: Any, states: Any) -> Any:
        is_holder = not (self._is_leaving or self._is_surplus(held.part, placement))
        return is_holder or original(self, held, placement, states)

    return order_copies


def _even_if_stopped(self: Any) -> Any:
    return self._newest_version <= self.placement.map.version


def _bug(plant: Any, seed: int, invariant: str) -> Bug:
    return Bug(plant, seed, only(invariant), has_large_values=True)


LARGE_BUGS = {
    "the writes of a key share their parts": _bug(
        wrapped(Upload, "__init__", _named_after_its_key), 3, STALE
    ),
    "a reader skips a piece that a member lacks": _bug(
        wrapped(Download, "_request_from", _skips), 3, WHOLE
    ),
    "parts are collected under their writer": _bug(
        set_to(Collector, "_find_finished_uploads", _without_leases), 1, KEPT
    ),
    "a collector takes silence for absence": _bug(
        wrapped(Collector, "inspect", _silence_is_absence), 3, KEPT
    ),
    "a reader that is overtaken does not look again": _bug(
        set_to(Api, "_read_again", _never_again), 26, KEPT
    )._replace(changes=NO_EXCUSES),
    "a transfer takes stopped members for lost": _bug(
        set_to(Transfer, "knows_all_members", property(_even_if_stopped)), 61, KEPT
    )._replace(changes=NO_EXCUSES | {"work": ("stop_all",)}),
    "a surplus copy stays": _bug(
        set_to(Replicator, "_is_surplus", lambda self, part, placement: False), 3, LEFT
    ),
    "a collector looks only at the manifest": _bug(
        set_to(collector, "_parts_to_spot_check", lambda value, manifest: []), 1, LEFT
    )._replace(has_crashes=True, changes=ONE_DISK_LOST),
    "a file that could not be unlinked stays": _bug(
        set_to(PartFiles, "_list_directory", lambda self, now: None), 14, LEFT
    )._replace(changes={"faults": (("disk", 1),), "fault_every_s": 0.4}),
    "a surplus copy is dropped unconfirmed": _bug(
        wrapped(Replicator, "_queue_copies", _drops_at_once), 15, KEPT
    ),
    "a lost copy of a part is not made again": _bug(
        wrapped(Replicator, "_queue_copies", _only_when_leaving), 22, COPIED
    ),
    "a part always finds room": _bug(
        all_of(
            set_to(Room, "make_room", lambda *asked: PartState.READY),
            set_to(Room, "tick", lambda self, now: None),
        ),
        16,
        FITS,
    ),
}
