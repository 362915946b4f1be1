"""Plays a game day's plan: traffic, fault, failover, end of the fault, recovery, verdict."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from tiercluster.cli.connections import open_admin, open_client
from tiercluster.cli.lab.demo.view import Teller
from tiercluster.cli.lab.measuring import AGAIN_S, Observer
from tiercluster.cli.session import AdminLike, Invocation
from tiercluster.cluster.errors import TierclusterError
from tiercluster.tiermap import Event, NodeState, Tier, TierMap

from .plan import FILL_MARGIN, Plan, Spot, Step, is_all_up
from .report import Moments, Round
from .traffic import (
    CONTENDED,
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

    session: Invocation
    plan: Plan
    timeout_s: float
    teller: Teller
    filling: Filling = field(default_factory=Filling)

    def play(self) -> Iterator[Round]:
        """Play each scenario and yield its result; stop after one that does not recover. In any
        case, end all faults and remove the namespace's keys."""
        with open_admin(self.session) as admin, self._cleaned_up():
            for step in self.plan.steps:
                played = self._round(admin, step)
                yield played
                if played.moments.recovered is None:
                    self.teller.say("the cluster has not recovered: no more faults")
                    return

    @contextmanager
    def _cleaned_up(self) -> Iterator[None]:
        try:
            yield
        finally:
            self.teller.say(f"removing the keys of {self.plan.namespace}")
            try:
                with open_client(self.session, self.plan.namespace, FILL_TIMEOUT_S) as client:
                    client.clear()
            except TierclusterError as error:
                self.teller.say(f"they could not be removed, and expire by themselves: {error}")

    def _fill(self, step: Step, tier_map: TierMap) -> list[str]:
        """Write until the target tiers below hot have work, and return keys that they hold. Each
        scenario fills them again, because an earlier one may have emptied them."""
        low = [spot for spot in step.spots if spot.tier in (Tier.WARM, Tier.COLD)]
        if not low:
            return []
        self.teller.say(f"{step}: giving the tier work")
        with open_client(self.session, self.plan.namespace, FILL_TIMEOUT_S) as client:
            for spot in low:
                size = dict(self.plan.fill)[spot.node] if step is self._first else FILL_MARGIN
                prefix = f"fill-{step.scenario.name}-{spot.node}-"
                keys = keys_on(tier_map, self.plan.namespace, prefix, (spot.node,))
                self.filling.pour(client, keys, size)
            return [key for spot in low for key in self.filling.found_in(client, str(spot.tier))]

    @property
    def _first(self) -> Step:
        return self.plan.steps[0]

    # --- one scenario ---------------------------------------------------------------------------

    def _round(self, admin: AdminLike, step: Step) -> Round:
        seen = admin.hello()
        held = self._fill(step, seen)
        self.teller.say(f"{step}: traffic begins")
        observer = Observer(self.session, seen)
        begun = threading.Event()
        workers = self._workers(step, seen, held, begun)
        earlier = list(self.filling.ops)
        with _running([observer, *workers]):
            time.sleep(BEFORE_S)
            begun.set()
            moments = self._acts(admin, step, observer, workers)
        ops = [op for worker in workers for op in worker.diary.ops]
        self.filling.went_on(ops)
        decisions = _decisions(admin, step, seen.version)
        made = Round(
            step=step,
            timeout_s=self.timeout_s,
            duration_s=self.plan.duration_s,
            moments=moments,
            decisions=decisions,
            diaries=tuple(worker.diary for worker in workers),
            states=observer.states,
            earlier=tuple(earlier),
            committed=_committed(decisions, step, observer, workers),
            ended_early=tuple(worker.problem for worker in workers if worker.problem),
        )
        self.teller.say(f"{step}: {made.word}")
        return made

    def _acts(
        self, admin: AdminLike, step: Step, observer: Observer, workers: Sequence[TrafficClient]
    ) -> Moments:
        with _ended(admin, step, self.teller):
            injected = time.monotonic()
            self._inject(admin, step)
            self.teller.say(f"FAULT: {step}")
            told = False
            while (now := time.monotonic()) < injected + self.plan.duration_s:
                told = told or self._tell_out(step, observer.map, now - injected)
                time.sleep(AGAIN_S)
        healed = time.monotonic()
        is_over = "the fault is over; " if step.scenario.ends else ""
        self.teller.say(f"{is_over}waiting until everything is UP")
        recovered = self._until_steady(observer, workers)
        return Moments(injected, healed if step.scenario.ends else injected, recovered)

    def _inject(self, admin: AdminLike, step: Step) -> None:
        for_ms = self.plan.duration_s * 1000
        scenario = step.scenario
        for spot in step.spots:
            if spot.tier is not None:
                kind, ms = scenario.name, scenario.ms
                admin.fault(spot.node, str(spot.tier), kind, ms, 1.0, for_ms + CLEAR_GRACE_MS)
            else:
                admin.node_fault(spot.node, scenario.name, for_ms)

    def _tell_out(self, step: Step, tier_map: TierMap, after_s: float) -> bool:
        is_out = any(_is_out(spot, tier_map) for spot in step.spots)
        if is_out:
            self.teller.say(f"FAILED OVER after {after_s:.2f} s (map {tier_map.version})")
        return is_out

    def _until_steady(self, observer: Observer, workers: Sequence[TrafficClient]) -> float | None:
        """Wait until everything is UP, and still is after AFTER_S of traffic. Returns when it
        recovered, or None if not in time. A tier that fails late must also recover."""
        until = time.monotonic() + self.timeout_s
        while (recovered := self._await_recovery(observer, workers, until)) is not None:
            self.teller.say("everything is UP")
            time.sleep(AFTER_S)
            if is_all_up(observer.map):
                return recovered
        return None

    def _await_recovery(
        self, observer: Observer, workers: Sequence[TrafficClient], until: float
    ) -> float | None:
        """When everything was UP, in a map at least as new as any client's; None if not in time."""
        while time.monotonic() < until:
            known = max((v for w in workers for _, v in w.diary.versions[-1:]), default=0)
            if observer.map.version >= known and is_all_up(observer.map):
                return observer.sights[-1].at
            time.sleep(AGAIN_S)
        return None

    # --- traffic --------------------------------------------------------------------------------

    def _workers(
        self, step: Step, seen: TierMap, held: list[str], begun: threading.Event
    ) -> list[TrafficClient]:
        """Create the clients. ``held``: keys now in the target tier; ``begun``: set with the
        fault."""
        session, space = self.session, self.plan.namespace
        nodes = tuple(spot.node for spot in step.spots)

        def keys(role: str, total: int) -> list[str]:
            return mixed_keys(seen, space, f"{role}-{step.scenario.name}-", nodes, total)

        own = [keys(f"writer{i}", KEYS_EACH) for i in range(WRITERS)]
        written = [key for one in own for key in one]
        contended = keys(CONTENDED, CONTENDED_KEYS)
        seeds = itertools.count()
        writers = [
            Writer(session, space, next(seeds), numbers=dict.fromkeys(one, 0), others=written)
            for one in own
        ]
        contenders = [Contender(session, space, next(seeds), contended) for _ in range(CONTENDERS)]
        reader = Reader(session, space, next(seeds), written)
        shares = [held[i::LOW_READERS] for i in range(LOW_READERS)]
        lower = [LowReader(session, space, next(seeds), share, begun) for share in shares if share]
        return [*writers, *contenders, reader, *lower, *self._filler(next(seeds))]

    def _filler(self, seed: int) -> list[TrafficClient]:
        """A writer that keeps the lower tiers busy and rewrites the keys they have lost. It mostly
        reads: a tier that corrupts reads still accepts every write."""
        numbers = self.filling.numbers
        if not numbers:
            return []
        return [
            Writer(
                self.session,
                self.plan.namespace,
                seed,
                numbers=numbers,
                size=VALUE_BYTES,
                writes=FILLER_WRITES,
                deletes=0.0,
                refills=True,
            )
        ]


