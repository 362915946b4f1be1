"""Copies of large values on the reader's machine, in both clients."""

from __future__ import annotations

import asyncio
import errno
import os
import pickle
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

from tests.harness.served_cluster import ServedCluster
from tests.harness.small_parts import small_parts
from tests.harness.stores import cluster_only
from tests.integration.both_clients import Make
from tiercluster import AsyncClient, Client
from tiercluster.client import copies
from tiercluster.client.setup import api_of
from tiercluster.cluster.large.compressed import DecompressingDownload
from tiercluster.cluster.large.download import Download
from tiercluster.cluster.session.event_loop import MAX_FILE_THREADS
from tiercluster.contrib.signing import SignedCodec
from tiercluster.embedded import copies as copy_store
from tiercluster.embedded import engine
from tiercluster.operations.part_files import PartFile

LARGE, OTHER = Random(1).randbytes(100_000), Random(2).randbytes(100_000)  # ten fit in 1 MiB
ARRAY = numpy.arange(12_500.0)
WAIT_S = 60.0
FAILED_ONCE = {"DiskCacheError": 1}


@pytest.fixture(autouse=True)
def downloads() -> Iterator[list[bytes]]:
    """The keys of the large values that were fetched from the cluster."""
    keys = list[bytes]()

    def noting(kind: type[Download]) -> tuple[Any, str, Any]:
        read = kind.read

        def noted(download: Download, offset: int, into: memoryview, *more: Any) -> Any:
            keys.extend([download.encoded_key] * (offset == 0))
            return read(download, offset, into, *more)

        return kind, "read", noted

    with small_parts(10_000, noting(Download), noting(DecompressingDownload)):
        yield keys


@pytest.fixture
def reader(make: Make, tmp_path: Path) -> Any:
    return make(disk_cache=tmp_path, disk_cache_size="1MiB")


@pytest.fixture
def blocking(triple: ServedCluster, tmp_path: Path) -> Iterator[Client]:
    with Client(triple.address, disk_cache=tmp_path, disk_cache_size="1MiB", timeout=WAIT_S) as one:
        one.set("k", LARGE)
        yield one


@pytest.fixture
def stall(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """The first write to a copy waits until ``over`` is set."""
    write, begun, over = PartFile.write, threading.Event(), threading.Event()

    def stalling(file: PartFile, start: int, buffers: Any) -> None:
        if not begun.is_set():
            begun.set()
            over.wait(WAIT_S)
        write(file, start, buffers)

    monkeypatch.setattr(PartFile, "write", stalling)
    yield SimpleNamespace(begun=begun, over=over)
    over.set()


def files_in(directory: Path) -> list[Path]:
    return sorted(directory.glob("*/store/files/*-*"))


def failing(number: int) -> Callable[..., None]:
    def fail(*arguments: object, **_keywords: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.slow
def test_copies_in_a_newer_format_are_left_alone(
    blocking: Client, triple: ServedCluster, tmp_path: Path
) -> None:
    with Client(triple.address, disk_cache=tmp_path, timeout=WAIT_S) as earlier:
        earlier.get("k")
    (copy,) = files_in(tmp_path)
    copy.unlink()
    copy.write_text("in a new format")
    copy.parent.with_name("formats").write_text('{"parts": 99}')
    assert blocking.get("k") == LARGE
    blocking.set("k", OTHER)
    assert blocking.get("k") == OTHER
    assert [file.read_bytes() for file in files_in(tmp_path)] == [b"in a new format"]


@cluster_only
def test_each_kind_of_read_uses_the_copy(reader: Any, downloads: list[bytes]) -> None:
    for count, value in enumerate((LARGE, LARGE.hex()), 1):
        reader.set("k", value)
        found = [reader.get("k"), reader.gets("k").value, reader.get_many(["k"])["k"]]
        found += [reader.get_or_set("k", "never")]
        assert {(type(value), value) for value in found} == {(type(value), value)}
        assert len(downloads) == count


@pytest.mark.slow
def test_files_and_unpickled_clients_share_the_copy(
    blocking: Client, downloads: list[bytes]
) -> None:
    with blocking.open("k") as file:
        file.seek(50_000)
        assert file.read() == LARGE[50_000:]
    with pickle.loads(pickle.dumps(blocking)) as other:
        assert other.get("k") == LARGE
    assert len(downloads) == 1


@pytest.mark.slow
@cluster_only
def test_no_copy_outlives_its_value(reader: Any, make: Make, tmp_path: Path) -> None:
    writer = make()
    for end, after in (
        (lambda: writer.set("k", OTHER), OTHER),
        (lambda: writer.set("k", 1), 1),
        (lambda: writer.delete("k"), None),
        (lambda: writer.touch("k", 0), None),
        (lambda: writer.invalidate_tag("t"), None),
        (writer.clear, None),
    ):
        writer.set("k", LARGE, tags=["t"])
        assert reader.get("k") == LARGE
        end()
        assert reader.get("k") == after
        assert len(files_in(tmp_path)) == 1


@pytest.mark.slow
@cluster_only
def test_a_signed_value_is_verified_in_its_copy(make: Make, tmp_path: Path) -> None:
    reader = make(disk_cache=tmp_path, serializer=SignedCodec("s" * 32, "cbor"))
    reader.set("k", LARGE)
    assert reader.get("k") == reader.get("k") == LARGE


@pytest.mark.slow
@pytest.mark.linux
def test_arrays_are_private_outlive_the_file_and_hold_no_descriptor(
    blocking: Client, tmp_path: Path
) -> None:
    blocking.set("k", ARRAY)
    arrays = [blocking.get("k") for _ in range(3)]
    arrays[0] += 1
    assert (blocking.get("k") == ARRAY).all()
    [copy] = files_in(tmp_path)
    shutil.rmtree(tmp_path)
    assert [(array - ARRAY).max() for array in arrays] == [1, 0, 0]
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if str(copy) in str(fd.resolve())]
    assert Path("/proc/self/maps").read_text().count(str(copy)) == 3
    arrays.clear()
    assert str(copy) not in Path("/proc/self/maps").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["first byte", "checksum", "cut", "empty", "another value"])
