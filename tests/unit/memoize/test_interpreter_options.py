"""Cached functions work under the options that change how Python runs all code."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.harness.process import python_output

# It reports the modules that were imported while one of the hooks was running.
JOB = """
import glob, os, sqlite3, subprocess, sys, traceback
from pathlib import Path

import tiercluster

folder = Path(sys.argv[1])
cache = tiercluster.local(folder / "cache")
imported_by_hooks = []

def audit(event, arguments):
    frame = sys._getframe(1) if event == "import" else None
    while frame:
        code = frame.f_code
        if code.co_filename.endswith("inputs/events.py") and code.co_name != "<module>":
            imported_by_hooks.append(arguments[0])
        frame = frame.f_back

sys.addaudithook(audit)

@cache.cached
def greeting():
    print("ran")
    os.environ.get("LANGUAGE")
    glob.glob(f"{folder}/*.txt")
    sqlite3.connect("file::memory:", uri=True).close()
    text = (folder / "greeting.txt").read_text()
    return text, Words({"auth": 1}, {b"auth": 2})

class Words:
    def __init__(self, *parts):
        self.parts = parts

    def __reduce__(self):
        return Words, self.parts

print(greeting()[0], greeting()[0], imported_by_hooks)
"""

OPTIONS = ["-bb"]
if sys.version_info >= (3, 15):
    OPTIONS.append("-Xlazy_imports=all")


@pytest.mark.parametrize("option", OPTIONS)
def test_a_function_is_cached_and_no_hook_starts_an_import(tmp_path: Path, option: str) -> None:
    (tmp_path / "greeting.txt").write_text("hello")
    (tmp_path / "job.py").write_text(JOB)

    output = python_output(option, tmp_path / "job.py", tmp_path)

    assert output.splitlines() == ["ran", "hello hello []"]
