"""Large values on three nodes in memory, step by step, on a clock that the tests move."""

from __future__ import annotations

import gc
import os
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from copy import copy
from dataclasses import replace
from io import BytesIO
from itertools import dropwhile
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.memory_cluster import failed
from tests.harness.memory_node import calls
from tests.harness.memory_parts import PARTS, PIECE, SOON_S, Make, Nodes, is_read, is_write, value
from tiercluster.cluster import cluster_store
from tiercluster.cluster.large import upload
from tiercluster.cluster.large.context import MAX_UPLOADS, SLICE_S
from tiercluster.cluster.large.tickets import MAX_DETOURS, Detours
from tiercluster.cluster.large.transfer import MAX_QUEUED_S
from tiercluster.cluster.protocol.messages import (
    Kind,
    Mode,
    MovePart,
    PartState,
    Request,
    Via,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import MapOp, kind_of
from tiercluster.errors import DeadlineExceeded, SerializationError, Unavailable, ValueTooLarge
from tiercluster.node.common import tasks
from tiercluster.node.common.cold_messages import MAX_TRANSFERS
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.failover.disk_activity import DiskActivity
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import entry_store, verbs
from tiercluster.node.store.entries.entry_store import REPLICA_EXPIRY_GRACE_S
from tiercluster.node.store.ledger.writer import SWEEP_DELAY_S
from tiercluster.node.store.parts import collector, service
from tiercluster.node.store.parts.part_table import SavedParts
from tiercluster.operations import buffers
from tiercluster.operations.interface import NotKept
from tiercluster.operations.operations import GetOp, Operation
from tiercluster.operations.parts import Manifest, Part, read_part
from tiercluster.operations.steps import CpuWork, Pause, Procedure, intercepted, with_deadline
from tiercluster.procedures import files, scans
from tiercluster.tiermap import apply
from tiercluster.values.encodings import ENVELOPE, MANIFEST, RAW
from tiercluster.values.envelopes import NO_METADATA, Metadata, in_envelope

# --- where parts are, and when they leave ---------------------------------------------------------


@pytest.mark.slow
def test_parts_are_on_the_disks_of_all_nodes_and_never_in_memory(three: Nodes) -> None:
    three.set("k", value(1))
    for _ in range(4):
        assert three.get("k") == value(1)
    assert all(status.tier("cold").entries for status in three.statuses())
    assert (three.held("hot"), three.held("warm"), three.held()) == (2, 0, 2 * PARTS)


def test_a_value_is_not_refused_because_an_old_map_shows_the_disk_as_down(make: Make) -> None:
    one = make(1, 1)
    old_router = Router(apply(one.cluster.state, failed("n1/cold")).map)

    def answer_from_old_map(request: MapOp) -> Procedure[None]:
        yield request
        if request.unless_owner_of:  # A connected client then asks nobody.
            request.router = old_router

    assert one.run(intercepted(one.api.set("k", value(1), None), MapOp, answer_from_old_map))
    assert one.get("k") == value(1)


ENDS: dict[str, Callable[[Nodes], object]] = {
    "a small value": lambda three: three.set("k", 1),
    "a delete": lambda three: three.run(three.api.delete("k", None)),
    "a prefix delete": lambda three: three.run(scans.delete_prefix(three.api, "k")),
    "a shorter life": lambda three: three.run(three.api.touch("k", 0.1)),
    "its tag": lambda three: three.run(three.api.tags.invalidate("t")),
    "the loss of a part": lambda three: three.lose(three.sent_parts()[0]),
}


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
def test_all_copies_of_the_parts_leave_however_their_value_ends(three: Nodes, end: str) -> None:
    three.set("k", value(1), None, "t")
    three.set("other", value(2), None, "u")
    ENDS[end](three)
    three.wait(3.5)
    assert three.files() == three.count("parts_held") == 2 * PARTS
    if end == "a shorter life":  # the expired manifest is in the ledger until that is swept
        three.wait(REPLICA_EXPIRY_GRACE_S + SWEEP_DELAY_S)
    assert three.held() == 2 * PARTS
    assert three.get("other") == value(2)


LONG_TRACE = Metadata(trace=bytes(5000))  # as from a function that has read hundreds of files


def test_parts_stay_as_long_as_their_result_however_long_its_trace(make: Make) -> None:
    one = make(1, 1)
    assert one.run(one.api.put("k", value(1), None, LONG_TRACE))
    one.wait(3.5)
    assert one.get("k") == value(1)

    assert one.run(one.api.put("k", "small", None, LONG_TRACE))
    one.wait(collector.READER_GRACE_S + SOON_S)
    assert one.files() == 0


def test_parts_stay_if_an_owner_of_the_previous_release_leaves_out_a_long_entry(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = make(1, 1)
    assert one.run(one.api.put("k", value(1), None, LONG_TRACE))
    with monkeypatch.context() as previous_release:
        previous_release.setattr(verbs, "head_of", lambda data, flags: b"")
        one.wait(3.5)
    assert one.get("k") == value(1)


@pytest.mark.slow
def test_a_touch_prolongs_the_whole_value(three: Nodes) -> None:
    three.set("k", value(1), 0.5)
    three.run(three.api.touch("k", 60))
    three.wait(SOON_S)
    assert three.get("k") == value(1)


@pytest.mark.slow
def test_a_value_leaves_all_nodes_when_its_only_copies_on_one_are_lost(make: Make) -> None:
    three = make(replicas=1)
    key = three.cluster.key_of("n1")
    three.set(key, value(1, 60 * PIECE))
    three.cluster.restart("n2")
    three.wait(8)
    assert three.held() == 0
    assert (three.get(key), three.run(three.api.exists(key))) == (None, False)


@pytest.mark.slow
def test_the_parts_of_a_writer_that_crashed_leave_after_its_lease(three: Nodes) -> None:
    def crash() -> None:
        raise GeneratorExit

    three.once_before(is_write, crash, skip=2)
    with pytest.raises(GeneratorExit):
        three.set("k", value(1))
    three.wait(3)
    assert three.held() > 0
    three.wait(2 + SOON_S)
    assert three.held() == 0


@pytest.mark.slow
def test_a_slow_writer_keeps_its_parts_and_one_that_stalls_is_told(three: Nodes) -> None:
    three.before = lambda operation: is_write(operation) and three.wait(0.1)
    assert three.set("k", value(1)) is True
    assert three.get("k") == value(1)
    three.once_before(lambda step: kind_of(step) is Kind.FIND_PARTS, lambda: three.wait(5.1))
    assert three.set("k", value(2)) is False
    assert three.get("k") is None


def test_the_child_of_a_fork_can_neither_change_nor_end_its_parents_file(make: Make) -> None:
    one = make(nodes=1, replicas=1)
    file = one.run(files.open_file(one.api, "k", "wb", None, (), 0))
    one.run(file.write(value(1)))
    with pytest.MonkeyPatch.context() as in_child:
        in_child.setattr(os, "getpid", lambda: 0)
        one.run(copy(file).discard())
        for use in (copy(file).write(value(2)), copy(file).commit()):
            with pytest.raises(Unavailable, match="before a fork"):
                one.run(use)
    one.run(file.write(value(3)))
    one.run(file.commit())
    assert one.get("k") == value(1) + value(3)


@pytest.mark.parametrize(("pause_s", "is_kept"), [(7, True), (10, False)])
def test_a_file_may_pause_for_longer_than_a_lease_but_not_for_ever(
    make: Make, monkeypatch: pytest.MonkeyPatch, pause_s: float, is_kept: bool
) -> None:
    monkeypatch.setattr(cluster_store, "MAX_PAUSE_S", 5.0)
    one = make(nodes=1, replicas=1)
    file = one.run(files.open_file(one.api, "k", "wb", None, (), 0))
    for seconds in (7, pause_s):  # after the lease was taken, and after it was renewed
        one.run(file.write(value(1)))
        one.now += seconds
    one.wait(SOON_S)
    assert bool(one.held()) is is_kept
    with nullcontext() if is_kept else pytest.raises(Unavailable, match="paused for too long"):
        one.run(file.commit())
    assert one.get("k") == (2 * value(1) if is_kept else None)


def test_a_small_value_is_opened_with_one_request(three: Nodes) -> None:
    three.set("k", b"small")
    three.steps.clear()
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    assert (three.run(file.read(-1)), len(three.steps)) == (b"small", 1)


def test_the_parts_of_a_file_are_looked_for_once(make: Make) -> None:
    (one := make(1, 1)).set("k", value(1))
    one.steps.clear()
    one.run(one.run(files.open_file(one.api, "k", "rb", None, (), 0)).read(1))
    assert [kind_of(step) for step in one.steps if isinstance(step, Operation)].count(
        Kind.FIND_PARTS
    ) == 1
    assert one.statuses()[0].tier("cold").hits == 1


def test_a_manifest_is_not_stored_after_the_lease_may_have_ended(three: Nodes) -> None:
    three.once_before(lambda step: kind_of(step) is Kind.STORE, lambda: three.wait(5.1), skip=1)
    with pytest.raises(DeadlineExceeded):
        three.set("k", value(1))


def test_parts_stay_while_the_tier_with_their_manifest_is_out(make: Make) -> None:
    three = make(replicas=1)
    three.set(three.cluster.key_of("n1"), value(1))
    three.cluster.commit(failed("n1/hot"))
    three.wait(SOON_S)
    assert three.held() == PARTS


@pytest.mark.slow
def test_more_values_than_one_round_takes_leave_in_several(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in ((collector, "VALUES_PER_ROUND"), (tasks, "MAX_CALLS")):
        monkeypatch.setattr(module, name, 1)
    three.set("stays", value(1))
    three.set("k", value(2))
    three.set("k", 1)
    three.wait(6)
    assert three.held() == 2 * PARTS


# --- short uploads, whose leases travel with their parts ------------------------------------------

SHORT = value(1, 9 * PIECE)


@pytest.fixture
def one_part(make: Make) -> Iterator[None]:
    with patch.object(upload, "PART_PIECES", 16), patch.object(service, "PART_PIECES", 16):
        yield


def is_store(step: Operation) -> bool:
    return kind_of(step) is Kind.STORE


@pytest.mark.usefixtures("one_part")
def test_a_value_of_one_part_takes_only_its_bytes_and_its_manifest(three: Nodes) -> None:
    assert three.set("k", SHORT)
    requests = [step for step in three.steps if isinstance(step, Operation)]
    after = dropwhile(lambda step: not is_write(step), requests)
    assert [kind_of(step) for step in after if not is_write(step)] == [Kind.STORE]
    assert [len(three.having(part)) for part in three.sent_parts()] == [2]


@pytest.mark.slow
def test_a_key_that_is_overwritten_in_a_loop_evicts_nothing(make: Make) -> None:
    three = make(cold_bytes=MiB)
    three.set("stays", SHORT)
    for _ in range(40):
        assert three.set("k", SHORT)
    assert (three.count("large_values_evicted"), three.get("stays")) == (0, SHORT)


@pytest.mark.slow
def test_the_parts_of_a_short_upload_leave_at_once_if_its_condition_fails(three: Nodes) -> None:
    assert not three.run(three.api.store_if(Mode.CAS, "k", SHORT, None, 7))
    assert three.files()
    three.wait(SOON_S)
    assert not three.files()


@pytest.mark.slow
def test_a_short_upload_and_new_copies_of_it_stay_until_its_lease_ends(three: Nodes) -> None:
    def crash() -> None:
        raise GeneratorExit

    three.once_before(is_store, crash)
    with pytest.raises(GeneratorExit):
        three.set("k", SHORT)
    parts = three.sent_parts()
    table = three.table(three.having(parts[0])[0])
    table.remove_value(table.values[parts[0].id])
    three.wait(4)
    assert [len(three.having(part)) for part in parts] == [2, 2, 2]
    three.wait(3 + SOON_S)
    assert not three.files()


@pytest.mark.slow
def test_a_lease_outlasts_a_restart_of_the_table(make: Make) -> None:
    def restart() -> None:
        one.table().restore(SavedParts(one.table().saved()))
        one.wait(SOON_S)

    one = make(nodes=1, replicas=1)
    one.once_before(is_store, restart)
    assert one.set("k", SHORT)
    assert one.get("k") == SHORT


def test_a_restart_does_not_renew_the_lease_of_a_stored_value(make: Make) -> None:
    one = make(nodes=1, replicas=1)
    assert one.set("k", SHORT)
    one.table().restore(SavedParts(one.table().saved()))
    assert one.set("k", 1)
    one.wait(SOON_S)
    assert not one.files()


@pytest.mark.slow
def test_a_short_upload_that_lasts_goes_on_under_a_lease_entry(three: Nodes) -> None:
    three.before = lambda step: is_write(step) and three.wait(0.3)
    began = three.now
    assert three.set("k", SHORT)
    assert three.now > began + 5
    assert three.get("k") == SHORT
    three.before = lambda step: three.wait(5 if is_store(step) else 0.3 if is_write(step) else 0)
    assert three.set("k", SHORT) is False


# --- faults ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_value_is_written_and_read_beside_a_disk_that_is_out(three: Nodes) -> None:
    three.set("before", value(1))
    three.cluster.commit(failed("n1/cold"))
    assert three.set("after", value(2)) is True
    three.wait(SOON_S)
    assert (three.get("before"), three.get("after")) == (value(1), value(2))
    assert three.held("hot") <= 4


@pytest.mark.slow
def test_a_node_without_a_disk_is_backfilled_with_the_small_values_once(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_store, "NO_ROOM_DELAY_S", 0.1)
    monkeypatch.setattr("tiercluster.node.store.background.ENTRIES_PER_TURN", 8)
    small = {f"small{number}": number for number in range(150)}
    three.run(three.api.set_many(small, None))
    three.set("k", value(1, 60 * PIECE))
    three.cluster.commit(failed("n1/cold"))
    three.cluster.restart("n1")
    three.cluster.commit(replace(failed("n1/cold", 2), id="again"))
    three.wait(3)
    before = three.count("backfilled_entries")
    assert three.statuses()[0].tier("cold").entries == 0
    assert three.held("hot") >= 2 * (len(small) + 1)
    assert three.count("slots_to_backfill") == three.count("parts_to_copy") == 0
    three.wait(1.2)
    assert (three.count("backfilled_entries"), three.get("k")) == (before, value(1, 60 * PIECE))


def test_a_value_that_no_disk_takes_ends_the_old_one(make: Make) -> None:
    three = make(replicas=1)
    three.set(key := three.cluster.key_of("n2"), "old")
    for node in three.running:
        node.cold.failing = FailureKind.GONE
    assert (three.set(key, value(1, 60 * PIECE)), three.get(key)) == (False, None)
    with pytest.raises(Unavailable, match="no disk"):
        three.run(three.api.store_if(Mode.ADD, key, value(1, 60 * PIECE), None))


def test_a_write_that_lost_a_part_on_the_way_is_not_acknowledged(three: Nodes) -> None:
    three.once_before(
        lambda step: len(three.sent_parts()) == PARTS, lambda: three.lose(three.sent_parts()[0])
    )
    assert three.set("k", value(1)) is False
    assert three.api.swallowed.counts() == {"Unavailable": 1}


@pytest.mark.slow
def test_a_missing_part_is_a_miss_for_every_read_and_an_add_takes_its_place(three: Nodes) -> None:
    three.set("k", value(1))
    three.once_before(is_read, lambda: three.lose(three.sent_parts()[-1]))
    assert three.get("k") is None
    assert three.run(three.api.ttl("k")) is None
    with pytest.raises(KeyError):
        three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    assert three.run(three.api.store_if(Mode.ADD, "k", value(2), None)) is True
    assert three.get("k") == value(2)


def test_the_size_of_a_large_value_is_that_of_its_parts(three: Nodes) -> None:
    three.set("k", value(1))
    stored = three.run(three.api.describe("k"))
    assert (stored.size_bytes, stored.is_large) == (len(value(1)), True)


def test_a_small_add_takes_the_place_of_a_value_that_lacks_a_part(three: Nodes) -> None:
    three.set("k", value(1))
    assert three.run(three.api.add("k", 1, None)) is False
    three.lose(three.sent_parts()[-1])
    assert three.run(three.api.add("k", 1, None)) is True


def test_a_large_add_takes_the_place_of_an_invalidated_value(three: Nodes) -> None:
    three.run(three.api.set("k", 1, None, ["t"]))
    three.run(three.api.tags.invalidate("t"))
    assert three.run(three.api.add("k", value(1), None)) is True


@pytest.mark.slow
def test_a_reader_finishes_the_value_that_it_began_or_gets_the_newer_one(three: Nodes) -> None:
    def overwrite(seed: int, wait_s: float) -> None:
        three.before = lambda operation: None
        three.set("k", value(seed))
        three.wait(wait_s)

    three.api = calls(timeout=10)
    three.set("k", value(1))
    three.once_before(is_read, lambda: overwrite(2, SOON_S))
    assert three.get("k") == value(1)
    three.once_before(is_read, lambda: overwrite(3, 2 + SOON_S))
    item = three.run(three.api.gets("k"))
    assert item.value == value(3)
    assert three.run(three.api.store_if(Mode.CAS, "k", 1, None, item.version))


@pytest.mark.slow
def test_a_file_that_is_read_slowly_keeps_its_value_after_an_overwrite(three: Nodes) -> None:
    three.set("k", value(1))
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    three.set("k", 1)
    for at in range(4):
        assert three.run(file.read(1)) == value(1)[at : at + 1]
        three.wait(1.1)
    assert three.run(file.read(-1)) == value(1)[4:]


@pytest.mark.slow
@pytest.mark.parametrize("error", [Unavailable, CancelledError])
def test_a_file_whose_read_has_failed_skips_nothing_and_goes_on_after_a_seek(
    three: Nodes, error: type[BaseException]
) -> None:
    def fail(operation: Operation) -> None:
        if is_read(operation) and file.position:
            three.now += 1
            raise error("for a moment")

    three.set("k", value(1))
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    three.before = fail
    with pytest.raises(error):
        three.run(file.read(-1))
    three.before = lambda operation: None
    file.seek(0, os.SEEK_CUR)  # as `tell` does
    with pytest.raises(Unavailable, match="seek"):
        three.run(file.read(-1))
    file.seek(0, os.SEEK_SET)
    assert three.run(file.read(-1)) == value(1)


@pytest.mark.slow
def test_a_failed_read_leaves_no_exported_buffer_to_the_garbage_collector(three: Nodes) -> None:
    """Some versions of CPython crash on that, and others print a traceback."""
    closed: list[bool] = []

    class Buffer(BytesIO):
        def close(self) -> None:
            super().close()  # raises while there is a view
            closed.append(True)

    def fail(operation: Operation) -> None:
        if is_read(operation):
            three.now += 1
            raise Unavailable("gone")

    three.set("k", value(1))
    three.before = fail
    with patch.object(buffers, "BytesIO", Buffer), pytest.raises(Unavailable) as caught:
        three.get("k")
    caught.value.args = (caught.value,)  # a reference cycle
    del caught
    gc.collect()
    assert closed


@pytest.mark.slow
def test_a_reader_that_is_always_outrun_says_so(three: Nodes) -> None:
    def overwrite(operation: Operation) -> None:
        if is_read(operation):
            three.lose(read_part(operation.fields.part))
            three.set("k", value(1, 9 * PIECE))

    three.set("k", value(1, 9 * PIECE))
    three.before = overwrite
    with pytest.raises(Unavailable, match="overwritten faster"):
        three.get("k")


@pytest.mark.slow
def test_the_timeout_limits_the_time_without_progress(three: Nodes) -> None:
    def silent(operation: Operation) -> None:
        if is_write(operation):
            three.wait(0.1)
            raise Unavailable("shedding load")

    three.before = lambda step: (is_read(step) or is_write(step)) and three.wait(0.2)
    data = value(1, 9 * PIECE)
    assert three.set("k", data, None, "a tag, for which the call has one deadline")
    assert three.run(with_deadline(three.now + 1, three.api.get("k", None))) == data
    three.before, began = silent, three.now
    with pytest.raises(Unavailable):
        three.set("k", data)
    assert 0.8 < three.now - began < 1.2


def test_a_call_ends_with_its_timeout_however_many_parts_wait_for_silent_nodes(
    three: Nodes,
) -> None:
    def silent(operation: Operation) -> None:
        if kind_of(operation) is Kind.MOVE_PART:
            three.wait(min(operation.until - three.now, 1))
            raise DeadlineExceeded("silent")

    three.set("k", value(1))
    three.before = silent
    for call in (three.api.get("k", None), three.api.set("k", value(2), None)):
        began = three.now
        with pytest.raises(DeadlineExceeded):
            three.run(call)
        assert 0.8 < three.now - began < 1.2


@pytest.mark.slow
def test_a_call_waits_beyond_its_timeout_for_a_busy_node_but_not_for_ever(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    (one := make(1, 1)).set("k", value(1))
    monkeypatch.setattr(service, "MAX_TRANSFERS", 0)
    began = one.now
    with pytest.raises(Unavailable, match="busy"):
        one.get("k")
    assert one.now - began == pytest.approx(MAX_QUEUED_S + one.api.options.timeout, abs=0.2)


@pytest.mark.parametrize(
    ("metadata", "is_stored"),
    [
        (Metadata(cost_s=0.2, is_optional=True), False),
        (Metadata(cost_s=0.2, is_optional=True, persist=True), True),
        (Metadata(cost_s=2.0, is_optional=True), True),
        (Metadata(cost_s=0.2), True),
    ],
)
def test_only_a_cheap_result_does_not_join_a_long_queue(
    make: Make, monkeypatch: pytest.MonkeyPatch, metadata: Metadata, is_stored: bool
) -> None:
    one = make(1, 1)
    upload = one.api.store.upload(one.api.space.encode_key("k"), metadata)
    monkeypatch.setattr(DiskActivity, "queue_s", lambda *_: 10.0)
    with nullcontext() if is_stored else pytest.raises(NotKept, match="too busy"):
        one.run(upload.send([value(1)], is_whole_value=True))


def test_only_so_many_detours_are_remembered() -> None:
    detours, nodes = Detours(), [f"n{number}" for number in range(MAX_DETOURS + 1)]
    for node in nodes:
        detours.note(node, 0.0, was_opened=False)
        assert detours.is_needed(node, 0.0)
    assert sum(detours.is_needed(node, 0.0) for node in nodes) <= MAX_DETOURS


@pytest.mark.slow
def test_one_silent_node_does_not_use_up_the_timeout(three: Nodes) -> None:
    def silent(operation: Operation) -> None:
        if kind_of(operation) in (Kind.MOVE_PART, Kind.FIND_PARTS) and operation.node == "n2":
            three.wait(operation.until - three.now)
            raise DeadlineExceeded("silent")

    three.set("before", value(1))
    three.before, began = silent, three.now
    assert three.set("after", value(2))
    assert (three.get("before"), three.get("after")) == (value(1), value(2))
    assert three.now - began < 1.2


def test_the_time_that_a_client_spends_between_requests_is_no_timeout(make: Make) -> None:
    def late_once() -> None:
        raise DeadlineExceeded("late")

    def starved(step: Pause) -> Procedure[None]:
        yield Pause(step.seconds + 1.5)

    one = make(1, 1)
    one.once_before(is_write, late_once)
    assert one.run(intercepted(one.api.set("k", value(1), None), Pause, starved))
    one.once_before(is_read, late_once)
    assert one.run(intercepted(one.api.get("k", None), Pause, starved)) == value(1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", [FailureKind.IO_ERROR, FailureKind.CORRUPT, FailureKind.GONE])
def test_a_read_goes_on_at_a_replica_from_where_it_was(three: Nodes, kind: FailureKind) -> None:
    def fail() -> None:
        three.cluster[three.steps[-1].node].cold.failing = kind

    three.set("k", value(1))
    before = three.count("part_bytes_relayed")
    three.once_before(is_read, fail, skip=9)
    assert three.get("k") == value(1)
    assert three.count("part_bytes_relayed") - before == len(value(1))


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "kind", [FailureKind.IO_ERROR, FailureKind.READ_ONLY, FailureKind.NO_SPACE]
)
def test_a_write_gets_its_copies_though_a_disk_fails_on_the_way(
    three: Nodes, kind: FailureKind
) -> None:
    three.once_before(is_write, lambda: setattr(three.cluster["n1"].cold, "failing", kind), skip=6)
    assert three.set("k", value(1))
    assert [three.having(part) for part in three.sent_parts()] == [["n2", "n3"]] * PARTS


def test_a_value_whose_only_copy_is_damaged_is_a_miss(make: Make) -> None:
    one = make(nodes=1, replicas=1)
    one.set("k", value(1))
    one.cluster["n1"].cold.files.popitem()
    assert (one.get("k"), one.count("parts_lost")) == (None, 1)


# --- full disks -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_value_that_the_disks_could_never_hold_is_refused_unsent(make: Make) -> None:
    three = make(cold_bytes=MiB)
    three.set("k", "old")
    with pytest.raises(ValueTooLarge, match="larger --cold"):
        three.set("k", value(2, MiB * 5 // 4))
    assert (three.sent_parts(), three.get("k")) == ([], "old")
    assert three.set("k", value(1, MiB))


@pytest.mark.slow
def test_the_size_of_a_disk_is_asked_for_once_under_each_map(three: Nodes) -> None:
    def asked_after_a_write() -> int:
        assert three.set("k", value(1))
        return sum(
            isinstance(step, Operation) and kind_of(step) is Kind.STATUS for step in three.steps
        )

    assert asked_after_a_write() == asked_after_a_write() == 1
    three.cluster.commit(failed("n1/warm"))
    assert asked_after_a_write() == 2


@pytest.mark.slow
def test_a_full_disk_evicts_whole_values_even_if_their_parts_came_mixed(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=4 * MiB)
    opened = [one.run(files.open_file(one.api, f"k{n}", "wb", None, (), 0)) for n in range(10)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "BUFFERED_PIECES", 4)
        for at in range(36):
            for file in opened:
                one.run(file.write(value(at, PIECE)))
    for file in opened:
        one.run(file.commit())
    assert one.set("new", value(1, 100 * PIECE))
    kept = [n for n in range(10) if one.run(one.api.exists(f"k{n}"))]
    assert len(kept) >= 5
    assert one.count("large_values_evicted") == 10 - len(kept) > 0


@pytest.mark.slow
def test_a_value_is_not_evicted_under_its_writer_for_those_that_were_read(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=2 * MiB)
    for seed in range(5):
        one.set(f"k{seed}", value(seed, 36 * PIECE))
        one.get(f"k{seed}")
    one.wait(SOON_S)
    assert one.set("new", value(9, 150 * PIECE))


@pytest.mark.slow
def test_a_file_that_is_left_open_is_evicted_like_any_other_value(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=MiB)
    file = one.run(files.open_file(one.api, "open", "wb", None, (), 0))
    one.run(file.write(value(0, 64 * PIECE)))
    one.wait(5.1)
    for seed in range(4):
        assert one.set(f"k{seed}", value(seed), cost=1)
    assert one.count("large_values_evicted") == 1
    with pytest.raises(Unavailable, match="evicted"):
        one.run(file.commit())


@pytest.mark.slow
def test_a_value_that_is_read_outlasts_those_that_are_not(make: Make) -> None:
    three = make(cold_bytes=MiB)
    three.set("read", value(0))
    for seed in range(1, 15):
        assert three.get("read") == value(0)
        three.wait(0.3)  # for the other holders to hear of it
        three.set(f"k{seed}", value(seed))
    assert (three.get("k1"), three.get("k14")) == (None, value(14))


# --- small values beside large ones ---------------------------------------------------------------


def test_small_writes_do_not_wait_for_disks_that_are_behind_with_parts(three: Nodes) -> None:
    for node in three.running:
        node.cold.silent = True
        for number in range(MAX_TRANSFERS + 1):
            part = Part(number.to_bytes(16), 0, 0, PIECE, b"\0k").pack()
            fields = MovePart(part, 0, PIECE, Via.RELAY, True)
            request = Request(Kind.MOVE_PART, number, 0, 0, bytes(8), False, fields, bytes(PIECE))
            node.receive(b"one", request)
        assert [reply.fields.state for _, reply in node.outgoing] == [PartState.BUSY]
    assert (three.set("small", 1), three.get("small")) == (True, 1)


# --- hostile bytes --------------------------------------------------------------------------------


def put_raw(three: Nodes, key: str, data: bytes) -> None:
    three.run(three.api.put_entry(three.api.space.encode_key(key), None, ENVELOPE, data))


def test_a_manifest_under_another_key_reads_nothing(three: Nodes) -> None:
    three.set("s", value(1))
    read = GetOp((three.api.space.encode_key("s"),))
    three.send(read)
    put_raw(three, "k", read.datas[0] or b"")
    assert three.get("k") is None


@pytest.mark.slow
def test_a_manifest_that_lies_costs_little_and_spoils_no_other_value(three: Nodes) -> None:
    three.set("good", value(1))
    put_raw(
        three,
        "huge",
        in_envelope(Manifest(RAW, 2**60, 2**20 * PIECE, bytes(16)).pack(), MANIFEST, NO_METADATA),
    )
    put_raw(three, "cut", in_envelope(b"x", MANIFEST, NO_METADATA))
    found: dict[str, Any] = {}
    with pytest.raises(SerializationError):
        three.run(three.api.get_many(["cut", "huge", "good"], found))
    assert found == {"good": value(1)}


# --- many uploads of one client -------------------------------------------------------------------


@pytest.mark.slow
def test_uploads_beyond_the_limit_wait_in_order_while_others_make_progress(three: Nodes) -> None:
    sets = [three.api.set("k", value(1), None, (), None) for _ in range(MAX_UPLOADS + 2)]
    assert [isinstance(next(procedure), Pause) for procedure in sets] == [False] * MAX_UPLOADS + [
        True
    ] * 2
    began = three.now
    assert three.set("k", value(2))  # those ahead of it are stuck
    assert three.now - began == pytest.approx(three.api.store.access.timeout + SLICE_S, abs=0.2)
    sets[0].close()
    assert isinstance(next(sets[-1]), Pause)
    assert isinstance(next(sets[-2]), CpuWork)  # An upload begins by sampling its value.
