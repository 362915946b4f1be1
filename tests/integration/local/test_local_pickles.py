"""A local cache signs pickles with a secret that no copy of its directory contains."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy
import pytest

from tests.harness.pickled_results import LOADED, SECRET, Box, Canary, Counted
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, local
from tiercluster.errors import SerializationError
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.procedures.local_secret import LocalSecret, secret_path

Patch = pytest.MonkeyPatch
SCRIPT = """
import os, sys, joblib, tiercluster
cache = tiercluster.Client(sys.argv[1], timeout=60)
def double(x): return 2 * x
class Step:
    def __init__(self, function): self.function, self.pid = function, os.getpid()
@cache.cached(untracked=["os"])
def step(number): return Step(double)
def in_worker(number):
    found = step(number)
    return found.pid, type(found) is Step, found.function(2)
here = step(0).pid
[first, (there, *_)] = joblib.Parallel(2)(joblib.delayed(in_worker)(n) for n in (0, 1))
assert first == (here, True, 4), first
assert (step(1).pid, type(step(1)), step(1).function) == (there, Step, double)
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: Patch) -> Iterator[Path]:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    yield tmp_path
    LOADED.clear()


def keys_for(directory: Path) -> tuple[bytes, ...]:
    return LocalSecret(LocalDirectory(directory)).keys()


def is_in_a_mapped_file(array: Any) -> bool:
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= array.ctypes.data < end:
            return "tiercluster-" in line
    return False


def test_all_who_create_the_secret_at_once_get_the_same_private_one(home: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(keys_for, [home / "cache"] * 8))) == 1
    [file] = (home / ".local/state/tiercluster").iterdir()
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]


@pytest.mark.parametrize("state", [".cache/state", "cache/state"])
def test_the_secret_is_never_where_a_cache_is(home: Path, monkeypatch: Patch, state: str) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(home / state))
    with pytest.raises(SerializationError, match="is inside the cache directory"):
        keys_for(home / "cache")
    assert not secret_path().exists()


def test_a_secret_is_made_private_again_after_its_group_gained_access(home: Path) -> None:
    keys = keys_for(home)
    secret_path().chmod(0o660)
    assert keys_for(home) == keys
    assert stat.S_IMODE(secret_path().stat().st_mode) == 0o600


def test_a_secret_that_others_can_read_or_that_is_empty_is_not_used(home: Path) -> None:
    keys_for(home)
    secret_path().chmod(0o644)
    with pytest.raises(SerializationError, match="only you can access"):
        keys_for(home)
    secret_path().chmod(0o600)
    secret_path().write_text("")
    with pytest.raises(SerializationError, match="at least 16 bytes"):
        keys_for(home)


def test_the_arrays_in_a_result_are_mapped(home: Path) -> None:
    with local(home / "cache", size="64MiB") as cache:
        found = Counted(cache, lambda: Box(numpy.ones(2**18))).hit()
    assert sys.platform != "linux" or is_in_a_mapped_file(found.held)
    assert not any(keys_for(home)[0] in stored.read_bytes() for stored in home.glob("cache/**/*.*"))


@pytest.mark.slow
def test_without_a_place_for_the_secret_the_result_is_returned_with_a_warning(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (home / ".local").touch()
    with local(home / "cache", size="64MiB") as cache:
        assert Counted(cache, lambda: Box(7)).call().held == 7
    [warning] = caplog.messages
    assert "or set TIERCLUSTER_HMAC_KEY" in warning


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2**18])
def test_a_pickle_in_a_restored_directory_runs_only_with_its_secret(
    home: Path, monkeypatch: Patch, size: int
) -> None:
    monkeypatch.setenv("TIERCLUSTER_HMAC_KEY", "the secret of a stranger")
    with local(home / "theirs", size="64MiB") as cache:
        Counted(cache, lambda: [Canary(), numpy.ones(size)]).call()
    shutil.copytree(home / "theirs", home / "ours")
    with local(home / "theirs") as cache:
        assert Counted(cache, Box).call()[0] == "planted"
    assert not secret_path().exists()
    LOADED.clear()
    monkeypatch.delenv("TIERCLUSTER_HMAC_KEY")
    with local(home / "ours") as cache:
        assert cache.exists("k")
        assert (Counted(cache, lambda: Box(7)).hit().held, LOADED) == (7, [])


@pytest.mark.slow
def test_a_copy_in_a_disk_cache_is_checked_like_any_other(
    tiercluster_node: Any, namespace: str, home: Path
) -> None:
    def client(secret: str) -> Client:
        options = {"namespace": namespace, "disk_cache": home / "copies", "hmac_key": secret}
        made: Client = tiercluster_node.client(**options)
        return made

    with client("the secret of a stranger") as stranger, client(SECRET) as ours:
        _, array = Counted(stranger, lambda: [Canary(), numpy.ones(2**20 + 1)]).hit()
        assert sys.platform != "linux" or is_in_a_mapped_file(array)
        LOADED.clear()
        assert (Counted(ours, lambda: Box(7)).hit().held, LOADED) == (7, [])


@pytest.mark.slow
def test_a_script_and_its_workers_share_instances_of_its_classes(home: Path) -> None:
    (home / "script.py").write_text(SCRIPT)
    with ServedCluster(1) as served:
        subprocess.run(
            [sys.executable, home / "script.py", served.address],
            env=os.environ | {"TIERCLUSTER_HMAC_KEY": SECRET},
            timeout=4 * WAIT_TIMEOUT_S,
            check=True,
        )
