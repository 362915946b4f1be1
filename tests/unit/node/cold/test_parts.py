"""The cold process's threads for parts, with real files and channels, with and without TLS."""

from __future__ import annotations

import errno
import os
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import count, repeat
from pathlib import Path
from queue import SimpleQueue
from random import Random
from typing import Any
from unittest.mock import Mock

import cbor2
import pytest

from tests.harness.cluster import wait_until
from tests.harness.small_parts import small_parts
from tiercluster.cluster.large import channels
from tiercluster.cluster.large.channels import NOTICE, Channel, NotOpened, Timeouts, connect
from tiercluster.cluster.large.tickets import (
    MAGIC,
    MAX_REUSED,
    PREAMBLE_BYTES,
    REUSE_S,
    ChannelTicket,
    IdleChannels,
)
from tiercluster.node.cold import disk as disk_module
from tiercluster.node.cold import parts
from tiercluster.node.cold.directory import IDENTITY_FILE
from tiercluster.node.cold.disk import Operations
from tiercluster.node.cold.parts import PartWorkers
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdCheckParts,
    ColdCutChannels,
    ColdFailed,
    ColdListParts,
    ColdMovePart,
    ColdPartCommand,
    ColdPartDone,
    ColdRemoveParts,
)
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.node.workers.certificate import new_certificate
from tiercluster.operations import part_files
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import Part

PIECE, WAIT_S, ADDRESS = 1000, 60.0, "127.0.0.1:1"
CONTENT = Random(1).randbytes(3 * PIECE + 500)
PART = Part(b"i" * 16, 0, 0, len(CONTENT), b"\0key")
READ = ColdMovePart(1, PART.pack(), 0, len(CONTENT))
WRITE = replace(READ, is_write=True)
DONE, BROKEN_OFF = ColdPartDone(1), ColdPartDone(1, is_complete=False)
CREATE = ColdMovePart(1, PART.pack(), 0, 0, is_write=True, creates=True)

only_plain = pytest.mark.parametrize("certificate", ["plain"], indirect=True)


def read_pieces(channel: Channel, size_bytes: int) -> bytes:
    found = memoryview(bytearray(size_bytes))
    for start in range(0, size_bytes, PIECE):
        channel.receive_piece(found[start : start + PIECE])
    return bytes(found)


class Disk:
    """The workers, with the empty file of PART. This stands in for their shard."""

    def __init__(self, directory: Path, identity: bytes, fingerprint: bytes) -> None:
        directory.mkdir()
        (directory / IDENTITY_FILE).write_text("ours")
        self.file, self._identity = directory / PART.name, identity
        self._answers = SimpleQueue[ColdAnswer]()
        self.signs_of_life: Iterator[int] = count()
        self.workers = PartWorkers(
            str(directory), self._answers.put, lambda: next(self.signs_of_life), Operations()
        )
        self.port = socket.create_server(("127.0.0.1", 0))
        self.port.settimeout(WAIT_S)
        self.ticket = ChannelTicket(self.port.getsockname()[1], b"n" * 16, b"s" * 16, fingerprint)
        assert self.ask(CREATE) == DONE

    def close(self) -> None:
        self.workers.finish()
        self.port.close()
        assert self._answers.empty(), "a command was answered twice"

    def answer(self) -> Any:
        """The next one; of a failure only the kind."""
        answer = self._answers.get(timeout=WAIT_S)
        return answer.failure.kind if isinstance(answer, ColdFailed) else answer

    def ask(self, command: ColdPartCommand) -> Any:
        self.workers.carry_out(command, None)
        return self.answer()

    def accept(self, order: ColdMovePart) -> None:
        connection, _ = self.port.accept()
        assert connection.recv(PREAMBLE_BYTES) == MAGIC + self.ticket.number
        order = replace(order, ticket=self.ticket.pack(), identity=self._identity)
        self.workers.carry_out(order, connection)

    @contextmanager
    def channel(self, order: ColdMovePart, **forged: Any) -> Iterator[Channel]:
        with ThreadPoolExecutor(1) as pool:
            accepted = pool.submit(self.accept, order)
            ticket = self.ticket._replace(**forged)
            with closing(connect(ADDRESS, ticket, Timeouts(WAIT_S))) as channel:
                accepted.result()
                yield channel

    @contextmanager
    def idle_channel(self) -> Iterator[Channel]:
        with self.channel(WRITE) as channel:
            channel.send_written(memoryview(CONTENT))
            channel.await_stored()
            assert self.answer() == DONE
            yield channel

    def read_on(self, channel: Channel, **forged: Any) -> bytes:
        ticket = self.ticket._replace(secret=os.urandom(16))
        order = replace(READ, ticket=ticket.pack(), identity=self._identity, channel=channel.name)
        self.workers.carry_out(order, None)
        connect(ADDRESS, ticket._replace(**forged), Timeouts(WAIT_S), channel)
        return read_pieces(channel, len(CONTENT))

    def store(self) -> None:
        with self.idle_channel():
            pass


