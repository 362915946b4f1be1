"""Injects faults into a simulated world, one after the other, each for a limited time."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from tests.simulation.checkers import internals
from tests.simulation.checkers.invariants import Checkers
from tests.simulation.models.busy_host import BusyHost
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.consensus_model import ETCD, USUAL_LAGS, Consensus
from tests.simulation.models.loop import Loop
from tests.simulation.models.network import Network
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.stalled_logs import ConsensusWithStalls
from tiercluster.node.store.tiers.injected_faults import FAULT_KINDS, FaultPlan
from tiercluster.tiermap import Tier

from .full_stops import FullStop, Work
from .partitions import Paths, around, halves, one_way, pair
from .plan import PAUSES_S, PLACES, PLANNED, Plan
from .workload import TIMEOUTS_S, Operators

MOMENTS = ("taken", "taken", "answered", "told")  # of a write
KILL_S = 0.002  # after that
DOUBT_S = 1.5  # until a member learns the outcome of its report
IN_A_CHECK = ("stop", "come_back", "crash", "disk", "cut")
IN_A_TRANSFER = ("crash", "crash", "disk", "disk", "fill", "pause", "stop", "isolate", "cut_client")
VOTED_S = (2.5, 6.0)  # before and after grantors that have just started vote a member out
MAX_QUEUE_S = 1.5  # of another program's work at a disk
STALLS_S = (0.3, 1.5, 3.0, 7.0)  # for how long the disk under a Raft log hangs
LOOK_S = 0.02  # between two checks of a condition


class Nemesis:
    """Injects until `stop`, which also heals everything."""

    def __init__(
        self,
        loop: Loop,
        plan: Plan,
        network: Network,
        consensus: Consensus,
        nodes: list[SimNode],
        clients: list[SimClient],
        operators: Operators,
        checkers: Checkers,
    ) -> None:
        self._loop = loop
        self._plan = plan
        self._network = network
        self._consensus = consensus
        self._nodes = nodes
        self._clients = clients
        self._operators = operators
        self._checkers = checkers
        self._hosts = [node.name for node in nodes] + [ETCD] * plan.is_on_etcd
        self._is_on = True
        self.is_restarting = False
        self._target: SimNode | None = None  # of the fault that is being injected
        self._host = BusyHost(loop, nodes)

    def start(self) -> None:
        self._network.spikes = self._plan.spikes
        plan = self._plan
        is_staged = plan.places or plan.has_directories or plan.crashes or plan.ordeals
        if plan.voters and not (is_staged or plan.absence):
            self._voters()
        if self._plan.faults:
            self._later()

    def starve(self) -> None:
        """Let other programs use the CPU most of the time; after `stop`, only briefly."""
        self._host.start()

    def stop(self) -> None:
        """End all faults: heal the network and the disks, and thaw every process."""
        self._is_on = self._host.is_busy = False
        self._loop.note("-", "everything is healed")
        self._network.heal_all()
        self._consensus.heal_logs()
        self._consensus.lags = min(self._consensus.lags, USUAL_LAGS)
        for node in self._nodes:
            node.disk.heal()
            node.thaw()
            if not node.is_up:
                node.start()
        for client in self._clients:
            client.thaw()
        self._network.look()

    def _later(self) -> None:
        delay_s = self._loop.random.expovariate(1 / self._plan.fault_every_s)
        self._loop.after(delay_s, self._next)

    def _next(self) -> None:
        if not self._is_on:
            return
        names, weights = zip(*self._plan.faults, strict=True)
        name = self._loop.random.choices(names, weights)[0]
        if name == "operator" or self._may_strike():
            if name != "operator":
                self._loop.note("-", f"fault: {name}")
            getattr(self, f"_{name}")()
        self._later()

    def _may_strike(self) -> bool:
        """Return whether a fault may be injected now.

        A roomy world must lose nothing: no fault while a victim holds the only copy.
        """
        if self.is_restarting:
            return False
        if self._plan.faults is PLANNED:
            return True  # no safety check is needed
        victims = [node for node in self._nodes if node.name in self._plan.victims]
        if self._plan.is_roomy and any(map(internals.is_copying_parts, victims)):
            return False
        return not self._plan.is_roomy or self._checkers.copies.are_kept_beside(self._plan.victims)

    def _heal_after(self, action: Callable[[], None], longest_s: float = 3.0) -> None:
        """Run ``action`` later, unless everything is healed by then anyway."""
        loop = self._loop
        delay_s = min(loop.random.expovariate(1 / 0.8), longest_s)
        loop.after(delay_s, lambda: action() if self._is_on else None)

    def _node(self) -> SimNode:
        nodes = [n for n in self._nodes if n.name in self._plan.victims] or self._nodes
        return self._target or self._loop.random.choice(nodes)

    # --- processes ------------------------------------------------------------------------------

    def _crash(self) -> None:
        node = self._node()
        node.crash()
        self._heal_after(lambda: None if node.is_up else node.start())

    def _kill(self) -> None:
        """Kill a node when it takes or answers a write, or when the client gets the answer."""
        moment = self._loop.random.choice(MOMENTS)
        self._checkers.at_next_write(moment, self._kill_soon)

    def _kill_soon(self, name: str) -> None:
        node = next(node for node in self._nodes if node.name == name)
        if not self._is_on or (self._plan.victims and name not in self._plan.victims):
            return
        if not self._may_strike():
            return
        boot = node.boot
        self._loop.after(
            self._loop.uniform(0.0, KILL_S), lambda: node.crash() if node.boot == boot else None
        )
        self._heal_after(lambda: None if node.is_up else node.start())

    def _in_a_transfer(self) -> None:
        """Strike a node while its disk reads or writes a piece of a large value."""
        node = self._node()
        fault = self._loop.random.choice(IN_A_TRANSFER)

        def moved(name: str) -> None:
            if name == node.name and self._loop.chance(0.2):
                self._loop.after(0.0, strike)
            else:
                self._checkers.at_next_write("piece", moved)

        def strike() -> None:
            if self._is_on and self._may_strike():
                self._loop.note("-", f"fault in a transfer: {fault} {node.name}")
                self._target = node
                getattr(self, f"_{fault}")()
                self._target = None

        self._checkers.at_next_write("piece", moved)

    def _two(self) -> None:
        """Crash a node, and a second one while the cluster recovers from the first."""
        for node in self._loop.random.sample(self._nodes, min(2, len(self._nodes))):
            boot = node.boot
            delay_s = self._loop.uniform(0.0, 1.2)
            self._loop.after(
                delay_s,
                lambda node=node, boot=boot: (
                    node.crash() if self._is_on and node.boot == boot else None
                ),
            )
            self._heal_after(lambda node=node: None if node.is_up else node.start())

    def _lopsided(self) -> None:
        self._die_unheard(*self._loop.random.sample(self._nodes, 2))

    def _lopsided_twice(self) -> None:
        """Crash a node, and then the replica that took over without its last changes."""
        node, other = self._loop.random.sample(self._nodes, 2)
        self._die_unheard(node, other)
        slots = internals.owned_count(other)

        def die() -> None:
            if self._is_on and other.is_up:
                other.crash()
                self._start_later(other, self._loop.uniform(1.5, 3.0))

        self._once(
            lambda: internals.owned_count(other) > slots,
            lambda: self._loop.after(self._loop.uniform(0.0, 0.2), die),
        )

    def _die_unheard(self, node: SimNode, other: SimNode) -> None:
        """Crash a node after its last changes have reached all replicas except ``other``."""
        heal = self._cut_now([(node.name, other.name)])

        def die() -> None:
            if self._is_on:
                node.crash()
                self._start_later(node, self._loop.uniform(1.5, 3.0))
                self._loop.after(DOUBT_S, heal)

        self._loop.after(0.2, die)

    def _kill_all(self) -> None:
        for node in self._nodes:
            node.crash()
            self._heal_after(lambda node=node: None if node.is_up else node.start(), 1.0)

    def _stop(self) -> None:
        node = self._node()
        node.stop()
        self._loop.after(
            self._loop.uniform(0.5, 2.0),
            lambda: node.start() if self._is_on and not node.is_up else None,
        )

    def _come_back(self) -> None:
        """Stop a node and start it later, perhaps with a fault while its disk is being checked."""
        node = self._node()

        def start() -> None:
            if not self._is_on or node.is_up:
                return
            node.start()
            self._once(lambda: internals.is_checking(node), strike)

        def strike() -> None:
            if self._is_on and internals.is_checking(node) and self._loop.chance(0.4):
                getattr(self, f"_{self._loop.random.choice(IN_A_CHECK)}")()

        if all(other.serves_on for other in self._nodes if other.boot) or self._loop.chance(0.2):
            node.stop()
            self._once(lambda: not node.is_up, lambda: self._heal_after(start, 1.0), inf)

    def _stop_all(self) -> None:
        """Stop all nodes: by a command, at once, or one after the other.

        Other faults go on meanwhile. Each node is started again, whatever the others are doing.
        """
        spread_s = self._loop.random.choice((0.05, 0.05, 1.5))
        if self._loop.chance(0.3):
            self._operators.stop_cluster()
            spread_s = 1.5
        for node in self._nodes:
            at_s = self._loop.uniform(0.0, spread_s)
            boot = node.boot
            self._loop.after(at_s, self._stop_one, node, boot)
            self._loop.after(
                at_s + self._loop.uniform(0.5, 2.5),
                lambda node=node: node.start() if self._is_on and not node.is_up else None,
            )

    def _stop_one(self, node: SimNode, boot: int) -> None:
        if self._is_on and node.boot == boot:
            node.stop()

    def _pause(self) -> None:
        node = self._node()
        node.pause()
        self._loop.after(self._loop.random.choice(PAUSES_S), node.thaw)

    def _pause_many(self) -> None:
        for node in self._nodes:
            if self._loop.chance(0.6):
                node.pause()
                self._loop.after(self._loop.uniform(0.3, 2.0), node.thaw)

    def _pause_client(self) -> None:
        client = self._loop.random.choice(self._clients)
        client.pause()
        self._network.look()
        self._loop.after(self._loop.uniform(0.1, 2.0), client.thaw)

    # --- network --------------------------------------------------------------------------------

    def _cut_now(self, paths: Paths) -> Callable[[], None]:
        """Cut these paths, and return a function that heals them."""

        def heal() -> None:
            for source, target in paths:
                self._network.heal(source, target)

        for source, target in paths:
            self._network.cut(source, target)
        return heal

    def _cut_all(self, paths: Paths) -> None:
        self._heal_after(self._cut_now(paths))

    def _isolate(self) -> None:
        name = self._node().name
        others = [host for host in self._hosts if host != name]
        if self._loop.chance(0.4):
            others += [c.name for c in self._clients]
        self._cut_all([(name, o) for o in others] + [(o, name) for o in others])

    def _cut(self) -> None:
        a, b = pair(self._loop, self._hosts)
        self._cut_all([(a, b), (b, a)])

    def _flap(self) -> None:
        """Cut and heal one link repeatedly."""
        a, b = pair(self._loop, self._hosts)
        at = 0.0
        for turn in range(self._loop.random.randint(3, 9)):
            change = self._network.heal if turn % 2 else self._network.cut
            self._loop.after(at, self._flip, change, a, b)
            at += self._loop.uniform(0.03, 0.7)
        self._loop.after(at, self._flip, self._network.heal, a, b)

    def _flip(self, change: Callable[[str, str], None], a: str, b: str) -> None:
        if self._is_on:
            change(a, b)
            change(b, a)

    def _one_way(self) -> None:
        self._cut_all(one_way(self._loop, self._hosts))

    def _halves(self) -> None:
        self._cut_all(halves(self._loop, self._hosts + [c.name for c in self._clients]))

    def _cut_client(self) -> None:
        client = self._loop.random.choice(self._clients).name
        node = self._node().name
        one_path = self._loop.random.choice(([(client, node)], [(node, client)]))
        self._cut_all(one_path if self._loop.chance(0.5) else [(client, node), (node, client)])

    def _once(
        self,
        is_so: Callable[[], bool],
        action: Callable[[], None],
        longest_s: float = max(TIMEOUTS_S),
    ) -> None:
        """Run ``action`` as soon as the condition holds, or after the time-out."""
        if is_so() or longest_s <= 0:
            action()
        elif self._is_on:
            self._loop.after(LOOK_S, self._once, is_so, action, longest_s - LOOK_S)

    def _past(self) -> None:
        """Have a node voted out and let back in, while requests to it are still in flight."""
        node = self._node()
        let_back = self._cut_now(around(node, self._nodes))
        let_through = self._cut_now([(client.name, node.name) for client in self._clients])

        def come_back() -> None:
            let_back()
            self._once(lambda: node.is_serving, let_through)

        self._once(lambda: not node.is_stable_member, come_back)

    def _alone(self) -> None:
        """Restart all nodes but one, and let them vote while that node hears nothing of it."""
        last = self._node()
        others = [node for node in self._nodes if node is not last]
        self.is_restarting = True
        for node in others:
            node.stop()

        def come_back() -> None:
            heal = self._cut_now(around(last, self._nodes))
            for node in others:
                if not node.is_up:
                    node.start()
            longest_s = self._loop.random.choice(VOTED_S)
            self._once(lambda: not last.is_stable_member, lambda: end(heal), longest_s)

        def end(heal: Callable[[], None]) -> None:
            self.is_restarting = False
            self._heal_after(heal)

        self._once(lambda: not any(node.is_up for node in others), come_back)

    def _doubt(self) -> None:
        """Reconnect a node to a member that has reported it unreachable.

        That member learns the outcome late, and the others are about to report the node too.
        """
        non_voters = [node for node in self._nodes if node.name != self._consensus.leader]
        node, first = self._loop.random.sample(non_voters, 2)
        others = [other for other in self._nodes if other is not first]
        heal_first = self._cut_now([(node.name, first.name)])
        self._consensus.hold_up(first.name, DOUBT_S)

        def is_reported() -> bool:
            member = self._consensus.state.map.member(node.name)
            return member is not None and first.name in member.unreachable_by

        def cut_others() -> None:
            heal = self._cut_now(around(node, others))
            self._once(lambda: not node.is_stable_member, lambda: self._heal_after(heal))

        self._once(is_reported, heal_first)
        self._loop.after(0.2, lambda: cut_others() if self._is_on else None)

    def _ousted(self) -> None:
        """Remove a node by force while it has a lease, and delay the news to it."""
        node = self._node()
        self._consensus.hold_up(node.name, DOUBT_S)
        self._operators.remove(node.name, force=True)
        self._loop.after(DOUBT_S, lambda: self._operators.restore(node.name))

    def _slow(self) -> None:
        a, b = pair(self._loop, self._hosts)
        self._network.slow(a, b, self._loop.uniform(0.02, 0.6))
        self._heal_after(lambda: self._network.slow(a, b, 0.0))

    # --- hosts and zones ------------------------------------------------------------------------

    def _domain(self) -> list[SimNode]:
        """Choose the nodes of one zone, or of one host."""
        chosen = self._node()
        level = "zone" if chosen.settings.zone and self._loop.chance(0.7) else "host"
        name = getattr(chosen.settings, level)
        nodes = [n for n in self._nodes if n is chosen or "" != name == getattr(n.settings, level)]
        self._loop.note("-", f"{level} {name}: {' '.join(node.name for node in nodes)}")
        return nodes

    def _crash_domain(self) -> None:
        for node in self._domain():
            node.crash()
            self._start_later(node, self._loop.uniform(0.5, 2.5))

    def _stop_domain(self) -> None:
        for node in self._domain():
            node.stop()
            self._start_later(node, self._loop.uniform(0.5, 2.5))

    def _move(self) -> None:
        """Restart a node on another host."""
        node = self._node()
        node.crash()
        node.move(self._loop.random.choice(PLACES))
        self._start_later(node, self._loop.uniform(0.05, 1.5))

    def _start_later(self, node: SimNode, delay_s: float) -> None:
        self._loop.after(delay_s, lambda: node.start() if self._is_on and not node.is_up else None)

    def _pause_domain(self) -> None:
        pause_s = self._loop.random.choice(PAUSES_S)
        for node in self._domain():
            node.pause()
            self._loop.after(pause_s, node.thaw)

    def _isolate_domain(self) -> None:
        """Cut off a host or zone, whose nodes still reach each other."""
        inside = [node.name for node in self._domain()]
        others = [host for host in self._hosts if host not in inside]
        if self._loop.chance(0.4):
            others += [c.name for c in self._clients]
        self._cut_all([path for a in inside for b in others for path in ((a, b), (b, a))])

    # --- planned work ---------------------------------------------------------------------------

    def _drain(self) -> None:
        """Drain a node, and restore it soon."""
        name = self._node().name
        self._operators.drain(name)
        self._heal_after(lambda: self._operators.restore(name))

    def _roll(self) -> None:
        """Restart a node whatever the others are doing, unless it is the last that serves."""
        node = self._node()
        if node.is_up and any(other.serves_on for other in self._nodes if other is not node):
            node.stop()
            self._start_when_over(node, node.boot)

    def _restart_all(self) -> None:
        """Stop all nodes in any way, and start them when the last has ended.

        Operators begin nothing else meanwhile, and every node that has keys has its disk in
        service.
        """
        tier_map = self._consensus.state.map
        started = [node for node in self._nodes if node.boot]
        are_up = bool(started) and all(node.is_up and not node.is_stopping for node in started)
        has_disks = all(
            member.handed_over or member.tier(Tier.COLD).is_readable for member in tier_map.members
        )
        if are_up and has_disks:
            self.is_restarting = True
            parts = self._loop, self._nodes, self._operators, self._checkers.excuses
            self._go_on(FullStop(*parts, self._loop.random).run())

    def _go_on(self, restart: Work) -> None:
        pause_s = next(restart, None)
        self.is_restarting = pause_s is not None
        if pause_s is not None:
            self._loop.after(pause_s, self._go_on, restart)

    def _start_when_over(self, node: SimNode, boot: int) -> None:
        """Start the node once its process number ``boot`` has ended.

        A later process is not replaced, because it may have ended in a stop of the whole cluster.
        """
        if node.boot != boot:
            return
        if not node.is_up:
            node.start()
        elif self._is_on:
            self._loop.after(0.1, self._start_when_over, node, boot)

    # --- the rest -------------------------------------------------------------------------------

    def _depose(self) -> None:
        self._consensus.depose()

    def _etcd(self) -> None:
        """Pause etcd for a while, or cut some nodes off from it."""
        if self._loop.chance(0.3):
            self._consensus.pause(self._loop.uniform(0.3, 4.0))
        else:
            far = [node.name for node in self._nodes if self._loop.chance(0.5)]
            self._cut_all([(name, ETCD) for name in far])

    def _disk(self) -> None:
        node = self._node()
        kind = self._loop.random.choice(FAULT_KINDS)
        ms = self._loop.uniform(50.0, 1500.0)
        node.disk.plan = FaultPlan(kind, ms, self._loop.random.choice((0.2, 0.5, 1.0)))
        self._loop.note(node.name, f"has a disk that is sick: {node.disk.plan}")

        def well() -> None:
            node.disk.plan = None

        self._heal_after(well, 2.0)

    def _stall(self) -> None:
        """Hang the disk under a Raft log, often the leader's. It usually has the cold tier, too."""
        consensus = self._consensus
        assert isinstance(consensus, ConsensusWithStalls)
        leaders = [node for node in self._nodes if node.name == consensus.leader]
        node = self._loop.random.choice([self._node(), *leaders])
        consensus.hang_log(node.name)
        if self._loop.chance(0.7):
            node.disk.plan = FaultPlan("hang")
            self._loop.note(node.name, f"has a disk that is sick: {node.disk.plan}")

        def well() -> None:
            consensus.heal_log(node.name)
            node.disk.plan = None

        self._loop.after(self._loop.random.choice(STALLS_S), well)

    def _backup(self) -> None:
        """Have another program keep a disk's queue long for some seconds. That is no fault."""
        loop = self._loop
        disk = self._node().disk
        until = loop.now + loop.uniform(1.0, 8.0)
        queue_s = loop.uniform(0.1, MAX_QUEUE_S)

        def write() -> None:
            if self._is_on and loop.now < until:
                backlog_s = max(disk.free_at - loop.now, 0.0)
                disk.enqueue(max(queue_s - backlog_s, 0.0), loop.now)
                loop.after(queue_s / 4, write)

        write()

    def _fill(self) -> None:
        """Fill all free space of a disk for a while, as another program might."""
        disk = self._node().disk
        disk.room_bytes = disk.used_bytes
        self._heal_after(lambda: setattr(disk, "room_bytes", inf), 2.0)

    def _operator(self) -> None:
        self._operators.act()

    def _voters(self) -> None:
        self._operators.change_voters(self._consensus)
