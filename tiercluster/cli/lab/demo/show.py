"""The steps of the demo: fill the disks, break a disk, watch the failover, and repair the disk."""

from __future__ import annotations

import gzip
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from importlib import resources
from typing import NamedTuple

from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.lab.load import total
from tiercluster.cli.lab.measuring import Narrator
from tiercluster.cli.run.dev_plans import NodePlan
from tiercluster.client.admin import Admin
from tiercluster.client.client import Client
from tiercluster.common.clock import monotonic
from tiercluster.tiermap import Health, TierMap, TierRecord, TierRef, TierState

from . import results
from .disk import Disk, Injected
from .report import CostlyResults, DemoReport, DemoTimes
from .traffic import PHASES, TIMEOUT_S, DemoClient, Stage, playing

REF = TierRef.parse("n2/cold")
# These three timeouts allow for a busy machine. Each step usually takes a few seconds.
FAILOVER_S = 45.0
RETURN_S = 90.0
WARM_UP_S = 120.0
STEADY_S = 4.0  # of measuring, before the fault and after the repair
DURING_S = 4.0  # of measuring, while the disk is broken
REQUESTS = 6_000  # of the trace, then from its start again
NOTICE_S = 10.0  # for the last client to route around the tier


def trace() -> list[str]:
    """Load the bundled sequence of requested keys."""
    # traces/README.md names its source.
    packed = resources.files(__package__).joinpath("traces/web07.keys.gz").read_bytes()
    return gzip.decompress(packed).decode("ascii").split()


@dataclass(slots=True)
class Show:
    """Runs the steps of the demo on a started cluster, and collects the measurements.

    Attributes:
        cluster: The running nodes.
        disk: The disk to break; None to inject I/O errors instead.
        narrator: Prints the progress.
        stage: The state that the client threads read.
        phase_seconds: The time spent in each finished phase.
        entered: When the current phase began, in monotonic seconds.
        costly: The counts of surviving results so far.
    """

    cluster: Sequence[NodePlan]
    disk: Disk | None
    narrator: Narrator
    stage: Stage = field(default_factory=Stage)
    phase_seconds: dict[str, float] = field(default_factory=lambda: dict.fromkeys(PHASES, 0.0))
    entered: float = field(default_factory=monotonic)
    costly: CostlyResults = field(default_factory=lambda: CostlyResults(results.COSTLY))

    def run(self) -> DemoReport:
        """Fill the cluster, break and repair a disk under load, and return the measurements."""
        addresses = ",".join(plan.listen for plan in self.cluster)
        requests = trace()[:REQUESTS]

        with (
            Admin(tuple(addresses.split(",")), credentials="") as admin,
            Client(addresses, namespace="results", timeout=TIMEOUT_S, credentials="") as client,
        ):
            self._fill(client)
            with playing(addresses, self.stage, requests) as workers:
                self.entered = monotonic()
                moments, how = self._run_phases(admin, client, addresses, workers)
            events = tuple(event for event in admin.events(0) if event.ref == str(REF))

        phases = {name: total(worker.tallies[name] for worker in workers) for name in PHASES}
        for worker in workers:
            if worker.last_error:
                self.narrator.say(f"client error: {worker.last_error}")
        return DemoReport(
            fault=how,
            ref=str(REF),
            trace_requests=len(requests),
            clients=len(workers),
            phases=phases,
            phase_seconds=self.phase_seconds,
            moments=moments,
            costly=self.costly,
            events=events,
        )

    # --- the acts -------------------------------------------------------------------------------

    def _run_phases(
        self, admin: Admin, client: Client, addresses: str, workers: Sequence[DemoClient]
    ) -> tuple[DemoTimes, str]:
        """Warm up, and then measure the cluster before, during and after a disk failure.

        Return the times of the failover's steps, and a description of how the disk was broken.
        """
        self.narrator.say(
            f"{len(workers)} clients are warming up the cache with requests recorded from a real "
            "web application"
        )
        # A key's first request always misses, so the hit ratio is steady only after a whole pass.
        _wait_until(lambda: all(worker.is_through for worker in workers), WARM_UP_S)

        self._enter_phase("before")
        self.narrator.say(f"measuring the healthy cluster for {STEADY_S:g} s")
        time.sleep(STEADY_S)

        disk: Disk = self.disk or Injected(
            lambda: admin.fault(REF.node, str(REF.tier), "eio", 0.0, 1.0),
            lambda: admin.fault(REF.node, str(REF.tier), "", 0.0, 0.0),
        )
        self._enter_phase("during")
        moments = self._break_disk(admin, addresses, workers, disk)
        heals_at = monotonic() + DURING_S
        self.costly = replace(self.costly, kept_during=self._count_costly(client))
        time.sleep(max(0.0, heals_at - monotonic()))
        moments = self._repair_disk(admin, moments, disk)

        self._enter_phase("after")
        time.sleep(STEADY_S)
        self._enter_phase("after")  # Entering the phase again records its duration.
        self.costly = replace(self.costly, kept_after=self._count_costly(client))
        return moments, disk.how

    def _fill(self, client: Client) -> None:
        """Store the sample results, and count how many cheap ones the full disks have evicted."""
        self.narrator.say(
            f"storing {results.COSTLY} expensive results (marked as taking an hour to compute), "
            f"and then {results.CHEAP} cheap ones to overfill the disks"
        )
        results.fill(client)
        self.costly = replace(self.costly, cheap_evicted=results.count_evicted(client))
        self.narrator.say(f"FULL: {self.costly.cheap_evicted} cheap results have been evicted")

    def _count_costly(self, client: Client) -> int:
        kept = results.count_costly(client)
        self.narrator.say(f"{kept} of {results.COSTLY} expensive results are still there")
        return kept

    def _break_disk(
        self, admin: Admin, addresses: str, workers: Sequence[DemoClient], disk: Disk
    ) -> DemoTimes:
        """Break the disk, and time how long the cluster and its clients take to fail over."""
        map_before = admin.hello()
        self.stage.ref = str(REF)
        self.stage.watched = key_of(addresses, REF)

        broken_at = monotonic()
        disk.break_()
        self.narrator.say(f"BROKEN: {REF}: {disk.how}")

        failover = _wait_for_record(
            admin, map_before, lambda record: record.health is not Health.UP, FAILOVER_S
        )
        if failover is None:
            return DemoTimes(broken=broken_at)

        _wait_until(lambda: all(worker.routed_at is not None for worker in workers), NOTICE_S)
        rerouted_at = tuple(worker.routed_at for worker in workers if worker.routed_at is not None)
        self.narrator.say(
            f"FAILED OVER: {REF} is {failover.record.state}: {failover.record.reason}"
        )
        self.narrator.say(f"{len(rerouted_at)} of {len(workers)} clients now avoid {REF}")
        return DemoTimes(
            broken=broken_at,
            first_error=first_error(admin, map_before.version, broken_at),
            committed=failover.seen_at,
            routed=rerouted_at,
        )

    def _repair_disk(self, admin: Admin, times: DemoTimes, disk: Disk) -> DemoTimes:
        """Repair the disk, wait until its tier is back in service, and add both to ``times``."""
        times = replace(times, healed=monotonic())
        disk.heal()
        self.narrator.say(f"HEALED: {REF} works again; {REF.node} tests it before using it")
        if times.committed is None:  # The tier never failed over.
            return times

        recovery = _wait_for_record(
            admin, None, lambda record: record.state is TierState.UP, RETURN_S
        )
        if recovery is None:
            return times

        self.narrator.say(f"BACK: {REF} is UP: {recovery.record.reason}")
        return replace(times, enabled=recovery.seen_at)

    def _enter_phase(self, phase: str) -> None:
        """Add the elapsed time to the current phase, and begin the given phase."""
        now = monotonic()
        self.phase_seconds[self.stage.phase] += now - self.entered
        self.stage.phase = phase
        self.entered = now