def assert_hung_up(channel: Channel) -> None:
    """Nothing more comes but notices, which the watchdog sends whenever a thread is slow."""
    byte = memoryview(bytearray(1))
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        try:
            channel.receive(byte)
        except TimeoutError:
            break
        except OSError:
            return
        assert byte == NOTICE
    pytest.fail("the channel is still open")


@pytest.fixture(params=["plain", "tls"])
def certificate(request: pytest.FixtureRequest) -> tuple[bytes, bytes]:
    return new_certificate() if request.param == "tls" else (b"", b"")


@pytest.fixture
def disk(tmp_path: Path, certificate: tuple[bytes, bytes]) -> Iterator[Disk]:
    """Each test also shows that no descriptor is left open."""
    before = set(os.listdir("/dev/fd"))
    patient = (channels, "MAX_OPENING_S", WAIT_S), (parts, "IDLE_S", 2 * WAIT_S)
    with (
        small_parts(PIECE, (parts, "WATCHDOG_INTERVAL_S", 0.005), *patient),
        closing(Disk(tmp_path / "cold", *certificate)) as disk,
    ):
        yield disk
    assert set(os.listdir("/dev/fd")) <= before


@pytest.fixture
def mended(disk: Disk) -> Iterator[threading.Event]:
    """For a system call to hang on until the test is over."""
    yield (event := threading.Event())
    event.set()


# --- all is well ----------------------------------------------------------------------------------


def test_what_a_channel_has_written_is_read_from_any_piece_on(disk: Disk) -> None:
    disk.store()
    for start, end in ((0, len(CONTENT)), (PIECE, 2 * PIECE), (3 * PIECE, len(CONTENT))):
        with disk.channel(replace(READ, start=start, end=end)) as channel:
            assert read_pieces(channel, end - start) == CONTENT[start:end]
            assert (disk.answer(), channel.moved_bytes) == (DONE, end - start)
            disk.workers.finish()
            assert_hung_up(channel)


@pytest.mark.parametrize("size", [1, PIECE, 2 * PIECE + 1, len(CONTENT) - 1])
def test_a_writer_may_end_a_new_part_early(disk: Disk, size: int) -> None:
    shorter = PART._replace(size_bytes=size)
    with disk.channel(replace(WRITE, creates=True)) as channel:
        chunks = [memoryview(CONTENT[:size])[start : start + 700] for start in range(0, size, 700)]
        channel.store(chunks, reserved_bytes=len(CONTENT))
    assert disk.answer() == ColdPartDone(1, shorter.pack())
    assert disk.file.stat().st_size == file_bytes(shorter)
    assert disk.ask(replace(READ, part=shorter.pack(), end=size)) == ColdPartDone(1, CONTENT[:size])


