"""A shard under random verbs, sick tiers, evictions and restarts, against a history of each key.

The one promise: a read returns the newest value that the key had when the read was asked for, or a
value written while the read was under way, or a miss. The histories are the simple reference model.
"""

from __future__ import annotations

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, rule

from tests.unit.node.engine_maps import apply_to_tiers
from tiercluster.cluster.protocol.messages import (
    Counter,
    Delete,
    DeletePrefix,
    Get,
    Incr,
    Mode,
    Page,
    Peek,
    Peeked,
    Scan,
    Status,
    Store,
    Stored,
    Touch,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.common.tier_index import COLD, WARM
from tiercluster.node.memory_budget import MAX_DISK_QUEUE_BYTES
from tiercluster.node.store.entries.tiering import LENT_WHILE_OUT_BYTES
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.tiermap import TIERS, AdminState, Health, MapState, Tier

from .fake_replica import ME
from .key_histories import INF, KEYS, KeyHistories, Was
from .shard_world import key, put

names = st.integers(0, KEYS - 1)
several = st.lists(names, min_size=1, max_size=6, unique=True)
tiers = st.sampled_from(TIERS)
K = FailureKind
SICK = (K.IO_ERROR, K.CORRUPT, K.NO_SPACE, K.READ_ONLY, K.TIMEOUT, K.SHED, K.GONE)


class ShardAgainstHistories(KeyHistories):
    # --- verbs ----------------------------------------------------------------------------------

    @rule(chosen=several, big=st.booleans(), ttl=st.sampled_from([None, None, 0.5, 30.0]))
    def set(self, chosen: list[int], big: bool, ttl: float | None) -> None:
        values = [self.fresh(big) for _ in chosen]
        fields = Store(
            int(Mode.SET),
            tuple(map(key, chosen)),
            tuple(map(len, values)),
            (1,) * len(chosen),
            (ttl,),
        )
        expires = INF if ttl is None else self.world.now + ttl
        was = [Was(value, expires) for value in values]
        for name, previous in zip(chosen, was, strict=True):
            self.history[name].append(previous)
        self.writes[self.send(fields, b"".join(values))] = list(zip(chosen, was, strict=True))
        self.await_answers()

    @rule()
    def fill(self) -> None:
        """More than hot holds."""
        self.set(list(range(KEYS)), True, None)

    def may_be(self, name: int, value: bytes | None) -> None:
        """From now on the key has this value, if it has any."""
        self.history[name].append(Was(value))

    @rule(name=names)
    def add(self, name: int) -> None:
        value, last, began = self.fresh(False), self.history[name][-1], self.world.now
        status, stored = self.at_once(put(key(name), value, Mode.ADD), value)
        if status is Status.RETRY:
            return
        assert isinstance(stored, Stored)
        if stored.versions[0]:
            self.may_be(name, value if stored.versions[0] > 0 else None)
        else:
            assert last.value is not None
            assert last.expires > began

    @rule(name=names)
    def cas(self, name: int) -> None:
        status, found = self.at_once(Peek((key(name),)))
        if status is Status.RETRY:
            return
        assert isinstance(found, Peeked)
        if not (version := found.versions[0]):
            return
        for value in (self.fresh(False), b"old"):
            status, stored = self.at_once(put(key(name), value, Mode.CAS, version), value)
            if isinstance(stored, Stored) and stored.versions[0]:
                assert value != b"old"
                self.may_be(name, value if stored.versions[0] > 0 else None)

    @rule(name=names, initial=st.sampled_from([None, 7]))
    def incr(self, name: int, initial: int | None) -> None:
        last = self.history[name][-1]
        if last.value is not None and not last.value.isdigit():
            return
        status, counter = self.at_once(Incr(key(name), 3, initial, None))
        if status is not Status.OK:
            if status is Status.SHED:
                self.may_be(name, None)  # no tier took it, and the old one is gone
            return
        assert isinstance(counter, Counter)
        if counter.found:
            begun = 10 if initial == 7 else None
            assert counter.value in (begun, last.value and int(last.value) + 3)
            expires = INF if counter.value == begun else last.expires
            self.history[name].append(Was(b"%d" % counter.value, expires))

    @rule(chosen=several)
    def get(self, chosen: list[int]) -> None:
        asked = [(n, len(self.history[n]) - 1, self.world.now) for n in chosen]
        self.reads[self.send(Get(tuple(map(key, chosen))))] = asked
        self.await_answers()

    @rule(chosen=several)
    def delete(self, chosen: list[int]) -> None:
        status, _ = self.at_once(Delete(tuple(map(key, chosen))))
        if status is Status.RETRY:  # nobody knows whether they exist
            assert self.world.peer.is_dead
            return
        assert status is Status.OK
        for name in chosen:
            self.may_be(name, None)

    @rule(name=names, ttl=st.sampled_from([None, 0.2, 60.0]))
    def touch(self, name: int, ttl: float | None) -> None:
        began, last = self.world.now, self.history[name][-1]
        status, found = self.at_once(Touch((key(name),), ttl))
        if status is Status.OK and found.found[0]:  # type: ignore[union-attr]
            assert last.value is not None
            expires = INF if ttl is None else began + ttl
            self.history[name].append(Was(last.value, expires))

    @rule(prefix=st.sampled_from([b"\0", b"\x001"]))
    def clear(self, prefix: bytes) -> None:
        cursor = 0
        while cursor >= 0:
            status, counted = self.at_once(DeletePrefix(prefix, cursor))
            assert status is Status.OK
            cursor = counted.cursor  # type: ignore[union-attr]
        for name in range(KEYS):
            if key(name).startswith(prefix):
                self.may_be(name, None)
        assert not any(k.startswith(prefix) for k in self.scanned())

    def scanned(self) -> list[bytes]:
        keys: list[bytes] = []
        cursor = 0
        while cursor >= 0:
            status, page = self.at_once(Scan(b"\0", cursor, 100))
            if status is Status.RETRY:
                assert self.world.peer.is_dead or self.world.cold.failing
                break
            assert isinstance(page, Page)
            keys, cursor = keys + list(page.keys), page.cursor
        return keys

    @rule()
    def scan(self) -> None:
        for name in self.scanned():
            was = self.history[int(name[1:])]
            assert any(w.value is not None for w in was)

    # --- the world around it --------------------------------------------------------------------

    @rule(seconds=st.sampled_from([0.01, 0.1, 0.3]), times=st.integers(1, 5))
    def time_passes(self, seconds: float, times: int) -> None:
        self.world.tick(seconds, times)
        self.await_answers()

    @rule(count=st.sampled_from([1, 3, 50]))
    def cold_works(self, count: int) -> None:
        self.world.release_cold(count)
        self.await_answers()

    @rule(count=st.sampled_from([1, 3]))
    def cold_sheds(self, count: int) -> None:
        """The worker's inbox is full."""
        for _ in range(min(count, len(self.world.cold_waiting))):
            self.world.shard.cold_queue.not_sent(self.world.cold_waiting.popleft(), self.world.now)
        self.world.run()
        self.await_answers()

    @rule(count=st.sampled_from([1, 50]))
    def peers_work(self, count: int) -> None:
        self.world.release_peers(count)
        self.await_answers()

    @rule(
        failing=st.sampled_from([None, None, None, *SICK]),
        silent=st.booleans(),
        unreadable=st.booleans(),
        dead=st.booleans(),
    )
    def health_changes(
        self, failing: FailureKind | None, silent: bool, unreadable: bool, dead: bool
    ) -> None:
        cold = self.world.cold
        cold.failing, cold.unreadable = failing, unreadable
        cold.silent = silent and failing is not None
        self.world.peer.is_dead = dead

    @rule(tier=tiers)
    def tier_fails(self, tier: Tier) -> None:
        self.world.fail(tier)
        self.await_answers()

    @rule(tier=tiers, keep=st.booleans())
    def tier_recovers(self, tier: Tier, keep: bool) -> None:
        if self.world.map.member(ME).tier(tier).health is Health.UP:
            return
        self.world.recover(tier, keep=keep)
        self.await_answers()

    @rule(tier=tiers)
    def drain(self, tier: Tier) -> None:
        self.world.set_tier(tier, admin=AdminState.DRAINING)
        self.await_answers()

    @rule(tier=tiers)
    def drained_and_restored(self, tier: Tier) -> None:
        record = self.world.map.member(ME).tier(tier)
        if record.admin is AdminState.DRAINING:
            self.world.set_tier(tier, admin=AdminState.OUT)
            self.world.shard.probes.probe(tier, self.world.now)
            self.world.recover(tier)
            self.await_answers()

    @rule()
    def slots_were_away(self) -> None:
        """Another node owned all keys for a while."""
        self.ring += 1
        self.world.shard.store.set_slots(
            self.ring, [self.ring] * SLOTS, self.ring, bytes((1,)) * SLOTS
        )
        for history in self.history.values():
            history.append(Was(None))

    @invariant()
    def books_balance(self) -> None:
        store = self.world.shard.store
        hot, packed = store.hot, store.packed
        entries = [entry for slot in range(SLOTS) for entry in store.hot_index.entries(slot)]
        assert sum(entry.cost for entry in entries) == hot.size_bytes <= hot.capacity
        assert len(entries) == store.hot_index.count
        lent = MAX_DISK_QUEUE_BYTES if self.world.shard.tiering.was_full else 0
        if COLD not in store.tier_health.writable and store.count(COLD):
            lent = max(lent, LENT_WHILE_OUT_BYTES)
        assert packed.warm.size_bytes <= packed.warm.capacity + lent
        for entry in entries:
            assert packed.index.find(entry.key, slot_of(entry.key)) is None, entry
        if packed.leaves_to_release or any(mark.detached_leaves for mark in store.tombstones):
            return
        rows = [
            row
            for slot in packed.index.leaves
            for row in packed.index.entries(slot, ALL_KEY_HASHES)
        ]
        assert len(rows) == packed.index.count
        places = [packed.locate(address)[0] for _, address, _ in rows]
        assert [places.count(WARM), places.count(COLD)] == [store.count(WARM), store.count(COLD)]
        log = store.log
        assert log.ahead_bytes == sum(log.disk_bytes[log.rescue_scan_serial - log.first_serial :])

    # --- stop and start -------------------------------------------------------------------------

    def teardown(self) -> None:
        """A clean stop; the next process takes over what the marker vouches for."""
        world = self.world
        world.cold.silent = False
        world.hold_cold = world.hold_peers = False
        world.run()
        world.tick(0.3, 3)
        self.await_answers()
        world.shard.begin_stop(world.now, 5.0)
        until = world.now + 10.0
        while not world.shard.shutdown.is_over and world.now < until:
            world.tick(0.01)
        assert world.shard.shutdown.is_over
        if world.cold.marker is None or world.cold.failing is not None:
            return
        world.shard = world.start("boot-2")
        apply_to_tiers(world.shard, MapState(world.map), world.now)
        opened = world.cold.opened()
        world.shard.wall.offset_s = 1_000_000.0
        world.shard.startup.adopt(opened, range(SLOTS), world.now)
        self.get(list(range(KEYS)))
        world.tick(0.3, 3)
        self.await_answers()
        assert not self.reads


class WithReplicas(ShardAgainstHistories):
    IS_ALONE = False


EXAMPLES = settings(
    max_examples=40, stateful_step_count=30, suppress_health_check=list(HealthCheck)
)
ShardAgainstHistories.TestCase.settings = WithReplicas.TestCase.settings = EXAMPLES
