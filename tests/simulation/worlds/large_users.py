"""Clients that write and read large values, and the checker of what they see and leave behind.

They run the client's own scripts, with pieces of 500 bytes. Some calls are slow between their
steps, and some writers crash. The checker knows what callers were told, and which parts each write
has sent.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any

from tests.harness.options import cluster_options
from tests.harness.small_parts import small_parts
from tests.simulation.checkers.excuses import Excuses
from tests.simulation.checkers.part_checkers import LOOK_S, judge_files, watch_size
from tests.simulation.checkers.promises import UNKNOWN_S, Violation
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.loop import Loop
from tests.simulation.models.network import Network
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tiercluster.cluster import cluster_store
from tiercluster.cluster.large import context, download, transfer, upload
from tiercluster.cluster.protocol.messages import MovePart
from tiercluster.errors import TierclusterError
from tiercluster.node.peers.replication import peering
from tiercluster.node.store.parts import collector, part_table
from tiercluster.node.store.parts import files as part_files
from tiercluster.operations.operations import StoreOp
from tiercluster.operations.parts import Part, read_part
from tiercluster.operations.steps import Pause, Procedure
from tiercluster.procedures import api, files, scans
from tiercluster.procedures import tags as tag_calls
from tiercluster.values.envelopes import is_manifest
from tiercluster.values.keys import Space

from .plan import Plan

WHOLE = "a large value is whole"
KEPT = "a large value is kept"
STALE = "stale read"
PIECE_BYTES = 500
SIZES = (20, 1000, 4500, 4500, 10_000, 10_000)  # few, so that a mix would have the right length
KEYS = [f"big{number}" for number in range(3)]
TAG = "t"
USERS = 2  # for each client
SLOW = 0.2  # the share of calls that wait before each step
SLOW_S = 0.2
SLOW_MOVES = 0.1  # but only so many of the requests to move a part, of which there are dozens
CRASHES = 0.1  # of the writes
COLLECTED_S = 12.0  # until a lease has ended, and all parts of a value have been asked for
CALLS = {
    "get": 30,
    "read_file": 8,
    "set": 16,
    "set_once": 6,
    "write_file": 6,
    "delete": 2,
    "touch": 1,
    "invalidate": 1,
    "clear": 0.5,
}


def scaled_down(loop: Loop) -> AbstractContextManager[None]:
    """Patch in small parts, short times, the world's clock, and ids drawn from the seed."""
    seeded = SimpleNamespace(urandom=loop.random.randbytes)
    patches = [
        *(
            (module, "monotonic", lambda: loop.now)
            for module in (api, context, transfer, upload, download)
        ),
        *((module, "os", seeded) for module in (tag_calls, upload)),
        (upload, "LEASE_S", 1.0),
        (upload, "RENEW_S", 0.3),
        (cluster_store, "MAX_PAUSE_S", 0.5),
        (part_files, "ABANDONED_S", 2.0),
        (part_files, "LISTING_INTERVAL_S", 0.3),
        (part_table, "UPLOAD_GRACE_S", 1.0),
        (peering, "LOG_RETENTION_S", 5.0),  # until then, a lost manifest may still return
        (collector, "BUSY_PAUSE_S", 0.2),
        (collector, "READER_GRACE_S", 0.1),
        (collector, "VALUES_PER_ROUND", 8),
    ]
    return small_parts(PIECE_BYTES, *patches)


@dataclass(slots=True, eq=False)
class Change:
    """A call that may change keys.

    Attributes:
        value: The value written; None for a removal.
        is_brief: Whether the call sets a short time to live.
        latest: The last moment at which the call can have taken effect.
        is_done: Whether the call was acknowledged.
    """

    keys: list[str]
    began: float
    value: bytes | None = field(default=None, repr=False)
    has_tag: bool = False  # of a value; a removal with it concerns only such values
    is_brief: bool = False
    latest: float = inf
    is_done: bool = False
    parts: dict[Part, None] = field(default_factory=dict, repr=False)


