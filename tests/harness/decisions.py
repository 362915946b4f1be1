"""Operators at work, and checks that their acknowledged decisions survive."""

from __future__ import annotations

import random
import time
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from tiercluster.client.admin import Admin
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import Command, Drain, Event, OutcomeCode, Restore, TierRef

from .cluster import ClusterUnderTest, wait_until
from .crew import Crew

PAUSE_S = 0.02
STEPS_AT_ONE_MEMBER = 10
IN = "restored"
OUT = "drained"
STATES = {IN: ("UP", "RECOVERING"), OUT: ("DRAINING", "DRAINED")}


@dataclass(slots=True)
class Operator:
    """An operator who drains and restores one tier repeatedly.

    Attributes:
        versions: The map versions that acknowledged commands made.
        acknowledged: The state requested by the last command that succeeded.
        unsure: The states requested by later, unacknowledged commands.
    """

    ref: str
    versions: list[int] = field(default_factory=list)
    acknowledged: str | None = None
    unsure: list[str] = field(default_factory=list)

    def step(self, admin: Admin) -> None:
        wish = IN if self.acknowledged == OUT else OUT
        self.unsure.append(wish)
        try:
            decided = admin.propose(self._command(wish))
        except TierclusterError:
            return
        if decided.code in (OutcomeCode.DONE, OutcomeCode.NOOP):
            self.acknowledged = wish
            self.unsure = []
            if decided.code == OutcomeCode.DONE:
                self.versions.append(decided.version)

    def _command(self, wish: str) -> Command:
        ref = TierRef.parse(self.ref)
        name = f"test-{uuid.uuid4().hex}"
        now = time.time()
        if wish == OUT:
            return Drain(id=name, by="test", time=now, node=ref.node, tiers=(ref.tier,), force=True)
        return Restore(id=name, by="test", time=now, node=ref.node, tiers=(ref.tier,))

    @property
    def decisions(self) -> int:
        return len(self.versions)

    def missing(self, events: Iterable[Event]) -> list[int]:
        """Return the acknowledged versions that the tier's committed history lacks.

        Versions from before the oldest event are ignored.
        """
        seen = {e.version: e.ref for e in events}
        oldest = min(seen, default=0)
        return [v for v in self.versions if v >= oldest and seen.get(v) != self.ref]

    def allows(self, state: str) -> bool:
        """Return whether an acknowledged or in-flight command explains this state of the tier."""
        wishes = {self.acknowledged or IN, *self.unsure}
        return any(state in STATES[wish] for wish in wishes)


class Operators(Crew):
    """One thread for each tier ref; every command goes to a member chosen at random."""

    def __init__(self, cluster: ClusterUnderTest, operators: Sequence[Operator], seed: int) -> None:
        self.operators = operators
        self._cluster = cluster
        super().__init__(
            *[partial(self._run, o, random.Random(f"{seed}/{o.ref}")) for o in operators]
        )

    def _run(self, operator: Operator, rng: random.Random) -> None:
        while not self.over.is_set():
            with self._cluster.admin(rng.choice(self._cluster.ids)) as admin:
                for _ in range(STEPS_AT_ONE_MEMBER):
                    operator.step(admin)
                    self.over.wait(PAUSE_S)


@dataclass(frozen=True, slots=True)
class Agreement:
    """The state that one member holds."""

    version: int
    digest: str


def agreements(cluster: ClusterUnderTest, nodes: Sequence[str]) -> list[Agreement]:
    """Return the version and digest of each of these members' own map."""
    found = []
    for node in nodes:
        with cluster.admin(node) as admin:
            seen = admin.hello()
        found.append(Agreement(seen.version, seen.digest))
    return found


def wait_agreed(cluster: ClusterUnderTest) -> Agreement:
    """Wait until all members hold the same map twice in a row; return its version and digest."""
    last: list[Agreement] = []

    def agreed() -> bool:
        nonlocal last
        before, last = last, agreements(cluster, cluster.ids)
        time.sleep(0.2)
        return len(set(last)) == 1 and set(before) == set(last)

    wait_until(agreed, f"all members hold one map: {last}")
    return last[0]
