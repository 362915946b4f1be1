"""Hashing a file changes nothing for the program, whatever that does with processes and locks."""

from __future__ import annotations

import fcntl
import mmap
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from blake3 import blake3

from tests.harness.local_caches import wait_until
from tests.harness.process import python_output
from tiercluster import Client
from tiercluster.common.file_stamps import is_settled, stamp_of
from tiercluster.common.recent import Recent
from tiercluster.memoize.inputs import file_hashes
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.inputs.files import hash_contents

TRY_LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (made := tmp_path / "shop.db").write_text("rows")
    return made


@pytest.fixture
def no_hasher(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(file_hashes, "_idle_hashers", idle := [])  # type: ignore[var-annotated]
    yield
    for hasher in idle:
        hasher.close()


def is_hashed_right(path: Path) -> bool:
    found = hash_contents(str(path), with_directories=False)
    return found == {str(path): blake3(path.read_bytes()).digest()[:16]}


@pytest.mark.parametrize("way", ["argument", "directory", "pattern", "hard link", "log"])
def test_the_locks_on_a_file_outlast_its_key(cache: Client, file: Path, way: str) -> None:
    other, ways = file.with_name("other"), {"argument": file, "directory": file.parent}
    if way in ("hard link", "log"):
        os.link(file, other if way == "hard link" else f"{other}-wal")
    function = cache.cached(depends_on=[f"{file.parent}/*.db"] if way == "pattern" else [])
    with file.open("a") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        function(lambda path: 0)(ways.get(way, other))
        command = [sys.executable, "-S", "-c", TRY_LOCK, str(file)]
        assert (
            b"BlockingIOError" in subprocess.run(command, capture_output=True, check=False).stderr
        )


@pytest.mark.linux
def test_a_name_means_what_it_does_in_the_program(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert is_hashed_right(file)
    monkeypatch.chdir(file.parent)
    file.write_text("more rows")
    assert is_hashed_right(Path(file.name))
    file.write_text("other rows")
    with file.open("rb", 0) as opened:
        assert is_hashed_right(Path(f"/dev/fd/{opened.fileno()}"))


@pytest.mark.slow
def test_threads_get_their_own_answers(tmp_path: Path) -> None:
    paths = [tmp_path / str(n) for n in range(100)]
    for path in paths:
        path.write_text(path.name)
    with ThreadPoolExecutor(2 * file_hashes.MAX_HASHERS) as pool:
        assert all(pool.map(is_hashed_right, paths))


@pytest.mark.usefixtures("no_hasher")
def test_a_frozen_program_without_python_runs_uncached(
    cache: Client, file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "base_exec_prefix", str(file.parent))
    drawn = cache.cached(lambda path: os.urandom(8))
    assert drawn(file) != drawn(file)
    assert "the helper process that hashes files could not be started, or failed" in caplog.text


def test_a_file_is_read_once_on_a_machine_for_each_stamp(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write through a mapped page that is dirty already keeps the stamp, and so shows whether
    the file was read again."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(home := file.parent / "cache"))
    monkeypatch.setattr(file_hashes, "_table_path", file_hashes._table_path.__wrapped__)  # noqa: SLF001
    monkeypatch.setattr("tiercluster.common.file_stamps.TICK_NS", -1)

    monkeypatch.setattr(file_hashes, "_idle_hashers", idle := list[Any]())

    def in_new_process() -> dict[str, bytes]:
        monkeypatch.setattr(file_hashes, "_digests", Recent(1))
        for hasher in idle:
            hasher.close()
        return hash_contents(str(file), with_directories=False)

    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapped:
        mapped[:1] = b"b"
        first, stamp = in_new_process(), stamp_of(file.stat())
        mapped[:1] = b"c"
        is_same = stamp_of(file.stat()) == stamp  # unless the page was written back meanwhile
        assert (in_new_process() == first) == is_same
        (table,) = home.iterdir()
        table.chmod(0o666)
        assert in_new_process() != first
        table.chmod(0o600)
    file.write_text("more rows")
    assert in_new_process() != first
    idle.pop().close()


@pytest.mark.usefixtures("no_hasher")
def test_a_second_run_needs_no_process_for_an_unchanged_file(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.common.file_stamps.TICK_NS", -1)
    assert is_hashed_right(file)
    monkeypatch.setattr(file_hashes, "_digests", Recent(1))
    monkeypatch.delattr(file_hashes, "_ask_any_hasher")
    assert is_hashed_right(file)


@pytest.mark.parametrize(
    "path", ["/dev/zero", pytest.param("/proc/self/environ", marks=pytest.mark.linux)]
)
def test_a_device_or_a_restricted_file_of_the_kernel_is_not_read(path: str) -> None:
    with pytest.raises(UncheckableInput, match="without consuming it"):
        hash_contents(path, with_directories=False)
    assert not hash_contents(os.devnull, with_directories=False)


PROGRAM = """
import os, signal, socket, sys, time
from blake3 import blake3
from tiercluster.memoize.inputs.files import hash_contents as contents

def check():
    with open(sys.argv[1], "wb") as file:
        file.write(data := os.urandom(8))
    assert [*contents(sys.argv[1], with_directories=False).values()] == [blake3(data).digest()[:16]]
"""
HABITS = {
    "waits for all its children": """
check()
try:
    print(os.waitpid(-1, os.WNOHANG))
except ChildProcessError:
    pass
""",
    "reads a pipe to its end": """
reading, writing = os.pipe()
os.set_inheritable(writing, True)
check()
os.close(writing)
os.set_blocking(reading, False)
assert os.read(reading, 1) == b""
""",
    "sets signals and timeouts": """
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
socket.setdefaulttimeout(1e-6)
check()
""",
    "closes all descriptors": """
check()
os.closerange(3, 100)
pairs = [socket.socketpair() for _ in range(5)]
check()
for one, other in pairs:
    one.send(b"1")
    assert other.recv(100) == b"1"
    one.close(), other.close()
""",
    "forks": """
check()
if not (pid := os.fork()):
    sys.argv[1] += "2"
for _ in range(200):
    check()
assert not pid or os.wait() == (pid, 0)
""",
    "outlives the process": """
from tiercluster.memoize.inputs import file_hashes
from tiercluster.platforms import posix_hasher
posix_hasher.MAX_SINGLE_USE_HELPERS = 0
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
check()
os.killpg(file_hashes._idle_hashers[0]._group, signal.SIGKILL)
time.sleep(0.1)
check()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("habit", HABITS)
def test_files_are_hashed_for_a_program_that(habit: str, file: Path) -> None:
    assert not python_output("-c", PROGRAM + HABITS[habit], file)


@pytest.mark.linux
@pytest.mark.parametrize("parent", [None, "/dev/shm"], ids=["disk", "tmpfs"])
def test_an_edit_through_a_memory_map_changes_the_hash(parent: str | None) -> None:
    with TemporaryDirectory(dir=parent) as folder:
        file = Path(folder, "table")
        file.write_bytes(bytes(100))
        with file.open("r+b") as opened:
            mapped = mmap.mmap(opened.fileno(), 0)

        with mapped:
            for _ in range(3):
                mapped[0] += 1
                wait_until(lambda: is_settled(file.stat()))
                assert is_hashed_right(file)
