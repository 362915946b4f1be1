"""A full cluster under writes keeps its costly and much-read values through each of nine events,
and through each again while another node's disk is dead for good. None is lost, and none is stale.

Rows share a cluster, unless one fails or leaves too many nodes for the next. To run one alone:

./dev pytest -m "" -s tests/chaos/test_full_cluster.py -k "dead_disk and pause"
"""

from __future__ import annotations

import errno
import random
import shutil
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.harness.cluster import wait_until
from tests.harness.crew import Crew
from tests.harness.figures import report
from tests.harness.heavy_cluster import HeavyCluster
from tests.harness.lab.preload import Call, SickDisk
from tests.harness.promise import FOREIGN, Oracle, Verdict, number_in, value_of
from tiercluster import Client
from tiercluster.cli.connections import fetch_view
from tiercluster.cli.invocation import Invocation
from tiercluster.client.admin import Admin
from tiercluster.errors import TierclusterError
from tiercluster.node.monitoring.health.findings import TIER_OUT, awaited
from tiercluster.tiermap import has_working_disk

pytestmark = pytest.mark.slow

KB, MB = 10**3, 10**6
DISK_BYTES = 165 * MB
SIZES = {"hot": "1MiB", "warm": "1MiB", "cold": f"{DISK_BYTES // MB}MB"}
# By size, how many values are costly, and how many much read. With their replicas they take a fifth
# of three disks.
COUNTS = {40 * KB: 30, 600 * KB: 6, 20 * MB: 1}
CHEAP_SIZES = (*[40 * KB] * 64, *[600 * KB] * 48, 20 * MB)  # written by turns
HOUR_S = 3600
FIRST_READS = 8
READ_EVERY_BYTES = 25 * MB  # of cheap values, between two reads of each much-read one
BYTES_PER_S = 6 * MB  # of cheap values, during an event
CHANGE_EVERY_S = 0.2
MINUTE_S = 60.0
PAUSE_S = 3.0
STEP_S = 120.0
VICTIM, DEAD = "n2", "n3"  # the node that an event befalls, and the one whose disk is dead


