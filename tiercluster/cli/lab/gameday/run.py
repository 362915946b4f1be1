"""Plays a game day's plan: traffic, fault, failover, end of the fault, recovery, verdict."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from tiercluster.cli.connections import open_admin, open_client
from tiercluster.cli.invocation import AdminLike, Invocation
from tiercluster.cli.lab.load import describe, running
from tiercluster.cli.lab.measuring import RETRY_S, MapWatcher, Narrator, watching_map
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import Event, NodeState, Tier, TierMap

from .plan import FILL_MARGIN, FaultTarget, Plan, Step, is_all_up
from .report import Moments, Round
from .traffic import (
    CONTENDED,
    TIMEOUT_S,
    VALUE_BYTES,
    Contender,
    Filling,
    LowReader,
    Reader,
    TrafficClient,
    Writer,
    keys_on,
    mixed_keys,
)

WRITERS, KEYS_EACH = 3, 40
CONTENDERS, CONTENDED_KEYS = 2, 6
FILLER_WRITES = 0.05
LOW_READERS = 3  # one alone would only wait for a slow disk
BEFORE_S, AFTER_S = 1.5, 1.5  # of traffic before the fault and after the recovery
CLEAR_GRACE_MS = 2000.0  # if we fail to clear a tier's fault, it ends by itself this much later
FILL_TIMEOUT_S = 5.0


@dataclass(slots=True)
class GameDay:
    """Plays a plan. ``timeout_s`` is how long to wait for recovery after each fault."""

    invocation: Invocation
    plan: Plan
    timeout_s: float
    narrator: Narrator
    filling: Filling = field(default_factory=Filling)

    def play(self) -> Iterator[Round]:
        """Play each scenario and yield its result; stop after one that does not recover. In any
        case, end all faults and remove the namespace's keys."""
        with open_admin(self.invocation) as admin, self._cleaned_up():
            for step in self.plan.steps:
                played = self._round(admin, step)
                yield played
                if played.moments.recovered is None:
                    self.narrator.say(
                        "the cluster has not recovered: skipping the remaining faults"
                    )
                    return

    @contextmanager
    def _cleaned_up(self) -> Iterator[None]:
        try:
            yield
        finally:
            self.narrator.say(f"removing the keys of {self.plan.namespace}")
            try:
                with open_client(self.invocation, self.plan.namespace, FILL_TIMEOUT_S) as client:
                    client.clear()
            except TierclusterError as error:
                self.narrator.say(f"they could not be removed, but will expire: {error}")

    def _fill(self, step: Step, tier_map: TierMap) -> list[str]:
        """Write until the target tiers below hot have work, and return keys that they hold. Each
        scenario fills them again, because an earlier one may have emptied them."""
        low = [target for target in step.targets if target.tier in (Tier.WARM, Tier.COLD)]
        if not low:
            return []
        self.narrator.say(f"{step}: filling the tier")
        with open_client(self.invocation, self.plan.namespace, FILL_TIMEOUT_S) as client:
            for target in low:
                size = dict(self.plan.fill)[target.node] if step is self._first else FILL_MARGIN
                prefix = f"fill-{step.scenario.name}-{target.node}-"
                keys = keys_on(tier_map, self.plan.namespace, prefix, (target.node,))
                self.filling.write(client, keys, size)
            return [
                key for target in low for key in self.filling.found_in(client, str(target.tier))
            ]

    @property
    def _first(self) -> Step:
        return self.plan.steps[0]

    # --- one scenario ---------------------------------------------------------------------------

    def _round(self, admin: AdminLike, step: Step) -> Round:
        seen = admin.hello()
        held = self._fill(step, seen)
        self.narrator.say(f"{step}: starting traffic")
        connect = partial(open_client, self.invocation, self.plan.namespace, TIMEOUT_S)
        begun = threading.Event()
        workers = self._workers(step, seen, held, begun)
        earlier = list(self.filling.ops)
        with watching_map(self.invocation, seen) as watcher, running(workers, connect) as futures:
            time.sleep(BEFORE_S)
            begun.set()
            moments = self._acts(admin, step, watcher, workers)
        ops = [op for worker in workers for op in worker.call_log.ops]
        self.filling.record(ops)
        decisions = _decisions(admin, step, seen.version)
        made = Round(
            step=step,
            timeout_s=self.timeout_s,
            duration_s=self.plan.duration_s,
            moments=moments,
            decisions=decisions,
            call_logs=tuple(worker.call_log for worker in workers),
            states=watcher.states,
            earlier=tuple(earlier),
            committed=_committed(decisions, step, watcher, workers),
            ended_early=tuple(describe(error) for one in futures if (error := one.exception())),
        )
        self.narrator.say(f"{step}: {made.word}")
        return made

    def _acts(
        self, admin: AdminLike, step: Step, watcher: MapWatcher, workers: Sequence[TrafficClient]
    ) -> Moments:
        with _ended(admin, step, self.narrator):
            injected = monotonic()
            self._inject(admin, step)
            self.narrator.say(f"FAULT: {step}")
            is_reported = False
            while (now := monotonic()) < injected + self.plan.duration_s:
                if not is_reported:
                    is_reported = self._report_failover(step, watcher.map, now - injected)
                time.sleep(RETRY_S)
        healed = monotonic()
        is_over = "the fault is over; " if step.scenario.ends else ""
        self.narrator.say(f"{is_over}waiting until everything is UP")
        recovered = self._until_steady(watcher, workers)
        return Moments(injected, healed if step.scenario.ends else injected, recovered)

    def _inject(self, admin: AdminLike, step: Step) -> None:
        for_ms = self.plan.duration_s * 1000
        scenario = step.scenario
        for target in step.targets:
            if target.tier is not None:
                kind, ms = scenario.name, scenario.ms
                admin.fault(target.node, str(target.tier), kind, ms, 1.0, for_ms + CLEAR_GRACE_MS)
            else:
                admin.node_fault(target.node, scenario.name, for_ms)

    def _report_failover(self, step: Step, tier_map: TierMap, after_s: float) -> bool:
        is_out = any(_is_out(target, tier_map) for target in step.targets)
        if is_out:
            self.narrator.say(f"failed over after {after_s:.2f} s (map {tier_map.version})")
        return is_out

    def _until_steady(self, watcher: MapWatcher, workers: Sequence[TrafficClient]) -> float | None:
        """Wait until everything is UP, and still is after AFTER_S of traffic. Returns when it
        recovered, or None if not in time. A tier that fails late must also recover."""
        until = monotonic() + self.timeout_s
        while (recovered := self._await_recovery(watcher, workers, until)) is not None:
            self.narrator.say("everything is UP")
            time.sleep(AFTER_S)
            if is_all_up(watcher.map):
                return recovered
        return None

    def _await_recovery(
        self, watcher: MapWatcher, workers: Sequence[TrafficClient], until: float
    ) -> float | None:
        """When everything was UP, in a map at least as new as any client's; None if not in time."""
        while monotonic() < until:
            known = max((v for w in workers for _, v in w.call_log.versions[-1:]), default=0)
            if watcher.map.version >= known and is_all_up(watcher.map):
                return watcher.seen_maps[-1].at
            time.sleep(RETRY_S)
        return None

    # --- traffic --------------------------------------------------------------------------------

    def _workers(
        self, step: Step, seen: TierMap, held: list[str], begun: threading.Event
    ) -> list[TrafficClient]:
        """Create the clients. ``held``: keys now in the target tier; ``begun``: set with the
        fault."""
        space = self.plan.namespace
        nodes = tuple(target.node for target in step.targets)

        def keys(role: str, total: int) -> list[str]:
            return mixed_keys(seen, space, f"{role}-{step.scenario.name}-", nodes, total)

        own = [keys(f"writer{i}", KEYS_EACH) for i in range(WRITERS)]
        written = [key for one in own for key in one]
        contended = keys(CONTENDED, CONTENDED_KEYS)
        seeds = itertools.count()
        writers = [Writer(next(seeds), written, dict.fromkeys(one, 0)) for one in own]
        contenders = [Contender(next(seeds), contended) for _ in range(CONTENDERS)]
        reader = Reader(next(seeds), written)
        shares = [held[i::LOW_READERS] for i in range(LOW_READERS)]
        lower = [LowReader(next(seeds), share, begun) for share in shares if share]
        return [*writers, *contenders, reader, *lower, *self._filler(next(seeds))]

    def _filler(self, seed: int) -> list[TrafficClient]:
        """A writer that keeps the lower tiers busy and rewrites the keys they have lost. It mostly
        reads: a tier that corrupts reads still accepts every write."""
        numbers = self.filling.numbers
        if not numbers:
            return []
        return [Writer(seed, (), numbers, VALUE_BYTES, FILLER_WRITES, deletes=0, fills_misses=True)]


