"""`tiercluster.local` with large values: the caller writes a file, and a hit maps it."""

from __future__ import annotations

import errno
import os
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import numpy
import pytest

from tests.harness import mounts
from tests.harness.local_caches import local, program, said, store_in, wait_until
from tiercluster import Client
from tiercluster.contrib.signing import SignedCodec
from tiercluster.errors import ValueTooLarge

MIB = 2**20

pytestmark = pytest.mark.linux


def array(mib: float, first: int = 0) -> Any:
    return numpy.arange(first, first + int(mib * MIB) // 8)


def files(place: Path) -> set[Path]:
    return set(store_in(place).glob("files/*.part"))


def file_under(value: Any) -> Path:
    """What the array's memory is a mapping of."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= value.ctypes.data < end:
            return Path(*line.split()[5:6])
    raise AssertionError


@pytest.fixture(scope="module")
def cache(home: Path) -> Iterator[Client]:
    with local(home, size="64MiB") as client:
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


def test_bulk_writes_make_no_small_files(cache: Client, home: Path) -> None:
    before = files(home)
    assert not cache.set_many({"bulk": array(0.2), "other": array(0.2)})
    cache.batched(lambda numbers: [array(0.2, n) for n in numbers])([1, 2])
    assert files(home) <= before


def test_a_codec_that_other_clients_share_keeps_its_limit(cache: Client, home: Path) -> None:
    before = files(home)
    with local(home, serializer=(codec := SignedCodec("s" * 32, "cbor"))) as signed:
        assert signed.set("signed", array(2))
    assert files(home) - before
    assert isinstance(codec.encode(array(2), b"\0k")[0], bytes)


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_hit_stays_valid_after_its_eviction(cache: Client, home: Path) -> None:
    assert cache.set("evicted", array(34))
    path = file_under(hit := cache.get("evicted"))
    assert cache.set("newer", array(34, 1))
    assert (cache.get("evicted"), path.exists()) == (None, False)
    assert sum(path.stat().st_size for path in files(home)) <= 64 * MIB
    hit += 1
    assert numpy.array_equal(hit, cache.get("newer"))


@pytest.mark.slow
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
    assert not path.exists()


def wait_for_sweep(cache: Client, home: Path) -> None:
    """Write large values until one of the writes has removed the files without an entry."""
    stray = store_in(home) / f"files/{'0' * 32}-0.part"
    stray.write_bytes(b"stray")
    wait_until(lambda: cache.set("sweeper", array(1.1)) and not stray.exists())


STOPS_WRITING = """
import random

def pwritev(descriptor, data, at, real=os.pwritev):
    if at == 2**22:
        input(os.readlink(f"/proc/self/fd/{descriptor}") + "\\n")
    return real(descriptor, data, at)

cache, os.pwritev = tiercluster.local(place, timeout=120), pwritev
print(cache.set("halted", random.Random(0).randbytes(9 * 2**20)))
"""


@pytest.mark.slow
def test_a_caller_that_is_killed_while_it_writes_leaves_nothing(cache: Client, home: Path) -> None:
    cache.set("halted", "old")
    with program(STOPS_WRITING, home) as writer:
        path = Path(said(writer))
        assert path in files(home)
    assert cache.get("halted") == "old"
    wait_for_sweep(cache, home)
    assert not path.exists()


@pytest.mark.slow
def test_a_caller_that_pauses_while_it_writes_keeps_its_file(cache: Client, home: Path) -> None:
    with program(STOPS_WRITING, home) as writer:
        path = Path(said(writer))
        assert path in files(home)
        wait_for_sweep(cache, home)
        assert writer.communicate("\n\n")[0].split()[-1] == "True"
    assert cache.get("halted") == Random(0).randbytes(9 * MIB)


def test_a_file_lasts_as_long_as_its_value_and_a_hit_lasts_longer(place: Path) -> None:
    with local(place) as cache:
        assert cache.set_many({"kept": array(2), "deleted": array(2)}) == []
        cache.delete("deleted")
    with local(place) as cache:
        hit = cache.get("kept")
        assert files(place) == {file_under(hit)}
        cache.delete("kept")
        assert not files(place)
    assert numpy.array_equal(hit, array(2))


def test_many_deleted_files_cost_no_other_value(cache: Client, home: Path) -> None:
    assert cache.set("kept", array(2), cost=3600)  # earlier tests may have filled the cache
    before, keys = files(home), [f"deleted{number}" for number in range(40)]
    assert not cache.set_many(dict.fromkeys(keys, array(1.1)))
    for path in files(home) - before:
        path.unlink()
    assert not cache.get_many(keys)
    assert cache.exists("kept")


def test_a_value_that_is_larger_than_the_cache_is_refused_and_evicts_nothing(place: Path) -> None:
    with local(place, size="8MiB") as cache:
        assert cache.set("kept", array(2))
        with pytest.raises(ValueTooLarge):
            cache.set("large", array(9))
        assert cache.exists("kept")


def test_a_write_that_fails_leaves_no_file(
    cache: Client, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = files(home)
    monkeypatch.setattr(os, "pwritev", Mock(side_effect=OSError(errno.EFBIG, "ulimit -f")))
    assert cache.get_or_set("unwritten", lambda: array(2))[1] == 1
    assert files(home) <= before
    assert not cache.exists("unwritten")


@pytest.mark.root
def test_a_file_system_that_others_have_filled_fails_no_call(place: Path) -> None:
    mounts.mount_tmpfs(place, "64m")
    with local(place, size="1GiB", timeout=30) as cache:
        assert cache.set("before", array(2))
        hit, filler = cache.get("before"), mounts.fill(place)
        assert cache.set("small", 1)
        assert cache.get_or_set("result", lambda: array(9))[1] == 1
        assert cache.set("large", array(9)) is False
        hit += 1
        filler.unlink()
        assert cache.set("large", array(9))
        assert numpy.array_equal(cache.get("large"), array(9))


def test_large_bytes_are_read_without_a_second_copy(tmp_path: Path) -> None:
    size_bytes = 16 * 2**20
    with local(tmp_path) as cache:
        cache.set("blob", os.urandom(size_bytes))
        tracemalloc.start()
        try:
            assert len(cache.get("blob")) == size_bytes
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 1.3 * size_bytes
