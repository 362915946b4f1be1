"""What is easy on Linux, and needs care on Windows. These tests run on every system."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from tests.harness.cluster import wait_until
from tests.harness.projects import Project
from tests.harness.stores import StoreUnderTest, cluster_only
from tiercluster import Client, local
from tiercluster.common.file_stamps import is_settled
from tiercluster.platforms.portable import system

pytestmark = pytest.mark.slow

ALL_BYTES = np.tile(np.arange(256, dtype=np.uint8), 2**15)  # text mode would change some
READER = """
import glob, os, shutil, sqlite3
from os.path import exists
from pathlib import Path
from caches import cache

@cache.cached
def read(name):
    return {}, os.urandom(8)
"""


@pytest.fixture
def project(home: Path, namespace: str, tmp_path: Path) -> Iterator[Project]:
    with local(home, namespace=namespace) as cache, Project(tmp_path, cache) as made:
        yield made


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    os.mkdir("data")
    return Path("data", "rates")


@pytest.mark.parametrize(
    "expression",
    [
        "Path(name).read_text()",
        "Path(name).resolve().read_text()",
        "Path(shutil.copy2(name, 'copy')).read_text()",
    ],
)
def test_an_edit_that_keeps_the_size_and_the_time_is_noticed(
    project: Project, file: Path, expression: str
) -> None:
    read = project.load(READER.format(expression)).read
    for text in ("old", "new"):
        file.write_text(text)
        os.utime(file, (10**9, 10**9))
        wait_until(lambda: is_settled(system.stat(str(file))), "its hash can be remembered")
        result = read(str(file))
        assert result[0] == text
        assert read(str(file)) == result


@pytest.mark.parametrize(
    "expression",
    [
        "exists(name)",
        "os.path.isfile(name)",
        "Path(name).exists()",
        "glob.glob(name + '*')",
        "os.listdir(os.path.dirname(name))",
    ],
)
def test_a_file_that_appears_is_noticed(project: Project, file: Path, expression: str) -> None:
    read = project.load(READER.format(expression)).read
    assert read(str(file)) == read(str(file))
    file.touch()
    assert read(str(file))[0]


@pytest.mark.parametrize("name", ["Q:/no/drive.csv", "a:b", "what?.csv", "//no-host/share/a.csv"])
def test_a_name_that_no_file_can_have_is_cached(project: Project, name: str) -> None:
    read = project.load(READER.format("exists(name)")).read
    assert read(name) == read(name)


def test_a_value_is_replaced_and_deleted_while_it_is_mapped(cache: Client) -> None:
    cache.set("array", ALL_BYTES)
    old = cache.get("array")
    cache.set("array", ALL_BYTES + 1)
    new = cache.get("array")
    assert cache.delete("array")
    assert np.array_equal(old, ALL_BYTES)
    assert np.array_equal(new, ALL_BYTES + 1)


@cluster_only
def test_a_copy_on_disk_is_replaced_while_it_is_mapped(store: StoreUnderTest, place: Path) -> None:
    with store.client(disk_cache=place) as cache:
        cache.set("array", ALL_BYTES)
        old = cache.get("array")
        [copy] = place.rglob("*.part")
        os.utime(copy, (10**9, 10**9))
        assert np.array_equal(cache.get("array"), old)
        assert copy.stat().st_mtime > 10**9
        cache.set("array", ALL_BYTES + 1)
        assert np.array_equal(cache.get("array"), ALL_BYTES + 1)
        assert set(place.rglob("*.part")) - {copy}


def test_a_damaged_local_cache_begins_anew(place: Path) -> None:
    with local(place) as cache:
        cache.set("key", 1)
    next(place.glob("*/store/synced")).write_bytes(b"damage")
    with local(place) as cache:
        assert cache.add("key", 2)


def test_the_default_event_loop_serves_many_tasks(store: StoreUnderTest) -> None:
    async def count() -> list[int]:
        async with store.async_client() as cache:
            return await asyncio.gather(*(cache.incr("count", initial=0) for _ in range(20)))

    assert sorted(asyncio.run(count())) == list(range(1, 21))
