"""Damage gives no wrong value and no error. It costs one value, or else the whole database."""

from __future__ import annotations

import asyncio
import json
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

import tiercluster
from tests.harness.local_caches import command
from tiercluster import Client
from tiercluster.embedded import handlers, transfers
from tiercluster.embedded.database import PAGE_BYTES
from tiercluster.embedded.directory import CacheFolders
from tiercluster.embedded.entries import warn_of_unreadable_value
from tiercluster.embedded.value_files import PartReader
from tiercluster.errors import Unavailable
from tiercluster.operations.parts import Part

from .places import store_of

KEYS = [f"key {number:03}" for number in range(300)]
MISS = "a value in the local cache is treated as a miss, because it does not match its checksum"
LOST_FILE = (
    "a value in the local cache is treated as a miss, because its file is missing or damaged"
)
Truth = dict[str, bytes]


def change(cache: Client, truth: Truth, chance: Random) -> None:
    sizes = 5, 50, 700, 700, 5000
    new = {key: chance.randbytes(chance.choice(sizes)) for key in chance.sample(KEYS, 80)}
    assert not cache.set_many(new, ttl=chance.choice([None, 10**6]))
    truth.update(new)
    deleted = chance.sample(KEYS, 20)
    cache.delete_many(deleted)
    cache.delete_prefix(prefix := chance.choice(KEYS)[:-1])
    for key in [key for key in truth if key in deleted or key.startswith(prefix)]:
        del truth[key]


@pytest.fixture(scope="module")
def origins(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Truth]:
    """One cache in three states: ``earlier``, ``crashed`` with its log, and ``closed``."""
    top = tmp_path_factory.mktemp("origins")
    truth: Truth = {}
    chance = Random(0)
    for name in "earlier", "crashed":
        with tiercluster.local(top / "closed") as cache:
            for _ in range(3):
                change(cache, truth, chance)
            for key in chance.sample(KEYS, 20):  # a prefix delete may have emptied the log
                truth[key] = chance.randbytes(700)
                cache.set(key, truth[key])
            (store_of(top / "closed") / "reserve").write_bytes(b"")
            shutil.copytree(top / "closed", top / name)
        if name == "earlier":
            shutil.copy(store_of(top / "closed") / "cache.db", store_of(top / name))
    return top, truth


def damage(path: Path, earlier: bytes, chance: Random) -> None:
    data = bytearray(path.read_bytes())
    at = chance.randrange(len(data))
    page = slice(start := at - at % PAGE_BYTES, start + PAGE_BYTES)
    match chance.randrange(10):
        case 0:
            for _ in range(chance.choice([1, 30])):
                data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
        case 1:  # the header of the file
            data[at % 100] = chance.randrange(256)
        case 2:  # the header of a page, and its pointers
            data[start + (at - start) % 24] = chance.randrange(256)
        case 3:  # the schema, the state and the roots
            for _ in range(20):
                data[chance.randrange(len(data)) % (9 * PAGE_BYTES)] = chance.randrange(256)
        case 4:
            data[page] = chance.choice([bytes, chance.randbytes])(PAGE_BYTES)
        case 5:  # a write that the disk has lost
            data[page] = earlier[page] or data[page]
        case 6:  # one that it has put in the wrong place
            data[page] = data[chance.randrange(0, len(data), PAGE_BYTES) :][:PAGE_BYTES]
        case 7:
            del data[chance.choice([0, start, at]) :]
        case 8:
            data = bytearray(earlier)
        case _:
            return path.unlink()
    path.write_bytes(data)
    return None


@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 506), marks=pytest.mark.slow)])
def test_no_damage_gives_a_wrong_value_or_an_error(
    origins: tuple[Path, Truth], place: Path, seeds: range, caplog: pytest.LogCaptureFixture
) -> None:
    top, first_truth = origins
    targets = [("closed", "cache.db")] * 5 + [("crashed", "cache.db-wal")] * 3
    targets += [("crashed", name) for name in ("cache.db", "cache.db-shm", "synced")]
    for seed in seeds:
        chance = Random(seed)
        origin, name = chance.choice(targets)
        shutil.copytree(top / origin, place)
        damage(store_of(place) / name, (store_of(top / "earlier") / name).read_bytes(), chance)
        truth = dict(first_truth)
        caplog.clear()
        with tiercluster.local(place, on_error="raise") as cache:
            for round in range(3):
                if round or seed % 2:  # changes may come before a read has met the damage
                    change(cache, truth, chance)
                list(cache.scan())
                assert cache.get_many(KEYS).items() <= truth.items(), seed
            assert cache.set("new", 1)
            assert cache.get("new") == 1, seed
        was_set_aside = store_of(place).with_name("damaged").exists()
        of_database = [message for message in caplog.messages if message != MISS]
        assert len(of_database) == (1 if was_set_aside else 0), seed
        shutil.rmtree(place)