@contextmanager
def _running(threads: list[Observer | TrafficClient]) -> Iterator[None]:
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for thread in threads:
            thread.stop()
        for thread in threads:
            thread.join()


@contextmanager
def _ended(admin: AdminLike, step: Step, teller: Teller) -> Iterator[None]:
    """End the step's faults on exit, also after an error, as far as we can."""
    try:
        yield
    finally:
        for spot in step.spots:
            try:
                _end(admin, step, spot)
            except TierclusterError as error:
                teller.say(f"{spot}: the fault ends by itself ({type(error).__name__})")


def _end(admin: AdminLike, step: Step, spot: Spot) -> None:
    if spot.tier is not None:
        admin.fault(spot.node, str(spot.tier), "", 0.0, 0.0)
    elif step.scenario.name == "partition":
        member = admin.hello().member(spot.node)
        if member is not None and member.state is NodeState.UP:
            admin.node_fault(spot.node, "")


def _is_out(spot: Spot, tier_map: TierMap) -> bool:
    member = tier_map.member(spot.node)
    if member is None or member.state is not NodeState.UP:
        return True
    return spot.tier is not None and not member.tier(spot.tier).is_usable


def _decisions(admin: AdminLike, step: Step, since: int) -> tuple[Event, ...]:
    """The first committed change of each target after the fault."""
    try:
        events = admin.events(since)
    except TierclusterError:
        return ()
    found = (_first_about(events, spot) for spot in step.spots)
    return tuple(event for event in found if event is not None)


def _first_about(events: list[Event], spot: Spot) -> Event | None:
    """The first change of this target. For a node, UP counts too: if it restarts before it is found
    to be down, its restart is the only event."""
    about = (e for e in events if e.ref == str(spot))
    return next((e for e in about if spot.tier is None or e.to_state != "UP"), None)


def _committed(
    decisions: tuple[Event, ...], step: Step, observer: Observer, workers: list[TrafficClient]
) -> tuple[float, tuple[float, ...]] | None:
    """When the last failover was first seen by anyone, and by each client that learned of it. None
    if not all failovers were committed."""
    if len(decisions) < len(step.spots):
        return None
    version = max(event.version for event in decisions)
    known = [at for w in workers if (at := w.diary.knew(version)) is not None]
    seen = observer.first(lambda tier_map: tier_map.version >= version)
    first = min([*known, *([seen] if seen is not None else [])], default=None)
    return None if first is None else (first, tuple(known))
