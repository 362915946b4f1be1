"""A working directory with data files, and cached functions that read them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import polars
import pytest

from tests.harness.program_parts import HEAD
from tests.harness.projects import Project

IMPORTS = """
import glob, json, os, random, sqlite3, subprocess, tempfile, numpy, polars
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
DATA, ALL, RUNS = Path('data'), Path('data/*.csv'), []
def in_helper(n): return polars.read_csv(f'data/a{n}.csv')
def in_thread(job):
    found = []
    (thread := threading.Thread(target=lambda: found.append(job()))).start()
    thread.join()
    return found
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (made := tmp_path / "home" / "data" / "parts").mkdir(parents=True)
    monkeypatch.chdir(made.parents[1])
    monkeypatch.setenv("HOME", os.getcwd())
    write(1)
    return made.parents[1]


def write(number: int) -> None:
    for name in ("a1.csv", "a1.txt"):
        Path("data", name).write_text(f"a\n{number}")
    # After a slow test has mounted a file system, the threads of Polars keep their own directory.
    polars.DataFrame({"a": [number]}).write_parquet(os.path.abspath("data/parts/0.parquet"))


def defined(project: Project, body: str, options: str = "", above: str = "") -> Any:
    source = f"@cache.cached({options})\ndef f(n=1):\n RUNS.append(n)\n {body}"
    return project.load(f"{HEAD}{IMPORTS}{above}\n{source}")
