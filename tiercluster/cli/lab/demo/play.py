"""`demo --play`: the screen of `top` with keys to break tiers and nodes under real traffic."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from tiercluster.cli.admin.top.tasks import TASKS, TaskResult
from tiercluster.cli.invocation import AdminLike, Invocation
from tiercluster.cli.lab.load import Tally, timeline_of, total
from tiercluster.cli.lab.measuring import MapWatcher, watching_map
from tiercluster.cli.lab.picture.scene import Mark, Scene
from tiercluster.cli.run.dev import NodePlan, Nodes
from tiercluster.client.admin import Admin
from tiercluster.common.clock import monotonic
from tiercluster.tiermap import TierRef

from .disk import Disk
from .show import REF, REQUESTS, trace
from .traffic import PHASES, DemoClient, Stage, playing

REFRESH_S = 0.5
MAX_MARKS = 200  # the newest
KEYS = (
    ("b", "break", "break this tier, or heal it"),
    ("x", "kill", "kill this node's process, or restart it"),
)


@dataclass(slots=True)
class Play:
    """The cluster, its traffic, and what the user has broken so far. ``marks`` records the user's
    actions."""

    cluster: Sequence[NodePlan]
    nodes: Nodes
    disk: Disk | None
    marks: deque[Mark] = field(default_factory=lambda: deque(maxlen=MAX_MARKS))
    broken: set[TierRef] = field(default_factory=set)
    workers: Sequence[DemoClient] = ()
    _last_count: tuple[float, int] = (0.0, 0)
    # Each press of a key has its own thread. Without turns, two quick ones would both break a tier
    # that then counts as healed, or both start a node and leave one process that nobody stops.
    _tier_turn: threading.Lock = field(default_factory=threading.Lock)
    _node_turn: threading.Lock = field(default_factory=threading.Lock)

    def run(self) -> Scene:
        """Play until the user quits; return the scene to draw."""
        from tiercluster.cli.admin.top.screen import Top  # noqa: PLC0415 - Textual is slow to import

        addresses = ",".join(plan.listen for plan in self.cluster)
        tasks = {**TASKS, "break": self.toggle_tier, "kill": self.toggle_node}
        with Admin(addresses) as admin, watching_map(Invocation(addresses)) as watcher:
            traffic = playing(addresses, Stage(), trace()[:REQUESTS])
            screen = Top(admin, REFRESH_S, keys=KEYS, tasks=tasks, facts=self._facts)
            with traffic as self.workers, suppress(KeyboardInterrupt):
                screen.show()
        return self._scene(watcher)

    @property
    def seen(self) -> Tally:
        return total(worker.tallies[name] for worker in self.workers for name in PHASES)

    # --- the keys -------------------------------------------------------------------------------

    def toggle_tier(self, admin: AdminLike, ref: TierRef) -> TaskResult:
        with self._tier_turn:
            is_broken = ref in self.broken
            if self.disk is not None and ref == REF:
                self.disk.heal() if is_broken else self.disk.break_()
            else:
                admin.fault(ref.node, str(ref.tier), "" if is_broken else "eio", 0.0, 1.0)
            self.broken ^= {ref}
            if is_broken:
                return self._mark(f"{ref} healed")
            return self._mark(f"{ref} broken", "; its node will notice on the next access")

    def toggle_node(self, _: AdminLike, ref: TierRef) -> TaskResult:
        with self._node_turn:
            process = self.nodes.running[ref.node]
            if process.poll() is None:
                process.kill()
                return self._mark(f"{ref.node} killed")
            self.nodes.start(next(plan for plan in self.cluster if plan.id == ref.node))
            # Injected faults ended with the process; a broken disk did not.
            lasting = REF if self.disk is not None else None
            self.broken -= {one for one in self.broken if one.node == ref.node and one != lasting}
            return self._mark(f"{ref.node} started")

    def _mark(self, what: str, more: str = "") -> TaskResult:
        self.marks.append(Mark(monotonic(), what))
        return TaskResult(what + more)

    # --- output ---------------------------------------------------------------------------------

    def _facts(self) -> list[str]:
        """Status lines: the traffic since the last call, and the broken tiers."""
        seen, now = self.seen, monotonic()
        (before, reads), self._last_count = self._last_count, (now, seen.reads)
        rate = (seen.reads - reads) / (now - before) if before else 0.0
        counts = f"{seen.failed_reads} failed, {seen.wrong} stale"
        broken = ", ".join(sorted(map(str, self.broken)))
        traffic = f"{len(self.workers)} clients, {rate:,.0f} reads per second; {counts} so far"
        return [traffic, *([f"broken by you: {broken}"] if broken else [])]

    def _scene(self, watcher: MapWatcher) -> Scene:
        seen = self.seen
        summary = (
            f"{len(self.workers)} clients, {seen.reads:,} reads: {seen.failed_reads} failed, "
            f"{seen.wrong} stale"
        )
        reads = timeline_of(self.workers)
        title = "What was broken, and what clients saw"
        return Scene(title, summary, reads, monotonic(), watcher.states, tuple(self.marks))


def story(scene: Scene) -> list[str]:
    """The user's actions and the tiers' state changes, in chronological order."""
    changes = [
        (at, f"{ref} is {state}")
        for ref, states in scene.tiers.items()
        for at, state in list(states)[1:]
    ]
    done = [(mark.at, f"you: {mark.text}") for mark in scene.marks]
    lines = [f"{at - scene.began:6.1f} s  {text}" for at, text in sorted(changes + done)]
    return [*lines, scene.summary]
