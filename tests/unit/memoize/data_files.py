"""A working directory with data files, and cached functions that read them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import polars
import pytest

from tests.harness.projects import Project, fill

PROGRAM = """
    import argparse, collections, contextlib, dataclasses, functools, glob, json, os, pathlib
    import random, sqlite3, subprocess, tempfile, threading, time, types, numpy, polars
    from concurrent.futures import ThreadPoolExecutor
    from pathlib import Path
    from caches import RUNS, cache

    DATA, ALL = Path("data"), Path("data/*.csv")

    def in_helper(n):
        return polars.read_csv(f"data/a{n}.csv")

    def in_thread(job):
        found = []
        thread = threading.Thread(target=lambda: found.append(job()))
        thread.start()
        thread.join()
        return found

    $above

    @cache.cached($options)
    def f(n=1):
        RUNS.append(n)
        $body
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "home"
    (directory / "data" / "parts").mkdir(parents=True)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("HOME", os.getcwd())
    write(1)
    return directory


def write(number: int) -> None:
    for name in ("a1.csv", "a1.txt"):
        Path("data", name).write_text(f"a\n{number}")
    # After a slow test has mounted a file system, the threads of Polars keep their own directory.
    polars.DataFrame({"a": [number]}).write_parquet(os.path.abspath("data/parts/0.parquet"))


def defined(project: Project, body: str, options: str = "", above: str | list[str] = "") -> Any:
    """Load `PROGRAM`. ``above`` is a block of definitions, or several."""
    blocks = [above] if isinstance(above, str) else above
    return project.load(PROGRAM, above="\n".join(map(fill, blocks)), options=options, body=body)
