"""Other processes, other hosts, copies of the folder, and clocks."""

from __future__ import annotations

import fcntl
import gc
import os
import shutil
import sqlite3
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

import tiercluster
from tiercluster import Client
from tiercluster.embedded import database, engine, markers, transaction
from tiercluster.embedded.markers import ProcessIdentity
from tiercluster.embedded.rows import UNKNOWN_BOOT, CacheState
from tiercluster.errors import NeedsCluster, Unavailable

from .places import elsewhere, store_of


@contextmanager
def stopped_writer(place: Path) -> Iterator[None]:
    with open(store_of(place).with_name("lock")) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """One element for each second that the store has waited, which takes no time."""
    seconds: list[int] = []
    monkeypatch.setattr(engine, "awake_time", seconds.__len__)
    monkeypatch.setattr("tiercluster.embedded.engine._LockWait.sleep", lambda _: seconds.append(1))
    return seconds


def test_a_stopped_writer_costs_one_timeout_and_no_hit(place: Path, waits: list[int]) -> None:
    with tiercluster.local(place) as cache:
        cache.set("0", "stored")
    with tiercluster.local(place, timeout=10) as cache:
        with stopped_writer(place):
            function = cache.cached(key="{number}")(lambda number: "computed")
            assert [function(number) for number in (1, 2, 3, 0)] == ["computed"] * 3 + ["stored"]
            with pytest.raises(Unavailable, match="Ctrl-Z"):
                cache.delete("0")
            assert sum(waits) == 10
        assert cache.delete("0")


@pytest.mark.slow
def test_a_costly_result_is_stored_when_the_stopped_writer_goes_on(place: Path) -> None:
    stop = stopped_writer(place)
    with tiercluster.local(place, timeout=0.1) as cache:
        assert cache.cached(key="key", persist=True)(lambda: stop.__enter__() or 7)() == 7
        stop.__exit__(None, None, None)
        until = time.monotonic() + 30
        while cache.get("key") != 7:
            assert time.monotonic() < until
            time.sleep(0.02)


@pytest.mark.parametrize("has_pins", [pytest.param(True, marks=pytest.mark.linux), False])
def test_a_program_that_copies_its_folder_sees_the_changes_of_others(
    place: Path, monkeypatch: pytest.MonkeyPatch, has_pins: bool
) -> None:
    if not has_pins:
        monkeypatch.setattr(database, "pin", lambda *_: nullcontext())
    with tiercluster.local(place) as cache:
        cache.set("key", "old")
        shutil.copytree(place, place.with_name("copy"))
        elsewhere(place, "cache.set('key', 'new')")
        assert (store_of(place) / "cache.db-wal").exists() == has_pins
        assert cache.get("key") == "new"


