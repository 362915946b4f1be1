"""The cold process as the shard sees it: answers, limits, deaths and revivals."""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

from tiercluster.node.common.blocks import Packer, Record, record_of
from tiercluster.node.common.cold_messages import (
    NO_REQUEST_ID,
    ColdActivity,
    ColdAnswer,
    ColdBlocks,
    ColdClose,
    ColdCommand,
    ColdDied,
    ColdDone,
    ColdFailed,
    ColdFault,
    ColdKill,
    ColdListParts,
    ColdOpen,
    ColdOpened,
    ColdOpening,
    ColdProbe,
    ColdRead,
    ColdSpace,
    ColdStarted,
    ColdTrim,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.workers import cold as cold_module
from tiercluster.node.workers.cold import ColdProcess
from tiercluster.values.limits import MAX_VALUE_BYTES

WAIT_TIMEOUT_S = 120.0
ROOM = 2**30

REPORTS = ColdSpace, ColdActivity  # these come unasked


class Shard:
    """Waits for the process as the shard's loop does."""

    def __init__(self, directory: Path) -> None:
        self.poller = zmq.Poller()
        self.cold = ColdProcess(directory, self.poller)
        self.answers: list[ColdAnswer] = []

    def tell(self, *commands: ColdCommand) -> None:
        assert all(self.cold.tell(command) for command in commands)

    def wait(self, is_there: Callable[[], bool]) -> None:
        while not is_there():
            ready = dict(self.poller.poll(WAIT_TIMEOUT_S * 1000))
            assert self.cold.descriptor in ready, "nothing more comes"
            self.answers += [
                message for message in self.cold.drain() if not isinstance(message, REPORTS)
            ]

    def next(self) -> ColdAnswer:
        self.wait(lambda: bool(self.answers))
        return self.answers.pop(0)

    def ask(self, *commands: ColdCommand) -> ColdAnswer:
        """The answer to the last of these."""
        self.tell(*commands)
        while True:
            answer = self.next()
            if getattr(answer, "request_id", None) == getattr(commands[-1], "request_id", None):
                return answer


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[Shard]:
    shard = Shard(tmp_path / "cold")
    assert shard.ask(ColdOpen(1, wipe=False)) == ColdOpened(1, None, b"", 0, 0)
    yield shard
    shard.cold.close(WAIT_TIMEOUT_S)
    assert shard.cold.pid is None


def write(request_id: int, *numbers: int, size: int = 10) -> ColdWrite:
    return ColdWrite(request_id, tuple((n, b"%d" % (n % 10) * size) for n in numbers), ROOM)


@pytest.mark.slow
def test_commands_are_carried_out_and_answered_in_order(shard: Shard) -> None:
    shard.tell(write(2, 7, 8), ColdRead(3, (8, 7, 9)), ColdRead(4, ()), ColdProbe(5))
    written, blocks, looked, probed = (shard.next() for _ in range(4))
    assert isinstance(written, ColdWritten)
    assert (written.request_id, written.oldest) == (2, 7)
    assert isinstance(blocks, ColdBlocks)
    assert (blocks.blocks, blocks.damaged) == ((b"8" * 10, b"7" * 10, None), None)
    assert isinstance(looked, ColdBlocks)
    assert isinstance(probed, ColdDone)


@pytest.mark.slow
def test_entries_are_unpacked_by_the_process(shard: Shard) -> None:
    sizes = (0, 100, MAX_VALUE_BYTES)
    records = [Record(b"k%d" % size, 1, 2, bytes(size)) for size in sizes]
    block = Packer().pack(records)
    shard.tell(ColdWrite(2, ((7, block), (8, b"no block")), ROOM))
    read = shard.ask(ColdRead(3, (7, 7, 8, 7, 7, 9, 7), (0, 1, 0, 2, 3, 0)))
    assert isinstance(read, ColdBlocks)
    *entries, whole = read.blocks
    assert list(map(record_of, entries)) == [*records[:2], None, records[2], None, None]
    assert whole == block
    heads = shard.ask(ColdRead(4, (7,), (2,), metadata_only=True))
    assert isinstance(heads, ColdBlocks)
    assert record_of(heads.blocks[0]) == records[2]._replace(value=b"")


@pytest.mark.slow
def test_big_blocks_pass_both_ways_in_pieces(shard: Shard) -> None:
    shard.tell(*(write(n, n, size=5_000_000) for n in range(2, 6)))
    assert shard.cold.wants_write
    read = shard.ask(ColdRead(9, (2, 5)))
    assert isinstance(read, ColdBlocks)
    assert read.blocks == (b"2" * 5_000_000, b"5" * 5_000_000)
    assert not shard.cold.wants_write


@pytest.mark.slow
def test_a_marked_close_is_found_by_the_next_open_and_by_the_next_process(shard: Shard) -> None:
    shard.ask(write(2, 1, 2))
    assert isinstance(shard.ask(ColdClose(3, ("n1#1", 4), b"index" * 10_000)), ColdDone)
    shard.cold.close(WAIT_TIMEOUT_S)
    shard.tell(ColdOpen(4, wipe=False))
    assert shard.next() == ColdStarted()
    opening, opened = shard.next(), shard.next()
    assert isinstance(opening, ColdOpening)
    assert opening.size_bytes > 50_000
    assert isinstance(opened, ColdOpened)
    assert (opened.marker, opened.index, opened.oldest) == (("n1#1", 4), b"index" * 10_000, 1)


# --- faults -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_io_error_is_an_answer_and_the_process_lives(shard: Shard) -> None:
    failed = shard.ask(ColdFault("eio", 0, 1.0), write(2, 1))
    assert isinstance(failed, ColdFailed)
    assert failed.failure.kind is FailureKind.IO_ERROR
    assert isinstance(shard.ask(ColdProbe(3)), ColdFailed)
    assert isinstance(shard.ask(ColdFault("", 0, 0), write(4, 1)), ColdWritten)


@pytest.mark.slow
def test_a_damaged_block_is_reported_beside_the_good_ones(shard: Shard) -> None:
    shard.ask(write(2, 1))
    read = shard.ask(ColdFault("corrupt", 0, 1.0), ColdRead(3, (1,)))
    assert isinstance(read, ColdBlocks)
    assert read.blocks == (None,)
    assert read.damaged is not None
    assert read.damaged.kind is FailureKind.CORRUPT


@pytest.mark.slow
def test_clearing_a_hang_frees_the_process_at_once(shard: Shard) -> None:
    shard.tell(ColdFault("hang", 10_000, 1.0), *(write(n, n) for n in range(2, 50)))
    assert isinstance(shard.ask(ColdFault("", 0, 0), write(99, 99)), ColdWritten)


@pytest.mark.slow
def test_a_hang_with_a_time_frees_the_process_when_it_is_over(shard: Shard) -> None:
    assert isinstance(shard.ask(ColdFault("hang", 10_000, 1.0, 100), write(2, 1)), ColdWritten)


@pytest.mark.slow
def test_an_invalid_fault_is_ignored(shard: Shard) -> None:
    assert isinstance(shard.ask(ColdFault("melt", 0, 1.0), write(2, 1)), ColdWritten)


@pytest.mark.slow
def test_a_vanished_directory_is_reported_without_a_command(shard: Shard, tmp_path: Path) -> None:
    (tmp_path / "cold").rename(tmp_path / "away")
    told = shard.next()
    assert isinstance(told, ColdFailed)
    assert (told.request_id, told.failure.kind) == (NO_REQUEST_ID, FailureKind.GONE)
    assert isinstance(shard.ask(ColdRead(2, (1,))), ColdFailed)
    (tmp_path / "away").rename(tmp_path / "cold")
    assert isinstance(shard.ask(ColdProbe(3)), ColdDone)


# --- deaths -----------------------------------------------------------------------------------


def kill(shard: Shard, number: int) -> None:
    assert shard.cold.pid is not None
    os.kill(shard.cold.pid, number)


def test_a_killed_process_is_reported_and_a_probe_starts_another(shard: Shard) -> None:
    shard.ask(write(2, 1))
    kill(shard, signal.SIGKILL)
    shard.cold.tell(write(3, 2))
    assert shard.next() == ColdDied("killed by signal 9")
    assert shard.cold.descriptor == -1
    assert not shard.cold.tell(write(4, 3))
    assert isinstance(shard.ask(ColdProbe(5)), ColdDone)
    read = shard.ask(ColdRead(6, (1,)))
    assert isinstance(read, ColdBlocks)
    assert read.blocks == (None,)
    assert isinstance(shard.ask(write(7, 4)), ColdWritten)


@pytest.mark.slow
def test_a_probe_finds_the_store_empty_once_it_has_been_trimmed_to_nothing(shard: Shard) -> None:
    answers = shard.ask(write(2, 1), ColdProbe(3)), shard.ask(ColdTrim(4, 0), ColdProbe(5))
    assert [isinstance(done, ColdDone) and done.is_empty for done in answers] == [False, True]


@pytest.mark.slow
def test_a_kill_does_not_wait_for_the_commands_before_it(shard: Shard) -> None:
    assert shard.cold.pid is not None
    os.kill(shard.cold.pid, signal.SIGSTOP)
    shard.tell(write(2, 1), ColdKill(3))
    died = shard.next()
    assert isinstance(died, ColdDied)
    assert died.reason.endswith("it did not close its store in time")


@pytest.mark.slow
def test_answers_sent_before_the_process_died_are_received(shard: Shard) -> None:
    shard.tell(write(2, 1))
    select.select([shard.cold.descriptor], [], [], WAIT_TIMEOUT_S)
    kill(shard, signal.SIGKILL)
    assert isinstance(shard.next(), ColdWritten)
    assert isinstance(shard.next(), ColdDied)


@pytest.mark.slow
def test_an_unexpected_error_is_reported_as_the_cause_of_death(shard: Shard) -> None:
    shard.tell(write(2, 5), write(3, 7, 6))
    assert isinstance(shard.next(), ColdWritten)
    died = shard.next()
    assert isinstance(died, ColdDied)
    assert died.reason == "exit code 1: ValueError: block 6 after 7: numbers must grow"


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 100_000])
def test_a_process_that_is_stopped_refuses_at_a_limit_and_goes_on_later(
    shard: Shard, size: int
) -> None:
    kill(shard, signal.SIGSTOP)
    told = 0
    while shard.cold.tell(write(told + 2, told + 1, size=size)):
        told += 1
    assert told <= cold_module.WAITING_LIMIT
    assert told * size <= cold_module.WAITING_BYTES_LIMIT + size
    assert all(isinstance(message, REPORTS) for message in shard.cold.drain())
    kill(shard, signal.SIGCONT)
    for request_id in range(2, told + 2):
        answer = shard.next()
        assert isinstance(answer, ColdWritten)
        assert answer.request_id == request_id
    assert isinstance(shard.ask(ColdProbe(1)), ColdDone)


