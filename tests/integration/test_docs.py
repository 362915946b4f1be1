"""Runs the examples of the user pages, in order, on a real cluster.

`# ->` is what a line of Python gives; a `text` block is what the commands before it print, where
`...` stands for anything.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import PATIENCE_S, environment

BLOCK = re.compile(r"^```(python|sh|text)\n(.*?)^```", re.DOTALL | re.MULTILINE)
ROW = re.compile(r"^\| .*? \| `(.+?)`(?: \(.*\))? \| `(.+)` \|$", re.MULTILINE)
# Steps that are already done: the program is installed and its cluster runs.
DONE = re.compile(
    r"^(python3 -m venv|\. venv/|pip install|tiercluster dev|\./dev) ?.*$", re.MULTILINE
)


def run(page: str, cluster: ClusterUnderTest) -> dict[str, Any]:
    """Returns the names that the examples in Python have defined."""
    text, known, said = (ROOT / page).read_text(), {"__name__": "page"}, ""
    for found in BLOCK.finditer(text):
        match found.groups():
            case ("python", code):
                before = text.count("\n", 0, found.start(2))  # so that errors name the page's line
                code = asserting(code).replace("127.0.0.1:7701", cluster.address("n1"))
                exec(compile("\n" * before + code, page, "exec"), known)  # noqa: S102
            case ("sh", commands):
                said = _shell(commands, cluster)
            case (_, expected):
                is_said = OutputChecker().check_output(
                    expected, said, ELLIPSIS | NORMALIZE_WHITESPACE
                )
                assert is_said, f"{page} promises\n{expected}\nand this was printed:\n{said}"
    return known


def asserting(code: str) -> str:
    """With time-outs long enough for a busy machine."""
    code = re.sub(r"^( *)(.+?)  # -> (.+)$", r"\1assert (\2) == (\3)", code, flags=re.MULTILINE)
    return code.replace("timeout=0.5", f"timeout={PATIENCE_S}")


def _shell(commands: str, cluster: ClusterUnderTest) -> str:
    commands = DONE.sub("", commands).replace("12345", str(cluster.processes["n2"].pid))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = environment(TIERCLUSTER_CLUSTER=cluster.addresses, PATH=path)
    done = subprocess.run(
        ["bash", "-ec", commands], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
    return done.stdout


def test_the_commands_of_the_readme_work(
    cluster: ClusterUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:  # its end stops the node
        monkeypatch.setenv("XDG_CACHE_HOME", home)
        known = run("README.md", cluster)
        assert known["report"](2026) == known["report"](2026) == "an expensive report for 2026"
        known["cache"].close()


def test_the_examples_of_the_client_page_are_true(cluster: ClusterUnderTest) -> None:
    known = run("docs/client.md", cluster)
    known["cache"].close()
    known["optional"].close()
    run("docs/caching-functions.md", cluster)["cache"].close()


def test_each_call_of_the_migration_page_returns_what_the_page_says(
    cluster: ClusterUnderTest,
) -> None:
    page = "docs/coming-from.md"
    text, known = (ROOT / page).read_text(), run(page, cluster)
    rows = list(ROW.finditer(text))
    assert len(rows) == len(re.findall(r"^\| `", text, re.MULTILINE)), "a row that is not run"
    for row in rows:
        given, expected = (eval(code, known) for code in row.groups())  # noqa: S307
        assert given == expected, row[0]
    known["cache"].close()


def test_the_tutorial_ends_as_it_says(cluster: ClusterUnderTest) -> None:
    """The last one here: it kills a node."""
    run("docs/tutorial.md", cluster)["cache"].close()