@only_plain
def test_a_piece_is_written_while_it_arrives(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    portion = PIECE // 4
    monkeypatch.setattr(part_files, "SMALL_FILE_WRITE_BYTES", portion)
    with disk.channel(WRITE) as channel:
        channel.send_written(memoryview(CONTENT[:portion]))
        wait_until(lambda: disk.file.read_bytes().startswith(CONTENT[:portion]), "a write", 10)

        channel.send_written(memoryview(CONTENT[portion:]))
        channel.await_stored()
    assert disk.answer() == DONE
    assert disk.ask(READ) == ColdPartDone(1, CONTENT)


@only_plain
@pytest.mark.parametrize(("size", "creates"), [(0, True), (PIECE, False)])
def test_a_part_cannot_end_empty_or_beside_another_writer(
    disk: Disk, size: int, creates: bool
) -> None:
    with disk.channel(replace(WRITE, creates=creates)) as channel, pytest.raises(ConnectionError):
        channel.store([memoryview(CONTENT[:size])], reserved_bytes=len(CONTENT))
    assert disk.answer() == BROKEN_OFF


def test_only_the_named_channels_are_cut(disk: Disk) -> None:
    with disk.channel(WRITE) as kept, disk.channel(replace(WRITE, request_id=2)) as cut:
        disk.workers.carry_out(ColdCutChannels(3, (2,)), None)
        assert_hung_up(cut)
        assert {disk.answer().request_id, disk.answer().request_id} == {2, 3}
        kept.send_written(memoryview(CONTENT))
        kept.await_stored()
    assert disk.answer() == DONE


@only_plain
def test_a_piece_is_written_and_read_without_a_channel(disk: Disk) -> None:
    last = CONTENT[3 * PIECE :]
    assert disk.ask(replace(WRITE, start=3 * PIECE, data=last)) == DONE
    assert disk.ask(replace(READ, start=3 * PIECE)) == ColdPartDone(1, last)
    wrapped = replace(READ, start=3 * PIECE, head=b"<<", tail=b">")
    assert disk.ask(wrapped) == ColdPartDone(1, b"<<" + last + b">")


def test_a_copy_to_another_disk_is_complete_only_if_that_has_stored_it(
    disk: Disk, tmp_path: Path, certificate: tuple[bytes, bytes]
) -> None:
    disk.store()
    with closing(Disk(tmp_path / "other", *certificate)) as other:
        copy = replace(READ, ticket=other.ticket.pack(), to=ADDRESS)
        last_fails = FaultPlan("eio", rate=0.25), (BROKEN_OFF, FailureKind.IO_ERROR)
        for plan, answers in (last_fails, (None, (DONE, DONE))):
            other.workers.faults.use(plan)
            disk.workers.carry_out(copy, None)
            other.accept(WRITE)
            assert (disk.answer(), other.answer()) == answers
    assert other.file.read_bytes() == disk.file.read_bytes()
    for unreachable in (copy, replace(copy, ticket=b"cut"), replace(copy, to="a..b:1")):
        assert disk.ask(unreachable) == replace(BROKEN_OFF, was_opened=False)


@only_plain
def test_files_are_listed_and_removed_but_never_reused(disk: Disk) -> None:
    disk.store()
    with disk.file.open("rb") as earlier:
        assert disk.ask(CREATE) == DONE
        assert (earlier.read(9), disk.file.read_bytes()[:9]) == (CONTENT[:9], bytes(9))
    disk.file.with_name("notes.part").touch()
    assert disk.ask(ColdListParts(1)).data == PART.name.encode()
    assert disk.ask(ColdRemoveParts(1, f"00-0.part {PART.name}")) == DONE
    assert disk.ask(ColdListParts(1)).data == b""


@only_plain
def test_the_scrub_tells_damage_to_a_file_from_a_disk_that_is_away(disk: Disk) -> None:
    light = ColdCheckParts(1, cbor2.dumps([PART.pack()]))
    deep = replace(READ, is_scrub=True)
    disk.store()
    assert (disk.ask(light).data, disk.ask(deep)) == (b"\0", DONE)
    rotted = bytearray(disk.file.read_bytes())
    rotted[PART.size_bytes - 1] ^= 1
    disk.file.write_bytes(rotted)
    assert (disk.ask(light).data, disk.ask(deep)) == (b"\0", FailureKind.CORRUPT)
    disk.file.write_bytes(rotted[:-1])
    assert disk.ask(light).data == b"\1"
    disk.file.unlink()
    assert disk.ask(light).data == b"\1"
    disk.file.with_name(IDENTITY_FILE).unlink()
    assert disk.ask(light) == disk.ask(deep) == FailureKind.GONE


# --- the other side fails, which is not held against the disk -------------------------------------


def test_a_wrong_secret_opens_nothing(disk: Disk) -> None:
    with pytest.raises(NotOpened), disk.channel(READ, secret=b"x" * 16):
        pass
    assert disk.answer() == BROKEN_OFF


@pytest.mark.parametrize("certificate", ["tls"], indirect=True)
@pytest.mark.parametrize("fingerprint", [bytes(32), b""], ids=["another", "no TLS"])
def test_only_the_announced_certificate_opens_a_channel(disk: Disk, fingerprint: bytes) -> None:
    with pytest.raises(NotOpened), disk.channel(READ, fingerprint=fingerprint):
        pass
    assert disk.answer() == BROKEN_OFF


def test_a_writer_that_hangs_up_early_has_completed_nothing(disk: Disk) -> None:
    with disk.channel(WRITE) as channel:
        channel.send_written(memoryview(CONTENT[:-1]))
    assert disk.answer() == BROKEN_OFF


@pytest.mark.parametrize("limit", ["IDLE_S", "PIECE_TIMEOUT_S"])
def test_a_caller_that_shows_only_the_number_is_hung_up_on(disk: Disk, limit: str) -> None:
    with (
        pytest.MonkeyPatch.context() as patch,
        socket.create_connection(disk.port.getsockname(), WAIT_S) as connection,
    ):
        patch.setattr(parts, limit, 0.01)
        connection.sendall(MAGIC + disk.ticket.number)
        disk.accept(READ)
        assert disk.answer() == BROKEN_OFF


def test_a_writer_that_takes_too_long_for_a_piece_is_hung_up_on(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    with disk.channel(WRITE) as channel:
        channel.send_written(memoryview(CONTENT[: PIECE + 1]))
        monkeypatch.setattr(parts, "PIECE_TIMEOUT_S", 0.01)
        assert_hung_up(channel)
    assert disk.answer() == BROKEN_OFF


def test_closing_ends_the_transfers_under_way_and_later_ones_work(disk: Disk) -> None:
    with disk.channel(WRITE) as first, disk.channel(WRITE) as second:
        first.send_written(memoryview(CONTENT[: PIECE + 1]))
        disk.workers.finish()
        for channel in (first, second):
            assert_hung_up(channel)
            assert disk.answer() == BROKEN_OFF
    disk.store()


def test_a_transfer_beyond_the_limit_is_shed(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    disk.workers.finish()  # the fixture's own transfer may still hold a thread
    monkeypatch.setattr(parts, "MAX_THREADS", 1)
    with disk.channel(WRITE), pytest.raises(NotOpened), disk.channel(WRITE):
        pass
    assert (disk.answer(), disk.answer()) == (FailureKind.SHED, BROKEN_OFF)


# --- the disk fails -------------------------------------------------------------------------------


def test_no_byte_of_a_damaged_piece_is_sent(disk: Disk) -> None:
    disk.store()
    with disk.file.open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", 3 * PIECE - 6)
    with disk.channel(READ) as channel:
        assert read_pieces(channel, 2 * PIECE) == CONTENT[: 2 * PIECE]
        assert_hung_up(channel)
    assert disk.answer() is FailureKind.CORRUPT


@only_plain
@pytest.mark.parametrize("number", [errno.ENOENT, errno.EIO])
def test_an_unreadable_file_is_damaged_only_if_its_disk_can_be_read(
    disk: Disk, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(number, "")))
    assert disk.ask(replace(READ, end=PIECE)) is FailureKind.CORRUPT
    disk.file.with_name(IDENTITY_FILE).unlink()
    assert disk.ask(replace(READ, end=PIECE)) in set(FailureKind) - {FailureKind.CORRUPT}


@only_plain
def test_a_file_for_which_there_is_no_space_is_removed(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "")))
    assert disk.ask(CREATE) is FailureKind.NO_SPACE
    assert not disk.file.exists()