class Values:
    """The precious values, and the flow of cheap ones. Every third costly value is overwritten
    again and again. The others never are, or writes would hide their loss."""

    def __init__(self, addresses: str) -> None:
        self.oracle = Oracle()
        self._addresses = addresses
        self._noise = random.Random(1).randbytes(2 * max(COUNTS))
        self._sizes = {
            f"{kind}:{size}:{number}": size
            for kind in ("costly", "popular")
            for size, count in COUNTS.items()
            for number in range(count)
        }
        self._costly = [key for key in self._sizes if key.startswith("costly")]
        self._popular = [key for key in self._sizes if key.startswith("popular")]
        self._changing = self._costly[::3]
        self._cheap_count = self._cheap_bytes = self._read_at_bytes = 0

    def load(self) -> None:
        with self._client() as client:
            for key in self._sizes:
                self._write(client, key)
            for _ in range(FIRST_READS):
                self._read(client, self._popular)

    def pour(self, size_bytes: float) -> None:
        """Write so much of cheap values, as fast as they are taken."""
        until = self._cheap_bytes + size_bytes
        with self._client() as client:
            while self._cheap_bytes < until:
                self._write_cheap(client)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        def flow() -> None:
            with self._client() as client:
                while not crew.over.wait(self._write_cheap(client) / BYTES_PER_S):
                    pass

        def change() -> None:
            choose = random.Random(self._cheap_count).choice
            with self._client() as client:
                while not crew.over.is_set():
                    self._write(client, key := choose(self._changing))
                    self._read(client, [key])
                    crew.over.wait(CHANGE_EVERY_S + self._sizes[key] / BYTES_PER_S)

        with (crew := Crew(flow, change)):
            yield

    def verify(self, when: str) -> None:
        with self._client() as client:
            self._read(client, list(self._sizes))
        breaches = {f"{breach.key} {breach.verdict}" for breach in self.oracle.breaches}
        assert not breaches, f"{when}: {sorted(breaches)}"

    def _write_cheap(self, client: Client) -> int:
        """Returns the size of the value. A cheap one need not be stored."""
        size_bytes = CHEAP_SIZES[self._cheap_count % len(CHEAP_SIZES)]
        key = f"cheap:{self._cheap_count}"
        with suppress(TierclusterError):
            client.set(key, self._filling(key, size_bytes), persist=True)
        self._cheap_count += 1
        self._cheap_bytes += size_bytes
        if self._cheap_bytes >= self._read_at_bytes + READ_EVERY_BYTES:
            self._read_at_bytes = self._cheap_bytes
            self._read(client, self._popular)
        return size_bytes

    def _write(self, client: Client, key: str) -> None:
        number, cost_s = self.oracle.begin(key), HOUR_S if key in self._costly else None
        value = self._value(key, number)
        wait_until(lambda: client.set(key, value, cost=cost_s, persist=True), f"{key} is stored")
        self.oracle.acknowledge(key, number)

    def _read(self, client: Client, keys: Sequence[str]) -> None:
        """A read that fails is repeated, but one that misses is not."""

        def is_answered(key: str) -> bool:
            floor, found = self.oracle.floor(key), client.get(key)
            number = number_in(key, found)
            is_whole = number is None or found == self._value(key, number)
            self.oracle.judge(key, floor, number if is_whole else FOREIGN)
            return True

        for key in keys:
            wait_until(lambda key=key: is_answered(key), f"{key} is read")

    def _value(self, key: str, number: int) -> list[Any]:
        return value_of(key, number, self._filling(f"{key}/{number}", self._sizes[key]))

    def _filling(self, name: str, size_bytes: int) -> bytes:
        start = zlib.crc32(name.encode()) % max(COUNTS)
        return self._noise[start : start + size_bytes]

    def _client(self) -> Client:
        return Client(self._addresses, timeout=10.0)


class Site(HeavyCluster):
    """Three voters, whose disks can fail in a way that outlasts a restart."""

    def __init__(self, directory: Path, has_dead_disk: bool) -> None:
        super().__init__(directory, sizes=SIZES)
        self.has_dead_disk = has_dead_disk
        self.disks: dict[str, SickDisk] = {}
        self.values = Values(self.addresses)

    def environment(self, node: str) -> dict[str, str]:
        if node not in self.disks:
            self.disks[node] = self.new_disk(node)
        return super().environment(node) | self.disks[node].env()

    def fill(self, nodes: int) -> None:
        if nodes > len(self.ids):
            self.join("n4")
        self.wait("status")
        self.values.load()
        self.turn_over()
        self.turn_over()
        self.wait("status")
        if self.has_dead_disk:
            with self.values.in_use():
                minute_ends = time.monotonic() + MINUTE_S
                self.break_disk(DEAD)
                time.sleep(max(0.0, minute_ends - time.monotonic()))

    def turn_over(self) -> None:
        """Write as much of cheap values as all disks hold, with two copies of each."""
        self.values.pour(len(self.ids) * DISK_BYTES / 2)

    def break_disk(self, node: str) -> None:
        """The guard keeps a second disk of four from going DOWN, so that one is only suspect."""

        def has_failed() -> bool:
            with Admin(self.addresses) as admin:
                member = admin.hello().member(node)
            return member is not None and not has_working_disk(member)

        for call in Call:
            self.disks[node].set(call, errno.EIO)
        wait_until(has_failed, f"the map knows that {node}/cold has failed")

    def settle(self) -> None:
        """As `status --wait`, for an operator who knows of the dead disk."""
        known = f"{DEAD}/cold" if self.has_dead_disk else None
        reasons: list[str] = []

        def is_settled() -> bool:
            found = awaited(fetch_view(Invocation(self.addresses)))
            reasons[:] = [f.text for f in found if not (f.kind in TIER_OUT and f.subject == known)]
            return not reasons

        with suppress(AssertionError):
            wait_until(is_settled, "it settles", STEP_S)
        assert not reasons

    def drain(self, noun: str, name: str) -> None:
        self.run(noun, "drain", name, "--wait", f"--timeout={STEP_S}")


