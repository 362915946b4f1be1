"""Functions whose checks and runs take the time that a test says."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.common import stopwatch
from tiercluster.common.recent import Recent
from tiercluster.memoize.calls import batches, bypassing, cached_calls, call_loader
from tiercluster.memoize.calls.payoff import STREAK_LENGTH
from tiercluster.memoize.keys import call, default_keys, trust
from tiercluster.platforms.waits import Delays

Patch = pytest.MonkeyPatch
JUDGED = 1 + STREAK_LENGTH
APP = """
from caches import cache
class Table: pass
SMALL = [1]
TABLE = Table()
def f(x, seconds=0.005):
    machine.run(seconds)
    return SMALL and TABLE and x
def of_argument(x, table):
    machine.run(0.005)
async def later(x):
    return f(x)
async def slowly(x):
    return f(x, 1.0)
def factory():
    return lambda x: f(x)
"""


class Machine:
    """Clocks that only checks and runs move. ``load``: how much longer everything takes."""

    def __init__(self, project: Project) -> None:
        self.now = 0.0
        self.cpu_s = 0.0
        self.waits = 0
        self.runs = 0
        self.load = 1
        self.check_s = 0.03
        self.is_waiting = False
        self.app = project.load(APP)
        self.app.machine = self
        self.options: Any = {
            "untracked": ["machine"],
            "hash_by": {self.app.Table: lambda _: self.compute(self.check_s)},
        }

    def compute(self, seconds: float) -> int:
        self.cpu_s += seconds
        self.now += seconds * self.load
        return 0

    def run(self, seconds: float) -> None:
        self.runs += 1
        if self.is_waiting:
            self.waits += 1
            self.now += seconds
        else:
            self.compute(seconds)

    def cached(self, **options: Any) -> Any:
        """Decorate the function anew, as another process would."""
        return self.app.cache.cached(**self.options, **options)(self.app.f)

    def runs_in(self, count: int, function: Any, *args: Any) -> int:
        before = self.runs
        for _ in range(count):
            function(*args)
        return self.runs - before


@pytest.fixture
def machine(project: Project, monkeypatch: Patch) -> Machine:
    made = Machine(project)
    # A clock that was a closure would count as the user's code, in any call during which it ran.
    for module in (default_keys, trust, stopwatch):
        monkeypatch.setattr(module, "cpu_time", partial(getattr, made, "cpu_s"))
    for module in (batches, cached_calls, call_loader, call, default_keys, bypassing):
        monkeypatch.setattr(module, "monotonic", partial(getattr, made, "now"))
    monkeypatch.setattr(stopwatch, "read_delays", lambda: Delays(0.0, {}, 0.0))
    monkeypatch.setattr(stopwatch, "wait_count", partial(getattr, made, "waits"))
    monkeypatch.setattr("tiercluster.memoize.caveats._logged", Recent(100))
    return made
