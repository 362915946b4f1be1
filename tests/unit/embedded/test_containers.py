"""A local cache in a container: volumes, stopped predecessors, no home, and a tmpfs."""

from __future__ import annotations

import os
import stat
import time
from pathlib import Path

import platformdirs
import pytest

import tiercluster
from tests.harness.cluster import wait_until
from tiercluster.embedded import directory, engine, markers
from tiercluster.embedded.markers import MARKER_EXPIRY_S, ProcessIdentity
from tiercluster.errors import Unavailable
from tiercluster.operations.local_directory import FALLBACK_PARENT, LocalDirectory, default_parent
from tiercluster.platforms.cgroups import MemoryLimit
from tiercluster.platforms.hashing_process import opened_table

pytestmark = pytest.mark.linux
MIB = 2**20


def give_group_access(place: Path) -> None:
    for path in (place, *place.rglob("*")):
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def add_marker_of_another_host(place: Path, age_s: float) -> None:
    this_process = ProcessIdentity.for_this_process(place)
    other = this_process._replace(host="far", machine="b", boot="b", mount="b", folder="b")
    marker = LocalDirectory(place).path / "users" / other.file_name
    marker.touch()
    os.utime(marker, (time.time() - age_s,) * 2)


@pytest.fixture
def shared_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(markers, "is_own_disk", lambda _: False)


def test_the_cache_is_made_private_again_after_its_group_gained_access(place: Path) -> None:
    with tiercluster.local(place, on_error="raise") as cache:
        cache.set("key", 1)
    give_group_access(place)
    with tiercluster.local(place, on_error="raise") as cache:
        assert cache.get("key") == 1
    assert not LocalDirectory(place).path.stat().st_mode & 0o077


@pytest.mark.root
def test_a_cache_in_which_a_member_of_the_group_owns_a_file_is_refused(place: Path) -> None:
    tiercluster.local(place, on_error="raise").close()
    give_group_access(place)
    os.chown(LocalDirectory(place).path / "store" / "cache.db", 12345, -1)
    with pytest.raises(Unavailable, match="accessible to other users"):
        tiercluster.local(place, on_error="raise")


def test_the_table_of_hashes_is_made_private_again_unless_all_had_access(tmp_path: Path) -> None:
    path = tmp_path / "table"
    path.touch()
    path.chmod(0o666)
    assert opened_table(str(path)) is None

    path.chmod(0o660)
    table = opened_table(str(path))
    assert table is not None
    os.close(table)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.usefixtures("shared_disk")
def test_the_marker_of_a_stopped_container_expires(place: Path) -> None:
    tiercluster.local(place, on_error="raise").close()
    add_marker_of_another_host(place, age_s=MARKER_EXPIRY_S + 1)
    tiercluster.local(place, on_error="raise").close()

    add_marker_of_another_host(place, age_s=MARKER_EXPIRY_S - 60)
    with pytest.raises(Unavailable, match="on the host far"):
        tiercluster.local(place, on_error="raise")


@pytest.mark.usefixtures("shared_disk")
def test_an_idle_program_renews_its_marker(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(markers, "MARKER_RENEWAL_S", 0.005)
    with tiercluster.local(place, on_error="raise"):
        [marker] = (LocalDirectory(place).path / "users").iterdir()
        os.utime(marker, (0, 0))
        wait_until(lambda: marker.stat().st_mtime > 0, "the marker is renewed")


@pytest.mark.usefixtures("shared_disk")
def test_a_program_that_was_suspended_yields_to_the_host_that_took_over(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tiercluster.local(place, on_error="raise") as cache:
        cache.set("key", "old")
        add_marker_of_another_host(place, age_s=0)
        later = engine.monotonic() + MARKER_EXPIRY_S
        monkeypatch.setattr(engine, "monotonic", lambda: later)
        with pytest.raises(Unavailable, match="on the host far"):
            cache.get("key")


def test_a_user_without_a_home_gets_the_spare_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> str:
        raise RuntimeError("could not determine the home directory")

    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr(platformdirs, "user_cache_dir", fail)
    assert default_parent() == FALLBACK_PARENT


def test_a_cache_on_a_tmpfs_keeps_to_its_share_of_the_memory_limit(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory = MemoryLimit(64 * MIB, used_bytes=0, free_bytes=64 * MIB)
    monkeypatch.setattr(directory, "is_in_memory", lambda _: True)
    monkeypatch.setattr(directory, "read_memory_limit", lambda: memory)
    with tiercluster.local(place, size="1GiB", on_error="raise") as cache:
        for number in range(15):
            assert cache.set(str(number), os.urandom(2 * MIB))
    assert 8 * MIB < sum(path.stat().st_size for path in place.rglob("*")) < 18 * MIB
