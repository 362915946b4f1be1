"""Unpickling a script's class gives its methods copies of their globals, even in the driver."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

from tiercluster.memoize.reach.reach import Reach, reach_of
from tiercluster.memoize.reach.tracking import Tracking

SCRIPT = """
FACTOR = 2
UP, DOWN = (lambda x, step=step: x + step for step in (1, -1))

def scaled(x, offset=0):
    return x * FACTOR + offset

class Point:
    def size(self):
        return scaled(FACTOR)

def work():
    return UP(DOWN(scaled(Point().size())))
"""


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    exec(SCRIPT, vars(module))  # noqa: S102
    return module


def reach(script: Any) -> Reach:
    return reach_of(script.work, Tracking(), "")


def test_equal_copies_change_no_key_and_no_running_call(script: Any) -> None:
    before = reach(script)
    cloudpickle.loads(cloudpickle.dumps(script.Point))
    assert script.Point.size.__globals__ is not vars(script)
    assert (reach(script).digest, before.accept_harmless_changes()) == (before.digest, ([], []))


def test_copies_that_differ_count_each_in_its_place(script: Any) -> None:
    cloudpickle.loads(cloudpickle.dumps(script.Point))
    digests = set()
    for ours, copied in ((2, 2), (2, 3), (3, 2), (3, 3)):
        script.FACTOR, script.Point.size.__globals__["FACTOR"] = ours, copied
        for _ in range(2):
            script.UP, script.DOWN = script.DOWN, script.UP
            digests.add(reach(script).digest)
    assert len(digests) == 8


def test_copies_count_separately_beyond_the_limit(
    script: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.memoize.reach.reach.MAX_MERGING_WALKS", 1)
    before = reach(script).digest
    cloudpickle.loads(cloudpickle.dumps(script.Point))
    assert reach(script).digest != before


def test_a_default_that_only_one_copy_has_counts(script: Any) -> None:
    cloudpickle.loads(cloudpickle.dumps(script.Point))
    before = reach(script).digest
    script.scaled.__defaults__ = None
    assert reach(script).digest != before