class LargeUsers:
    """Misses are judged unless the disks are so small that they evict."""

    def __init__(
        self,
        network: Network,
        plan: Plan,
        clients: list[SimClient],
        nodes: list[SimNode],
        excuses: Excuses,
    ) -> None:
        self._loop = network.loop
        self._plan = plan
        self._nodes = nodes
        self._excuses = excuses
        self._scripts = Scripts(network)
        self._client = clients[0]
        self._random = Random(f"large users {plan.seed}")
        options = cluster_options(
            "", None, "cbor", CALL_S, "raise", persist=plan.has_persistence or None
        )
        self._api = api.Api(options, Space(b"large"), Traced(self._loop))
        self._api.values = self._api.values.with_limit(PIECE_BYTES)  # so some values are one part
        self._changes: list[Change] = []
        self._misses: list[tuple[str, float, float]] = []  # that no fault excuses
        self._is_on = True
        self._lasting: list[str] = []  # keys that are written once, and so meet all later faults
        for client in clients * USERS:
            self._scripts.start(client, self._work())
        for node in nodes:
            watch_size(self._loop, node)
        if plan.is_roomy:
            self._watch_lasting()

    def stop(self) -> None:
        self._is_on = False

    def finish(self) -> None:
        """Check that the recovered cluster's disks hold just the values that can be read."""
        self._scripts.wait()
        until = self._loop.now + COLLECTED_S
        while True:
            read: dict[str, bytes | None] = {}
            for key in (*KEYS, *self._lasting):
                self._scripts.start(self._client, self._read_at_last(key, read))
            self._scripts.wait()
            while self._misses:
                self._judge_miss(*self._misses.pop(0))
            hits = [
                change for change in self._changes if change.value and change.value in read.values()
            ]
            try:
                judge_files(
                    self._nodes, self._excuses.map, [p for change in hits for p in change.parts]
                )
                break
            except Violation:
                if self._loop.now >= until:
                    raise
            self._loop.run(self._loop.now + 1.0)

    # --- what clients do ------------------------------------------------------------------------

    def _work(self) -> Procedure[None]:
        calls = dict.fromkeys(self._plan.only_calls, 1.0) or CALLS
        name = "set_once"
        while self._is_on:
            yield Pause(self._random.uniform(0.0, 0.3))
            is_lasting = name == "get" and self._lasting and self._random.random() < 0.3
            key = self._random.choice(self._lasting if is_lasting else KEYS)
            with suppress(TierclusterError):
                yield from getattr(self, f"_{name}")(key)
            (name,) = self._random.choices([*calls], [*calls.values()])

    def _read_at_last(self, key: str, read: dict[str, bytes | None]) -> Procedure[None]:
        with suppress(TierclusterError):
            read[key] = yield from self._get(key)

    def _get(self, key: str) -> Procedure[bytes | None]:
        return self._read(key, self._api.get(key, None))

    def _read_file(self, key: str) -> Procedure[bytes | None]:
        def procedure() -> Procedure[bytes | None]:
            with suppress(KeyError):
                file: Any = yield from files.open_file(self._api, key, "rb", None, (), 0)
                return (yield from file.read(700)) + (yield from file.read(-1))
            return None

        return self._read(key, procedure())

    def _read(self, key: str, procedure: Procedure[bytes | None]) -> Procedure[bytes | None]:
        began = self._loop.now
        found: bytes | None = yield from self._paced(procedure, {})
        self._loop.note("-", f"{key} reads {found and found[:8]!r}")
        if found is not None:
            self._judge_value(key, found, began)
        elif not self._is_excused(key, began):
            self._misses.append((key, began, self._loop.now))
        return found

    def _new_write(self, key: str) -> tuple[Change, float | None, tuple[str, ...]]:
        random = self._random
        value = (b"%d;" % len(self._changes) + random.randbytes(SIZES[-1]))[: random.choice(SIZES)]
        has_tag, is_brief = (key in KEYS and random.random() < share for share in (0.3, 0.1))
        write = Change([key], self._loop.now, value, has_tag, is_brief)
        return write, 0.5 if write.is_brief else None, (TAG,) * write.has_tag

    def _set(self, key: str) -> Procedure[None]:
        write, ttl, tags = self._new_write(key)
        if (yield from self._change(write, self._api.set(key, write.value, ttl, tags))) is False:
            write.value = None  # like a delete
            write.has_tag = False
            write.is_brief = False
            if self._plan.is_spacious and not self._may_be_lost(write.began):
                raise Violation(KEPT, f"no fault explains that {write} was not stored")

    def _set_once(self, key: str) -> Procedure[None]:
        self._lasting.append(f"lasting{len(self._lasting)}")
        return self._set(self._lasting[-1])

    def _write_file(self, key: str) -> Procedure[None]:
        write, ttl, tags = self._new_write(key)

        def procedure(value: bytes) -> Procedure[None]:
            file: Any = yield from files.open_file(self._api, key, "wb", ttl, tags, 0)
            for at in range(0, len(value), 3000):
                yield from file.write(value[at : at + 3000])
            yield from file.commit()

        yield from self._change(write, procedure(write.value or b""))

    def _delete(self, key: str) -> Procedure[None]:
        yield from self._change(Change([key], self._loop.now), self._api.delete(key, None))

    def _touch(self, key: str) -> Procedure[None]:
        touch = Change([key], self._loop.now, is_brief=True)
        yield from self._change(touch, self._api.touch(key, 0.2))

    def _invalidate(self, key: str) -> Procedure[None]:
        invalidation = Change(KEYS, self._loop.now, has_tag=True)
        yield from self._change(invalidation, self._api.tags.invalidate(TAG))

    def _clear(self, key: str) -> Procedure[None]:
        yield from self._change(Change(KEYS, self._loop.now), scans.delete_prefix(self._api, "big"))

    def _change(self, change: Change, procedure: Procedure[Any]) -> Procedure[Any]:
        self._changes.append(change)
        has_crash = change.value is not None and self._random.random() < CRASHES
        steps = self._random.randint(1, 20) if has_crash else inf
        try:
            result = yield from self._paced(procedure, change.parts, steps)
        except TierclusterError:
            change.latest = self._loop.now + CALL_S + UNKNOWN_S
            raise
        change.latest = self._loop.now
        change.is_done = True
        self._loop.note("-", f"{change} -> {result} {[part.name for part in change.parts][-1:]}")
        return result

    def _paced(
        self, procedure: Procedure[Any], parts: dict[Part, None], steps: float = inf
    ) -> Procedure[Any]:
        """Note the parts that it sends. After so many steps its process crashes."""
        is_slow = self._random.random() < SLOW
        error = answer = None
        while (steps := steps - 1) >= 0:
            try:
                step = procedure.send(answer) if error is None else procedure.throw(error)
            except StopIteration as end:
                return end.value
            except TierclusterError as raised:
                self._loop.note("-", f"a {'slow' if is_slow else 'quick'} call fails: {raised!r}")
                raise
            is_move = False
            if isinstance(step, transfer.PartOp) and isinstance(step.fields, MovePart):
                parts[read_part(step.fields.part)] = None
                is_move = True
            elif isinstance(step, StoreOp) and _replaces(step, parts):
                parts.clear()
            try:
                answer = yield step
                error = None
            except TierclusterError as raised:
                error = raised
            if is_slow and self._is_on and (not is_move or self._random.random() < SLOW_MOVES):
                yield Pause(SLOW_S)
        procedure.close()
        raise TierclusterError("crashed")

    # --- the checker ----------------------------------------------------------------------------

    def _of(self, key: str) -> list[Change]:
        return [change for change in self._changes if key in change.keys]

    def _judge_value(self, key: str, found: bytes, began: float) -> None:
        write = next((change for change in self._of(key) if change.value == found), None)
        if write is None:
            raise Violation(WHOLE, f"nobody wrote these {len(found)} bytes to {key}: {found[:8]!r}")
        for other in self._of(key):
            spares = other.is_brief or (other.has_tag and not write.has_tag)
            is_end = other.value is not None or not spares
            if is_end and other.is_done and write.latest < other.began <= other.latest < began:
                raise Violation(STALE, f"{write} is read at {began:.4f}, after {other}")

    def _watch_lasting(self) -> None:
        """Keep checking that some member has each lasting part, in worlds that allow no loss.

        A part may not even be missing until a node is back with its disk.
        """
        self._loop.after(LOOK_S, self._watch_lasting)
        disks = [node.disk.files for node in self._nodes if node.is_stable_member]
        if self._excuses.map.is_stopped:
            return
        for write in self._changes:
            is_lasting = write.is_done and write.value and write.keys[0] not in KEYS
            for name in [part.name for part in write.parts if is_lasting]:
                if not any(name in disk and disk[name].is_whole for disk in disks):
                    raise Violation(KEPT, f"no member has {name} at {self._loop.now:.4f}: {write}")

    def _candidates(self, key: str, began: float, ended: float) -> list[Change]:
        """Return the changes whose effect a read may see; none if the key never had a value."""
        changes = [change for change in self._of(key) if change.began <= ended]
        known = [c.began for c in changes if c.value and c.is_done and c.latest < began]
        return [change for change in changes if known and change.latest >= max(known)]

    def _is_excused(self, key: str, began: float) -> bool:
        seen = self._candidates(key, began, self._loop.now)
        since = min((c.began for c in seen), default=began)
        persisted_at = max((c.latest for c in seen if self._plan.has_persistence), default=inf)
        is_lost = self._may_be_lost(since, persisted_at) or any(map(self._was_evicted, seen))
        return is_lost or self._excuses.may_miss_any(began)

    def _was_evicted(self, change: Change) -> bool:
        """Return whether a full file system has cost the only copy of a part.

        See docs/design/large-values.md.
        """
        names = {part.name for part in change.parts}
        disks = [node.disk for node in self._nodes]
        return self._excuses.map.copies == 1 and any(names & d.unlinked_when_full for d in disks)

    def _may_be_lost(self, since: float, persisted_at: float = inf) -> bool:
        self._excuses.look()
        if self._excuses.was_limited(self._api.space.name, since):
            return True
        return self._plan.evicts_large_values or self._excuses.may_lose_any(since, persisted_at)

    def _judge_miss(self, key: str, began: float, ended: float) -> None:
        """Check a miss at the end, when the outcomes of concurrent writes are known."""
        seen = self._candidates(key, began, ended)
        tagged = min((c.began for c in seen if c.value and c.has_tag), default=inf)
        is_invalid = any(c.has_tag and not c.value and c.latest >= tagged for c in self._of(key))
        has_ended = any(c.is_brief or not c.is_done or not (c.value or c.has_tag) for c in seen)
        if seen and not (has_ended or is_invalid):
            raise Violation(KEPT, f"{key} is absent in [{began:.4f}, {ended:.4f}], beside {seen}")


def _replaces(write: StoreOp, parts: dict[Part, None]) -> bool:
    """Return whether this stores the value of these parts as an entry, since no disk took them."""
    has_their_key = any(part.key == write.keys[0] for part in parts)
    return has_their_key and not is_manifest(write.datas[0], write.flags[0])