def test_a_damaged_copy_is_reported_and_replaced(
    blocking: Client, tmp_path: Path, downloads: list[bytes], damage: str
) -> None:
    blocking.get("k")
    earlier = files_in(tmp_path)[0].read_bytes()
    blocking.set("k", OTHER)
    blocking.get("k")
    (path,) = files_in(tmp_path)
    good = path.read_bytes()
    contents = {
        "first byte": bytes([good[0] ^ 1]) + good[1:],
        "checksum": good[: len(OTHER)] + bytes(8) + good[len(OTHER) + 8 :],
        "cut": good[:5000],
        "empty": b"",
        "another value": earlier,
    }
    path.chmod(0o600)
    path.write_bytes(contents[damage])
    assert blocking.get("k") == blocking.get("k") == OTHER
    assert (len(downloads), blocking.stats().swallowed) == (3, FAILED_ONCE)


@pytest.mark.slow
def test_an_older_kernel_finds_a_bad_sector_by_reading(
    blocking: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.platforms.memory.MADV_POPULATE_READ", -1)
    assert (blocking.get("k"), blocking.stats().errors) == (LARGE, 0)
    monkeypatch.setattr(os, "pread", failing(errno.EIO))
    assert (blocking.get("k"), blocking.stats().errors) == (LARGE, 2)  # the new copy, too


@pytest.mark.slow
@pytest.mark.parametrize("call", ["mkdir", "listdir", "pwrite", "pwritev", "rename"])
def test_reads_go_to_the_cluster_while_the_directory_fails(
    blocking: Client, tmp_path: Path, call: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, call, failing(errno.ENOSPC), raising=False)
        assert blocking.get("k") == LARGE
    assert (files_in(tmp_path), blocking.stats().swallowed) == ([], FAILED_ONCE)
    assert (blocking.get("k"), len(files_in(tmp_path))) == (LARGE, 1)


@pytest.mark.slow
def test_a_copy_whose_time_of_use_cannot_be_set_is_served(
    blocking: Client, downloads: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "utime", failing(errno.EROFS))
    assert blocking.get("k") == blocking.get("k") == LARGE
    assert (len(downloads), blocking.stats().swallowed) == (1, {})


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True], ids=["ends", "fails"])
def test_a_read_succeeds_if_the_directory_is_removed_under_a_download_that(
    blocking: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    def remove(file: PartFile) -> None:
        shutil.rmtree(tmp_path)
        if fails:
            failing(errno.EIO)()

    monkeypatch.setattr(PartFile, "seal", remove)
    assert (blocking.get("k"), blocking.stats().swallowed) == (LARGE, FAILED_ONCE if fails else {})


@pytest.mark.slow
def test_more_reads_than_there_are_threads_for_files_take_turns(
    blocking: Client, triple: ServedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_full_rounds(*arguments: object, **_keywords: object) -> None:
        threads.add(threading.get_ident())
        barrier.wait(WAIT_S)

    async def main() -> list[bytes]:
        async with AsyncClient(triple.address, disk_cache=tmp_path, timeout=WAIT_S) as client:
            return await asyncio.gather(*[client.get("k") for _ in range(2 * MAX_FILE_THREADS)])

    blocking.get("k")
    threads, barrier = set[int](), threading.Barrier(MAX_FILE_THREADS)
    monkeypatch.setattr(os, "utime", in_full_rounds)
    assert (set(asyncio.run(main())), len(threads)) == ({LARGE}, MAX_FILE_THREADS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["copies", "store", "store.new/formats.new"])
def test_a_link_in_the_directory_is_not_followed(
    blocking: Client, tmp_path: Path, name: str
) -> None:
    (outside := tmp_path / "outside").mkdir()
    (home := tmp_path / f"tiercluster-{os.geteuid()}").mkdir(0o700)
    (home / name).parent.mkdir(exist_ok=True)
    (home / name).symlink_to(outside / name.partition("/")[2])
    assert (blocking.get("k"), list(outside.iterdir())) == (LARGE, [])
    assert len(files_in(tmp_path)) == 1


@pytest.mark.slow
def test_a_directory_that_others_can_enter_is_not_used(
    blocking: Client, tmp_path: Path, downloads: list[bytes], caplog: pytest.LogCaptureFixture
) -> None:
    blocking.get("k")
    files_in(tmp_path)[0].parents[2].chmod(0o777)
    assert (blocking.get("k"), len(downloads)) == (LARGE, 2)
    assert "accessible to other users" in caplog.text


@pytest.mark.slow
def test_a_loop_over_more_than_fits_stays_within_the_size_and_still_hits(
    blocking: Client, tmp_path: Path, downloads: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_store, "SystemRandom", lambda: Random(len(downloads)))
    blocking.set_many(dict.fromkeys(keys := [*"abcdefghijk"], LARGE))
    for key in keys * 5:
        assert blocking.get(key) == LARGE
        assert sum(path.stat().st_size for path in files_in(tmp_path)) <= 2**20
    assert len(downloads) < 3 * len(keys)


@pytest.mark.slow
def test_a_value_above_the_size_evicts_nothing(blocking: Client, tmp_path: Path) -> None:
    blocking.set("huge", LARGE * 11)
    assert (blocking.get("k"), blocking.get("huge")) == (LARGE, LARGE * 11)
    assert (len(files_in(tmp_path)), blocking.stats().swallowed) == (1, FAILED_ONCE)


@pytest.mark.slow
def test_copies_make_way_before_the_file_system_is_full(
    blocking: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocking.set("j", OTHER)
    blocking.get("k")

    def usage(_path: Path) -> SimpleNamespace:  # with room for one copy
        used_bytes = sum(path.stat().st_size for path in files_in(tmp_path))
        return SimpleNamespace(total=2**40, free=2**30 + 150_000 - used_bytes)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    assert blocking.get("j") == OTHER
    assert [path.read_bytes()[:100] for path in files_in(tmp_path)] == [OTHER[:100]]


@pytest.mark.slow
def test_the_download_of_a_dead_process_is_removed_and_other_files_stay(
    blocking: Client, tmp_path: Path
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_store.CopyStore, "add_entry", lambda *_: None)
        blocking.get("k")
    (path,) = files_in(tmp_path)
    path.with_name(path.name.replace("0.part", "writing")).touch()
    (other := path.with_name("x-notes")).touch()
    assert (blocking.get("k"), files_in(tmp_path)) == (LARGE, [path, other])


@pytest.mark.slow
def test_eight_readers_fetch_a_value_once(blocking: Client, downloads: list[bytes]) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(blocking.get, "k" * 8)) == {LARGE}
    assert (len(downloads), blocking.stats().errors) == (1, 0)


@pytest.mark.slow
def test_a_stopped_download_delays_one_read_only(
    blocking: Client, tmp_path: Path, stall: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copies, "STALLED_TIMEOUTS", 0)
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(blocking.get, "k")
        assert stall.begun.wait(WAIT_S)
        assert blocking.get("k") == blocking.get("k") == LARGE
        stall.over.set()
        assert stopped.result() == blocking.get("k") == LARGE
    assert (len(files_in(tmp_path)), blocking.stats().swallowed) == (1, FAILED_ONCE)


@pytest.mark.slow
@pytest.mark.usefixtures("blocking")
def test_a_slow_disk_blocks_no_other_task_and_a_cancelled_read_leaves_nothing(
    triple: ServedCluster, tmp_path: Path, stall: SimpleNamespace
) -> None:
    async def cancel() -> None:
        async with AsyncClient(triple.address, disk_cache=tmp_path, timeout=WAIT_S) as client:
            reading = asyncio.create_task(client.get("k"))
            assert await asyncio.to_thread(stall.begun.wait, WAIT_S)
            reading.cancel()
            await asyncio.wait([reading])
            assert reading.cancelled()
            stall.over.set()

    asyncio.run(cancel())
    assert files_in(tmp_path) == []


@pytest.mark.parametrize(
    "wrong", [{"disk_cache": True}, {"disk_cache": ""}, {"disk_cache_size": "lots"}]
)
def test_a_wrong_argument_is_named(wrong: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(wrong))):
        Client(**wrong)


@pytest.mark.slow
def test_the_file_of_a_reader_that_died_while_allocating_it_takes_no_room(
    blocking: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "MIN_SWEEP_INTERVAL_S", 0)
    monkeypatch.setattr(engine, "SWEEP_INTERVAL_FACTOR", 0)
    blocking.get("k")
    (left := files_in(tmp_path)[0].with_name(f"{'0' * 32}-0.part")).touch()
    blocking.set("k", OTHER)
    usage = shutil.disk_usage(tmp_path)
    full = usage._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full if left.exists() else usage)
    assert (blocking.get("k"), blocking.stats().swallowed) == (OTHER, {})


