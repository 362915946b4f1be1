"""A file's status stands for its contents only where it shows every change."""

from __future__ import annotations

import mmap
import os
import time
from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.common.file_stamps import TICK_NS
from tiercluster.common.recent import Recent
from tiercluster.memoize.inputs import file_changes, file_hashes, file_rules, files, watching
from tiercluster.platforms import machines

from .data_files import defined, home  # noqa: F401 - a fixture

SUM = "return polars.read_csv(os.path.abspath('tables'))['a'].sum()"
TABLE = Path("tables/a.csv")


def let_clock_tick() -> None:
    time.sleep(2 * TICK_NS / 1e9)


@pytest.fixture(autouse=True)
def _table(home: Path) -> None:  # noqa: F811
    TABLE.parent.mkdir()
    TABLE.write_text("a\n1\n")
    let_clock_tick()


def test_a_large_group_is_a_miss_after_an_edit_that_keeps_size_and_time(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_rules, "MAX_HASHED_BYTES", 1)
    app = defined(project, SUM)
    assert (app.f(), app.f(), app.RUNS) == (1, 1, [1])

    status = TABLE.stat()
    TABLE.write_text("a\n2\n")
    os.utime(TABLE, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert app.f() == 2


@pytest.mark.linux
def test_a_large_group_is_a_miss_after_a_second_write_through_a_memory_map(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_rules, "MAX_HASHED_BYTES", 1)
    app = defined(project, SUM)
    with TABLE.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[2:3] = b"2"
        let_clock_tick()
        assert (app.f(), app.f(), app.RUNS) == (2, 2, [1])
        mapped[2:3] = b"3"
        assert app.f() == 3


@pytest.mark.linux
def test_no_hash_is_remembered_on_fat(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "file_system_type", lambda path: "exfat")
    monkeypatch.setattr(file_hashes, "_devices_that_hide_writes", Recent(1), raising=False)
    statuses = {str(TABLE): TABLE.stat()}  # FAT would show the same status after the edit

    first_hashes = file_hashes.hash_files(statuses)
    TABLE.write_text("a\n2\n")
    assert file_hashes.hash_files(statuses) != first_hashes


def shift_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Make the system clock differ from the one that gives files their times."""
    for module in (files, file_changes, watching):
        monkeypatch.setattr(module, "unix_time", lambda: time.time() + seconds, raising=False)
    monkeypatch.setattr(time, "time_ns", lambda: int((time.time() + seconds) * 1e9))


@pytest.mark.parametrize(("shift_at_start_s", "shift_at_end_s"), [(-60, -60), (60, 0), (0, -60)])
def test_an_edit_during_the_run_is_noticed_although_the_clock_is_wrong(
    project: Project, monkeypatch: pytest.MonkeyPatch, shift_at_start_s: int, shift_at_end_s: int
) -> None:
    body = "return duckdb.read_csv(n).fetchall()[0][0], meanwhile()"
    app = defined(project, body, "untracked=['meanwhile']", above="import duckdb")
    name = str(TABLE.absolute())

    # Python sees nothing of a write to a file that is already open, as of one by another program.
    with TABLE.open("r+b", buffering=0) as editor:

        def edit() -> None:
            let_clock_tick()
            editor.write(b"a\n2\n")
            let_clock_tick()
            shift_clock(monkeypatch, shift_at_end_s)

        app.meanwhile = edit
        shift_clock(monkeypatch, shift_at_start_s)
        assert app.f(name) == (1, None)

    app.meanwhile = lambda: None
    assert app.f(name) == (2, None)
    assert app.f.explain(name).reason == "hit"
