"""An upgrade keeps the data, and a downgrade does not harm it."""

from __future__ import annotations

import json
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest

import tiercluster
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output
from tiercluster.common.formats import FORMATS, FORMATS_FILE
from tiercluster.common.interpreter import python_command
from tiercluster.errors import Unavailable
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.testing.processes import ClusterError

from .contents import verify
from .releases import HERE, node_on, version_of
from .results import SECRET, python_for, verify_results

ARCHIVES = sorted(path.name for path in HERE.glob("node-*.tar.gz"))
LOCAL_ARCHIVES = sorted(path.name for path in HERE.glob("local-*.tar.gz"))
RELEASES = sorted({path.name.split("-")[1] for path in HERE.glob("results-*.zip")})
REFUSAL = "written by a newer tiercluster (format 'map' is at version 99"
NEXT_PROTOCOL = "from tiercluster.common import codec; codec.PROTOCOL += 1\n"
KILLED_AT_RENAME = """\
import itertools, os, signal, sys
renames = itertools.count(1)
def kill_at_rename(event, arguments):
    if event == "os.rename" and next(renames) == {renames}:
        os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(kill_at_rename)
"""


def unpack(name: str, place: Path) -> Path:
    directory = LocalDirectory(place)
    directory.prepare()
    data = directory.path / "store" if name in LOCAL_ARCHIVES else place / "node"
    with tarfile.open(HERE / name) as archive:
        archive.extractall(data)
    return data


def contents_of(directory: Path) -> dict[Path, object]:
    paths = directory.rglob("*")
    return {p: (p.stat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in paths}


def run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    command, env = python_command(*arguments), environment()
    return subprocess.run(
        command, env=env, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )


@pytest.fixture
def newer(tmp_path: Path) -> Path:
    """The data of a later release, which looks damaged to this one."""
    data = unpack(ARCHIVES[0], tmp_path)
    (data / FORMATS_FILE).write_text(json.dumps({**FORMATS, "map": 99}))
    for name in ("cluster", "raft/member", "cold/clean"):
        (data / name).write_text("in a new format")
    return data


@pytest.mark.parametrize("archive", ARCHIVES)
@pytest.mark.parametrize("has_crashed", [False, True], ids=["stopped", "crashed"])
@pytest.mark.slow_after_first
def test_the_directory_of_a_release_still_has_its_values(
    archive: str, has_crashed: bool, tmp_path: Path
) -> None:
    data = unpack(archive, tmp_path)
    if has_crashed:
        (data / "cold/clean").unlink()
    with node_on(data) as address, tiercluster.Client(address, timeout=WAIT_TIMEOUT_S) as cache:
        verify(cache, version_of(archive))


@pytest.mark.parametrize("archive", LOCAL_ARCHIVES)
def test_the_local_cache_of_a_release_still_has_its_values(archive: str, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    with tiercluster.local(tmp_path) as cache:
        verify(cache, version_of(archive))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("archive", LOCAL_ARCHIVES)
def test_functions_still_hit_in_the_local_cache_of_a_release(archive: str, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    verify_results(tmp_path, version_of(archive))


@pytest.mark.slow
@pytest.mark.parametrize("archive", ARCHIVES)
def test_functions_still_hit_in_the_directory_of_a_release(archive: str, tmp_path: Path) -> None:
    with node_on(unpack(archive, tmp_path)) as address:
        verify_results(address, version_of(archive))


@pytest.mark.slow
@pytest.mark.parametrize("archive", ARCHIVES)
def test_a_node_that_is_killed_again_and_again_during_an_upgrade_keeps_its_values(
    archive: str, tmp_path: Path
) -> None:
    data = unpack(archive, tmp_path)
    for renames in range(1, 5):
        prelude = KILLED_AT_RENAME.format(renames=renames)
        with suppress(ClusterError, AssertionError), node_on(data, prelude):
            pass
    with node_on(data) as address, tiercluster.Client(address, timeout=WAIT_TIMEOUT_S) as cache:
        verify(cache, version_of(archive))


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_functions_still_hit_in_the_export_of_a_release(release: str, tmp_path: Path) -> None:
    with tiercluster.local(tmp_path, hmac_key=SECRET) as cache:
        tiercluster.import_archive(cache, HERE / f"results-{release}-{python_for(release)}.zip")
    verify_results(tmp_path, release)


@pytest.mark.slow
def test_a_new_protocol_version_keeps_the_values(tmp_path: Path) -> None:
    script = f"""{NEXT_PROTOCOL}
import runpy, sys, tiercluster
with tiercluster.Client(sys.argv[1], timeout={WAIT_TIMEOUT_S}) as cache:
    runpy.run_path({str(HERE / "contents.py")!r})["verify"](cache)
"""
    with node_on(unpack(ARCHIVES[0], tmp_path), NEXT_PROTOCOL) as address:
        python_output("-c", script, address)


def test_local_refuses_a_newer_directory_and_changes_nothing(tmp_path: Path) -> None:
    data = unpack(LOCAL_ARCHIVES[0], tmp_path)
    (data / FORMATS_FILE).write_text(json.dumps({"embedded": 99}))
    (data / "cache.db").write_text("in a new format")
    before = contents_of(data)
    with pytest.raises(
        Unavailable, match=r"newer tiercluster \(format 'embedded' is at version 99"
    ):
        tiercluster.local(tmp_path).get("k")
    assert contents_of(data) == before


@pytest.mark.slow_after_first
@pytest.mark.parametrize("flags", [(), ("--shards=2",)])
def test_start_refuses_a_newer_directory_and_changes_nothing(
    newer: Path, flags: tuple[str, ...]
) -> None:
    before = contents_of(newer)
    done = run_python("-m", "tiercluster", "start", f"--data={newer}", *flags)
    assert done.returncode == 1
    assert REFUSAL in " ".join(done.stderr.split())
    assert contents_of(newer) == before