def key_of(addresses: str, ref: TierRef) -> str:
    """Find a key that is currently routed to this tier."""
    with Client(addresses, credentials="") as client:
        for number in range(10_000):
            if client.explain(f"watched{number}").tiers.get(str(ref.tier)) == str(ref):
                return f"watched{number}"
    raise Stop(Code.FAILED, f"no key is served by {ref}")


def _wait_until(is_done: Callable[[], bool], timeout_s: float) -> None:
    deadline = monotonic() + timeout_s
    while not is_done() and monotonic() < deadline:
        time.sleep(0.01)


class _Observation(NamedTuple):
    """A tier's record in the tier map, and the monotonic time at which the demo saw it."""

    seen_at: float
    record: TierRecord


def _wait_for_record(
    admin: Admin,
    known_map: TierMap | None,
    condition: Callable[[TierRecord], bool],
    timeout_s: float,
) -> _Observation | None:
    """Watch the tier map until the demo's tier meets the condition; None after the timeout."""
    deadline = monotonic() + timeout_s
    tier_map = known_map or admin.hello()
    while True:
        record = tier_map.record(REF)
        if record is not None and condition(record):
            return _Observation(monotonic(), record)
        if monotonic() > deadline:
            return None

        tier_map = admin.watch(tier_map.version, 1.0)


def first_error(admin: Admin, since: int, broken: float) -> float:
    """Estimate when the first operation on the broken tier failed, in monotonic seconds.

    The failover's event has the time of its proposal, and says for how long the node had seen
    errors by then. The result is never earlier than ``broken``.
    """
    to_monotonic = monotonic() - time.time()
    for event in admin.events(since):
        if event.ref == str(REF) and event.to_state == TierState.DOWN:
            counted_s = float(dict(event.evidence).get("to_trip_ms", 0.0)) / 1000
            return max(broken, event.time + to_monotonic - counted_s)
    return broken
