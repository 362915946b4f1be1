"""`tiercluster.local` with large values: the caller writes a file, and a hit maps it."""

from __future__ import annotations

import errno
import os
import pickle
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy
import pytest

from tests.harness import mounts
from tests.harness.memory_parts import keep_disks_busy
from tiercluster import Client
from tiercluster.client.local.node import LocalNode
from tiercluster.cluster.large import transfer
from tiercluster.cluster.local_directory import PARTS, LocalDirectory
from tiercluster.contrib.signing import SignedCodec
from tiercluster.errors import ValueTooLarge
from tiercluster.tiermap import TierRecord

from .test_local import end_node, local, program, said, slow, starts, wait_until

MIB = 2**20

pytestmark = pytest.mark.linux


def array(mib: float, first: int = 0) -> Any:
    return numpy.arange(first, first + int(mib * MIB) // 8)


def files(place: Path) -> set[Path]:
    return set(LocalDirectory(place).path.glob(f"{PARTS}/*.part"))


def file_under(value: Any) -> Path:
    """What the array's memory is a mapping of."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= value.ctypes.data < end:
            return Path(*line.split()[5:6])
    raise AssertionError


@pytest.fixture
def place() -> Iterator[Path]:
    with mounts.new_place() as path:
        yield path


@pytest.fixture(scope="module")
def cache(home: Path) -> Iterator[Client]:
    with local(home, cold="64MiB") as client:
        yield client


def test_a_hit_is_a_private_writable_mapping_that_holds_no_descriptor(
    cache: Client, home: Path
) -> None:
    assert cache.set("mapped", value := array(2))
    hits = [cache.get("mapped") for _ in range(2)]
    (path,) = set(map(file_under, hits))
    assert (path in files(home), path.stat().st_mode & 0o777) == (True, 0o400)
    assert path not in {fd.resolve() for fd in Path("/proc/self/fd").iterdir()}
    hits[0] += 1
    assert [(hit - value).max() for hit in (*hits, cache.get("mapped"))] == [1, 0, 0]
    hits.clear()
    assert path.name not in Path("/proc/self/maps").read_text()


def test_a_small_file_is_copied_and_takes_no_mapping(cache: Client, home: Path) -> None:
    before = files(home)
    assert cache.set("copied", value := array(0.2))
    (path,) = files(home) - before
    hit = cache.get("copied")
    hit += 1
    assert (hit == value + 1).all()
    assert path.name not in Path("/proc/self/maps").read_text()


@pytest.mark.parametrize("tags", [(), ("tag",)])
@pytest.mark.parametrize("verb", ["set", "add"])
def test_single_writes_make_files_from_the_same_size(
    cache: Client, home: Path, verb: str, tags: tuple[str, ...]
) -> None:
    before = files(home)
    assert getattr(cache, verb)(key := f"{verb} {tags}", array(0.2), tags=tags)
    assert len(files(home) - before) == 1
    assert cache.get(key)[1] == 1


def test_bulk_writes_and_volatile_values_make_no_small_files(cache: Client, home: Path) -> None:
    before = files(home)
    assert cache.set("volatile", array(0.2), persist=False)
    assert not cache.set_many({"bulk": array(0.2)})
    cache.batched(lambda numbers: [array(0.2, n) for n in numbers])([1, 2])
    assert files(home) <= before


def test_a_small_value_is_an_entry_if_the_disk_is_busy(
    cache: Client, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_disks_busy(monkeypatch)
    with local(home, cold="64MiB") as writer:
        assert writer.set("busy", array(0.2))
        monkeypatch.setattr(transfer, "PartOp", None)  # the next write does not try the disk
        assert writer.set("next", array(0.2))
    assert cache.get("busy")[1] == 1


@slow
def test_a_small_value_is_an_entry_if_the_file_system_is_too_small(place: Path) -> None:
    with local(place, cold=2 * shutil.disk_usage(place).total) as cache:

        def makes_no_file() -> bool:
            before = files(place)
            return cache.set("short", array(0.2)) and files(place) <= before

        wait_until(makes_no_file)  # once the node knows its free space
        assert cache.get("short")[1] == 1


def test_a_hit_asks_about_its_file_only_if_the_disk_is_out(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cache.set("asked", array(2))
    monkeypatch.setattr(transfer, "FindParts", asked := Mock(wraps=transfer.FindParts))
    assert (cache.get("asked")[1], asked.call_count) == (1, 0)
    monkeypatch.setattr(TierRecord, "is_usable", False)
    assert (cache.get("asked")[1], asked.call_count) == (1, 1)


def test_a_codec_that_other_clients_share_keeps_its_limit(cache: Client, home: Path) -> None:
    before = files(home)
    with local(home, serializer=(codec := SignedCodec("s" * 32, "cbor"))) as signed:
        assert signed.set("signed", array(2))
    assert files(home) - before
    assert isinstance(codec.encode(array(2), b"\0k")[0], bytes)


@slow
def test_other_kinds_of_values_and_files_come_back(cache: Client) -> None:
    content = os.urandom(MIB + 1)
    for value in (content, content.hex(), {"a": [content, 1]}, content * 33):
        assert cache.set("kinds", value)
        assert (type(found := cache.get("kinds")), found == value) == (type(value), True)
    for count in (2, 17):
        with cache.open("kinds", "wb") as file:
            file.write(content * count)
        with cache.open("kinds") as file:
            file.seek(len(content))
            assert content + file.read() == cache.get("kinds") == content * count


@slow
def test_a_hit_stays_valid_after_its_eviction(cache: Client, home: Path) -> None:
    assert cache.set("evicted", array(34))
    path = file_under(hit := cache.get("evicted"))
    assert cache.set("newer", array(34, 1))
    assert (cache.get("evicted"), path.exists()) == (None, False)
    assert sum(path.stat().st_size for path in files(home)) <= 64 * MIB
    hit += 1
    assert numpy.array_equal(hit, cache.get("newer"))


@slow
@pytest.mark.parametrize("damage", ["a bit", "cut", "empty", "removed", "another value"])
def test_a_damaged_file_is_a_miss_and_costs_no_other_value(cache: Client, damage: str) -> None:
    assert cache.set_many({"damaged": array(2), "healthy": array(2, 1)}) == []
    path, other = (file_under(cache.get(key)) for key in ("damaged", "healthy"))
    good = path.read_bytes()
    contents = {
        "a bit": good[:MIB] + bytes([good[MIB] ^ 1]) + good[MIB + 1 :],
        "cut": good[:MIB],
        "empty": b"",
        "another value": other.read_bytes(),
    }
    path.unlink()
    if damage in contents:
        path.write_bytes(contents[damage])
    assert cache.get("damaged") is None
    assert file_under(cache.get("healthy")) == other
    assert cache.add("damaged", array(2))
    assert numpy.array_equal(cache.get("damaged"), array(2))
    wait_until(lambda: not path.exists())


@slow
def test_the_node_writes_the_file_for_a_caller_that_cannot(
    cache: Client, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwritev", Mock(side_effect=OSError(errno.EFBIG, "ulimit -f")))
    assert cache.set("sent", array(2))
    assert file_under(hit := cache.get("sent")) in files(home)
    assert numpy.array_equal(hit, array(2))


STOPS_WRITING = """
def pwritev(descriptor, data, at, real=os.pwritev):
    if at == 2**22:
        input(os.readlink(f"/proc/self/fd/{descriptor}") + "\\n")
    return real(descriptor, data, at)

cache, os.pwritev = tiercluster.local(place, timeout=120), pwritev
print(cache.set("halted", b"x" * 9 * 2**20))
"""


@slow
def test_a_caller_that_is_killed_while_it_writes_leaves_nothing(cache: Client, home: Path) -> None:
    cache.set("halted", "old")
    with program(STOPS_WRITING, home) as writer:
        path = Path(said(writer))
        assert path in files(home)
    wait_until(lambda: not path.exists())
    assert cache.get("halted") == "old"


@slow
def test_a_caller_that_pauses_until_its_file_is_gone_writes_it_again(
    cache: Client, home: Path
) -> None:
    with program(STOPS_WRITING, home) as writer:
        path = Path(said(writer))
        assert path in files(home)
        wait_until(lambda: not path.exists())
        assert writer.communicate("\n\n")[0].split()[-1] == "True"
    assert cache.get("halted") == b"x" * 9 * MIB


@slow
def test_a_clean_restart_keeps_the_files_of_live_values_and_so_does_a_crash(place: Path) -> None:
    with local(place) as cache:
        assert cache.set_many({"kept": array(9), "deleted": array(2)}) == []
        path = file_under(cache.get("kept"))
        cache.delete("deleted")
    path.with_name(f"{'0' * 32}-0.part").write_bytes(b"stray")
    with local(place) as cache:
        assert (file_under(hit := cache.get("kept")), starts(place)) == (path, 2)
        wait_until(lambda: files(place) == {path})
        end_node(place)
        assert file_under(cache.get("kept")) == path
        cache.delete("kept")
        wait_until(lambda: not files(place))
    assert numpy.array_equal(hit, array(9))


def assert_memory_suffices(cache: Client) -> None:
    for mib in (1.1, 4, 7.9):
        assert cache.set(f"{mib}", array(mib), tags=["t"])
        assert cache.add(f"bytes {mib}", array(mib).tobytes())
        assert cache.get(f"{mib}").tobytes() == cache.get(f"bytes {mib}") == array(mib).tobytes()
        function = cache.cached(key=f"cached {mib}")(lambda size: os.urandom(size))
        assert function(int(mib * MIB)) == function(int(mib * MIB))


@slow
def test_values_that_fit_in_memory_need_no_room_on_the_disk(place: Path) -> None:
    with local(place, cold="1MiB") as cache:
        assert_memory_suffices(cache)
        with pytest.raises(ValueTooLarge):
            cache.set("large", array(9))


@slow
def test_values_that_fit_in_memory_need_no_disk(place: Path) -> None:
    with local(place, timeout=30) as cache:
        assert cache.set("before", array(2))
        (cold := LocalDirectory(place).path / PARTS).rename(cold.with_name("away"))
        cold.touch()
        assert_memory_suffices(cache)
        assert (cache.get("before"), cache.set("large", array(9))) == (None, False)


@pytest.mark.root
def test_a_file_system_that_others_have_filled_fails_no_call(place: Path) -> None:
    mounts.mount_tmpfs(place, "64m")
    with local(place, cold="1GiB", timeout=30) as cache:
        assert cache.set("before", array(2))
        hit, filler = cache.get("before"), mounts.fill(place)
        assert_memory_suffices(cache)
        assert cache.set("large", array(9)) is False
        hit += 1
        filler.unlink()
        wait_until(lambda: cache.set("large", array(9)))
        assert numpy.array_equal(cache.get("large"), array(9))


@slow
def test_values_that_miss_while_the_disk_is_out_are_not_replaced_as_dead(place: Path) -> None:
    with local(place, timeout=60) as cache, ThreadPoolExecutor(5) as pool:
        results = [value := bytes(2 * MIB)]
        only_once = cache.cached(key="result", lock=True)(lambda: results.pop())
        only_once()
        cache.set_many(dict.fromkeys(["small add", "large add", "fill"], value))
        (cold := LocalDirectory(place).path / PARTS).rename(away := cold.with_name("away"))
        wait_until(lambda: not cache.exists("fill"))
        calls = {
            "small add": pool.submit(cache.add, "small add", 1),
            "large add": pool.submit(cache.add, "large add", bytes(3 * MIB)),
            "fill": pool.submit(cache.get_or_set, "fill", lambda: bytes(9 * MIB)),
            "result": pool.submit(only_once),
        }
        wait([calls["fill"], calls["result"]], 10)
        away.rename(cold)
        wait(calls.values())
        wait_until(lambda: cache.set("back", bytes(9 * MIB)))
        assert [key for key in calls if cache.get(key) != value] == []
        assert (calls["small add"].result(), calls["large add"].result()) == (False, False)


@slow
def test_an_add_waits_for_a_tag_that_only_the_disk_knows(place: Path) -> None:
    with local(place, timeout=60) as cache, ThreadPoolExecutor(1) as pool:
        with cache.open("tagged", "wb", tags=["t"]) as file:  # it reads the token only now
            end_node(place, signal.SIGTERM)
            assert not list(cache.scan())  # waits until the ledger has been read back
            file.write(b"first")
        (cold := LocalDirectory(place).path / PARTS).rename(away := cold.with_name("away"))
        wait_until(lambda: not cache.set("out", bytes(9 * MIB)))
        assert cache.get("tagged") is None
        wait([added := pool.submit(cache.add, "tagged", b"second")], 1)
        away.rename(cold)
        assert (added.result(), cache.get("tagged")) == (False, b"first")
        cache.invalidate_tag("t")
        assert cache.add("tagged", b"third")


def test_the_close_of_one_copy_does_not_cancel_the_sync_for_the_workers_of_another(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (pickle.loads(pickle.dumps(cache)) for _ in range(2))
    with first:
        first.get("joined")
        pickle.dumps(first)
        second.close()
        monkeypatch.setattr(LocalNode, "sync", sync := Mock())
    assert sync.called
