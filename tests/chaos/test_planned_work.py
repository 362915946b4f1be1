"""Planned work by the book, under load: no value is lost, and none is old.

TIERCLUSTER_PLANNED_MB=2000 ./dev pytest -m slow -s tests/chaos/test_planned_work.py
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import pytest

from tests.harness.figures import report
from tests.harness.heavy_cluster import HeavyCluster
from tests.harness.promise import Verdict
from tests.harness.stock import Stock

MB = 10**6
FULL_MB = int(os.environ.get("TIERCLUSTER_PLANNED_MB", "500"))
DEFAULT_MEMORY = {"hot": "64MiB", "warm": "64MiB", "cold": f"{5 * FULL_MB + 1000}MB"}
TINY_MEMORY = {"hot": "2MiB", "warm": "2MiB", "cold": "1GB"}
SAMPLE = 10  # one key in so many is read after each step: reading all would warm and repair them


class Site(HeavyCluster):
    """``bytes_per_s``: the bandwidth of each node's disk; 0: that of the real one."""

    def __init__(self, directory: Path, sizes: Mapping[str, str], bytes_per_s: int) -> None:
        super().__init__(directory, sizes=sizes)
        self._bytes_per_s = bytes_per_s

    def environment(self, node: str) -> dict[str, str]:
        if not self._bytes_per_s:
            return super().environment(node)
        return super().environment(node) | self.new_disk(node, self._bytes_per_s).env()


def restart(site: Site, node: str) -> None:
    assert site.stop(node) == 0
    site.restart(node)
    site.wait("status")


def join(site: Site, node: str) -> None:
    site.join(node)
    site.wait("status")


def remove(site: Site, node: str, heir: str) -> None:
    site.run("voter", "replace", node, heir)
    assert site.stop(node) == 0
    site.run("node", "remove", node)
    site.wait("status")


def steps(site: Site) -> Iterator[tuple[str, Callable[[], None]]]:
    for node in ("n1", "n2", "n3"):
        yield f"restart {node}", partial(restart, site, node)
    for ref in ("n1/hot", "n2/warm", "n3/cold"):
        for verb in ("drain", "restore"):
            yield f"{verb} {ref}", partial(site.wait, "tier", verb, ref)
    yield "join n4", partial(join, site, "n4")
    yield "remove n1", partial(remove, site, "n1", "n4")


class Log:
    """Prints what each step took, and ends the run at the first that breaks the promise."""

    def __init__(self, scenario: str, stock: Stock) -> None:
        self._scenario, self._stock = scenario, stock
        self._failed: Counter[str] = Counter()
        self._number = 0

    def step(self, name: str, work: Callable[[], None]) -> None:
        stock, began = self._stock, time.monotonic()
        work()
        took_s = time.monotonic() - began
        self._number += 1
        stock.verify(SAMPLE, self._number)
        failed = stock.failed.copy()
        counts, new, self._failed = stock.oracle.counts, failed - self._failed, failed
        report(
            self._scenario,
            step=name,
            took_s=took_s,
            calls=stock.calls,
            failed_calls=new.total(),
            errors=new,
            lost=counts[Verdict.LOST],
            old=counts[Verdict.STALE],
            wrong=counts[Verdict.INVENTED],
        )
        assert stock.oracle.is_kept, (name, stock.oracle.breaches)


def planned_work(site: Site, total_mb: int, scenario: str) -> None:
    with site:
        site.wait("status")
        stock = Stock(site.addresses, total_mb * MB)
        log = Log(scenario, stock)
        log.step("load", stock.load)
        with stock:
            site.wait("status")
            for name, work in steps(site):
                log.step(name, work)
        log.step("read all", stock.verify)
        stock.verify_touches()
        assert stock.forgotten_touches == []


@pytest.mark.slow
def test_planned_work_on_tiny_tiers_loses_nothing(tmp_path: Path) -> None:
    planned_work(Site(tmp_path, TINY_MEMORY, 0), 10, "planned_work_tiny")


@pytest.mark.slow
@pytest.mark.parametrize("disk_mb_per_s", [0, 40], ids=["real_disk", "slow_disk"])
def test_planned_work_on_more_than_memory_loses_nothing(tmp_path: Path, disk_mb_per_s: int) -> None:
    site = Site(tmp_path, DEFAULT_MEMORY, disk_mb_per_s * MB)
    planned_work(site, FULL_MB, f"planned_work_{disk_mb_per_s or 'real'}")
