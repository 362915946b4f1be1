"""The rounds of a run. The steps in brackets are taken at random.

write --[SIGTERM]--> crash --[start, crash]--> start --[write]--> check --> refill
"""

from __future__ import annotations

import gc
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from threading import Event
from unittest.mock import patch

from tests.harness.cluster import wait_until
from tests.harness.mounts import Ext4Disk
from tests.harness.process import thread_states
from tiercluster import Client
from tiercluster.cluster.session.session import Session
from tiercluster.errors import Unavailable

from .model import DURABLE_S
from .sites import ClusterSite, kill_together, send, with_descendants
from .writers import Load, Unacknowledged, Writer

SITES = {"node": (1, 0), "cluster": (3, 0), "shards": (3, 2)}  # machines, and the shards of each
ENDS = ("kill", "power", "stop")
SPARE_BYTES = 512 * 2**20  # on each disk: the model knows of no eviction
WRITTEN_BYTES_PER_S = 20e6  # of files, at most
SMALL_SIZES = (100,) * 12 + (3000,) * 3 + (70_000,)
DURING_START, DURING_STOP, WRITES_FIRST = 0.3, 0.15, 0.5  # shares of the rounds
REFILLED = 0.5  # the other keys stay absent, and may wrongly return after a later crash
MIN_CALLS = 300  # in a round, however busy the machine is
SHOWN_PROBLEMS = 5


@dataclass(frozen=True, slots=True)
class Plan:
    """``end``: kill -9, a power cut (needs root), or a clean stop, which tests the test.
    ``read_all_every``: so many rounds, and after the last; the others read the changed keys."""

    site: str
    end: str
    rounds: int
    values: int
    files_mb: int
    seed: int
    read_all_every: int = 1


