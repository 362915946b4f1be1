"""A log names every key that a departed holder has missed, or says that it cannot."""

from __future__ import annotations

from random import Random

import pytest

from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import Departure
from tiercluster.node.store.entries import change_log
from tiercluster.node.store.entries.change_log import MAX_CHANGES, MAX_EVENTS, ChangeLog, SlotLog
from tiercluster.node.store.ledger.suspended import (
    MAX_PREFIXES,
    Baseline,
    ChangedKeys,
    Suspension,
)
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.values.keys import namespaced_key

HASHES = KeyHashes()


def opened() -> tuple[ChangeLog, SlotLog]:
    """Return a node's logs, and that of slot 0, which a holder has left with map 2."""
    logs = ChangeLog(HASHES)
    logs.slots[0] = SlotLog(since=1, began=2)
    return logs, logs.slots[0]


def covers(log: SlotLog, version: int) -> bool:
    return log.missed_by("n2", Baseline(version)) is not None


def test_too_many_keys_end_the_record_until_the_next_interval() -> None:
    logs, log = opened()
    logs.note_keys([*map(key, range(MAX_CHANGES))] * 2, [0] * 2 * MAX_CHANGES)
    assert covers(log, 1)
    assert not logs.may_have_changed(key("other"), 0)
    logs.note_keys([key("more"), key("yet more")], [0, 0])
    assert not covers(log, 1)
    assert not log.intervals
    assert logs.may_have_changed(key("other"), 0)


def test_prefixes_of_too_many_namespaces_cost_only_the_oldest_interval() -> None:
    logs, log = opened()
    for number in range(MAX_PREFIXES):
        logs.note_prefix(namespaced_key(b"%d" % number, b""), [0], 5)
    assert covers(log, 1)
    log.began = 3
    logs.note_prefix(key("more"), [0], 6)
    assert not covers(log, 1)
    assert log.missed_by("n2", Baseline(2)) == ChangedKeys(prefixes={key("more"): 6})


def test_too_many_departures_cost_only_the_oldest() -> None:
    _, log = opened()
    for version in range(2, MAX_EVENTS + 3):
        assert covers(log, 1)
        log.departures += (Departure("n3", version, 0),)
        log.trim()
    assert not covers(log, 1)
    assert covers(log, 2)


@pytest.mark.parametrize(
    ("node", "baseline", "is_covered"),
    [
        pytest.param("n2", Baseline(3, commit=7), True, id="the reported commit"),
        pytest.param("n2", Baseline(3, commit=6), False, id="an older copy"),
        pytest.param("n3", Baseline(3, commit=6), True, id="an unseen departure"),
    ],
)
def test_the_first_departure_decides_whether_a_ledger_is_recent_enough(
    node: str, baseline: Baseline, is_covered: bool
) -> None:
    log = SlotLog(1, 9, departures=(Departure("n2", 5, 7), Departure("n2", 9, 20)))
    assert (log.missed_by(node, baseline) is not None) == is_covered


def test_too_many_prefixes_are_merged_and_spare_other_keys() -> None:
    logs, log = opened()
    suspension = Suspension(Baseline(1))
    deleted = [key("result:a"), *(key(f"user:{number}:") for number in range(9 * MAX_PREFIXES))]
    for prefix in deleted:
        logs.note_prefix(prefix, [0], 5)
        suspension.note(ChangedKeys(prefixes={prefix: 5}))
    for changes in log.missed_by("n2", Baseline(1)), suspension.changed:
        assert changes is not None
        assert len(changes.prefixes) <= MAX_PREFIXES
        assert all(changes.may_be_deleted(prefix, 5) for prefix in deleted)
        assert not changes.may_be_deleted(key("result:b"), 1)


@pytest.mark.parametrize("seed", range(10))
def test_a_log_that_is_handed_on_agrees_with_a_list_of_all_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_log, "MAX_CHANGES", 6)
    random = Random(seed)
    logs, log = opened()
    changes = []
    for _ in range(60):
        if random.random() < 0.2:
            log.began += 1
        if random.random() < 0.2:
            history = log.history(0)
            log = logs.slots[0] = SlotLog(log.began, log.began)
            log.follow(history)
        name = key(random.randrange(12))
        logs.note_keys([name], [0])
        changes.append((log.began, HASHES.fingerprint_of(name)))
        for version in range(1, log.began):
            later = {change for change in changes if change[0] > version}
            missed = log.missed_by("n2", Baseline(version))
            assert (missed is None) == (len(later) > change_log.MAX_CHANGES)
            assert missed is None or set(missed.keys) == {hashed for _, hashed in later}
