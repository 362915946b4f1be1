"""A quick persistent result reaches the disk at once, but its caller does not wait for that."""

from __future__ import annotations

import errno
import hashlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiercluster
from tests.harness.cluster import wait_until
from tiercluster import Client
from tiercluster.embedded import background_sync, database, value_files
from tiercluster.memoize.calls import results

LARGE_BYTES = 300_000


class Disk:
    """Records the syncs of the database's log and of value files, and can hold up a thread's."""

    def __init__(self) -> None:
        self.by_caller: list[str] = []
        self.in_background: list[str] = []
        self.is_responding = threading.Event()
        self.is_responding.set()

    def sync(self, what: str) -> None:
        if threading.current_thread() is threading.main_thread():
            self.by_caller.append(what)
        else:
            self.is_responding.wait()
            self.in_background.append(what)


def make_bytes(size_bytes: int) -> bytes:
    return hashlib.shake_128().digest(size_bytes)  # These do not compress.


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Client]:
    with tiercluster.local(tmp_path / "cache") as local:
        yield local


@pytest.fixture
def disk(local: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    # The function's first result is accompanied by entries of the catalog, with their own syncs.
    monkeypatch.setattr(results, "COSTLY_S", 0.0)
    local.cached(persist=True)(make_bytes)(0)

    # However busy the machine is, each run counts as quick, and the disk as keeping up.
    monkeypatch.setattr(results, "COSTLY_S", 60.0)
    monkeypatch.setattr(background_sync, "MAX_LAG_S", 60.0)

    disk = Disk()
    monkeypatch.setattr(database, "sync_data", lambda _: disk.sync("log"))
    monkeypatch.setattr(background_sync, "sync_data", lambda _: disk.sync("log"))
    monkeypatch.setattr(value_files, "sync_data", lambda _: disk.sync("file"))
    yield disk
    disk.is_responding.set()


@pytest.mark.parametrize(("size_bytes", "syncs"), [(1, ["log"]), (LARGE_BYTES, ["file", "log"])])
def test_a_quick_result_is_synced_in_the_background(
    local: Client, disk: Disk, size_bytes: int, syncs: list[str]
) -> None:
    local.cached(persist=True)(make_bytes)(size_bytes)

    wait_until(lambda: disk.in_background == syncs, "the sync", 10.0)
    assert disk.by_caller == []


@pytest.mark.parametrize(("size_bytes", "syncs"), [(1, ["log"]), (LARGE_BYTES, ["file", "log"])])
def test_a_slow_result_is_synced_before_the_call_returns(
    local: Client, disk: Disk, monkeypatch: pytest.MonkeyPatch, size_bytes: int, syncs: list[str]
) -> None:
    monkeypatch.setattr(results, "COSTLY_S", 0.0)
    local.cached(persist=True)(make_bytes)(size_bytes)
    assert disk.by_caller == syncs


def test_a_persistent_set_is_synced_before_it_returns(local: Client, disk: Disk) -> None:
    assert local.set("key", 1, persist=True)
    assert disk.by_caller == ["log"]


def test_a_quick_result_that_replaces_another_is_synced_before_the_call_returns(
    local: Client, disk: Disk
) -> None:
    local.cached(persist=True)(make_bytes).refresh(0)
    assert "log" in disk.by_caller


def test_callers_wait_once_the_disk_has_fallen_behind(
    local: Client, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached = local.cached(persist=True)(make_bytes)
    disk.is_responding.clear()
    cached(1)
    cached(2)
    assert disk.by_caller == []

    monkeypatch.setattr(background_sync, "monotonic", lambda: time.monotonic() + 10**9)
    cached(3)
    assert disk.by_caller == ["log"]


def test_closing_the_cache_syncs_what_is_left(
    local: Client, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_sync, "JOIN_TIMEOUT_S", 0.0)
    disk.is_responding.clear()
    local.cached(persist=True)(make_bytes)(LARGE_BYTES)

    local.close()
    assert disk.by_caller == ["file", "log"]


@pytest.mark.usefixtures("disk")
def test_a_failed_sync_is_logged(
    local: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(background_sync, "sync_data", fail)
    assert local.cached(persist=True)(make_bytes)(1) == make_bytes(1)
    wait_until(lambda: "a power failure may lose them" in caplog.text, "the warning")


def test_the_sync_of_an_inner_result_is_not_an_input_of_the_outer_function(local: Client) -> None:
    inner = local.cached(persist=True)(make_bytes)

    @local.cached
    def outer() -> int:
        size_bytes = len(inner(LARGE_BYTES))
        time.sleep(0.05)  # The thread opens the cache's files meanwhile.
        return size_bytes

    outer()
    local.set("other", 1)
    assert outer.explain().reason == "hit"
