"""The check that only the module of a class changes its fields."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests import ROOT
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.engine import ShardEngine

from .ownership import SLOT_STATE

OWNER = """
class Completeness:
    def __init__(self) -> None:
        self.count = 0
        self.incomplete: set[int] = set()
        self.partly_stored: dict[int, int] = {}
        self.slots_with_known_rows: list[int] = []

def reset(completeness: Completeness) -> None:
    completeness.count = 0
    completeness.incomplete.clear()
"""
USER = """
from tiercluster.node.store.owner import Completeness

class Other:
    count = 0

def use(completeness: Completeness, other: Other) -> None:
    other.count = completeness.count + len(completeness.incomplete - {1})
    other.count = completeness.partly_stored[1]
    completeness.count = 1  # refused
    completeness.count += 1  # refused
    _, completeness.count = 1, 2  # refused
    completeness.incomplete |= {1}  # refused
    completeness.incomplete.add(1)  # refused
    completeness.slots_with_known_rows[0] = completeness.slots_with_known_rows[1]  # refused
    alias = completeness.partly_stored
    alias[1] = 1  # refused
"""


@pytest.mark.slow
def test_only_changes_from_another_module_fail_the_check(tmp_path: Path) -> None:
    folder = tmp_path / "tiercluster" / "node" / "store"
    folder.mkdir(parents=True)
    (folder / "owner.py").write_text(OWNER)
    (folder / "user.py").write_text(USER)
    (plugin,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["plugins"]
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nplugins = {ROOT / plugin}\n")
    # -E keeps out the imitation of macOS, under which mypy would still make the calls of Linux.
    command = [sys.executable, "-E", "-m", "mypy", "--explicit-package-bases", "tiercluster"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    lines = enumerate(USER.splitlines(), 1)
    refused = {("user", str(number)) for number, line in lines if line.endswith("# refused")}
    assert set(re.findall(r"(\w+)\.py:(\d+): error", output)) == refused, output


def test_the_read_only_fields_exist() -> None:
    """Otherwise a field would escape the check by being renamed."""
    engine = ShardEngine(NodeSettings(), "boot")
    store = engine.store
    parts = store.completeness, store.ledger_index, store.missing
    owners = {
        type(owner).__name__: owner
        for owner in (store, *parts, engine.replica_state, engine.guest_slots)
    }
    for class_name, fields in SLOT_STATE.items():
        assert vars(owners[class_name]).keys() >= set(fields)
