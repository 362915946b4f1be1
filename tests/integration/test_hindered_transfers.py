"""Large values on a slow link or disk, beside a busy application, and after files were deleted."""

# ruff: noqa: SLF001
from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tiercluster import Client, async_local
from tiercluster.cluster.large import transfer, upload
from tiercluster.cluster.large.channels import Channel
from tiercluster.cluster.large.transfer import Transfer
from tiercluster.cluster.local_directory import PARTS, LocalDirectory
from tiercluster.cluster.session import event_loop
from tiercluster.store.part_files import PartFile
from tiercluster.store.parts import read_part

from .test_local import local, slow, wait_until
from .test_local_files import files

VALUE = b"v" * 9 * 2**20
WAIT_S = 30.0

pytestmark = slow


@pytest.fixture(scope="module")
def cache(home: Path) -> Iterator[Client]:
    with local(home, cold="256MiB") as client:
        yield client


def test_a_writer_renews_its_lease_in_the_middle_of_a_part(cache: Client) -> None:
    renewed, renew, send = threading.Event(), upload.Upload._renew, upload._Outgoing.send

    def noted_renew(*arguments: Any) -> Any:
        yield from renew(*arguments)
        renewed.set()

    def slow_send(outgoing: Any, channel: Channel) -> None:
        renewed.clear()
        assert renewed.wait(WAIT_S)
        send(outgoing, channel)

    with (
        patch.object(PartFile, "write", side_effect=OSError),  # so a channel is used
        patch.object(upload, "RENEW_S", 0.0),
        patch.object(upload.Upload, "_renew", noted_renew),
        patch.object(upload._Outgoing, "send", slow_send),
    ):
        assert cache.set("far", VALUE)
    assert cache.get("far") == VALUE


def test_a_write_that_outlasts_its_reservation_is_not_repeated(cache: Client, home: Path) -> None:
    before, tried = files(home), threading.Event()

    def slow_write(*_: Any) -> None:
        assert not tried.is_set()
        tried.set()
        wait_until(lambda: files(home) <= before)

    with patch.object(PartFile, "write", slow_write):
        assert cache.set("slow", VALUE)
    assert cache.get("slow") == VALUE


def test_an_async_call_needs_no_thread_of_the_default_executor(cache: Client, home: Path) -> None:
    async def main() -> None:
        async with async_local(home) as client:
            loop, done = asyncio.get_running_loop(), threading.Event()
            loop.set_default_executor(ThreadPoolExecutor(1))
            busy = loop.run_in_executor(None, done.wait, WAIT_S)
            assert await client.set("async", VALUE)
            done.set()
            assert await busy

    asyncio.run(main())
    assert cache.get("async") == VALUE


def test_many_deleted_files_cost_no_other_value(cache: Client, home: Path) -> None:
    assert cache.set("kept", VALUE)
    before, keys = files(home), [f"deleted{number}" for number in range(40)]
    assert not cache.set_many(dict.fromkeys(keys, VALUE[: 2**20 + 1]))
    for path in files(home) - before:
        path.unlink()
    assert not cache.get_many(keys)
    assert cache.exists("kept")


@pytest.mark.parametrize("is_queued", [False, True], ids=["at exit", "too many threads"])
def test_an_async_call_works_if_no_thread_can_be_had(
    cache: Client, home: Path, is_queued: bool
) -> None:
    def refuse(*arguments: Any) -> None:
        if is_queued:
            submit(*arguments)
        raise RuntimeError

    async def main() -> None:
        async with async_local(home) as client:
            await client.delete("threadless")
            with patch.object(ThreadPoolExecutor, "submit", refuse):
                assert await client.set("threadless", VALUE)
                assert await client.get("threadless") == VALUE

    submit = ThreadPoolExecutor.submit
    asyncio.run(main())


def test_a_file_stays_writable_until_its_node_counts_it_as_stored(
    cache: Client, home: Path
) -> None:
    """This looks at the modes, because root could repeat a write in spite of them."""
    modes, move = {}, Transfer.move

    def noted_move(self: Transfer, node: str, fields: Any, body: bytes) -> Any:
        if fields.end:
            path = LocalDirectory(home).path / PARTS / read_part(fields.part).name
            modes[path] = path.stat().st_mode & 0o777
        return move(self, node, fields, body)

    with patch.object(Transfer, "move", noted_move):
        assert cache.set("protected", VALUE)
    assert [(mode, path.stat().st_mode & 0o777) for path, mode in modes.items()] == [(0o600, 0o400)]


def test_a_file_that_is_deleted_while_it_is_written_does_not_trip_the_disk(
    cache: Client, home: Path
) -> None:
    def delete(directory: LocalDirectory, name: str, flags: int) -> None:
        (directory.path / PARTS / name).unlink()
        raise FileNotFoundError

    with patch.object(LocalDirectory, "open_part", delete):
        assert cache.set("again", VALUE)
    assert cache.get("again") == VALUE
    assert "tier_tripped" not in LocalDirectory(home).log.read_text()


def test_a_ticket_does_not_wait_for_the_channels_of_other_async_calls(
    cache: Client, home: Path
) -> None:
    all_open, send = threading.Barrier(3, timeout=WAIT_S), upload._Outgoing.send

    def slow_send(outgoing: Any, channel: Channel) -> None:
        all_open.wait()
        send(outgoing, channel)

    async def main() -> None:
        async with async_local(home) as client:
            assert all(await asyncio.gather(*(client.set(key, VALUE) for key in "abc")))

    with (
        patch.object(PartFile, "write", side_effect=OSError),  # so a channel is used
        patch.object(event_loop, "MAX_FILE_THREADS", 1),
        patch.object(transfer, "SLICE_S", 2 * WAIT_S),
        patch.object(upload._Outgoing, "send", slow_send),
    ):
        asyncio.run(main())