def test_a_large_value_is_stored_right_after_the_folder_of_files_was_removed(place: Path) -> None:
    value = Random(0).randbytes(2 * 2**20)
    with tiercluster.local(place, on_error="raise") as cache:
        cache.set_many({"large": value, "small": 1})
        shutil.rmtree(store_of(place) / "files")
        assert cache.set("new", value)
        assert cache.get_many(["large", "small", "new"]) == {"small": 1, "new": value}


def flip_a_bit(place: Path, within: bytes) -> None:
    file = store_of(place) / "cache.db"
    file.write_bytes(file.read_bytes().replace(within, bytes([within[0] ^ 1]) + within[1:]))


@pytest.mark.parametrize("padding", [b"", bytes(5000), Random(0).randbytes(50_000)], ids=len)
def test_a_damaged_value_is_one_miss(
    place: Path, padding: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    warn_of_unreadable_value.cache_clear()
    value = Random(1).randbytes(20)
    with tiercluster.local(place) as cache:
        cache.set_many({"key": "old", "other": 1})
        cache.set("key", padding + value)
    flip_a_bit(place, value)
    with tiercluster.local(place, on_error="raise") as cache:
        assert cache.get_many(["key", "other"]) == {"other": 1}
        assert cache.add("key", "new")
        assert cache.get("key") == "new"
    assert caplog.messages == [MISS]


def test_a_damaged_value_that_cannot_be_removed_is_a_miss_too(place: Path) -> None:
    with tiercluster.local(place) as cache:
        cache.set("key", b"987654321")
    flip_a_bit(place, b"987654321")
    with tiercluster.local(place, on_error="raise") as cache:
        with patch.object(handlers, "remove_damaged", side_effect=Unavailable("busy")) as remove:
            assert cache.get("key") is None
        remove.assert_called()
        assert cache.get("key") is None
        assert cache.add("key", "new")


def test_a_damaged_counter_begins_anew(place: Path) -> None:
    with tiercluster.local(place) as cache:
        cache.set_many({"counter": 987654321, "other": 1})
    flip_a_bit(place, b"987654321")
    with tiercluster.local(place, on_error="raise") as cache:
        assert cache.incr("counter", initial=0) == 1
        assert cache.get_many(["counter", "other"]) == {"counter": 1, "other": 1}


def test_a_damaged_result_is_computed_once_more(place: Path) -> None:
    calls = []

    def shout(word: str) -> str:
        calls.append(word)
        return word.upper()

    for _ in range(2):
        with tiercluster.local(place, on_error="raise") as cache:
            cached = cache.cached(key="shout:{word}")(shout)
            assert list(map(cached, ["damaged", "intact"] * 2)) == ["DAMAGED", "INTACT"] * 2
        flip_a_bit(place, b"DAMAGED")
    assert calls == ["damaged", "intact", "damaged"]


def flip_the_first_bit(file: Path) -> None:
    content = file.read_bytes()
    file.write_bytes(bytes([content[0] ^ 1]) + content[1:])


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    "spoil",
    [Path.unlink, lambda file: shutil.rmtree(file.parent), flip_the_first_bit],
    ids=["file removed", "folder removed", "file damaged"],
)
def test_a_large_result_that_lost_its_file_is_computed_once_more(
    place: Path, spoil: Callable[[Path], None], is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    warn_of_unreadable_value.cache_clear()
    calls = []

    def noise(size: int) -> bytes:
        calls.append(size)
        return Random(0).randbytes(size)

    async def async_noise(size: int) -> bytes:
        return noise(size)

    large = 2 * 2**20
    # With on_error="raise", no circuit breaker could take the loss for an outage.
    with tiercluster.local(place) as cache:
        cached = cache.cached(key="noise:{size}")(async_noise if is_async else noise)

        def call(size: int) -> bytes:
            return asyncio.run(cached(size)) if is_async else cached(size)

        call(large)
        call(1)
        (file,) = (store_of(place) / "files").iterdir()
        spoil(file)
        for size in [large, 1, 2] * 2:
            assert call(size) == Random(0).randbytes(size)
    assert calls == [large, 1, large, 2]
    assert caplog.messages == [LOST_FILE]


def is_absent_for_open(cache: Client) -> bool:
    try:
        cache.open("large").close()
    except KeyError:
        return True
    return False


@pytest.mark.parametrize(
    "is_absent",
    [
        lambda cache: cache.get("large") is None,
        lambda cache: cache.get_many(["large"]) == {},
        lambda cache: "large" not in cache,
        is_absent_for_open,
    ],
    ids=["get", "get_many", "in", "open"],
)
def test_each_kind_of_read_reports_a_lost_file_once(
    cache: Client,
    place: Path,
    is_absent: Callable[[Client], bool],
    caplog: pytest.LogCaptureFixture,
) -> None:
    warn_of_unreadable_value.cache_clear()
    assert cache.set("large", Random(0).randbytes(2 * 2**20))
    (file,) = (store_of(place) / "files").iterdir()
    file.unlink()
    assert is_absent(cache)
    assert is_absent(cache)
    assert caplog.messages == [LOST_FILE]


def test_an_entry_whose_file_is_lost_is_not_counted_and_doctor_removes_it(
    cache: Client, place: Path
) -> None:
    cache.set("small", 1)
    cache.set("large", Random(0).randbytes(2 * 2**20))
    (file,) = (store_of(place) / "files").iterdir()
    file.unlink()

    assert list(cache.scan()) == ["small"]
    usage = json.loads(command("status", "--json", f"--local={place}")[1])
    assert (usage["entries"], usage["files"]) == (1, 0)
    assert usage["used_bytes"] < 2**20
    assert "damaged and removed: 1" in command("doctor", f"--local={place}")[1]
    assert "damaged" not in command("doctor", f"--local={place}")[1]


@pytest.mark.parametrize("new_value", [None, b"new"], ids=["deleted", "overwritten"])
def test_a_file_that_goes_with_its_value_during_a_read_is_no_loss(
    cache: Client, new_value: bytes | None, caplog: pytest.LogCaptureFixture
) -> None:
    warn_of_unreadable_value.cache_clear()
    assert cache.set("large", Random(0).randbytes(2 * 2**20))

    def open_too_late(folders: CacheFolders, part: Part) -> PartReader:
        assert cache.delete("large") if new_value is None else cache.set("large", new_value)
        return PartReader(folders, part)

    with patch.object(transfers, "PartReader", open_too_late):
        assert cache.get("large") == new_value
    assert caplog.messages == []


def test_a_damaged_log_brings_no_old_value_back(
    cache: Client, place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cache.set("key", b"old value")
    cache.set("key", b"new value")
    copy = shutil.copytree(place, place.with_name("copy"))
    log = store_of(copy) / "cache.db-wal"
    log.write_bytes(log.read_bytes().replace(b"new value", b"bad value"))
    with tiercluster.local(copy) as damaged:
        assert damaged.get("key") is None
    (warning,) = caplog.messages
    assert "has lost changes" in warning


def test_a_delete_is_not_led_astray_by_a_damaged_key(place: Path) -> None:
    with tiercluster.local(place) as cache:
        cache.set_many(dict.fromkeys(["key a", "key b", "key c"], "old"))
    file = store_of(place) / "cache.db"
    file.write_bytes(file.read_bytes().replace(b"key b", b"key z"))
    with tiercluster.local(place) as cache:
        cache.delete("key c")
    assert b"key c" not in file.read_bytes()


def test_a_planted_trigger_never_runs(place: Path) -> None:
    tiercluster.local(place, on_error="raise").close()
    with closing(sqlite3.connect(store_of(place) / "cache.db")) as sql:
        sql.execute("CREATE TRIGGER t BEFORE INSERT ON entries BEGIN SELECT RAISE(IGNORE); END")
    with tiercluster.local(place) as cache:
        assert cache.set("key", 1)
        assert cache.get("key") == 1
