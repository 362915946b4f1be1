"""The map's log in etcd: every node applies every command in one order, whatever gets lost."""

from __future__ import annotations

import random

import pytest

from tests.harness.joins import joined
from tests.harness.seeds import seeds
from tiercluster.tiermap import (
    Drain,
    MapState,
    Restore,
    Tier,
    encode_command,
    outcome_of,
)
from tiercluster.tiermap.etcd import OTHER_HISTORY, EtcdDriver, EtcdError, MapLog
from tiercluster.tiermap.raft import Applied

from .fake_etcd import FakeEtcd, lost

COLD = (Tier.COLD,)
LONG = 12


@pytest.fixture(autouse=True)
def compact_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.tiermap.etcd.MAX_ENTRIES", LONG)


def join_frame(node: str, id_: str = "") -> bytes:
    return encode_command(joined(node, id=id_ or f"join {node}"))


def turned(number: int) -> bytes:
    """A command that changes the map, if they come in their order."""
    id_ = f"turn {number}"
    if number % 2:
        return encode_command(Restore(id=id_, by="op", node="n1", tiers=COLD))
    return encode_command(Drain(id=id_, by="op", node="n1", tiers=COLD, force=True))


def opened(etcd: FakeEtcd, node: str) -> MapLog:
    log = MapLog("app", node, etcd.call)
    log.read()
    return log


def write(log: MapLog, number: int) -> None:
    log.append(f"e{number}", [turned(number)])
    log.read()
    log.compact()


def versions(states: list[MapState]) -> list[int]:
    return [state.map.version for state in states]


def test_a_command_of_one_node_is_applied_by_all() -> None:
    etcd = FakeEtcd()
    one, other = opened(etcd, "n1"), opened(etcd, "n2")
    one.append("a", [join_frame("n1"), join_frame("n2")])
    assert versions(one.read()) == versions(other.read()) == [1, 2]
    assert one.state == other.state == opened(etcd, "n3").state
    assert one.read() == []


def test_a_command_whose_answer_was_lost_is_applied_once() -> None:
    etcd = FakeEtcd()
    log = opened(etcd, "n1")
    etcd.after = lost
    with pytest.raises(EtcdError):
        log.append("a", [join_frame("n1")])
    etcd.after = lambda: None
    log.append("b", [join_frame("n1")])  # its proposer knows no outcome, and proposes it again
    assert versions(log.read()) == [1]
    assert len(log.state.outcomes) == 1


