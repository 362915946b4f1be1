"""A command that is committed late, or twice, must not act on a map that it was not meant for."""

from __future__ import annotations

from tiercluster.tiermap import (
    AwaitDisks,
    DiskExcluded,
    InvalidateLedger,
    NodeBackfilled,
    NodeJoined,
    NodeSaved,
    NodeStopped,
    OutcomeCode,
)

from .command_log import DONE, STALE, Log


def restart(log: Log, node: str) -> None:
    fields = {"cluster": "c", "address": "a:1", "incarnation": "next", "expected": "i"}
    assert log.commit(NodeJoined, node=node, replicas=2, **fields) is DONE


def test_a_late_void_does_not_make_a_void_ledger_valid_again() -> None:
    log = Log()
    first = log.map
    log.fail("n1")
    second = log.map
    assert log.commit(InvalidateLedger, node="n1", known_version=second.version) is DONE

    assert log.commit(InvalidateLedger, node="n1", known_version=first.version) is OutcomeCode.NOOP
    assert log.map.invalidates_ledger("n1", second)


def test_a_ledger_cannot_be_voided_for_a_map_that_does_not_exist_yet() -> None:
    log = Log()
    assert log.commit(InvalidateLedger, node="n1", known_version=log.map.version + 1) is STALE
    assert not log.map.invalidates_ledger("n1", log.map)


def test_a_backfill_does_not_count_if_slots_have_changed_owner_since() -> None:
    log = Log(count=4)
    restart(log, "n1")
    known_version = log.map.version
    assert log.commit(NodeStopped, node="n2", incarnation="i") is DONE

    assert (
        log.commit(NodeBackfilled, node="n1", incarnation="next", known_version=known_version)
        is STALE
    )
    assert log.map.member("n1").is_backfilling


def test_a_late_report_of_a_crash_does_not_stop_a_cluster_that_has_gone_on() -> None:
    log = Log()
    known_version = log.map.version
    restart(log, "n1")

    assert log.commit(AwaitDisks, known_version=known_version) is STALE
    assert not log.map.is_stopped


def test_a_report_of_saved_entries_is_ignored_while_the_cluster_runs() -> None:
    log = Log()
    assert log.commit(NodeSaved, node="n1", incarnation="i", entries=7, lost=0) is STALE
    assert not log.map.stop.saved


def test_an_earlier_process_cannot_take_the_disk_out_of_the_placement() -> None:
    log = Log()
    restart(log, "n1")

    assert log.commit(DiskExcluded, node="n1", incarnation="i") is STALE
    assert log.map.member("n1").disk_counts_as_copy
