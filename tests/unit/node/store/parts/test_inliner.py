"""A value of one part comes with the answer to its read, unless the owner's disk is in trouble."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.memory_parts import PIECE, Make, Nodes, is_read, value
from tiercluster.cluster.protocol.messages import LEFT_OUT, MISS, Get
from tiercluster.errors import DeadlineExceeded
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.node.common.cold_messages import ColdFailed, ColdMovePart
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.failover.disk_activity import MAX_SILENCE_S
from tiercluster.node.store.entries import verbs
from tiercluster.node.store.entries.reads import ReadCounts
from tiercluster.node.store.parts import inliner

VALUE = value(1, 3 * PIECE)


@pytest.fixture
def key(three: Nodes) -> str:
    """A key of n1, whose value is one file."""
    three.api.values = three.api.values.with_limit(PIECE)
    three.set(key := three.cluster.key_of("n1"), VALUE)
    assert three.files() == 2
    return key


def sources(three: Nodes, key: str) -> list[str]:
    """Read the value, and return the nodes from which it had to be downloaded."""
    three.steps.clear()
    assert three.get(key) == VALUE
    return [*dict.fromkeys(step.node for step in three.steps if is_read(step))]


def sizes(three: Nodes, *keys: str, at_once: bool = False) -> tuple[int, ...]:
    get = Get(tuple(three.api.space.encode_keys(keys)), at_once=at_once, inline_bytes=len(VALUE))
    return tuple(min(size, len(VALUE)) for size in three.cluster["n1"].ask(get).fields.sizes)


def test_a_hit_takes_one_request_and_counts_against_eviction(three: Nodes, key: str) -> None:
    assert (sources(three, key), len(three.steps)) == ([], 1)
    assert [large.hits for large in three.table().values.values()] == [1]


def test_the_read_of_an_evicted_value_counts_as_one_miss(three: Nodes, key: str) -> None:
    for node in three.having(part := three.sent_parts()[0]):
        three.table(node).remove_value(three.table(node).values[part.id])
    with patch.object(ReadCounts, "note") as note:
        assert three.get(key) is None
    assert [call.args[1] for call in note.call_args_list] == [[MISS], [LEFT_OUT]]
    assert three.count("misses") == 1


def test_the_value_keeps_its_tags(three: Nodes, key: str) -> None:
    three.set(key, VALUE, None, "t")
    assert sources(three, key) == []
    three.run(three.api.tags.invalidate("t"))
    assert three.get(key) is None


def test_an_answer_brings_as_many_files_as_fit(
    three: Nodes, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verbs, "MAX_READ_BYTES", 7 * PIECE)
    assert sizes(three, key, key, key) == (len(VALUE), len(VALUE), LEFT_OUT)


def test_merged_reads_never_wait_for_a_file(three: Nodes, key: str) -> None:
    assert sizes(three, key, at_once=True) == (LEFT_OUT,)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("trouble", ["no file", "error", "no memory", "no place"])
def test_an_owner_in_trouble_leaves_the_read_to_a_replica(
    three: Nodes, key: str, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = three.cluster["n1"]
    if trouble == "no file":
        three.lose(three.sent_parts()[0], "n1")
    elif trouble == "error":
        owner.cold.failing = FailureKind.IO_ERROR
    elif trouble == "no memory":
        monkeypatch.setattr(inliner, "MAX_WAITING_BYTES", PIECE)
    else:
        monkeypatch.setattr(owner.core.engine.parts.inliner, "may_start_transfer", lambda *_: False)
    assert sources(three, key) in (["n2"], ["n3"])


def hang_disk(
    three: Nodes, monkeypatch: pytest.MonkeyPatch, ends_with: FailureKind | None = None
) -> None:
    cold = three.cluster["n1"].cold
    real = cold.do

    def hang(command: Any) -> Any:
        if not isinstance(command, ColdMovePart):
            return real(command)
        return ends_with and ColdFailed(command.request_id, Failure(ends_with, "injected"), 0.0)

    monkeypatch.setattr(cold, "do", hang)


def test_a_hung_disk_delays_one_read_briefly(
    three: Nodes, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    hang_disk(three, monkeypatch)
    began = three.now
    for _ in range(5):
        assert sources(three, key) in (["n2"], ["n3"])
    assert three.now - began < 3 * inliner.MAX_FILE_WAIT_S


def test_a_value_whose_only_disk_hangs_is_a_miss(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(step: Any) -> None:
        if is_read(step):
            raise DeadlineExceeded("no answer")

    one = make(nodes=1)
    one.api.values = one.api.values.with_limit(PIECE)
    one.set("k", VALUE)
    monkeypatch.setattr(inliner, "MAX_WAITING_BYTES", 0)
    one.before = time_out
    assert one.get("k") is None


def test_reads_miss_at_once_when_the_only_disk_has_hung_for_a_while(
    three: Nodes, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    hang_disk(three, monkeypatch)
    assert three.get(key) == VALUE
    three.wait(MAX_SILENCE_S + 0.2)
    three.lose(part := three.sent_parts()[0], *{*three.having(part)} - {"n1"})
    three.steps.clear()
    assert three.get(key) is None
    assert not any(map(is_read, three.steps))


@pytest.mark.parametrize("fault", ["hang", "error"])
def test_a_recomputed_value_does_not_replace_a_file_on_its_only_and_sick_disk(
    make: Make, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def fill(key: str) -> bool:
        one.run(get_or_set(one.api, key, 1, ttl=None, lock=None))
        return bool(one.run(one.api.errors.or_recompute(one.api.get(key, None))) == 1)

    def give_up(step: Any) -> None:
        if is_read(step):
            raise DeadlineExceeded("no answer")

    one = make(nodes=1)
    one.api.values = one.api.values.with_limit(PIECE)
    one.set("k", VALUE)
    one.wait(1)
    one.before = give_up
    with monkeypatch.context() as patch:
        hang_disk(one, patch, FailureKind.IO_ERROR if fault == "error" else None)
        assert one.get("k") is None
        one.wait(MAX_SILENCE_S + 0.2)
        assert not fill("k")
        assert fill("new")
    if fault == "error":  # the hung read never ends
        assert one.get("k") == VALUE


@pytest.mark.parametrize(
    ("reads", "others", "is_kept"), [(1, 0, False), (2, 1, True), (2, 2, False)]
)
def test_a_value_that_is_read_repeatedly_stays_in_memory_while_there_is_room(
    three: Nodes, key: str, monkeypatch: pytest.MonkeyPatch, reads: int, others: int, is_kept: bool
) -> None:
    monkeypatch.setattr(inliner, "MAX_WAITING_BYTES", 3 * len(VALUE))
    for _ in range(reads):
        assert sources(three, key) == []
    for number in range(others):
        three.set(other := three.cluster.key_of("n1", 100 * (number + 1)), VALUE)
        assert sources(three, other) == sources(three, other) == []
    hang_disk(three, monkeypatch)
    assert (sources(three, key) == []) == is_kept


def test_a_kept_value_does_not_hide_a_newer_one(three: Nodes, key: str) -> None:
    assert three.get(key) == three.get(key) == VALUE
    three.set(key, newer := value(2, len(VALUE)))
    assert three.get(key) == newer


def test_many_hits_are_told_to_the_replica_in_few_requests(three: Nodes, key: str) -> None:
    three.wait(1.0)
    replicator = three.cluster["n1"].core.engine.parts.replicator
    with patch.object(replicator, "find", wraps=replicator.find) as find:
        for _ in range(100):
            assert three.get(key) == VALUE
            three.now += 0.02
            three.cluster.turn()
    assert 0 < find.call_count <= 10
