"""Drains, breaks and restores one tier after the other while a suite runs."""

from __future__ import annotations

import threading
from collections import Counter
from itertools import cycle

from tests.harness.cluster import ClusterUnderTest, wait_until

TIERS = ("hot", "warm", "cold")
FAULT = "eio"
OUT_S = 2.0  # a tier stays out of service this long


class Disturbance:
    """A ``with`` block during which the cluster has one sick or drained tier after the other.

    ``done`` counts what was done."""

    def __init__(self, cluster: ClusterUnderTest) -> None:
        self.done: Counter[str] = Counter()
        self._cluster = cluster
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._disturb)

    def __enter__(self) -> Disturbance:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _disturb(self) -> None:
        refs = cycle(f"{node}/{tier}" for tier in TIERS for node in self._cluster.ids)
        for ref, take_out in zip(refs, cycle((self._drain, self._break)), strict=False):
            if self._is_over.is_set():
                return
            take_out(ref)

    def _drain(self, ref: str) -> None:
        self._order("drained", "tier", "drain", ref, "--wait")
        self._is_over.wait(OUT_S)
        self._order("restored", "tier", "restore", ref, "--wait")

    def _break(self, ref: str) -> None:
        self._order("broken", "fault", "inject", ref, "--kind", FAULT)
        self._is_over.wait(OUT_S)
        if self._cluster.states()[ref] == "DOWN":
            self.done["failed over"] += 1
        self._order("mended", "fault", "clear", ref)
        wait_until(lambda: self._cluster.states().get(ref) == "UP", f"{ref} recovers")

    def _order(self, what: str, *command: str) -> None:
        result = self._cluster.order(*command)
        self.done[what if result.code == 0 else f"{what}: refused"] += 1