@pytest.mark.slow
def test_commands_about_parts_have_a_limit_that_leaves_room_for_blocks(shard: Shard) -> None:
    kill(shard, signal.SIGSTOP)
    request_ids = range(10, 10 + cold_module.PART_COMMANDS_LIMIT)
    assert all(shard.cold.tell(ColdListParts(request_id)) for request_id in request_ids)
    assert not shard.cold.tell(ColdListParts(2))
    assert shard.cold.tell(write(3, 1))
    kill(shard, signal.SIGCONT)
    assert {shard.next().request_id for _ in range(len(request_ids) + 1)} == {3, *request_ids}
    assert shard.cold.tell(ColdListParts(4))


@pytest.mark.slow
def test_closing_ends_a_process_that_does_not_answer(shard: Shard) -> None:
    kill(shard, signal.SIGSTOP)
    shard.cold.close(0.05)
    assert shard.cold.pid is None
    assert isinstance(shard.ask(ColdProbe(2)), ColdDone)


@pytest.mark.slow
def test_signals_from_a_terminal_do_not_end_the_process(shard: Shard) -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        kill(shard, number)
    assert isinstance(shard.ask(write(2, 1)), ColdWritten)


@pytest.mark.slow
def test_signals_do_not_end_a_process_that_is_still_starting(tmp_path: Path) -> None:
    shard = Shard(tmp_path / "cold")
    shard.tell(ColdOpen(1, wipe=False))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        kill(shard, number)
    assert shard.next() == ColdStarted()
    assert isinstance(shard.next(), ColdOpened)
    shard.cold.close(WAIT_TIMEOUT_S)


@pytest.mark.slow
def test_the_process_ends_with_its_node_and_skips_waiting_commands(tmp_path: Path) -> None:
    """A marker that it wrote after the next process has opened the store would be a lie."""
    shard = Shard(tmp_path / "cold")
    assert shard.ask(ColdOpen(1, wipe=False)) == ColdOpened(1, None, b"", 0, 0)
    link = shard.cold._child  # noqa: SLF001 - to close its sockets as the node's death would
    assert link is not None
    shard.tell(ColdFault("hang", 10_000, 1.0), write(2, 1), ColdClose(3, ("n1#1", 4)))
    link.close()
    assert link.process.wait(WAIT_TIMEOUT_S) == 0
    assert not (tmp_path / "cold" / "clean").exists()


def test_a_process_that_cannot_be_started_is_a_refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.executable", "/nowhere/python")
    cold = ColdProcess(tmp_path)
    before = len(os.listdir("/dev/fd"))
    assert not cold.tell(ColdProbe(1))
    assert cold.drain() == []
    assert len(os.listdir("/dev/fd")) == before
