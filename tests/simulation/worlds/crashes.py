"""Crashes of all nodes, in the midst of other events, and the starts after them."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checkers import internals
from tests.simulation.checkers.durability import DURABLE_S
from tests.simulation.checkers.promises import Violation
from tests.simulation.models.node_model import SimNode
from tiercluster.node.common.cold_messages import ColdKill
from tiercluster.node.store.tiers.injected_faults import FAULT_KINDS, FaultPlan
from tiercluster.operations.operations import DeleteOp
from tiercluster.tiermap import TIERS, Tier
from tiercluster.values.keys import Space

from . import procedures
from .full_stops import SPREADS_S, Work
from .plan import NAMESPACES
from .workload import Operators, batch_of

if TYPE_CHECKING:
    from .world import ClusterWorld

SPARED = "a node that crashed alone keeps its data"
REPORTED = "a lost ledger is reported"
LOOK_S = 0.01
WAIT_S = 4.0  # for anything that other faults may prevent
MOMENTS = ("", "taken", "answered", "told", "told")  # of a write
DYING_S = (0.0, 0.0, 0.0, 0.05, 0.4, 1.0, 2.0)  # between the first crash and the last
OUTAGE_S = 0.7  # instead of 30, for which a backfill waits for a tier that is out
AGAIN = 0.25  # of the starts are ended by another crash


class Crashes:
    """Stages the plan's ``crashes``, each of which names what happens just before it."""

    def __init__(self, world: ClusterWorld, operators: Operators) -> None:
        self._loop = world.loop
        self._plan = world.plan
        self._operators = operators
        self._all = world.nodes
        self._checkers = world.checkers
        self._excuses = world.checkers.excuses
        self._random = Random(f"crashes {world.plan.seed}")
        self._client = world.clients[0]
        self.is_over = False
        self._go_on(self._run())

    def _go_on(self, work: Work) -> None:
        if (pause_s := next(work, None)) is not None:
            self._loop.after(pause_s, self._go_on, work)

    @property
    def _nodes(self) -> list[SimNode]:
        """Those that have ever run, in any order."""
        nodes = [node for node in self._all if node.boot]
        return self._random.sample(nodes, len(nodes))

    def _run(self) -> Work:
        for name in self._plan.crashes:
            yield DURABLE_S + self._random.uniform(0.2, 0.6)
            node = self._nodes[0]
            self._loop.note("-", f"before the crash: {name} {node.name}")
            yield from getattr(self, f"_{name}")(node)
            yield from self._until(self._is_complete)
        yield 0.2
        self.is_over = True

    def _until(self, is_so: Callable[[], object], longest_s: float = WAIT_S) -> Work:
        until = self._loop.now + longest_s
        while not is_so() and self._loop.now < until:
            yield LOOK_S

    def _is_complete(self) -> bool:
        return all(node.is_serving for node in self._all if node.boot) and (
            self._excuses.is_complete()
        )

    def _a_while(self) -> float:
        return self._random.uniform(0.0, self._random.choice((0.1, 0.6, 1.5)))

    # --- the crash and the start ------------------------------------------------------------------

    def _crash(self, node: SimNode) -> None:
        """Crash a node, half of the time by a power cut."""
        node.crash()
        if self._random.random() < 0.5:
            node.reboot(self._random.uniform(1.0, 2000.0))
            for file in node.disk.files.values():
                file.is_torn |= not file.is_synced and self._random.random() < 0.5

    def _crash_all(self, moment: str = "") -> Work:
        nodes = self._nodes
        dying_s = self._random.choice(DYING_S)
        if dying_s:
            for node in nodes[1:]:
                self._crash(node)
                yield self._random.uniform(0.0, dying_s / len(nodes[1:]))

        def crash_the_rest() -> None:
            if nodes:
                for node in self._nodes:
                    self._crash(node)
            nodes.clear()

        if moment:
            self._checkers.at_next_write(moment, lambda _: self._loop.after(0.0, crash_the_rest))
            yield from self._until(lambda: not nodes, 0.3)
        crash_the_rest()
        yield self._random.uniform(0.0, 0.2)

    def _start_all(self, but: SimNode | None = None) -> Work:
        nodes = self._nodes
        spread_s = self._random.choice(SPREADS_S)
        for node in nodes:
            if node is not but and not node.is_up:
                node.start()
                yield self._random.uniform(0.0, spread_s / len(nodes))

    def _nothing(self, node: SimNode, meanwhile: Callable[[], None] = lambda: None) -> Work:
        """Crash and restart all nodes with no other fault. Call ``meanwhile`` in between."""
        yield from self._crash_all(self._random.choice(MOMENTS))
        meanwhile()
        yield from self._start_all()
        while self._random.random() < AGAIN:
            if self._random.random() < 0.6:
                yield from self._until(lambda: any(map(internals.is_loading, self._all)))
            yield self._a_while() * self._random.choice((0.2, 1.0))
            if self._random.random() < 0.2:
                yield from self._stop_all(WAIT_S)
            yield from self._crash_all()
            yield from self._start_all()

    # --- planned work -----------------------------------------------------------------------------

    def _stop_all(self, longest_s: float) -> Work:
        for node in self._nodes:
            node.stop()
        yield from self._until(lambda: not any(node.is_up for node in self._all), longest_s)

    def _stop(self, node: SimNode) -> Work:
        yield from self._stop_all(self._a_while())
        yield from self._nothing(node)

    def _start(self, node: SimNode) -> Work:
        yield from self._stop_all(WAIT_S)
        yield from self._start_all()
        yield self._a_while()
        yield from self._nothing(node)

    def _restart(self, node: SimNode) -> Work:
        self._random.choice((node.stop, node.crash))()
        yield from self._until(lambda: not node.is_up)
        yield self._a_while()
        yield from self._start_all()
        yield 2 * self._a_while()
        yield from self._nothing(node)

    def _drain(self, node: SimNode) -> Work:
        self._operators.drain(node.name, self._random.choice((TIERS, *zip(TIERS, strict=True))))
        yield self._a_while()
        if self._random.random() < 0.4:
            self._operators.restore(node.name)
            yield self._a_while()
        yield from self._nothing(node)
        yield from self._until(lambda: any(node.is_serving for node in self._all))
        self._operators.restore(node.name)

    # --- faults -----------------------------------------------------------------------------------

    def _sick_memory(self, node: SimNode) -> Work:
        tier = self._random.choice((Tier.HOT, Tier.HOT, Tier.WARM))
        self._operators.inject(node.name, tier, self._random.choice(("eio", "corrupt")))
        yield self._a_while()
        yield from self._nothing(node)

    def _sick_disk(self, node: SimNode) -> Work:
        kind = self._random.choice(FAULT_KINDS)
        ms = self._random.choice((100.0, 800.0, 3000.0))
        node.disk.plan = FaultPlan(kind, ms, self._random.choice((0.3, 1.0, 1.0)))
        return self._with_bad_disk(node)

    def _slow_commits(self, node: SimNode) -> Work:
        """Slow down commits, some so much that they take effect after the node gave them up."""
        node.disk.commit_s = self._random.choice((0.3, 1.0, 2.6, 2.6))
        yield node.disk.commit_s
        yield from self._with_bad_disk(node)

    def _doubtful_commits(self, node: SimNode) -> Work:
        node.disk.doubtful_commits = 0.3
        yield 1.0
        yield from self._with_bad_disk(node)

    def _full_disk(self, node: SimNode) -> Work:
        node.disk.room_bytes = node.disk.used_bytes
        return self._with_bad_disk(node)

    def _cold_dies(self, node: SimNode) -> Work:
        self._kill_cold(node)
        return self._with_bad_disk(node)

    def _kill_cold(self, node: SimNode) -> None:
        if node.cold is not None:
            node.cold.command(ColdKill(0))
            self._excuses.struck(node.name)

    def _with_bad_disk(self, node: SimNode) -> Work:
        """Heal the disk with the crash, after the start, or before a crash that may never come."""

        def heal() -> None:
            self._excuses.look()
            self._loop.note(node.name, f"has a disk that heals from {node.disk.plan}")
            node.disk.heal()

        self._excuses.look()
        yield self._a_while()
        if self._random.random() < 0.5:
            heal()
            yield from self._until(lambda: node.is_up and internals.uses_disk(node))
            if self._random.random() < 0.4:
                return
            yield self._a_while()
        yield from self._nothing(node, self._random.choice((heal, heal, lambda: None)))
        yield self._a_while()
        heal()

    def _blind_delete(self, node: SimNode) -> Work:
        """Delete keys by a pattern while a disk that has some of them is out."""
        space = Space(self._random.choice(NAMESPACES))
        keys = [key for key in self._plan.all_keys if key.startswith(space.starting_with("g1"))]
        self._kill_cold(node)
        yield LOOK_S
        procedures.clear(self._client, self._checkers, space, "g1", keys, by_pattern=True)
        yield self._random.uniform(0.0, 0.1)
        yield from self._nothing(node)

    def _slots_return(self, node: SimNode) -> Work:
        """Move slots away from a node whose commits hang, change them, and move them back."""
        if (other := next((peer for peer in self._nodes if peer is not node), None)) is None:
            yield from self._slow_commits(node)
            return
        self._operators.drain(other.name)
        yield from self._until(lambda: not internals.owned_count(other))
        yield 0.3
        self._operators.restore(other.name)
        yield from self._until(lambda: internals.has_slots(other))
        node.disk.commit_s = 2 * WAIT_S
        yield from self._until(lambda: internals.owned_count(other))
        holders_of = self._excuses.holders_of
        if keys := [key for key in self._plan.all_keys if holders_of(key)[:1] == (other.name,)]:
            self._client.begin(DeleteOp(keys), batch_of(self._client.name, "delete", keys), 1.0)
        yield 0.3
        self._random.choice((other.stop, other.crash))()
        yield from self._until(lambda: not other.is_stable_member, 1.5)
        yield from self._nothing(node, node.disk.heal)

    def _majority(self, node: SimNode) -> Work:
        """Crash so many nodes that the rest have no lease, and perhaps all after the restart."""
        grantors = set(self._excuses.map.lease_grantors)
        nodes = self._nodes
        running = set(grantors)
        while 2 * len(running) > len(grantors) and nodes:
            self._crash(nodes[-1])
            running.discard(nodes.pop().name)
            yield self._random.uniform(0.0, self._random.choice(DYING_S) / 4)
        yield self._a_while()
        yield from self._start_all()
        if self._random.random() < AGAIN:
            yield from self._until(lambda: all(peer.is_serving for peer in self._all if peer.boot))
            yield self._a_while() * 0.2
            yield from self._nothing(node)

    def _disks_away(self, node: SimNode) -> Work:
        """Fail some disks for longer than a backfill waits, and bring them back intact.

        Meanwhile another node may restart without its disk, and need that backfill.
        """
        away = self._nodes[: self._random.choice((2, 2, 3, 5))]
        for victim in away:
            victim.disk.plan = FaultPlan("eio")
            self._excuses.look()
            yield self._a_while() * 0.3
        if rest := [other for other in self._nodes if other not in away and other.is_up]:
            rest[0].crash()
            rest[0].disk.wipe()
            self._excuses.wiped(rest[0])
            rest[0].start()
        yield 4 * OUTAGE_S
        for victim in away:
            self._excuses.look()
            victim.disk.heal()
            yield self._a_while() * 0.3

    def _late(self, node: SimNode) -> Work:
        yield from self._crash_all()
        yield from self._start_all(but=node)
        longest_s = 2 * WAIT_S * (len(self._nodes) > 2)
        yield from self._until(lambda: any(other.is_serving for other in self._all), longest_s)
        yield self._a_while()
        yield from self._start_all()

    def _wiped(self, node: SimNode) -> Work:
        yield from self._crash_all()
        member = self._excuses.map.member(node.name)
        node.disk.wipe()
        self._excuses.wiped(node)
        yield from self._start_all()
        yield from self._until(self._is_complete)
        is_counted = any(said["slots_lost"] for said in self._excuses.said.values())
        if member and member.serves and self._is_judged and not is_counted:
            raise Violation(REPORTED, f"no node has counted the slots of {node.name}")
        yield 3 * DURABLE_S  # until the checker demands what the replicas have brought back

    @property
    def _is_judged(self) -> bool:
        """Whether the cluster has all its replicas, and nothing happens but what is staged here."""
        is_calm = self._plan.is_spacious and not (self._plan.faults or self._plan.late)
        return is_calm and self._excuses.map.copies > 1 and self._is_complete()

    def _alone(self, node: SimNode) -> Work:
        """Crash only this node."""

        def absence() -> Work:
            self._crash(node)
            yield self._a_while()
            yield from self._start_all()

        return self._spared(node, absence())

    def _left_behind(self, node: SimNode) -> Work:
        """Freeze this node until the others have gone on without it."""

        def absence() -> Work:
            node.pause()
            yield from self._until(lambda: not node.is_stable_member, 1.5)
            yield self._a_while()
            node.thaw()
            yield LOOK_S

        return self._spared(node, absence())

    def _spared(self, node: SimNode, absence: Work) -> Work:
        """Check that after its absence a node is not sent the values that it still has."""
        before = _durable_things(node) if self._is_judged and not self._excuses.faulty else {}
        yield from absence
        yield from self._until(self._is_complete)
        yield DURABLE_S
        for name, place in _durable_things(node).items():
            self._checkers.reached.update(["kept after a crash"] * (name in before))
            if before.get(name, place) is not place:
                raise Violation(SPARED, f"{node.name} has stored {name} again")


def _durable_things(node: SimNode) -> dict[object, object]:
    """Return the synced files and the rows of the node's ledger, keyed by their identity."""
    ledger = node.disk.ledger
    files = node.disk.files
    if ledger is None:
        return {}
    synced = {name: files[name] for name in ledger.synced_files() if name in files}
    return {**synced, **{(put.key, put.version): put for put in ledger.rows()}}
