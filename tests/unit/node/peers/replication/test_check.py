"""A node that returns keeps its disk, is sent only what has changed, shows nothing unchecked."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.fake_cold import value_in
from tests.unit.node.shard_world import put, settings
from tiercluster.cluster.protocol.messages import (
    MISS,
    Delete,
    DeletePrefix,
    Kind,
    ReplicaGet,
    ReplicaKeys,
    ReplicaPage,
    Replicate,
    Touch,
    WantRows,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdRead
from tiercluster.node.common.effects import ToPeer
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.peers.replication.unchecked_entries import UNCHECKED_TIMEOUT_S
from tiercluster.node.settings import MiB
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.entries.versions import REMEMBERED_S
from tiercluster.node.usage.census import Census
from tiercluster.tiermap import NodeState, ReasonCode, Tier
from tiercluster.values.keys import namespaced_key

LARGE, SMALL = 70_000, 600  # too large for memory; many in a block


class Returning(Cluster):
    """n1 has stopped. ``values`` are what the cluster holds; ``mine`` are the keys that n1 had."""

    def __init__(
        self, size: int = LARGE, count: int = 24, ttl: float | None = None, replicas: int = 2
    ) -> None:
        super().__init__(replicas=replicas)
        names = [namespaced_key(b"ab"[at % 2 :], b"{%d}%d" % (at % 12, at)) for at in range(count)]
        self.values = self.fill(names, size)
        self.mine = [name for name in names if "n1" in self.holders(name)]
        for name in names if ttl else ():
            self.ask(self.holders(name)[0], Touch((name,), ttl))
        self.stop()

    def stop(self) -> None:
        shard = self["n1"].shard
        shard.begin_stop(self.now, 5.0)
        self.change("n1", state=NodeState.DOWN, reason_code=ReasonCode.STOPPED, backfilling=False)
        while not shard.shutdown.is_over:
            self.tick(0.01)

    def start(self, before_open: Callable[[], object] = lambda: None) -> None:
        """It joins, and has asked for nothing yet."""
        node, process_id = self["n1"], f"n1-{self.map.version}"
        node.shard = ShardEngine(replace(settings(cold=64 * MiB), id="n1"), process_id)
        node.cold.log.clear()
        self.change("n1", state=NodeState.UP, incarnation=f"{process_id}#1", backfilling=True)
        before_open()
        ownership = SlotOwnership("n1", process_id)
        ownership.use_map(self.map, self.now)
        node.shard.startup.store_opened(node.cold.opened(), self.now)
        node.shard.startup.adopt_or_wipe(ownership, self.now)
        self.run()

    def write(self, name: bytes) -> None:
        self.values[name] = b"new"
        self.store(name, b"new")

    def delete(self, name: bytes) -> None:
        del self.values[name]
        self.ask(self.holders(name)[0], Delete((name,)))

    def clear(self, prefix: bytes) -> None:
        self.values = {k: v for k, v in self.values.items() if not k.startswith(prefix)}
        for node in ("n2", "n3"):
            self.send(node, DeletePrefix(prefix, 0))

    @property
    def shown(self) -> dict[bytes, bytes]:
        """What n1 would serve."""
        node = self["n1"]
        found = {name: value_in(node.shard, node.cold, name, self.now) for name in self.mine}
        return {name: value for name, value in found.items() if value is not None}

    @property
    def sent(self) -> int:
        return sum(node.counter("backfilled_entries") for node in self.nodes.values())

    def finish(self) -> None:
        """n1 has exactly what it should, and nothing else takes room."""
        self.release()
        self.run_until_stable()
        assert self.shown == {name: self.values[name] for name in self.mine if name in self.values}
        assert "n1" not in self.incomplete
        assert self["n1"].counter("entries") == len(self.shown)


def keeps(message: ToPeer) -> bool:
    """While such a message is held, the later ones of its stream are refused."""
    return isinstance(message.fields, Replicate) and bool(message.fields.kept)


def blocks_read(cluster: Cluster, node: str) -> list[int]:
    reads = [command for command in cluster[node].cold.log if isinstance(command, ColdRead)]
    return [number for read in reads for number in set(read.numbers)]


@pytest.mark.slow
@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_only_what_was_written_meanwhile_is_sent_and_what_was_deleted_goes(size: int) -> None:
    cluster = Returning(size)
    cluster.write(cluster.mine[0])
    cluster.delete(cluster.mine[1])
    cluster.start()
    cluster.finish()
    assert (cluster.sent, cluster["n1"].counter("kept_entries")) == (1, len(cluster.mine) - 2)
    assert cluster["n1"].counter("cold_bytes_written") == 0


@pytest.mark.slow
def test_no_disk_is_read_to_check_large_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Census, "tick", lambda self, now: None)  # it reads the namespaces' names
    cluster = Returning()
    cluster.start()
    cluster.finish()
    assert [blocks_read(cluster, node) for node in cluster.nodes] == [[], [], []]


@pytest.mark.slow
def test_a_block_of_small_values_is_read_once_and_its_versions_are_forgotten_later() -> None:
    cluster = Returning(4000, 1500)
    cluster.start()
    cluster.finish()
    log = cluster["n2"].shard.store.log
    read = blocks_read(cluster, "n2")
    assert cluster.sent == 0
    assert 0 < len(read) == len(set(read))
    during = log.table_bytes
    cluster.tick(REMEMBERED_S)
    assert log.table_bytes < during


@pytest.mark.slow
def test_nothing_is_shown_before_the_owner_has_confirmed_it() -> None:
    cluster = Returning()
    cluster.holds = keeps
    cluster.start()
    cluster.run_until_stable()
    name = cluster.mine[0]
    assert cluster.ask("n1", ReplicaGet((name,)))[1].sizes == (MISS,)  # type: ignore[attr-defined]
    slots = (slot_of(name),)
    assert cluster.ask("n1", ReplicaKeys(b"", slots, 0, 0))[1] == ReplicaPage((), slots, -1, 0)
    assert (cluster.shown, cluster["n1"].counter("slots_unchecked") > 0) == ({}, True)
    cluster.finish()


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [b"\2ab", b"\2ab{1"], ids=["namespace", "prefix"])
def test_a_prefix_delete_counts_while_the_owner_still_has_its_entries(prefix: bytes) -> None:
    cluster = Returning()
    cluster["n2"].holds_cold = cluster["n3"].holds_cold = True
    cluster.clear(prefix)
    cluster.start()
    cluster.tick(0.1, 3)
    assert not any(name.startswith(prefix) for name in cluster.shown)
    cluster["n2"].holds_cold = cluster["n3"].holds_cold = False
    cluster.finish()
    assert cluster.sent == 0


@pytest.mark.slow
def test_a_kept_entry_expires_when_its_owner_says() -> None:
    cluster = Returning(ttl=20.0)
    longer, shorter = cluster.mine[:2]
    cluster.ask(cluster.holders(longer)[0], Touch((longer,), None))
    cluster.ask(cluster.holders(shorter)[0], Touch((shorter,), 10.0))
    cluster.start()
    cluster.finish()
    cluster.tick(10.0)
    assert set(cluster.mine) - cluster.shown.keys() == {shorter}
    cluster.tick(10.0)
    assert (list(cluster.shown), cluster.sent) == ([longer], 0)


@pytest.mark.slow
def test_a_touch_does_not_bring_back_a_value_that_was_overwritten_meanwhile() -> None:
    cluster = Returning()
    cluster.write(name := cluster.mine[0])
    cluster.start()
    cluster.ask(cluster.holders(name)[0], Touch((name,), 100.0))
    assert cluster.shown == {}
    cluster.finish()


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["offered", "kept"])
def test_changes_during_the_check_win(moment: str) -> None:
    cluster = Returning()
    cluster.holds = lambda message: moment == "kept" and keeps(message)
    cluster.holds_reply = lambda reply: moment == "offered" and reply.kind is Kind.REPLICA_VERSIONS
    cluster.start()
    cluster.tick(0.1, 2)
    assert cluster.held
    cluster.write(cluster.mine[0])
    cluster.values.pop(name := cluster.mine[1])
    cluster.send(cluster.holders(name)[0], Delete((name,)))
    cluster.finish()


@pytest.mark.slow
def test_entries_that_were_offered_and_then_lost_are_sent_after_all() -> None:
    cluster = Returning()
    cluster.holds = keeps
    cluster.start()
    cluster.tick()
    log = cluster["n1"].shard.store.log
    assert log.evict(log.oldest_serial + 3) == 3
    cluster.holds = lambda message: message.kind is Kind.BACKFILL
    cluster.run_until_stable()
    assert "n1" in cluster.incomplete
    cluster.finish()
    assert cluster.sent == 3


@pytest.mark.slow
def test_a_disk_that_fails_during_the_check_is_backfilled() -> None:
    cluster = Returning()
    cluster.holds = keeps
    cluster.start()
    cluster.tick(0.1, 2)
    cluster.fail("n1", Tier.COLD)
    cluster.release()
    cluster.recover("n1", Tier.COLD)
    cluster.finish()


@pytest.mark.slow
def test_a_check_does_not_make_up_for_a_disk_that_is_lost_before_the_rest_is_sent() -> None:
    cluster = Returning(count=48)
    cluster.values |= cluster.fill(cluster.mine[::4] + cluster.mine[1::4], 2 * MiB)
    cluster.holds = lambda message: bool(message.body)
    cluster.start()
    cluster.tick(0.1, 3)
    assert cluster.shown
    cluster.recover("n1", Tier.COLD)
    cluster.run_until_stable()
    cluster.finish()


@pytest.mark.slow
def test_an_entry_whose_touch_died_with_its_owner_is_not_lost() -> None:
    cluster = Returning(replicas=3)
    cluster.holds = lambda message: message.kind is Kind.BACKFILL or message.node == "n3"
    cluster.start()
    name = next(name for name in cluster.mine if cluster.holders(name)[0] == "n2")
    cluster.send("n2", Touch((name,), 100.0))
    cluster.change("n2", state=NodeState.DOWN)
    cluster.finish()


@pytest.mark.slow
def test_a_value_that_another_replica_has_not_confirmed_is_sent_as_a_change() -> None:
    cluster = Returning(replicas=3)
    cluster.start()
    cluster.finish()
    cluster.holds = lambda message: message.node == "n3" and message.kind is Kind.REPLICATE
    cluster.write(next(name for name in cluster.mine if cluster.holders(name)[0] == "n2"))
    cluster.stop()
    cluster.start()
    cluster.tick(0.1, 2)
    assert cluster["n2"].counter("backfilled_entries") > 0


@pytest.mark.slow
def test_an_unconfirmed_change_does_not_resend_the_same_version_of_another_slot() -> None:
    cluster = Returning(count=0, replicas=3)
    cluster.start()
    cluster.finish()
    cluster.change("n1", backfilling=False)
    cluster.run_until_stable()

    # Each is the first write of its owner, so both get the same version. Then n2 owns both.
    (untouched,) = cluster.keys_of("n1", "n2", "n3")
    (touched,) = cluster.keys_of("n2", "n1", "n3")
    cluster.mine = [untouched, touched]
    cluster.values = cluster.fill(cluster.mine, LARGE)
    cluster.stop()

    cluster.holds = lambda message: message.node == "n3" and message.kind is Kind.REPLICATE
    cluster.send("n2", Touch((touched,), 100.0))
    cluster.start()
    cluster.tick(0.01, 5)
    cluster.finish()
    assert (cluster.sent, cluster["n1"].counter("kept_entries")) == (1, 1)


@pytest.mark.slow
def test_a_value_that_is_on_its_way_to_another_replica_as_a_copy_is_not_sent() -> None:
    cluster = Returning(replicas=3)
    cluster.holds = lambda message: message.node == "n3" and message.kind is Kind.REPLICATE
    owned_by_n2 = tuple(name for name in cluster.mine if cluster.holders(name)[0] == "n2")
    cluster["n2"].shard.reconciler.handle(WantRows("n3", owned_by_n2[:1]), cluster.now)
    cluster.run()
    cluster.start()
    cluster.tick(0.01, 5)
    cluster.finish()
    assert cluster["n1"].counter("kept_entries") == len(cluster.mine)


@pytest.mark.slow
def test_a_second_stop_in_the_middle_keeps_the_disk() -> None:
    cluster = Returning()
    cluster.holds = lambda message: keeps(message) and message.fields.node == "n2"  # type: ignore[attr-defined]
    cluster.start()
    cluster.tick(0.1, 3)
    assert 0 < len(cluster.shown) < len(cluster.mine)
    cluster["n1"].shard.freeze()
    cluster.change("n1", state=NodeState.DOWN)
    cluster.run_until_stable()
    cluster.stop()
    cluster.release()
    cluster.write(cluster.mine[0])
    cluster.start()
    cluster.finish()
    assert cluster.sent == 1


@pytest.mark.slow
def test_being_marked_out_of_sync_in_the_middle_costs_no_entries() -> None:
    cluster = Returning()
    cluster.start()
    cluster.run_until_stable()
    cluster.change("n1", out_of_sync=("n2", "n3"))
    cluster.delete(cluster.mine[0])
    cluster.change("n1", out_of_sync=())
    assert cluster.shown == {}
    cluster.finish()
    assert cluster["n1"].counter("cold_bytes_written") == 0


@pytest.mark.slow
@pytest.mark.parametrize("other", [{"recovery": "r1"}, {"version": 0}])
def test_the_disk_of_another_history_is_emptied(other: dict[str, object]) -> None:
    cluster = Returning()
    cluster.map = replace(cluster.map, **other)  # type: ignore[arg-type]
    cluster.start()
    assert not cluster["n1"].cold.blocks


@pytest.mark.slow
def test_the_disk_of_another_cluster_is_neither_emptied_nor_served() -> None:
    cluster = Returning()
    blocks = dict(cluster["n1"].cold.blocks)
    cluster.map = replace(cluster.map, cluster_id="another")
    cluster.start()
    assert cluster["n1"].cold.blocks == blocks != {}
    assert cluster["n1"].counter("kept_entries") == 0


def test_the_disk_of_a_node_that_is_not_to_be_backfilled_is_emptied() -> None:
    cluster = Returning()
    cluster.start(before_open=lambda: cluster.change("n1", backfilling=False))
    assert not cluster["n1"].cold.blocks


@pytest.mark.slow
def test_a_disk_that_opens_after_the_first_write_is_emptied() -> None:
    cluster = Returning()
    cluster.start(before_open=lambda: cluster.write(cluster.mine[0]))
    assert not cluster["n1"].cold.blocks
    cluster.finish()


@pytest.mark.slow
def test_entries_that_nobody_checks_are_given_up() -> None:
    cluster = Returning()
    cluster.holds = lambda message: message.kind is Kind.BACKFILL
    cluster.start()
    cluster.tick()
    cluster.tick(UNCHECKED_TIMEOUT_S - 10)
    cluster.run_until_stable()
    assert cluster["n1"].counter("entries") == len(cluster.mine)
    cluster.tick(10)
    cluster.run_until_stable()
    assert (cluster["n1"].counter("entries"), cluster["n1"].counter("slots_unchecked")) == (0, 0)


@pytest.mark.slow
def test_the_entries_of_slots_that_it_does_not_get_back_go_when_it_serves() -> None:
    cluster = Returning()
    cluster.change("n1", weight=0.2)
    cluster.start()
    cluster.run_until_stable()
    cluster.change("n1", backfilling=False)
    cluster.mine = [name for name in cluster.mine if "n1" in cluster.holders(name)]
    assert cluster["n1"].counter("entries") > len(cluster.mine)
    cluster.finish()


def test_a_replica_that_has_lost_its_memory_is_not_sent_what_is_on_its_disk() -> None:
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n2", "n1", count=5), LARGE)
    small = cluster.keys_of("n3", "n1")[0]
    cluster.send("n3", put(small, b"x"), b"x")
    cluster.recover("n1", Tier.HOT)
    cluster.run_until_stable()
    assert cluster.lacking(values | {small: b"x"}) == []
    assert cluster["n2"].counter("backfilled_entries") == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_checked", [False, True])
def test_slots_count_as_lost_if_their_owner_dies_before_the_check(is_checked: bool) -> None:
    """n3 is a temporary replica for n1, and still empty. The map does not say what n1 has."""
    cluster = Returning(SMALL)
    cluster.holds = lambda message: message.kind is Kind.BACKFILL and not is_checked
    cluster.start()
    cluster.run_until_stable()
    stood_in = cluster.incomplete["n3"]
    cluster.held.clear()
    cluster.holds = lambda message: message.node == "n2"
    cluster.change("n2", state=NodeState.DOWN)
    cluster.run_until_stable()
    lost = cluster["n3"].counter("slots_lost")
    assert lost == (0 if is_checked else stood_in)
    assert any(cluster.get(name) is None for name in cluster.values) == (lost > 0)


@pytest.mark.slow
def test_no_slot_counts_as_lost_while_its_owners_disk_may_return() -> None:
    cluster = Returning()
    cluster.fail("n2", Tier.COLD)
    cluster.run_until_stable()
    assert cluster["n2"].counter("slots_lost") == 0
