"""An upgrade keeps the data, and a downgrade does not harm it."""

from __future__ import annotations

import json
import subprocess
import tarfile
from pathlib import Path

import pytest

import tiercluster
from tests.harness.process import WAIT_TIMEOUT_S, environment, python_output
from tiercluster.client.local.node import BOOT
from tiercluster.cluster.local_directory import LocalDirectory
from tiercluster.common.formats import FORMATS, FORMATS_FILE
from tiercluster.common.interpreter import python_command
from tiercluster.errors import Unavailable

from .contents import verify

HERE = Path(__file__).parent
ARCHIVES = sorted(path.name for path in HERE.glob("*.tar.gz"))
REFUSAL = "written by a newer tiercluster (format 'map' is at version 99"
NEXT_PROTOCOL = "from tiercluster.common import codec; codec.PROTOCOL += 1\n"


def unpack(name: str, place: Path) -> Path:
    directory = LocalDirectory(place)
    directory.prepare()
    with tarfile.open(HERE / name) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        archive.extractall(directory.data)
    return directory.data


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
    with tiercluster.local(tmp_path, linger=0, timeout=WAIT_TIMEOUT_S) as cache:
        verify(cache)


def test_the_present_formats_have_an_archive(tmp_path: Path) -> None:
    found = [(unpack(name, tmp_path / name) / FORMATS_FILE).read_text() for name in ARCHIVES]
    assert FORMATS in map(json.loads, found), "run `./dev python -m tests.upgrade`"


@pytest.mark.slow
def test_a_new_protocol_version_keeps_the_values(tmp_path: Path) -> None:
    unpack(ARCHIVES[0], tmp_path)
    script = f"""{NEXT_PROTOCOL}
import runpy, tiercluster.client.local.node as node, tiercluster
node.BOOT = {NEXT_PROTOCOL + BOOT!r}
with tiercluster.local({str(tmp_path)!r}, linger=0, timeout={WAIT_TIMEOUT_S}) as cache:
    runpy.run_path({str(HERE / "contents.py")!r})["verify"](cache)
"""
    python_output("-c", script)


@pytest.mark.usefixtures("newer")
def test_local_refuses_a_newer_directory_and_changes_nothing(tmp_path: Path) -> None:
    before = contents_of(tmp_path)
    with pytest.raises(Unavailable) as refused:
        tiercluster.local(tmp_path, linger=0, on_error="raise")
    assert REFUSAL in str(refused.value)
    assert contents_of(tmp_path) == before


@pytest.mark.slow
def test_a_local_node_refuses_a_directory_that_was_upgraded_after_its_client_looked(
    newer: Path, tmp_path: Path
) -> None:
    before = contents_of(newer)
    run_python("-c", BOOT, str(tmp_path), "{}")
    assert contents_of(newer) == before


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