@contextmanager
def _ended(admin: AdminLike, step: Step, narrator: Narrator) -> Iterator[None]:
    """End the step's faults on exit, also after an error, as far as we can."""
    try:
        yield
    finally:
        for target in step.targets:
            try:
                _end(admin, step, target)
            except TierclusterError as error:
                narrator.say(
                    f"{target}: the fault will expire automatically ({type(error).__name__})"
                )


def _end(admin: AdminLike, step: Step, target: FaultTarget) -> None:
    if target.tier is not None:
        admin.fault(target.node, str(target.tier), "", 0.0, 0.0)
    elif step.scenario.name == "partition":
        member = admin.hello().member(target.node)
        if member is not None and member.state is NodeState.UP:
            admin.node_fault(target.node, "")


def _is_out(target: FaultTarget, tier_map: TierMap) -> bool:
    member = tier_map.member(target.node)
    if member is None or member.state is not NodeState.UP:
        return True
    return target.tier is not None and not member.tier(target.tier).is_usable


def _decisions(admin: AdminLike, step: Step, since: int) -> tuple[Event, ...]:
    """The first committed change of each target after the fault."""
    try:
        events = admin.events(since)
    except TierclusterError:
        return ()
    found = (_first_about(events, target) for target in step.targets)
    return tuple(event for event in found if event is not None)


def _first_about(events: list[Event], target: FaultTarget) -> Event | None:
    """The first change of this target. For a node, UP counts too: if it restarts before it is found
    to be down, its restart is the only event."""
    about = (e for e in events if e.ref == str(target))
    return next((e for e in about if target.tier is None or e.to_state != "UP"), None)


def _committed(
    decisions: tuple[Event, ...], step: Step, watcher: MapWatcher, workers: list[TrafficClient]
) -> tuple[float, tuple[float, ...]] | None:
    """When the last failover was first seen by anyone, and by each client that learned of it. None
    if not all failovers were committed."""
    if len(decisions) < len(step.targets):
        return None
    version = max(event.version for event in decisions)
    known = [at for w in workers if (at := w.call_log.knew(version)) is not None]
    seen = watcher.first(lambda tier_map: tier_map.version >= version)
    first = min([*known, *([seen] if seen is not None else [])], default=None)
    return None if first is None else (first, tuple(known))