class Run:
    """Leaves the logs in ``directory``; after a failure also the data, and ``problems.txt``."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        self._plan, self._directory, self._random = plan, directory, Random(plan.seed)
        cold_bytes = 2 * plan.files_mb * 10**6 + 2000 * plan.values + SPARE_BYTES
        self._disk = None
        if plan.end == "power":
            self._disk = Ext4Disk(directory / "disk.img", directory / "data", str(4 * cold_bytes))
        self._site = ClusterSite(directory, cold_bytes, *SITES[plan.site])
        self._writers = [Writer(load, plan.seed) for load in _loads(plan, self._site.file_bytes)]
        self._clients: list[Client] = []
        self._start_s = 0.0

    def play(self) -> Counter[str]:
        """AssertionError after the first round with a stale or a lost value."""
        try:
            self._start()
            for number in range(self._plan.rounds):
                rounds_left = self._plan.rounds - 1 - number
                reads_all = not rounds_left % self._plan.read_all_every
                self._round(REFILLED if number else 1.0, reads_all)
                print(f"round {number + 1}: {self._counts()}", flush=True)
                self._judge()
        finally:
            _wait_for_end(kill_together(self._site.pids()))
            self._site.reap()
            self._close_clients()
        self._remove_data()
        return self._counts()

    def _round(self, refilled: float, reads_all: bool) -> None:
        for writer in self._writers:
            writer.fill(refilled)
        self._write_until_the_end()
        self._restore_power()
        while self._plan.end != "stop" and self._random.random() < DURING_START:
            self._site.launch()
            time.sleep(self._start_s * self._random.uniform(0.4, 1.2))  # it begins with imports
            self._note(self._crash(), f"{self._plan.end} during the start")
            self._restore_power()
        self._start()
        if self._random.random() < WRITES_FIRST:  # while the nodes may still be reading their disks
            with self._writing() as writing:
                time.sleep(0.3)
            for future in writing:
                future.result()
        for writer in self._random.sample(self._writers, len(self._writers)):
            writer.check(is_full=reads_all)

    def _start(self) -> None:
        began = time.monotonic()
        self._site.launch()
        for writer in self._writers:
            writer.cache = self._site.connect(writer.load.name)
            self._clients.append(writer.cache)
        self._start_s = time.monotonic() - began
        _say(f"started in {self._start_s:.1f} s")

    def _close_clients(self) -> None:
        """Close them all at once, because each retries its invalidations for a while."""
        with ThreadPoolExecutor(len(self._writers)) as pool:
            list(pool.map(Client.close, self._clients))
        self._clients.clear()

    @contextmanager
    def _writing(self) -> Iterator[list[Future[None]]]:
        stop = Event()
        with ThreadPoolExecutor(len(self._writers)) as pool:
            try:
                yield [pool.submit(writer.write, stop) for writer in self._writers]
            finally:
                stop.set()

    def _write_until_the_end(self) -> None:
        how, enough = self._plan.end, self._calls() + MIN_CALLS
        with ExitStack() as outage, self._writing() as writing:
            wait_until(lambda: self._calls() > enough or any(map(Future.done, writing)), "calls")
            time.sleep(self._random.uniform(0, 2 * DURABLE_S))
            for future in filter(Future.done, writing):
                future.result()  # no call may fail while the nodes run
            if how == "stop":
                send(pids := self._site.pids(), signal.SIGTERM)
                _wait_for_end(pids)
            elif self._random.random() < DURING_STOP:
                how += " during a stop"
                send(self._site.pids(), signal.SIGTERM)
                time.sleep(self._random.uniform(0, self._start_s / 2))
            at = self._crash()
            # No further answer can come, so the calls under way need not wait for their timeout.
            outage.enter_context(patch.object(Session, "wait", _give_up))
            outage.callback(self._close_clients)
        for future in writing:
            with suppress(Unacknowledged):
                future.result()
        self._note(at, how)

    def _crash(self) -> float:
        pids = with_descendants(self._site.pids())
        at, killed = time.monotonic(), kill_together(pids)
        if self._disk:  # not before the kill: no real node outlives its power, and sees errors
            self._disk.cut_power()
        _wait_for_end(killed)
        self._site.reap()
        return at

    def _note(self, at: float, how: str) -> None:
        _say(how)
        for writer in self._writers:
            writer.model.crash(at, how)

    def _restore_power(self) -> None:
        if self._disk:
            _unplug(self._disk)
            self._disk.plug_in()

    def _remove_data(self) -> None:
        if self._disk:
            _unplug(self._disk)
            self._disk.image.unlink()
        shutil.rmtree(self._directory / "data")

    def _calls(self) -> int:
        return sum(writer.model.counts["calls"] for writer in self._writers)

    def _counts(self) -> Counter[str]:
        return sum((writer.model.counts for writer in self._writers), Counter())

    def _judge(self) -> None:
        problems = [problem for writer in self._writers for problem in writer.model.problems]
        if problems:
            problems.sort(key=lambda text: not text.startswith("STALE"))
            (self._directory / "problems.txt").write_text("\n".join(problems))
            where = f"the nodes' logs (*.err), their data and problems.txt are in {self._directory}"
            head = f"{self._plan}: {self._counts()}"
            raise AssertionError("\n".join([head, *problems[:SHOWN_PROBLEMS], where]))


def _loads(plan: Plan, file_bytes: int) -> list[Load]:
    files, sizes = plan.files_mb * 10**6 // file_bytes, (file_bytes,) * 4 + (100,)
    loads = [
        Load("small-1", plan.values // 2, 50, SMALL_SIZES, 0.004),
        Load("small-2", plan.values // 2, 50, SMALL_SIZES, 0.004),
        Load("cleared", 200, 20, SMALL_SIZES, 0.01, clears=True),
        Load("counters", 200, 10, (), 0.01),
        Load("files", files, 3, sizes, file_bytes / WRITTEN_BYTES_PER_S),
    ]
    return [load for load in loads if load.keys]


def _give_up(*_: object) -> None:
    raise Unavailable("all nodes have ended")


def _wait_for_end(pids: set[int]) -> None:
    """A process keeps its files and ports until the last of its threads has ended."""
    wait_until(lambda: all(thread_states(pid) <= {"Z"} for pid in pids), "the nodes have ended")


def _unplug(disk: Ext4Disk) -> None:
    gc.collect()  # a failed call may have left a file open in a reference cycle
    disk.unplug()


def _say(text: str) -> None:
    """With the time as the nodes log it."""
    print(time.strftime("%H:%M:%S", time.gmtime()), text, flush=True)
