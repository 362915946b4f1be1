"""The hash of the statements behind a global."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tiercluster.memoize.code.assignments import Assignments


def test_a_statement_behind_many_globals_is_read_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"RATE_{number}" for number in range(20)]
    file = tmp_path / "rates.py"
    file.write_text("BASE = 1\n" + "".join(f"{name} = BASE\n" for name in names))
    namespace = {"__name__": "rates", "__file__": str(file)}

    dumped = []
    dump = ast.dump
    monkeypatch.setattr(ast, "dump", lambda node: dumped.append(node) or dump(node))
    assignments = Assignments()
    hashes = {assignments.hash_origin(namespace, name) for name in names}

    assert len(hashes) == len(names)
    assert len(dumped) == len(names) + 1
