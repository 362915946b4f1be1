"""A full ledger, and each limit of what waits for it."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest

from tests.unit.node.shard_world import key, noise
from tiercluster.cluster.protocol.messages import (
    Delete,
    Get,
    Mode,
    Status,
    Store,
)
from tiercluster.node.cold import ledger
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import (
    ColdCommit,
    ColdFailed,
    ColdLoad,
    ColdSpace,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import StopServing, StoreClosed, TierTripped
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_OPERATION_S, MAX_SILENCE_S
from tiercluster.node.settings import MiB
from tiercluster.node.shard.events import Requested
from tiercluster.node.store.ledger import ledger_table, pace, writer
from tiercluster.tiermap import NodeStopping, Tier
from tiercluster.values.encodings import PERSISTENT, cost_flags
from tiercluster.values.keys import Space

from .world import Node, store

COSTLY = PERSISTENT | cost_flags(3600)


def filled(count: int, **sizes: int) -> Node:
    node = Node(**sizes)
    for number in range(count):
        node.set(number, noise(number))
    node.wait(0.5)
    return node


@pytest.mark.slow
def test_a_full_ledger_keeps_what_is_read_and_what_was_costly() -> None:
    node = Node(cold=2 * MiB)
    node.set("read", b"1")
    node.set("costly", b"2", flags=COSTLY)
    for number in range(200):
        node.set(number, noise(number))
        assert node.get("read") == b"1"
        node.wait(0.1 * (number % 2))
        assert node.core.engine.store.budget.used_bytes <= 2 * MiB
    node.wait(0.5)
    assert (node.count("entries") + node.count("evicted"), node.disk.size_bytes) == (202, 0)
    node.start()
    assert [*map(node.get, ("read", "costly", 0, 199))] == [b"1", b"2", None, noise(199)]


def write(node: Node, numbers: range, flags: int = PERSISTENT) -> None:
    for number in numbers:
        node.set(number, noise(number), flags=flags)
        node.wait(0.1 * (number % 2))
    node.wait(0.5)


def kept(node: Node, numbers: range) -> int:
    return sum(node.get(number) == noise(number) for number in numbers)


@pytest.mark.slow
def test_rows_are_ranked_by_their_costs_also_after_a_restart() -> None:
    node = Node(cold=MiB)
    write(node, range(10), COSTLY)
    node.start()
    write(node, range(10, 110), PERSISTENT | cost_flags(0.2))
    assert kept(node, range(10)) == 10


@pytest.mark.slow
def test_newcomers_have_a_share_of_a_disk_that_is_full_of_costly_rows() -> None:
    node = Node(cold=MiB)
    write(node, range(40), COSTLY)
    write(node, range(40, 100))
    node.start()
    assert (kept(node, range(96, 100)), kept(node, range(40, 90))) == (4, 0)
    assert kept(node, range(40)) >= 22


@pytest.mark.slow
def test_the_tokens_of_unused_tags_do_not_fill_the_disk() -> None:
    node = Node(cold=MiB)
    request_ids = [Space(b"").tags().prefix + b"%016d" % number for number in range(9000)]
    write(node, range(10), COSTLY)
    for at in range(0, len(request_ids), 300):
        some, flags = tuple(request_ids[at : at + 300]), bytes([PERSISTENT] * 300)
        node.call(Store(int(Mode.SET), some, (8,) * 300, flags, (None,), ()), bytes(8 * 300))
        assert node.call(Get((request_ids[0],), False)).fields.sizes == (8,)
        write(node, range(100 + at, 102 + at))
        if at == 4500:
            node.start()
    assert kept(node, range(10)) == 10
    node.start()
    assert set(node.call(Get(tuple(request_ids[-900:]), False)).fields.sizes) == {8}


def lose_an_answer(node: Node) -> None:
    """The next commit takes effect, but but the shard hears that it has failed."""
    node.wait(0.3)
    node.disk.do(commit := node.hanging.pop())
    node.step(ColdFailed(commit.request_id, Failure(FailureKind.TIMEOUT), 0.0))
    node.resume()
    node.wait(3.0)


@pytest.mark.slow
def test_the_shard_learns_what_a_commit_without_an_answer_has_evicted() -> None:
    node = filled(100, cold=2 * MiB)
    node.hangs = (ColdCommit,)
    node.set("new", noise(100) + noise(101) + noise(102))
    lose_an_answer(node)
    count = node.count("persistent_entries")
    node.start()
    assert node.count("persistent_entries") == count


@pytest.mark.slow
def test_a_row_that_a_repeated_commit_evicts_and_stores_again_can_be_deleted() -> None:
    node = Node(cold=2 * MiB)
    for number in range(100):
        node.set(number, noise(number), flags=COSTLY)
        node.wait(0.1 * (number % 2))
    node.wait(0.5)
    node.hangs = (ColdCommit,)
    node.set("new", noise(100) + noise(101) + noise(102))
    lose_an_answer(node)
    node.call(Delete((key("new"),)))
    node.start()
    assert node.get("new") is None


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "share"), [(PERSISTENT, 1 / 2), (COSTLY, 4 / 5)])
def test_the_ledger_and_the_log_share_the_disk(flags: int, share: float) -> None:
    node = Node(cold=2 * MiB)
    write(node, range(70), flags)
    write(node, range(70, 250), flags=0)
    ledger_bytes = node.count("persistent_database_bytes")
    assert ledger_bytes == pytest.approx(share * 2 * MiB, rel=0.05)
    assert 0.8 < node.disk.size_bytes / (2 * MiB - ledger_bytes) <= 1


@pytest.mark.parametrize(("is_measured", "least", "most"), [(False, 31, 31), (True, 26, 29)])
def test_a_disk_that_is_out_evicts_only_for_a_file_system_that_is_full(
    is_measured: bool, least: int, most: int
) -> None:
    node = filled(30)
    node.start()
    node.disk.failing = FailureKind.NO_SPACE
    node.set("new", b"1")
    node.wait(0.5)
    node.fail(Tier.COLD)
    node.now += 60
    node.disk.failing = None
    if is_measured:
        node.step(ColdSpace(node.count("persistent_database_bytes")))
    node.wait(0.5)
    node.recover(Tier.COLD)
    node.wait(0.5)
    assert least <= node.count("entries") <= most


def test_a_commit_on_a_full_file_system_has_few_rows_however_small_they_are() -> None:
    node = filled(1)
    node.step(ColdSpace(MiB))
    keys, commits = tuple(map(key, range(1, 65))), node.count("persistent_database_commits")
    node.call(
        Store(int(Mode.SET), keys, (1,) * 64, bytes([PERSISTENT] * 64), (None,), ()), bytes(64)
    )
    node.wait(0.5)
    assert node.count("persistent_database_commits") - commits >= 64 // ledger_table.MIN_ROWS
    assert node.count("persistent_entries_waiting") == 0


def test_the_ledger_follows_its_file_system_in_small_commits() -> None:
    node = filled(20)
    node.step(ColdSpace(MiB))
    before = node.count("persistent_database_commits")
    for number in range(20, 60):
        node.set(number, noise(number))
    node.wait(0.5)
    assert node.count("persistent_entries_waiting") == 0
    assert node.count("persistent_database_commits") >= before + 20
    assert 0.8 * MiB < node.count("persistent_database_bytes") < 15 / 16 * MiB


def test_the_ledger_gives_way_to_other_programs() -> None:
    node = filled(30)
    node.start()
    node.step(ColdSpace(node.count("persistent_database_bytes")))
    node.wait(0.5)
    assert node.count("entries") < 30


def test_writers_of_new_keys_wait_for_a_ledger_that_is_behind() -> None:
    node = filled(1)
    node.hangs = (ColdCommit,)
    node.set("first", b"1")
    node.wait(1.0)
    assert node.status(rid := node.send(*store("second", b"1"))) is None
    assert node.status(node.send(*store("volatile", b"1", flags=0))) is Status.OK
    node.resume()
    assert node.status(rid) is Status.OK


@pytest.mark.slow
def test_a_disk_on_which_only_syncs_hang_is_taken_out() -> None:
    node = filled(1)
    node.hangs = (ColdCommit,)
    node.set("new", b"1")
    node.is_disk_working = True
    node.wait(LAST_COPY_FACTOR * MAX_OPERATION_S - 1)
    assert not [report for report in node.reports if isinstance(report, TierTripped)]
    node.wait(2.0)
    assert [report.tier for report in node.reports if isinstance(report, TierTripped)] == [
        Tier.COLD
    ]


def test_entries_beyond_the_pending_ones_follow_later_or_are_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledger_table, "MAX_PENDING_BYTES", 1)
    monkeypatch.setattr(ledger_table, "MAX_UNPERSISTED", 2)
    node = filled(1)
    node.hangs = (ColdCommit,)
    for name in "abcd":
        node.set(name, b"1")
    node.resume()
    node.wait(1.5)
    assert (node.count("not_persisted"), node.get("d")) == (1, b"1")
    node.start()
    assert [*map(node.get, "abcd")] == [b"1", b"1", b"1", None]


def test_a_change_outwaits_its_deadline_for_the_commit_of_an_only_disk_that_is_working() -> None:
    node = filled(1)
    node.hangs = (ColdCommit,)
    node.is_disk_working = True
    rid = node.send(Delete((key(0),)))
    node.wait(10.0)
    assert (node.status(rid), node.count("persistence_at_risk")) == (None, 0)
    assert node.told_to_wait.count(rid) > 90
    node.step(Requested(b"me", replace(node.last_request, retry=True)))
    assert node.status(rid) is None
    node.resume()
    node.wait(0.1)
    assert (node.status(rid), node.count("persistence_at_risk")) == (Status.OK, 0)


def test_signs_of_life_for_one_request_end_at_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.node.shard.requests.MAX_DEFERRED_S", 2.0)
    node = filled(1)
    node.hangs = (ColdCommit,)
    node.is_disk_working = True
    rid = node.send(Delete((key(0),)))
    node.wait(5.0)
    told = node.told_to_wait.count(rid)
    node.wait(5.0)
    assert node.told_to_wait.count(rid) == told > 15


@pytest.mark.parametrize("limit", ["MAX_HELD", "MAX_HELD_BYTES", "deadline"])
def test_an_answer_that_cannot_wait_is_never_a_success(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = filled(1)
    node.hangs, node.has_quorum = (ColdCommit,), False
    if limit != "deadline":
        monkeypatch.setattr(writer, limit, 0)
    sent = [*map(node.send, (Delete((key(0),)), Get((key(0),), False)))]
    node.wait(MAX_SILENCE_S + 5.2)
    assert [*map(node.status, sent)] == [Status.UNKNOWN_OUTCOME, Status.RETRY]


def test_a_set_whose_answer_could_not_wait_is_not_stored_again_by_its_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = filled(1)
    with monkeypatch.context() as patch:
        patch.setattr(writer, "MAX_HELD", 0)
        first = node.send(*store(0, b"older"))
    assert (node.status(first), node.get(0)) == (Status.UNKNOWN_OUTCOME, b"older")
    node.set(0, b"newer")
    retry = node.send(*store(0, b"older"), prior=first)
    assert (node.get(0), node.status(retry)) == (b"newer", Status.OK)


@pytest.mark.slow
def test_too_many_deferred_changes_cost_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_table, "MAX_DEFERRED", 1)
    node = filled(3)
    node.start(hangs=(ColdLoad,))
    node.fail(Tier.COLD)
    for number in range(2):
        node.send(*store(number, b"new", flags=0))
    assert node.count("unreadable") == 2
    node.recover(Tier.COLD)
    node.resume()
    node.start()
    assert [*map(node.get, range(3))] == [None, None, noise(2)]


def test_the_slot_of_a_request_is_read_back_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "LOADED_ROWS", 1)
    node = filled(20)
    node.start(hangs=(ColdLoad,))
    assert node.status(node.send(Get((key(7),), False))) is Status.RETRY
    for _ in range(2):
        node.step(node.disk.do(node.hanging.pop()))
    assert (node.get(7), node.core.engine.store.is_loading) == (noise(7), True)


@pytest.mark.parametrize(("rows", "bytes_per_row"), [(1, 10_000), (4, 1)])
def test_many_expired_rows_leave_in_several_commits(
    rows: int, bytes_per_row: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pace, "MIN_ROWS", rows)
    monkeypatch.setattr(pace, "MAX_ROWS", rows)
    monkeypatch.setattr(pace, "BYTES_PER_ROW", bytes_per_row)
    node = Node()
    for name in "abc":
        node.set(name, b"1", ttl=5.0)
    node.wait(0.5)
    before, node.now = node.count("persistent_database_commits"), node.now + 60
    node.wait(1.5)
    assert (node.count("persistent_entries"), node.count("persistent_database_commits")) == (
        0,
        before + 3,
    )


def test_only_so_many_reads_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_table, "MAX_READ_ROWS", 2)
    node = filled(4)
    node.start()
    assert all(map(node.get, range(4)))
    node.wait(0.2)
    assert len(node.core.engine.store.ledger_index.pending_hit_counts) == 2


def test_only_so_many_keys_that_are_too_large_wait_to_be_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledger_table, "MAX_TOO_LARGE", 2)
    node = Node(cold=MiB)
    rows = node.core.engine.store.ledger_index
    for number in range(3):
        assert not rows.persist(Record(key(number), 1, PERSISTENT, bytes(MiB)), 0, inf, False)
    assert ([*rows.too_large], node.count("not_persisted")) == ([key(0), key(1)], 3)


def test_a_ledger_that_has_used_all_numbers_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MAX_ROW_NUMBER", 72)
    node = filled(4)
    node.start()
    node.set("last", b"1")
    node.wait(1.0)
    assert node.count("tier_lost") == 4
    node.start()
    assert (node.get(0), node.get("last")) == (None, b"1")


def test_keys_that_have_gone_do_not_wait_for_a_disk_that_is_out() -> None:
    node = filled(1)
    node.fail(Tier.COLD)
    node.set("stays", b"1")
    for number in range(1, 50):
        node.set(number, b"1", ttl=0.5)
    node.wait(2)
    assert node.count("persistent_entries_waiting") == 1
    node.recover(Tier.COLD)
    node.wait(1)
    node.start()
    assert node.get("stays") == b"1"


@pytest.mark.slow
def test_a_commit_takes_more_rows_than_a_statement() -> None:
    node, names = filled(1), range(1, 2 * ledger.BULK_ROWS + 2)
    for name in names:
        node.set(name, b"1")
    node.wait(0.5)
    node.call(Delete(tuple(map(key, names[::2]))))
    node.start()
    assert [*filter(node.get, names)] == [*names[1::2]]


@pytest.mark.slow
def test_the_log_makes_way_for_the_last_commit_of_a_stop() -> None:
    node = filled(1, cold=2 * MiB)
    for number in range(1, 250):
        node.set(number, noise(number), flags=0)
    node.wait(0.5)
    node.hangs = (ColdCommit,)
    for number in range(250, 280):
        node.set(number, noise(number))
    held = node.count("entries")
    node.commit(NodeStopping, node="n1", incarnation=node.core.view.incarnation)
    node.step(StopServing(5.0))
    node.wait(1.5)
    node.resume()
    node.wait(5.0)
    assert node.disk.size_bytes + node.count("persistent_database_bytes") <= 2 * MiB
    (closed,) = (report for report in node.reports if isinstance(report, StoreClosed))
    node.start()
    kept = sum(node.get(number) is not None for number in range(280))
    assert (closed.entries, closed.lost) == (kept, held - kept)


def test_clients_wait_before_their_deferred_changes_cost_a_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledger_table, "MAX_DEFERRED", 1)
    node = filled(3)
    node.start(hangs=(ColdLoad,))
    sent = node.send(*store(0, b"")), node.send(*store(1, b"")), node.send(Delete((key(2),)))
    assert [*map(node.status, sent)] == [None, Status.RETRY, Status.RETRY]
    assert not node.count("unreadable")


@pytest.mark.slow
def test_the_reads_of_a_process_that_writes_nothing_count_against_eviction() -> None:
    node = filled(40, cold=2 * MiB)
    node.start()
    assert kept(node, range(5)) + kept(node, range(5)) == 10
    node.stop()
    node.start()
    write(node, range(40, 160))
    assert (kept(node, range(5)), kept(node, range(5, 40)) < 10) == (5, True)