@pytest.mark.parametrize("word", ["false", "0", "OFF"])
def test_a_variable_or_a_url_turns_copies_off_also_for_unpickled_clients(
    word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_DISK_CACHE", word)
    for client in Client.from_env(), Client.from_url(f"tier://127.0.0.1?disk_cache={word}"):
        with client, pickle.loads(pickle.dumps(client)) as other:
            assert api_of(client).options.disk_cache is api_of(other).options.disk_cache is None


def test_a_word_for_on_is_not_taken_for_a_directory() -> None:
    with pytest.raises(ValueError, match="disk_cache cannot be 'on'"):
        Client.from_url("tier://127.0.0.1?disk_cache=on")


def test_the_folder_of_an_earlier_release_is_removed_once(blocking: Client, tmp_path: Path) -> None:
    (home := tmp_path / f"tiercluster-{os.geteuid()}").mkdir(0o700)
    old_copy = home / "copies" / f"{'0' * 32}-{'0' * 32}-5"
    for value, is_left in (LARGE, False), (OTHER, True):
        old_copy.parent.mkdir()
        old_copy.write_bytes(b"value")
        blocking.set("k", value)
        assert (blocking.get("k"), old_copy.parent.exists()) == (value, is_left)


@pytest.mark.parametrize("value", [LARGE * 9, LARGE[:1000] * 900], ids=["plain", "compressed"])
def test_a_value_is_never_in_memory_as_a_whole(
    blocking: Client, downloads: list[bytes], monkeypatch: pytest.MonkeyPatch, value: bytes
) -> None:
    def allocate(size_bytes: int) -> bytearray:
        assert size_bytes < len(value) / 10
        return bytearray(size_bytes)

    blocking.set("k", value)
    monkeypatch.setattr(copies, "allocate_writable", allocate)
    monkeypatch.setattr(Download, "whole", None)
    for _ in range(2):
        with blocking.open("k") as file:
            assert file.read() == value
    assert (len(downloads), blocking.stats().errors) == (1, 0)
