"""A program with cached functions, and the checker of the results that it gets.

It runs the client's own procedures, with the default options. Results are persistent because they
take a second to compute, or are large. No two results are alike, so each hit names its run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.harness.options import cluster_options
from tests.simulation.checkers.misses import LOST
from tests.simulation.checkers.promises import UNKNOWN_S, Violation
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import WALL
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tiercluster.cluster.cluster_store import PERSIST_FROM_S
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls import (
    cached_calls,
    call_loader,
    explanations,
    flights,
    inheritance,
    result_writer,
    results,
    single_flight,
    stalls,
)
from tiercluster.memoize.calls import get_or_set as get_or_set_module
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.memoize.catalog import catalog, hits
from tiercluster.operations.operations import StoreOp
from tiercluster.operations.steps import Compute, Pause, Procedure, intercepted
from tiercluster.procedures import circuit_breaker, locks, scans, unconfirmed, unstored, witnesses
from tiercluster.procedures.api import Api
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.keys import Space

if TYPE_CHECKING:
    from .world import ClusterWorld

STALE = "stale read"
SIZES = (400, 4500, 20)  # of the results, by argument; the last is new in the outage
COST_S = PERSIST_FROM_S + 0.01
CALL_EVERY_S = 0.2
CHANGES = 0.3  # of the calls, while there are any
USUAL = {"ttl": None, "cache_none": True, "unless": None, "stale_s": 0.0, "tags": (), "lock": None}
FUNCTIONS: dict[str, dict[str, Any]] = {
    "plain": {"key": "plain:{number}"},
    "tagged": {"key": "tagged:{number}", "tags": ["tagged"]},
    "locked": {"key": "locked:{number}", "lock": 2.0},
}
LOADED = "loaded"  # in place of a function: the keys of `get_or_set`


@contextmanager
def in_virtual_time(loop: Loop) -> Iterator[None]:
    """Give the code of cached functions the world's clocks and random numbers."""
    wall = SimpleNamespace(time=lambda: WALL + loop.now)
    with ExitStack() as stack:
        for module in (
            circuit_breaker,
            locks,
            unconfirmed,
            cached_calls,
            call_loader,
            flights,
            inheritance,
            result_writer,
            results,
            get_or_set_module,
            unstored,
            witnesses,
            stalls,
            single_flight,
            catalog,
            hits,
        ):
            stack.enter_context(patch.object(module, "monotonic", lambda: loop.now))
        for module in explanations, catalog:
            stack.enter_context(patch.object(module, "time", wall))
        stack.enter_context(patch.object(locks, "chance", loop.random))
        stack.enter_context(patch.object(Stopwatch, "busy_s", lambda _, elapsed_s: elapsed_s))
        yield


@dataclass(slots=True)
class _Span:
    """The time in which a call may have taken effect, and whether it surely has."""

    began: float
    latest: float = inf
    is_done: bool = False


@dataclass(slots=True)
class _Item:
    """One function with one argument.

    Attributes:
        values: For each result, the time after which a change outdates it.
        changes: The calls that end all earlier results.
        stores: The writes of its key, but for those that were declined.
    """

    function: str
    number: int
    values: dict[bytes, float] = field(default_factory=dict)
    changes: list[_Span] = field(default_factory=list)
    stores: list[_Span] = field(default_factory=list)

    @property
    def key(self) -> str:
        return f"{self.function}:{self.number}"

    @property
    def current(self) -> _Span | None:
        """The write of a persistent result that nothing can have replaced or ended."""
        last = max(self.stores, key=lambda store: store.latest, default=None)
        if last is None or not last.is_done:
            return None
        return None if any(change.latest >= last.began for change in self.changes) else last


