"""Users with different home directories share results, unless their files or results differ."""

from __future__ import annotations

import os
import pickle
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle
import pytest

from tiercluster import Client, Explanation
from tiercluster.memoize.code.origins import portable_path
from tiercluster.memoize.code.projects import home_at
from tiercluster.platforms.paths import HOME_VARIABLE

from .folders import NAMED, write

SCRIPT = """
import os, subprocess
from pathlib import Path
DATA = {data}
@cache.cached({options})
def load({parameter}):
    return {body}
explanation = load.explain({argument})
result = load({argument})
"""


class Outcome(NamedTuple):
    explanation: Explanation
    result: Any
    function: Any

    @property
    def summary(self) -> tuple[bool, Any]:
        return bool(self.explanation), self.result


RunAs = Callable[..., Outcome]


def script(body: str, **parts: str) -> str:
    defaults = {"data": "None", "options": "", "parameter": "", "argument": ""}
    return SCRIPT.format(body=body, **(defaults | parts))


@pytest.fixture
def run_as(cache: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunAs:
    def run(user: str, text: str, files: dict[str, str], at: str = "report.py") -> Outcome:
        home = write(tmp_path / user, files | {at: text})
        monkeypatch.setenv(HOME_VARIABLE, str(home))
        monkeypatch.chdir((home / at).parent)
        variables = runpy.run_path(os.path.abspath(home / at), {"cache": cache}, "__main__")
        return Outcome(variables["explanation"], variables["result"], variables["load"])

    return run


@pytest.fixture(params=["report.py", "work/report.py", "code/shop/report.py"])
def run_anywhere(request: pytest.FixtureRequest, run_as: RunAs) -> RunAs:
    """Run a script in the home directory itself, in a folder there, or in a checkout there."""
    project = {"code/shop/pyproject.toml": NAMED["pyproject.toml"]}
    return lambda user, text, files: run_as(user, text, files | project, at=request.param)


IN_HOME = 'Path.home() / "FOLDER/a.txt"'
EXPANDED = 'os.path.expanduser("~/FOLDER/a.txt")'
READERS = {
    "Path.home": script(f"({IN_HOME}).read_text()"),
    "expanduser": script(f"Path({EXPANDED}).read_text()"),
    "environ": script(f'Path(os.environ["{HOME_VARIABLE}"], "FOLDER", "a.txt").read_text()'),
    "global Path": script("DATA.read_text()", data=IN_HOME),
    "global str": script("Path(DATA).read_text()", data=EXPANDED),
    "global folder": script('(DATA / "a.txt").read_text()', data='Path.home() / "FOLDER"'),
    "global home": script('(DATA / "FOLDER" / "a.txt").read_text()', data="Path.home()"),
    "global dict": script('Path(DATA["a"]).read_text()', data=f'{{"a": {EXPANDED}}}'),
    "default Path": script("path.read_text()", parameter=f"path={IN_HOME}"),
    "default str": script("Path(path).read_text()", parameter=f"path={EXPANDED}"),
    "argument": script("path.read_text()", parameter="path", argument=IN_HOME),
    "argument with ~": script(
        "Path(path).expanduser().read_text()", parameter="path", argument='"~/FOLDER/a.txt"'
    ),
    "depends_on": script(f"({IN_HOME}).read_text()", options='depends_on=["~/FOLDER/a.txt"]'),
    "glob": script('"".join(p.read_text() for p in (Path.home() / "FOLDER").glob("*.txt"))'),
    "another process": script(
        f'subprocess.check_output(["cat", {IN_HOME}], text=True)',
        options='untracked=["program:cat"]',
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("folder", ["data", ".shop"])
@pytest.mark.parametrize("reader", READERS)
def test_a_colleague_hits_unless_the_file_in_their_home_differs(
    reader: str, folder: str, run_anywhere: RunAs
) -> None:
    def read_as(user: str, contents: str) -> tuple[bool, str]:
        text = READERS[reader].replace("FOLDER", folder)
        return run_anywhere(user, text, {f"{folder}/a.txt": contents}).summary

    assert read_as("al", "1") == (False, "1")
    assert read_as("alice", "1") == (True, "1")
    assert read_as("eve", "2") == (False, "2")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("body", "data"),
    [
        ("Path.home().name.upper()", "None"),
        ("DATA.name.upper()", "Path.home()"),
        ('Path.home().name + "_" + (Path.home() / "a.txt").read_text()', "None"),
        ("[DATA, Path(DATA).read_text()]", 'os.path.expanduser("~/a.txt")'),
    ],
)
def test_a_result_that_is_made_from_the_home_path_is_not_shared(
    body: str, data: str, run_anywhere: RunAs
) -> None:
    users = ("ada", "bob", "ada")
    outcomes = [run_anywhere(user, script(body, data=data), {"a.txt": "1"}) for user in users]
    assert [bool(outcome.explanation) for outcome in outcomes] == [False, False, True]
    assert "home" in outcomes[1].explanation.detail.lower()


def test_each_user_gets_the_file_that_a_function_writes(
    run_anywhere: RunAs, tmp_path: Path
) -> None:
    for user in ("ada", "bob"):
        run_anywhere(user, script('(Path.home() / "out.txt").write_text("done")'), {})
        assert (tmp_path / user / "out.txt").read_text() == "done"


def test_scripts_with_one_name_and_different_code_keep_their_own_results(run_as: RunAs) -> None:
    bodies = {"ada": "1", "bob": "2"}
    for is_hit in (False, True):
        for user, body in bodies.items():
            assert run_as(user, script(body), {}).summary == (is_hit, int(body))


def test_a_path_in_the_checkout_that_was_built_from_the_home_is_checked_there(
    run_as: RunAs,
) -> None:
    text = script('(Path.home() / "shop/a.txt").read_text()')
    project = NAMED["pyproject.toml"]
    ada = {"shop/pyproject.toml": project, "shop/a.txt": "1"}
    bob = {"new/pyproject.toml": project, "new/a.txt": "1", "shop/a.txt": "2"}
    assert run_as("ada", text, ada, at="shop/report.py").result == "1"
    assert run_as("bob", text, bob, at="new/report.py").result == "2"


def test_a_path_that_is_spelled_out_does_not_hide_one_that_was_built(
    run_anywhere: RunAs, tmp_path: Path
) -> None:
    folder = (tmp_path / "ada/data").as_posix()
    text = script(
        f'Path("{folder}", "a.txt").read_text() + (Path.home() / "data/b.txt").read_text()'
    )
    assert run_anywhere("ada", text, {"data/a.txt": "1", "data/b.txt": "2"}).result == "12"
    assert run_anywhere("bob", text, {"data/a.txt": "1", "data/b.txt": "3"}).result == "13"


def test_a_home_may_be_a_symbolic_link(run_as: RunAs, tmp_path: Path) -> None:
    text = script("DATA.read_text()", data='(Path.home() / "a.txt").resolve()')
    (tmp_path / "disk").mkdir()
    (tmp_path / "ada").symlink_to(tmp_path / "disk")
    assert run_as("ada", text, {"a.txt": "1"}, at="../disk/report.py").summary == (False, "1")
    assert run_as("bob", text, {"a.txt": "1"}).summary == (True, "1")


def test_explain_says_that_a_colleague_keeps_the_script_elsewhere(run_as: RunAs) -> None:
    assert run_as("ada", script("1"), {}).explanation.detail == ""
    explanation = run_as("bob", script("1"), {}, at="work/report.py").explanation
    assert "another location than ~/work/report.py" in explanation.detail


def test_a_worker_with_another_home_derives_the_keys_of_the_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write(tmp_path / "ada", {"report.py": script("1").partition("explanation")[0]})
    monkeypatch.setenv(HOME_VARIABLE, str(path))
    with Client() as client:
        function = runpy.run_path(str(path / "report.py"), {"cache": client}, "__main__")["load"]
        key = function.key_for()
        pickled = cloudpickle.dumps(function)

    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path / "worker"))
    assert pickle.loads(pickled).key_for() == key


@pytest.mark.parametrize("home", ["/", "", "relative", "/home/al"])
def test_only_a_directory_that_contains_a_path_stands_for_the_home(
    home: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(HOME_VARIABLE, home)
    path = f"/home/alice/{len(home)}.py"
    assert portable_path(path, checkout="") == path
    assert home_at(path).name == path