@only_plain
def test_a_write_creates_its_file_or_fails_even_if_its_channel_is_gone(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = replace(WRITE, creates=True, ticket=disk.ticket.pack(), channel=b"gone")
    disk.file.unlink()
    assert disk.ask(order) == replace(BROKEN_OFF, was_opened=False)
    assert disk.file.exists()
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "")))
    assert disk.ask(order) is FailureKind.NO_SPACE
    assert not disk.file.exists()


@only_plain
def test_a_flush_that_has_failed_fails_the_next_write(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "")))
    disk.store()
    disk.workers.flusher.wait()
    assert disk.ask(replace(WRITE, end=PIECE, data=CONTENT[:PIECE])) is FailureKind.IO_ERROR


@pytest.mark.parametrize("call", ["preadv", "pwrite", "fsync"])
def test_a_call_that_hangs_fails_its_transfer_and_holds_up_nothing_else(
    disk: Disk, call: str, mended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs, real = threading.Event(), getattr(os, call)
    monkeypatch.setattr(os, call, lambda *its: (hangs.set(), mended.wait(), real(*its))[-1])
    monkeypatch.setattr(disk_module, "UNSYNCED_LIMIT", 0)
    with disk.channel(READ if call == "preadv" else WRITE) as channel:
        channel.send_written(memoryview(b"" if call == "preadv" else CONTENT))
        assert hangs.wait(WAIT_S)
        monkeypatch.setattr(parts, "PIECE_TIMEOUT_S", 0.01)
        assert disk.answer() is FailureKind.TIMEOUT
        assert_hung_up(channel)
    assert disk.ask(ColdRemoveParts(1, PART.name)) == DONE


@pytest.mark.parametrize("is_write", [False, True])
def test_a_patient_caller_gets_notices_while_the_disk_shows_signs_of_life(
    disk: Disk, is_write: bool, mended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.store()
    call = "pwritev" if is_write else "preadv"
    real = getattr(os, call)
    monkeypatch.setattr(os, call, lambda *its: (mended.wait(), real(*its))[-1])
    order = replace(WRITE if is_write else READ, end=PIECE, is_patient=True)
    with disk.channel(order) as channel:
        channel.send_written(memoryview(CONTENT[:PIECE] if is_write else b""))
        channel.expect(3 * NOTICE)
        mended.set()
        if is_write:
            channel.await_stored()
        else:
            assert read_pieces(channel, PIECE) == CONTENT[:PIECE]
    assert disk.answer() == DONE


@only_plain
@pytest.mark.parametrize("is_patient", [False, True])
def test_a_queue_that_stands_still_gives_no_notices_unless_patience_and_life_are_there(
    disk: Disk, is_patient: bool, mended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.preadv
    monkeypatch.setattr(os, "preadv", lambda *its: (mended.wait(), real(*its))[-1])
    monkeypatch.setattr(parts, "PIECE_TIMEOUT_S", 4 * parts.WATCHDOG_INTERVAL_S)
    if is_patient:
        disk.signs_of_life = repeat(0)
        monkeypatch.setattr(parts, "MAX_DISK_SILENCE_S", parts.WATCHDOG_INTERVAL_S)
    with disk.channel(replace(READ, is_patient=is_patient)) as channel:
        with pytest.raises(ConnectionResetError):
            read_pieces(channel, PIECE)
        assert (disk.answer(), channel.has_had_notice) == (FailureKind.TIMEOUT, False)


@only_plain
def test_only_a_few_pieces_are_read_at_once_but_cached_ones_wait_for_no_turn(
    disk: Disk, mended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(*its: Any) -> int:
        begun.release()
        mended.wait()
        return real(*its)

    def is_cached(fd: int, start: int, size_bytes: int) -> bool:
        looked.release()
        return start > 0

    disk.store()
    real, begun, looked = os.preadv, threading.Semaphore(0), threading.Semaphore(0)
    monkeypatch.setattr(os, "preadv", read)
    monkeypatch.setattr(parts, "is_cached", is_cached)
    for _ in range(disk_module.MAX_READS):
        disk.workers.carry_out(replace(READ, end=PIECE), None)
        assert begun.acquire(timeout=WAIT_S)
    for start in 0, 0, PIECE:
        disk.workers.carry_out(replace(READ, start=start, end=start + PIECE), None)
        assert looked.acquire(timeout=WAIT_S)
    assert begun.acquire(timeout=WAIT_S)
    assert not begun.acquire(timeout=parts.WATCHDOG_INTERVAL_S)
    mended.set()
    assert all(disk.answer().is_complete for _ in range(disk_module.MAX_READS + 3))


@only_plain
@pytest.mark.alone
def test_a_long_wait_for_a_disk_that_keeps_flushing_is_no_failure(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: time.sleep(0.05))
    monkeypatch.setattr(disk_module, "UNSYNCED_LIMIT", 0)
    monkeypatch.setattr(parts, "PIECE_TIMEOUT_S", 0.5)
    for _ in range(30):
        disk.workers.carry_out(replace(WRITE, start=3 * PIECE, data=CONTENT[3 * PIECE :]), None)
    assert {disk.answer() for _ in range(30)} == {DONE}


# --- idle channels --------------------------------------------------------------------------------


def test_a_channel_carries_many_transfers_but_each_needs_its_own_ticket(disk: Disk) -> None:
    with disk.idle_channel() as channel:
        for _ in range(3):
            assert (disk.read_on(channel), disk.answer()) == (CONTENT, DONE)
        with pytest.raises(NotOpened):
            disk.read_on(channel, secret=channel.name)
        assert disk.answer() == BROKEN_OFF


@pytest.mark.parametrize("end", ["new credentials", "the store closes"])
def test_an_idle_channel_is_closed(disk: Disk, end: str) -> None:
    with disk.idle_channel() as channel:
        if end == "new credentials":
            assert disk.ask(ColdCutChannels(1, ())) == DONE
        else:
            disk.workers.finish()
        assert_hung_up(channel)
        with pytest.raises(NotOpened):
            disk.read_on(channel)
        assert not disk.answer().was_opened


def test_idle_channels_are_limited_in_number_and_age() -> None:
    closed = list[int]()
    idle = IdleChannels(closed.append)
    for number in range(MAX_REUSED + 1):
        idle.add("n1", number, 0.0)
    assert (idle.take("n2", 0.0), idle.take("n1", 0.0), closed) == (None, MAX_REUSED, [0])
    assert (idle.take("n1", REUSE_S), closed) == (None, [*range(MAX_REUSED)])