class Callers:
    """Computes most results at once, and makes random calls from `begin` until `stop`.

    Attributes:
        may_change: Whether some of the calls overwrite or invalidate results.
    """

    def __init__(self, world: ClusterWorld) -> None:
        self._loop = world.loop
        self._plan = world.plan
        self._client = world.clients[0]
        self._node = world.nodes[0]
        self._excuses = world.checkers.excuses
        self._random = Random(f"callers {world.plan.seed}")
        self._scripts = Scripts(world.network)
        options = cluster_options("", None, "cbor", CALL_S, "compute")
        self._api = Api(options, Space(b"program"), Traced(self._loop))
        self._functions = {
            name: CachedCalls(self._api, _function, Caching(**USUAL | own))
            for name, own in FUNCTIONS.items()
        }
        numbers = range(len(SIZES))
        self._items = [_Item(name, number) for name in (*FUNCTIONS, LOADED) for number in numbers]
        self._is_on = self._is_over = self.may_change = False
        self._call_all([item for item in self._items if item.number in numbers[:-1]])

    def begin(self) -> None:
        self._is_on = True
        self._next()

    def stop(self) -> None:
        self._is_on = False

    def finish(self) -> None:
        self._scripts.wait()
        self._is_over = True
        self._call_all(self._items)

    def _call_all(self, items: list[_Item]) -> None:
        for at, item in enumerate(items):
            self._loop.after(0.01 * at, self._scripts.start, self._client, self._call(item))
        self._loop.run(self._loop.now + 0.01 * len(items))
        self._scripts.wait()

    def _next(self) -> None:
        if not self._is_on:
            return
        is_change = self.may_change and self._random.random() < CHANGES
        call = self._change if is_change else self._call
        if self._node.is_serving:
            self._scripts.start(self._client, call(self._random.choice(self._items)))
        self._loop.after(self._random.expovariate(1 / CALL_EVERY_S), self._next)

    # --- calls ------------------------------------------------------------------------------------

    def _call(self, item: _Item) -> Procedure[None]:
        """Ask for a result. No fault may make this raise."""
        began = self._loop.now
        if item.function == LOADED:
            load = partial(_function, item.number)
            call = get_or_set(self._api, item.key, load, ttl=None, lock=None)
        else:
            call = self._functions[item.function].call((item.number,), {})
        value = yield from self._watched(item, call)
        self._loop.note("-", f"{item.key} returns {value[:4]!r}")
        for change in item.changes:
            if change.is_done and item.values[value] < change.began <= change.latest < began:
                raise Violation(STALE, f"{item.key} is {value[:4]!r} at {began:.4f}: {change}")

    def _change(self, item: _Item) -> Procedure[None]:
        is_wide = self._random.random() < 0.25
        ways = self._ways_to_clear(item.function) if is_wide else self._ways_to_change(item)
        name = self._random.choice([*ways])
        change = _Span(self._loop.now)
        for other in self._items:
            if other is item or (is_wide and other.function == item.function):
                other.changes.append(change)
        with suppress(TierclusterError):
            yield from self._watched(item, ways[name]())
            change.is_done = True
        change.latest = self._loop.now + (0.0 if change.is_done else CALL_S + UNKNOWN_S)
        self._loop.note("-", f"{name} {item.key}: {change}")

    def _ways_to_change(self, item: _Item) -> dict[str, Any]:
        if function := self._functions.get(item.function):
            names = "refresh", "invalidate"
            return {name: partial(getattr(function, name), (item.number,), {}) for name in names}
        return {"delete": partial(self._api.delete, item.key, None), "set": lambda: self._set(item)}

    def _ways_to_clear(self, name: str) -> dict[str, Any]:
        ways: dict[str, Any] = {
            "delete_prefix": partial(scans.delete_prefix, self._api, name),
            "delete_pattern": partial(scans.delete_pattern, self._api, f"*{name[1:]}:?"),
        }
        if name in FUNCTIONS:
            ways["clear"] = self._functions[name].clear
        if name == "tagged":
            ways["invalidate_tag"] = partial(self._api.tags.invalidate, name)
        return ways

    def _set(self, item: _Item) -> Procedure[bool]:
        value = yield Compute(partial(_function, item.number))
        return (yield from self._api.set(item.key, value, None, cost=COST_S))

    # --- their steps ------------------------------------------------------------------------------

    def _watched(self, item: _Item, call: Procedure[Any]) -> Procedure[Any]:
        """Run a call, in which the function takes virtual time, and note what it stores."""
        began = self._loop.now
        computed = []

        def compute(step: Compute) -> Procedure[Any]:
            if type(step) is not Compute:
                return (yield step)
            self._judge_miss(item, began)
            size, cost_s = (0, 0.0) if self._is_over else (SIZES[item.number], COST_S)
            value = b"%03d;" % len(item.values) + self._random.randbytes(size)
            # Without a claim, a value may follow any change that comes before its write.
            item.values[value] = inf if item.function == LOADED else self._loop.now
            computed.append(value)
            yield Pause(cost_s)
            return value

        call = intercepted(call, StoreOp, partial(self._store, item, began))
        try:
            return (yield from intercepted(call, Compute, compute))
        finally:
            for value in computed:
                item.values[value] = min(item.values[value], self._loop.now + UNKNOWN_S)

    def _store(self, item: _Item, began: float, write: StoreOp) -> Procedure[None]:
        if self._api.space.encode_key(item.key) not in write.keys:
            yield write
            return
        store = _Span(began)
        item.stores.append(store)
        try:
            yield write
        finally:
            store.latest = self._loop.now + UNKNOWN_S
        store.is_done = bool(write.flags[0] & PERSISTENT)
        if write.versions[0] <= 0:
            item.stores.remove(store)

    def _judge_miss(self, item: _Item, began: float) -> None:
        store = item.current
        if store is None or store.latest > began or not self._plan.is_spacious:
            return
        excuses = self._excuses
        excuses.look()
        if not (excuses.may_lose_any(store.began, store.latest) or excuses.may_miss_any(began)):
            raise Violation(LOST, f"{item.key} is computed again at {began:.4f}, after {store}")


def _function(number: int) -> bytes:
    raise AssertionError("`Callers` answers in place of this function")