def test_the_copy_of_an_open_cache_can_be_used_on_any_file_system(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(markers, "is_own_disk", lambda _: False)
    with tiercluster.local(place) as cache:
        cache.set("key", 1)
        with tiercluster.local(shutil.copytree(place, place.with_name("copy"))) as copy:
            assert copy.get("key") == 1


def test_a_removed_folder_is_an_empty_cache_of_the_same_size(cache: Client, place: Path) -> None:
    cache.set("key", "old")
    version = cache.gets("key").version
    shutil.rmtree(place)
    assert cache.get("key") is None
    assert cache.set("key", "new")
    assert not cache.cas("key", "older", version)
    state = engine.get_engine(place).run(lambda opened: opened.state, timeout_s=1)
    assert state.limit_bytes == 8 * 2**20


def test_a_stopped_reader_does_not_let_the_log_grow_without_end(
    cache: Client, place: Path, waits: list[int]
) -> None:
    values = {f"{number}": os.urandom(50_000) for number in range(60)}
    with closing(sqlite3.connect(store_of(place) / "cache.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM state")
        with pytest.raises(Unavailable, match="Ctrl-Z"):
            cache.set_many(values)
        assert (store_of(place) / "cache.db-wal").stat().st_size < 1.5 * 2**20
    assert not cache.set_many(values)


def test_a_program_removes_the_markers_of_its_workers(place: Path) -> None:
    elsewhere(place, "os.fork() or (cache.set('key', 1), os._exit(0))\nos.wait()")
    assert not os.listdir(store_of(place).with_name("users"))


def test_a_dropped_client_closes_the_store_while_no_other_thread_can_use_it(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    could_enter = []
    close = database.Database.close

    def can_enter() -> bool:
        mutex = engine.get_engine(place)._mutex  # noqa: SLF001 - a real call would wait for it
        if is_free := mutex.acquire(blocking=False):
            mutex.release()
        return is_free

    def close_beside_thread(opened: database.Database) -> None:
        if opened.folders.directory.parent == place:
            with ThreadPoolExecutor(1) as pool:
                could_enter.append(pool.submit(can_enter).result())
        close(opened)

    cache = tiercluster.local(place)
    cache.set("key", 1)
    monkeypatch.setattr(database.Database, "close", close_beside_thread)
    del cache
    gc.collect()
    assert could_enter == [False]
    assert not os.listdir(store_of(place).with_name("users"))


def test_the_timeout_of_a_signal_handler_is_no_failure_of_the_disk(place: Path) -> None:
    def interrupted(_: object) -> None:
        raise TimeoutError("the program's own")

    with tiercluster.local(place), pytest.raises(TimeoutError, match="own"):
        engine.get_engine(place).run(interrupted, timeout_s=1)


def test_what_needs_a_node_is_refused(cache: Client) -> None:
    with pytest.raises(NeedsCluster):
        cache.tiers()


@pytest.mark.parametrize("name", ["sqlite3.connect", "time.time"])
def test_a_mock_in_the_tests_of_a_user_is_no_damage(place: Path, name: str) -> None:
    with tiercluster.local(place) as cache:
        cache.set("key", 1, ttl=3600)
    with patch(name), tiercluster.local(place) as cache:
        assert cache.get("key") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cache.db", "cache.db-wal", "cache.db-shm", "synced"])
def test_a_file_that_a_cleaner_removes_hides_no_change(
    cache: Client, place: Path, name: str
) -> None:
    cache.set("key", "old")
    (store_of(place) / name).unlink()
    elsewhere(place, "cache.set('key', 'new')")
    assert cache.get("key") != "old"


def test_a_call_within_a_call_is_refused(cache: Client, place: Path) -> None:
    with pytest.raises(Unavailable, match="signal handler"):
        engine.get_engine(place).write(lambda _: cache.set("key", 1), timeout_s=1)
    assert cache.set("key", 2)


@pytest.mark.parametrize(
    ("is_own_disk", "other", "is_refused"),
    [
        (False, {"machine": "b", "boot": "b"}, True),
        (False, {}, True),  # another mount on this host, which caches other pages
        (False, {"machine": "b", "boot": "b", "disk": "own"}, True),  # the file server
        (True, {"machine": "b", "boot": "b", "disk": "unknown"}, True),  # its client
        (True, {"machine": "b", "boot": "b"}, False),  # a restored archive
        (False, {"boot": "b"}, False),  # before a restart
    ],
)
def test_the_user_on_another_host_keeps_this_one_out(
    place: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_own_disk: bool,
    other: dict[str, str],
    is_refused: bool,
) -> None:
    monkeypatch.setattr(markers, "is_own_disk", lambda _: is_own_disk)
    tiercluster.local(place, on_error="raise").close()
    users = store_of(place).with_name("users")
    this_process = ProcessIdentity.for_this_process(place)
    other_process = this_process._replace(host="far", mount="b", folder="b", **other)
    marker = users / other_process.file_name
    marker.touch()

    with pytest.raises(Unavailable, match="on the host far") if is_refused else nullcontext():
        tiercluster.local(place, on_error="raise").close()
    assert list(users.iterdir()) == ([marker] if is_refused else [])


@pytest.mark.parametrize(
    ("boots", "uptime", "unix_time", "passed_s"),
    [
        ((1, 1), 110, 0, 10),
        ((1, 1), 110, 9000, 10),
        ((1, 2), 5, 1500, 500),
        ((1, 2), 5, 0, 0),
        ((1, 2), 10**6, 1001, 1),  # on another machine
        ((UNKNOWN_BOOT, UNKNOWN_BOOT), 110, 0, 10),
        ((UNKNOWN_BOOT, UNKNOWN_BOOT), 110, 1010.5, 10),
        ((UNKNOWN_BOOT, UNKNOWN_BOOT), 110, 1500, 500),
    ],
)
def test_time_never_goes_back(
    boots: tuple[int, int], uptime: float, unix_time: float, passed_s: float
) -> None:
    old_boot, new_boot = boots
    state = CacheState(id=b"", limit_bytes=0, boot=old_boot, uptime=100, unix_time=1000, time=50)

    state.advance_clock(new_boot, uptime, unix_time)

    assert state.time == 50 + passed_s


def test_an_expired_value_stays_so_after_a_restart_with_the_clock_set_back(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "monotonic", lambda: 100.0)
    with tiercluster.local(place) as cache:
        cache.set("key", 1, ttl=500)
        monkeypatch.setattr(database, "monotonic", lambda: 700.0)
        assert cache.get("key") is None
    monkeypatch.setattr(database, "monotonic", lambda: 5.0)
    monkeypatch.setattr(database, "boot_id", lambda: "another")
    with tiercluster.local(place) as cache:
        assert cache.get("key") is None


def test_a_lock_file_that_a_cleaner_removes_is_replaced_for_all(
    cache: Client, place: Path, waits: list[int]
) -> None:
    cache.set("key", 1)
    lock = store_of(place).with_name("lock")
    lock.unlink()
    lock.touch()  # as the next process would
    with stopped_writer(place), pytest.raises(Unavailable, match="Ctrl-Z"):
        cache.set("key", 2)


def test_an_interrupted_change_releases_the_lock(cache: Client, place: Path) -> None:
    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        engine.get_engine(place).write(interrupted, timeout_s=1)
    with open(store_of(place).with_name("lock")) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert cache.set("key", 1)


def test_the_log_seldom_grows_between_two_syncs(place: Path) -> None:
    sizes = set()
    with tiercluster.local(place, size="1GiB") as cache:
        for number in range(10):
            cache.set(f"{number}", number, persist=True)
            sizes.add((store_of(place) / "cache.db-wal").stat().st_size)
        copy = shutil.copytree(place, place.with_name("copy"))

    assert sizes == {database.LOG_STEP_BYTES}
    with tiercluster.local(copy) as recovered:
        assert recovered.get("9") == 9


@pytest.mark.slow_after_first
@pytest.mark.parametrize("change", ["cache.delete('row:1')", "cache.touch('row:1', 0)"])
@pytest.mark.parametrize("is_elsewhere", [False, True])
def test_a_change_during_a_batch_wins_over_the_claim_that_the_process_remembers(
    cache: Client, place: Path, change: str, is_elsewhere: bool
) -> None:
    def rows(items: list[int]) -> list[int]:
        if is_elsewhere:
            elsewhere(place, change)
        else:
            exec(change, {"cache": cache})  # noqa: S102
        return items

    assert cache.batched(key="row:{items}", watch=False)(rows)([0, 1, 2]) == [0, 1, 2]
    assert list(cache.get_many(["row:0", "row:1", "row:2"])) == ["row:0", "row:2"]


@pytest.mark.parametrize("is_elsewhere", [False, True])
def test_a_write_finds_the_entry_that_was_stored_since_the_key_missed(
    cache: Client, place: Path, is_elsewhere: bool
) -> None:
    cache.set("other", 0)
    assert cache.get("key") is None
    if is_elsewhere:
        elsewhere(place, "cache.set('key', 1)")
    else:
        cache.set("key", 1)

    assert not cache.add("key", 2)
    assert cache.delete("key")
    assert cache.get("key") is None


def test_a_write_finds_the_expired_entry_that_a_read_has_missed(cache: Client, place: Path) -> None:
    cache.set("key", 1, ttl=0.01)
    time.sleep(0.02)
    assert cache.get("key") is None

    cache.set("key", 2)

    with closing(sqlite3.connect(store_of(place) / "cache.db")) as sql:
        assert sql.execute("SELECT count(*) FROM entries").fetchall() == [(1,)]


@pytest.mark.parametrize("count", [3, 500])
def test_the_keys_that_a_batch_has_missed_are_not_looked_up_again(
    cache: Client, count: int
) -> None:
    numbers = list(range(count))
    negate = cache.batched(key="row:{items}", watch=False)(lambda items: [-n for n in items])
    cache.set("other", 0)

    with patch.object(transaction, "read_headers", wraps=transaction.read_headers) as read:
        assert negate(numbers) == [-number for number in numbers]

    looked_up = {key[1:].decode() for call in read.call_args_list for key in call.args[1]}
    assert looked_up.isdisjoint(f"row:{number}" for number in numbers)
