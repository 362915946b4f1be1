"""Observes a shard's reads from its tiers, and checks each one when it is made.

An answer may come long after: a batch waits for its slowest key, and may answer with what it read
before the map changed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tiercluster.cluster.wire import Get
from tiercluster.node.effects import Origin
from tiercluster.node.entries.sight import Found
from tiercluster.node.tiers.entry import HOT

Judge = Callable[[int], None]  # receives the place (`node/tiers/entry.py`) that was read from


def watch_reads(core: Any, judge: Judge) -> None:
    """``judge`` is called with every read whose value may be used."""
    shard = core._engine
    _watch_finding(shard._store, judge)
    _watch_bulk(shard._read, judge)
    _watch_shortest_way(core._hot, judge)


def _watch_finding(store: Any, judge: Judge) -> None:
    original = store.find

    def find(*args: Any) -> Any:
        found = original(*args)
        if isinstance(found, Found):
            judge(found.place)
        return found

    store.find = find


def _watch_bulk(verbs: Any, judge: Judge) -> None:
    """A GET without meta takes values out of hot by itself, and counts them."""
    original = verbs.get

    def get(asked: Get, slots: Sequence[int], origin: Origin, now: float) -> Any:
        before = verbs.hits[HOT]
        answered = original(asked, slots, origin, now)
        if verbs.hits[HOT] > before:
            judge(HOT)
        return answered

    verbs.get = get


def _watch_shortest_way(hot: Any, judge: Judge) -> None:
    """A hit in `HotReads` is answered at once."""
    original = hot._find

    def find(*args: Any) -> Any:
        found = original(*args)
        if found is not None:
            judge(HOT)
        return found

    hot._find = find
