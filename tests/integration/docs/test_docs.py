"""Runs the examples of the user pages, in order, on a real cluster.

`# ->` is what a line of Python gives; a `text` block is what the commands before it print, where
`...` stands for anything. After `events --follow`, it has the events to wait for.
`tests/harness/pages.py` says how a block is left to another test.
"""

from __future__ import annotations

import gc
import os
import re
import subprocess
import sys
import warnings
from collections.abc import Iterator
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tests import ROOT
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.pages import ROW, WITH_EXAMPLES, Block, asserting, blocks_of, section_of
from tests.harness.process import environment

ACTIVATE = ". venv/bin/activate"  # left out: the program is on the path already
FOLLOW = "tiercluster events --follow"  # left out: it never ends
EVENT = re.compile(r" +\d+  [\d:.]+  (\S+)  (\w+) -> (\w+)  by (\w+)\n +(.+) \.\.\.\n")
PAGES = [
    str(page.relative_to(ROOT))
    for page in WITH_EXAMPLES
    if any(block.is_run for block in blocks_of(page))
]
HARMLESS = [
    "docs/reference/client.md",
    "docs/functions/recomputing.md",
    "docs/reference/cached-functions.md",
]
README = "README.md"
MIGRATION = "docs/start/comparison.md"

_opened: list[tiercluster.Client] = []


@pytest.fixture(autouse=True)
def _leave_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """No file and no open client."""
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    yield
    while _opened:
        _opened.pop().close()


def run(page: str, cluster: ClusterUnderTest) -> dict[str, Any]:
    """Returns the names that the examples in Python have defined."""
    known: dict[str, Any] = {"__name__": "page"}
    said = None
    for block in blocks_of(ROOT / page):
        if block.opens_section or block.note:
            said = None
        if block.is_run and block.language == "python":
            _python(block, known, cluster)
        elif block.is_run:
            said = _shell(block.code.replace(FOLLOW, ""), cluster)
        elif said is not None and EVENT.match(block.code):
            _wait_for_events(block, cluster)
        elif block.language == "text" and said is not None:
            is_said = OutputChecker().check_output(
                block.code, said, ELLIPSIS | NORMALIZE_WHITESPACE
            )
            assert is_said, f"{block} promises\n{block.code}\nand this was printed:\n{said}"
    return known


def _wait_for_events(block: Block, cluster: ClusterUnderTest) -> None:
    """Wait for the block's changes and reasons, in order. Versions and times differ in each run."""
    assert not EVENT.sub("", block.code), f"{block} has more than events"
    promised = "...".join(["", *map(" ".join, EVENT.findall(block.code)), ""])

    def are_committed() -> bool:
        events = cluster.cli("events", "--json").lines
        said = "\n".join("{ref} {from} {to} {by} {reason}".format_map(event) for event in events)
        return OutputChecker().check_output(promised, said, ELLIPSIS)

    wait_until(are_committed, f"the events of {block} are committed")


def _python(block: Block, known: dict[str, Any], cluster: ClusterUnderTest) -> None:
    code = re.sub(
        r"(?:127\.0\.0\.1|10\.0\.0\.\d):770([123])",
        lambda found: cluster.address(f"n{found[1]}"),
        asserting(block.code),
    )
    before = "\n" * block.line  # so that errors name the page's line
    try:
        exec(compile(before + code, block.page, "exec"), known)  # noqa: S102
    finally:
        _opened.extend(value for value in known.values() if isinstance(value, tiercluster.Client))


def _shell(commands: str, cluster: ClusterUnderTest) -> str:
    commands = commands.replace(ACTIVATE, "").replace("12345", str(cluster.processes["n2"].pid))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = environment(TIERCLUSTER_CLUSTER=cluster.addresses, PATH=path)
    done = subprocess.run(
        ["bash", "-ec", commands], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.mark.slow
def test_the_commands_of_the_readme_work(cluster: ClusterUnderTest) -> None:
    run(README, cluster)


@pytest.mark.parametrize("page", HARMLESS)
def test_the_examples_of_a_page_are_true(page: str, cluster: ClusterUnderTest) -> None:
    run(page, cluster)


@pytest.mark.slow
@pytest.mark.parametrize("page", sorted({*PAGES} - {*HARMLESS, README, MIGRATION}))
def test_the_examples_of_any_other_page_are_true_on_a_new_cluster(
    page: str, tmp_path: Path
) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        cluster.wait_until_stable()
        # Like any script, an example leaves its connections open. They must not fail a later test.
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "unclosed database", ResourceWarning)
            run(page, cluster).clear()
            gc.collect()


def test_each_call_of_the_migration_page_returns_what_the_page_says(
    cluster: ClusterUnderTest,
) -> None:
    text = section_of(ROOT / MIGRATION, "Coming from Redis and memcached")
    known = run(MIGRATION, cluster)
    rows = list(ROW.finditer(text))
    assert len(rows) == len(re.findall(r"^\| `", text, re.MULTILINE)), "a row that is not run"
    for row in rows:
        given, expected = (eval(code, known) for code in row.groups())  # noqa: S307
        assert given == expected, row[0]