# --- The events. The values are read where each yields, and again when all has settled. -----------


@contextmanager
def disk_failure(site: Site) -> Iterator[None]:
    site.break_disk(VICTIM)
    yield
    site.disks[VICTIM].heal()


@contextmanager
def tier_drain(site: Site) -> Iterator[None]:
    site.drain("tier", f"{VICTIM}/cold")
    yield
    site.run("tier", "restore", f"{VICTIM}/cold")


@contextmanager
def node_drain(site: Site) -> Iterator[None]:
    site.drain("node", VICTIM)
    yield
    site.run("node", "restore", VICTIM)


@contextmanager
def rolling_restart(site: Site) -> Iterator[None]:
    for node in site.ids:
        assert site.stop(node) == 0 or (site.has_dead_disk and node == DEAD)
        site.restart(node)
        site.settle()
    yield


@contextmanager
def kill(site: Site) -> Iterator[None]:
    site.kill(VICTIM)
    site.wait_state(VICTIM, "DOWN")
    yield
    site.restart(VICTIM)


@contextmanager
def pause(site: Site) -> Iterator[None]:
    site.freeze(VICTIM)
    time.sleep(PAUSE_S)
    yield
    site.thaw(VICTIM)


@contextmanager
def replaced_disk(site: Site) -> Iterator[None]:
    site.kill(VICTIM)
    shutil.rmtree(site.data(VICTIM) / "cold")
    del site.disks[VICTIM]
    site.restart(VICTIM)
    yield


@contextmanager
def join(site: Site) -> Iterator[None]:
    site.join("n4")
    yield


@contextmanager
def removal(site: Site) -> Iterator[None]:
    site.run("voter", "replace", VICTIM, "n4")
    assert site.stop(VICTIM) == 0
    site.run("node", "remove", VICTIM)
    yield


class Row(NamedTuple):
    event: Callable[[Site], AbstractContextManager[None]]
    nodes: int
    has_dead_disk: bool

    def __str__(self) -> str:
        return f"{'dead_disk' if self.has_dead_disk else 'healthy'}-{self.event.__name__}"


ON_THREE = (kill, pause, replaced_disk, rolling_restart)
TAKE_A_DISK = (disk_failure, tier_drain, node_drain)
ROWS = [
    *(Row(event, 3, has_dead_disk=False) for event in (*TAKE_A_DISK, *ON_THREE, join)),
    Row(removal, 4, has_dead_disk=False),
    *(Row(event, 3, has_dead_disk=True) for event in (*ON_THREE, join)),
    *(Row(event, 4, has_dead_disk=True) for event in (*TAKE_A_DISK, removal)),
]


class Sites(ExitStack):
    """Keeps the cluster of a row that has passed for the next."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        super().__init__()
        self._directories = directories
        self._kept: Site | None = None

    @contextmanager
    def site_for(self, row: Row) -> Iterator[Site]:
        site, self._kept = self._kept, None
        if site is None or (len(site.ids), site.has_dead_disk) != (row.nodes, row.has_dead_disk):
            self.close()
            site = self.enter_context(Site(self._directories.mktemp("site"), row.has_dead_disk))
            site.fill(row.nodes)
        yield site
        self._kept = None if row.event is removal else site


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    with Sites(tmp_path_factory) as made:
        yield made


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_a_full_cluster_keeps_its_costly_and_much_read_values(sites: Sites, row: Row) -> None:
    with sites.site_for(row) as site:
        values, began = site.values, time.monotonic()
        site.turn_over()  # evicts any copy that an earlier event has left without its worth
        with values.in_use():
            with row.event(site):
                values.verify("during the event")
            site.settle()
        values.verify("after the event")
        reads = values.oracle.counts[Verdict.FRESH]
        report("full_cluster", row=str(row), took_s=time.monotonic() - began, reads=reads)