def test_a_long_log_is_compacted_and_the_others_still_learn_of_every_version() -> None:
    etcd = FakeEtcd()
    writer, reader = opened(etcd, "n1"), opened(etcd, "n2")
    writer.append("join", [join_frame("n1")])
    seen = reader.read()
    for number in range(3 * LONG):
        write(writer, number)
        assert len(etcd.pairs) <= LONG + 1
        if number % (LONG // 4) == 0:
            seen += reader.read()
    seen += reader.read()
    assert versions(seen) == list(range(1, writer.state.map.version + 1))
    assert reader.state == writer.state == opened(etcd, "n3").state


def test_only_the_node_that_wrote_last_compacts_the_log() -> None:
    etcd = FakeEtcd()
    writer, reader = opened(etcd, "n1"), opened(etcd, "n2")
    for number in range(LONG):
        writer.append(f"e{number}", [turned(number)])
    reader.read()
    reader.compact()
    assert len(etcd.pairs) == LONG + 1
    writer.read()
    writer.compact()
    assert len(etcd.pairs) == LONG // 2 + 1


def test_a_node_that_is_too_late_to_compact_the_log_changes_nothing() -> None:
    etcd = FakeEtcd()
    first, late = opened(etcd, "n1"), opened(etcd, "n2")
    for number in range(LONG):
        late.append(f"e{number}", [join_frame(f"m{number}")])
    late.read()
    for number in range(LONG):
        write(first, LONG + number)
    late.compact()
    assert opened(etcd, "n3").state == first.state


def test_a_node_that_was_away_for_long_goes_on_with_the_snapshot() -> None:
    etcd = FakeEtcd()
    writer, away = opened(etcd, "n1"), opened(etcd, "n2")
    writer.append("join", [join_frame("n1")])
    for number in range(3 * LONG):
        write(writer, number)
    found = versions(away.read())
    assert found == list(range(found[0], writer.state.map.version + 1))
    assert found[0] > 1


def test_an_invalid_command_changes_nothing() -> None:
    etcd = FakeEtcd()
    log = opened(etcd, "n1")
    log.append("a", [b"no command"])
    log.append("b", [])
    etcd.call("/v3/kv/put", {"key": "YXBwL2xvZy94", "value": "Iw=="})  # app/log/x: #
    log.append("c", [join_frame("n1")])
    assert versions(log.read())[-1] == 1
    assert opened(etcd, "n2").state == log.state


@pytest.mark.parametrize("is_refounded", [False, True])
def test_another_history_is_refused(is_refounded: bool) -> None:
    etcd = FakeEtcd()
    log = opened(etcd, "n1")
    log.append("a", [join_frame("n1")])
    log.read()
    etcd.pairs.clear()
    if is_refounded:
        other = opened(etcd, "n2")
        other.append("b", [join_frame("n2"), join_frame("n3")])
    for _ in range(2):
        with pytest.raises(EtcdError, match=OTHER_HISTORY[:40]):
            log.read()
    assert log.state.map.version == 1


@pytest.mark.parametrize("frames", [[], [turned(0)]], ids=["idle", "proposing"])
def test_a_node_that_refuses_the_history_does_not_fill_etcd(frames: list[bytes]) -> None:
    etcd = FakeEtcd()
    driver = EtcdDriver(opened(etcd, "n1"), now=0.0)
    driver.exchange("join", [join_frame("n1")])
    etcd.pairs.clear()

    for attempt in range(20):
        with pytest.raises(EtcdError, match=OTHER_HISTORY[:40]):
            driver.exchange(f"e{attempt}", frames)
        driver.on_failure(OTHER_HISTORY, now=attempt)
    assert len(etcd.pairs) <= 2


def test_a_version_that_was_read_in_a_failed_exchange_is_reported_later() -> None:
    etcd = FakeEtcd()
    driver = EtcdDriver(opened(etcd, "n1"), now=0.0)
    opened(etcd, "n2").append("a", [join_frame("n2")])
    driver.on_failure("lost", now=0.0)

    outcomes = iter([lambda: None, lambda: None, lost])  # of the probe, the read and the append
    etcd.before = lambda: next(outcomes, lambda: None)()
    with pytest.raises(EtcdError):
        driver.exchange("b", [join_frame("n1")])

    events = driver.exchange("c", [])
    assert [event.state.map.version for event in events if isinstance(event, Applied)] == [1]


def test_a_log_without_any_valid_command_is_compacted() -> None:
    etcd = FakeEtcd()
    log = opened(etcd, "n1")
    for number in range(LONG):
        log.append(f"e{number}", [])
    log.read()
    log.compact()
    assert len(etcd.pairs) == 1 + LONG // 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 100))
def test_all_nodes_see_one_history_although_requests_get_lost(seed: int) -> None:
    """Nodes write, read, compact the log and restart, while requests and answers get lost."""
    rng, etcd = random.Random(seed), FakeEtcd()
    logs = {node: MapLog("app", node, etcd.call) for node in ("n1", "n2", "n3")}
    history: dict[int, str] = {}
    written: list[int] = []

    def perhaps() -> None:
        if rng.random() < 0.1:
            lost()

    etcd.before = etcd.after = perhaps
    for number in range(10 * LONG):
        node = rng.choice(list(logs))
        log, before = logs[node], logs[node].state.map.version
        try:
            if rng.random() < 0.7:
                log.append(f"e{number}", [join_frame("n1", "first"), turned(number)])
                written.append(number)
            found = log.read()
            log.compact()
        except EtcdError:
            if rng.random() < 0.1:
                logs[node] = MapLog("app", node, etcd.call)
            continue
        assert versions(found) == sorted(versions(found))
        assert all(state.map.version >= before for state in found)
        for state in found:
            assert history.setdefault(state.map.version, state.map.digest) == state.map.digest
    etcd.before = etcd.after = lambda: None
    for log in logs.values():
        log.read()
    newest = logs["n1"].state
    assert all(log.state == newest for log in logs.values())
    assert all(outcome_of(newest, f"turn {number}") for number in written)
