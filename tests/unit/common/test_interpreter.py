"""What a Python child of tiercluster imports, however its parent was started."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import tiercluster
from tiercluster.common.interpreter import python_command, python_environment

PACKAGE = Path(tiercluster.__file__).parent
FIND = """
import importlib.util, sys
print(*(getattr(importlib.util.find_spec(name), 'origin', None) for name in sys.argv[1:]))
"""


def found_by_child(*names: str, **environ: str) -> list[str]:
    command, env = python_command("-S", "-c", FIND, *names), python_environment(environ)
    return subprocess.check_output(command, env=env, text=True).split()


@pytest.mark.parametrize("given", ["", ".", ":/nowhere"])
def test_a_child_searches_neither_the_current_directory_nor_that_of_the_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str
) -> None:
    for name in ("current", "script"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"in_{name}.py").touch()
        monkeypatch.syspath_prepend(tmp_path / name)
    monkeypatch.syspath_prepend("")
    monkeypatch.chdir(tmp_path / "current")
    monkeypatch.setattr(sys, "argv", ["../script/in_script.py"])
    assert found_by_child("in_current", "in_script", PYTHONPATH=given) == ["None", "None"]


def test_a_directory_that_the_program_has_added_supplies_modules_but_hides_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = "vendored", "random", "click"
    for name in names:
        (tmp_path / f"{name}.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert [Path(file).parent == tmp_path for file in found_by_child(*names)] == [
        True,
        False,
        False,
    ]


def test_a_child_imports_this_tiercluster_although_it_is_not_installed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(PACKAGE.parent)
    monkeypatch.setattr(sys, "path", ["", os.path.dirname(os.__file__)])
    assert found_by_child("tiercluster") == [tiercluster.__file__]


def test_no_other_module_starts_python_by_itself() -> None:
    # A quoted name starts nothing: cached functions wrap the methods of the user's own pools.
    starts = re.compile(r'sys\.executable|(import|from) multiprocessing|(?<!["`])ProcessPool')
    files = [file for file in PACKAGE.rglob("*.py") if starts.search(file.read_text())]
    assert files == [PACKAGE / "common/interpreter.py"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize(
    ("arguments", "given"),
    [(["app/main.py"], ""), (["-m", "app.main"], ""), (["-P", "app/main.py"], "app")],
)
def test_a_change_of_directory_does_not_reveal_where_the_program_started(
    tmp_path: Path, arguments: list[str], given: str, position: int
) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/main.py").write_text(
        f"import os, sys; os.chdir('/'); sys.path.insert({position}, '/vendored')\n"
        "from tiercluster.common.interpreter import python_environment\n"
        "print(python_environment(os.environ)['PYTHONPATH'])"
    )
    env = {"PYTHONPATH": os.pathsep.join(filter(None, [given, str(PACKAGE.parent)]))}
    command = [sys.executable, *arguments]
    paths = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    assert str(tmp_path) not in paths
    assert "/vendored" in paths


def test_a_repeated_entry_of_pythonpath_is_not_taken_for_the_start(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/main.py").write_text(
        f"import os, sys; os.chdir('/'); sys.path.insert(0, {str(PACKAGE.parent)!r})\n"
        "from tiercluster.common.interpreter import python_environment\n"
        "print(python_environment(os.environ)['PYTHONPATH'])"
    )
    env = {"PYTHONPATH": str(PACKAGE.parent)}
    command = [sys.executable, "-m", "app.main"]
    assert str(tmp_path) not in subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
