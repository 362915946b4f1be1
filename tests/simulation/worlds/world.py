"""One simulated world: built from a plan, run with faults for a while, healed, and checked.

join --> rough: faults, clients, operators --> healed: all must be well again after a while
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

import tiercluster.cluster.session.session
import tiercluster.node.peers.replication.replica_state
from tests.simulation.checkers.internals import ledger_work, replica_changes_s
from tests.simulation.checkers.invariants import Call, Checkers, Violation
from tests.simulation.checkers.ledger_checkers import judge_settled
from tests.simulation.models.busy_host import HELD_UP_S
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.consensus_model import USUAL_LAGS, Consensus, Etcd
from tests.simulation.models.loop import Loop
from tests.simulation.models.network import Network
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.stalled_logs import ConsensusWithStalls
from tests.simulation.models.voters_model import ConsensusOfGroups
from tiercluster.cluster.protocol import routing
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.memoize.calls import claims
from tiercluster.node.control import disk_placement, replica_health
from tiercluster.node.control.quorum import LONG_QUORUM_LOSS_S
from tiercluster.node.failover import recovery
from tiercluster.node.maintenance import restart
from tiercluster.node.peers.membership.timeout_multiplier import MAX_SMALL_CLUSTER_PEERS
from tiercluster.node.peers.replication import backfill, dedup_window, intake
from tiercluster.node.store import second_copies
from tiercluster.node.store.entries import accounts, change_log, entry_store
from tiercluster.node.store.ledger import writer
from tiercluster.node.store.ledger.writer import MAX_HELD
from tiercluster.operations import key_slots
from tiercluster.operations.operations import GetOp, StoreOp
from tiercluster.tiermap import NodeState, TierState, growth

from .absences import Absences
from .addresses import Addresses
from .callers import in_virtual_time
from .caps import small_caps
from .claimers import Claimers
from .clock_steps import ClockSteps
from .crashes import OUTAGE_S, Crashes
from .directories import Directories
from .idle import IdleCluster
from .large_users import LargeUsers, scaled_down
from .limping import LimpingDisks
from .lost_domain import lose_domain
from .nemesis import Nemesis
from .ordeals import Ordeals
from .plan import Plan, settings_of, usual_plan
from .precious import PreciousUsers
from .quotas import SLACK_BYTES, Quotas
from .rota import Rota
from .single_server import OPEN_S, SingleServer
from .stalls import stall_the_leader
from .trials import Trials
from .users import Users
from .workload import TIMEOUTS_S, Operators, Workload

SLOTS = 64  # instead of 1024: nothing depends on it but the time that a new ring takes
JOIN_S = 12.0
BUSY_JOIN_S = 60.0  # while nodes stall or lag all the time, several attempts may fail in a row
WELL_S = 9.0  # until all must be well after everything is healed
DECIDED_S = 9.0  # until the outcome of every operator's request is certain
STOPPED_S = 9.0  # until a stopping node has handed over its data
CALM_S = 0.5
OVERRUN_S = 2.0  # instead of 30, until a node asks again for what it had no room for
LONG_OUTAGE_S = 1.0  # instead of 15, so that the longer faults of a disk reach it
IN_SYNC_S = 4.0  # instead of 60, the longest wait of a replica that has flapped; within WELL_S
SHORT_OUTAGE_S = 1.5  # instead of 30, until copies for a node that is away may evict
AGREE_S = 3.0  # until all copies are there after the last change
SWEPT_S = 2.5  # for two rounds of the sweep through the index
PARTITIONED_S = 2.5  # until nobody waits for a node that its owner does not reach


@contextmanager
def small_ring(seed: int) -> Iterator[None]:
    """Patch in fewer slots, a shorter limit on calls, and client jitter drawn from the seed."""
    changed: list[tuple[Any, str, object]] = []
    for name in sorted(sys.modules):
        if name.startswith("tiercluster."):
            module = sys.modules[name]
            for constant, value in (("SLOTS", SLOTS), ("SLOT_MASK", SLOTS - 1)):
                if hasattr(module, constant):
                    changed.append((module, constant, getattr(module, constant)))
                    setattr(module, constant, value)
    _forget_rings()
    replica_state: Any = tiercluster.node.peers.replication.replica_state
    changed.append((replica_state, "RETRY_PERIOD_S", replica_state.RETRY_PERIOD_S))
    replica_state.RETRY_PERIOD_S = max(TIMEOUTS_S) + 0.5
    changed.append((dedup_window, "OBSERVE_WRITES_S", dedup_window.OBSERVE_WRITES_S))
    # It only avoids doubts, and those are what the worlds should meet.
    dedup_window.OBSERVE_WRITES_S = 0.0
    session: Any = tiercluster.cluster.session.session
    changed.append((session, "chance", session.chance))
    session.chance = Random(f"jitter {seed}")
    try:
        yield
    finally:
        for module, constant, value in reversed(changed):
            setattr(module, constant, value)
        _forget_rings()


def _forget_rings() -> None:
    """Clear the results cached for another number of slots."""
    for computed in (*vars(routing).values(), *vars(key_slots).values()):
        if hasattr(computed, "cache_clear"):
            computed.cache_clear()


class ClusterWorld:
    """``run`` raises Violation, or returns when all is well."""

    def __init__(self, seed: int, keeps_trace: bool = False, plan: Plan | None = None) -> None:
        self.plan = plan or usual_plan(seed)
        self.loop = Loop(seed, keeps_trace)
        with small_ring(seed):
            self._make()

    def _make(self) -> None:
        self.network = Network(self.loop)
        plan = self.plan
        self.checkers = Checkers(self.loop, plan, self.network)
        if plan.is_starved:  # a replica counts from when it hears of a value
            self.checkers.promises.ttl_slack_s += HELD_UP_S[-1][1]
        self.consensus = self._consensus()
        self.consensus.lags = self.plan.lags
        self.consensus.snapshots = self.plan.snapshots
        self.nodes = [self._node(name) for name in self.plan.names]
        self.checkers.nodes = self.checkers.copies.nodes = self.checkers.excuses.nodes = self.nodes
        self.clients = [self._client(i) for i in range(self.plan.clients)]

    def _consensus(self) -> Consensus:
        parts = self.loop, self.network, self.checkers.committed
        if self.plan.voters:
            return ConsensusOfGroups(*parts, self.plan.names[: self.plan.voters])
        if self.plan.has_stalls:
            return ConsensusWithStalls(*parts)
        return Etcd(*parts) if self.plan.is_on_etcd else Consensus(*parts)

    def _node(self, name: str) -> SimNode:
        node = SimNode(
            self.loop,
            self.network,
            self.consensus,
            self.checkers,
            settings_of(self.plan, name),
            uses_wire=self.plan.uses_wire,
            slow_close_s=self.plan.slow_close_s,
        )
        node.direct_port = int(self.plan.is_direct)
        node.channels = dict(zip(self.plan.names, self.plan.channels, strict=False)).get(name, "")
        node.has_hash_secret = self.plan.has_hash_secret
        node.disk.bytes_per_s = self.plan.disk_bytes_per_s
        self.consensus.seat(node)
        return node

    def _client(self, index: int) -> SimClient:
        return SimClient(
            self.loop,
            self.network,
            self.checkers,
            f"c{index + 1}",
            self.plan.seeds,
            self.plan.is_direct,
        )

    def run(self) -> None:
        with small_ring(self.plan.seed), self._caps():
            operators = Operators(self.loop, self.plan, self.clients)
            nemesis = Nemesis(
                self.loop,
                self.plan,
                self.network,
                self.consensus,
                nodes=self.nodes,
                clients=self.clients,
                operators=operators,
                checkers=self.checkers,
            )
            if self.plan.is_starved:
                nemesis.starve()
            self._join()
            if self.plan.is_idle:
                IdleCluster(self, operators).run()
            ordeals = self._fill(operators) if self.plan.begins_full else None
            directories = Directories(self, operators) if self.plan.has_directories else None
            if directories is not None:
                directories.begin()
            workload = Workload(self.loop, self.plan, self.clients, self.checkers)
            users = self._users()
            rota = Rota(self.loop, self.plan, self.nodes, operators, self.checkers.excuses)
            large_users = self._large_users()
            claimers = self._claimers()
            if self.plan.has_clock_steps:
                ClockSteps(self.loop, self.plan, self.nodes, self.checkers.promises)
            if self.plan.reassigns_addresses:
                Addresses(self.plan, self.network, self.nodes)
            quotas = Quotas(self, operators) if self.plan.limited else None
            server = SingleServer(self) if self.plan.outage else None
            nemesis.start()
            self._be_rough(operators, ordeals or server)
            self._wait(
                lambda: not (nemesis.is_restarting or rota.is_restarting),
                BUSY_JOIN_S,
                "a restart of all",
            )
            if ordeals is not None:
                ordeals.stop()
            nemesis.stop()
            rota.stop()
            if directories is not None:
                directories.finish()
            workload.stop()
            for callers in filter(None, (users, large_users, claimers, quotas)):
                callers.stop()
            self._get_well(operators)
            for staged in filter(None, (ordeals, server, quotas)):
                staged.finish()
            if users is not None:
                users.read_all()
            if large_users is not None:
                large_users.finish()
            if self.plan.has_clock_steps or self.plan.crashes or self.plan.absence or server:
                self._call_all((1,))  # before the keys are overwritten
            self._prove()
            if self.plan.ends_partitioned:
                self._prove_partitioned()
            if self.plan.loses_domain:
                lose_domain(self)
            if self.plan.has_stalls:
                stall_the_leader(self)
            if directories is not None:
                directories.prove()
            if self.plan.trial:
                getattr(Trials(self), self.plan.trial)()

    def _fill(self, operators: Operators) -> Ordeals:
        users = PreciousUsers(self.network, self.plan, self.clients, self.checkers.excuses)
        users.fill()
        return Ordeals(self, operators, users)

    def _be_rough(self, operators: Operators, staged: Ordeals | SingleServer | None) -> None:
        if staged is not None:
            staged.run()
        elif self.plan.crashes:
            crashes = Crashes(self, operators)
            self._wait(lambda: crashes.is_over, math.inf, "crashes")
        elif self.plan.limping:
            LimpingDisks(self).run()
        elif self.plan.absence:
            absences = Absences(self, operators)
            self._wait(lambda: absences.is_over, math.inf, "an absence")
        else:
            self.loop.run(self.loop.now + self.plan.rough_s)

    @contextmanager
    def _caps(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(patch.object(disk_placement, "LONG_OUTAGE_S", LONG_OUTAGE_S))
            stack.enter_context(patch.object(replica_health, "MAX_IN_SYNC_AFTER_S", IN_SYNC_S))
            stack.enter_context(patch.object(recovery, "SHRINK_QUIET_S", OVERRUN_S))
            stack.enter_context(patch.object(entry_store, "SHRUNK_DISK_DELAY_S", OVERRUN_S))
            if self.plan.has_users:
                stack.enter_context(small_caps(self.checkers.reached))
            stack.enter_context(patch.object(accounts, "MIN_SLACK_BYTES", SLACK_BYTES))
            if "disks_away" in self.plan.crashes or self.plan.absence:
                stack.enter_context(patch.object(backfill, "OUTAGE_S", OUTAGE_S))
            if self.plan.outage:
                stack.enter_context(patch.object(restart, "OPEN_S", OPEN_S))
                stack.enter_context(in_virtual_time(self.loop))
            if self.plan.max_changes:
                stack.enter_context(patch.object(change_log, "MAX_CHANGES", self.plan.max_changes))
            if self.plan.begins_full:
                for module in (second_copies, intake):
                    stack.enter_context(patch.object(module, "SHORT_OUTAGE_S", SHORT_OUTAGE_S))
            stack.enter_context(patch.object(claims, "chance", self.loop.random))
            if self.plan.has_parts:
                stack.enter_context(scaled_down(self.loop))
                stack.enter_context(patch.object(entry_store, "NO_ROOM_DELAY_S", OVERRUN_S))
            if self.plan.has_surges and not self.plan.is_spacious:
                stack.enter_context(patch.object(entry_store, "NO_ROOM_DELAY_S", OVERRUN_S))
            yield

    def _users(self) -> Users | None:
        if not self.plan.has_users:
            return None
        return Users(self.loop, self.plan, self.clients, self.nodes, self.checkers)

    def _claimers(self) -> Claimers | None:
        return Claimers(self.network, self.plan, self.clients) if self.plan.has_claims else None

    def _large_users(self) -> LargeUsers | None:
        if not self.plan.has_large_values:
            return None
        return LargeUsers(self.network, self.plan, self.clients, self.nodes, self.checkers.excuses)

    def _join(self) -> None:
        self.consensus.start()
        late = self.nodes[len(self.nodes) - self.plan.late :]
        for node in self._taking_part():
            self.loop.after(self.loop.uniform(0.0, 0.3), node.start)
        if self.plan.is_starved and not self.plan.is_roomy:
            return  # that is a part of it
        is_calm = not self.plan.is_starved and self.plan.lags <= USUAL_LAGS
        self._wait(self._has_begun, JOIN_S if is_calm else BUSY_JOIN_S, "joining")
        if not (self.plan.ordeals or self.plan.absence):
            for node in late:
                delay_s = self.loop.uniform(0.0, self.plan.rough_s / 2)
                self.loop.after(delay_s, lambda node=node: None if node.is_up else node.start())

    def _taking_part(self) -> list[SimNode]:
        """Return all nodes except those that have yet to join."""
        first = len(self.nodes) - self.plan.late
        return [node for at, node in enumerate(self.nodes) if at < first or node.boot]

    def _has_begun(self) -> bool:
        """Return whether the cluster is healthy, which is not required on a busy host.

        A roomy world may lose nothing, so it also needs replicas, which a new cluster may lack.
        """
        is_copied = self.consensus.state.map.copies >= min(2, self.plan.replicas)
        return (self.plan.is_starved or self._is_well()) and (is_copied or not self.plan.is_roomy)

    def wait_until_well(self, longest_s: float) -> None:
        self._wait(self._is_well, longest_s, "between two faults")

    def _wait(self, is_so: Any, longest_s: float, what: str) -> None:
        until = self.loop.now + longest_s
        while not is_so():
            if self.loop.now >= until:
                raise Violation("gets well", f"{what}: {self._why_not()}")
            self.loop.run(self.loop.now + 0.1)

    def _get_well(self, operators: Operators) -> None:
        """Wait for the operators' last requests, restart removed nodes, and restore everything."""
        healed_at = self.loop.now
        self.loop.run(healed_at + 0.6)
        self._wait(lambda: self._is_decided(operators, healed_at), DECIDED_S, "operators")
        tier_map = self.consensus.state.map
        for node in self.nodes:
            member = tier_map.member(node.name)
            if not node.is_up or member is None or member.state is NodeState.LEFT:
                node.crash()
                node.start()
            operators.restore(node.name)
        # A clean stop that was asked for just before may still be under way.
        self.loop.run(self.loop.now + (3.0 if self.plan.slow_close_s else 0.8))
        self._wait(lambda: not any(n.is_stopping for n in self.nodes), STOPPED_S, "clean stops")
        for node in self.nodes:
            if not node.is_up:
                node.start()
            operators.restore(node.name)
        well_s = WELL_S + LONG_QUORUM_LOSS_S * bool(self.plan.voters)
        if (
            len(self.nodes) - 1 > MAX_SMALL_CLUSTER_PEERS
        ):  # where replica changes wait for each other
            well_s += sum(map(replica_changes_s, self.nodes))
        removed: set[str] = set()
        self._wait(lambda: self._is_back(removed), well_s, "after everything was healed")
        self.loop.run(self.loop.now + CALM_S)

    def _is_back(self, removed: set[str]) -> bool:
        """Start removed nodes that have been restored, and return whether the cluster is back."""
        for node in self.nodes:
            member = self.consensus.state.map.member(node.name)
            if member is None or member.state is NodeState.LEFT:
                removed.add(node.name)
            elif member.state is NodeState.UP:
                removed.discard(node.name)
            elif node.name in removed and not node.is_up:
                removed.discard(node.name)
                node.start()
        return self._is_well()

    def _is_decided(self, operators: Operators, healed_at: float) -> bool:
        """Return whether the operators' requests are decided, starting nodes if that needs them.

        Nothing is decided without a majority. With two voters, both are needed.
        """
        is_stuck = self.plan.voters or 2 * sum(n.is_up for n in self.nodes) <= len(self.nodes)
        for node in self.nodes:
            if is_stuck and not node.is_up:
                node.start()
        return not operators.is_waiting(self.consensus, healed_at)

    # --- health ---------------------------------------------------------------------------------

    def _is_well(self) -> bool:
        return not self._why_not()

    def _why_not(self) -> str:
        state = self.consensus.state
        for node in self._taking_part():
            member = state.map.member(node.name)
            if not node.is_up or member is None or member.state is not NodeState.UP:
                return f"{node.name} is {member.state if member else 'no member'}"
            for record in member.tiers:
                if record.state is not TierState.UP or record.suspect:
                    return f"{node.name}/{record.tier} is {record.state} {record.reason}"
            core: Any = node.core
            if core.view.map is not state.map:
                return f"{node.name} uses map {core.view.map.version} of {state.map.version}"
            serving, why = core.serving_state(node.clock())
            if not serving or not core._ownership.is_handoff_complete:
                return f"{node.name} does not serve: {why}"
        if state.map.old_ring:
            return "keys are placed among earlier members"
        is_growing = growth.candidates(state.map) or growth.unfinished_since(state.map)
        if self.plan.has_autopilot and is_growing:
            return f"the autopilot has not finished: {state.map.autopilot}"
        return self.checkers.copies.why_not_fully_synced() or self.consensus.why_not_fully_synced()

    def _prove(self) -> None:
        """Check that every client can write and read every key without an error."""
        self._call_all()
        self.loop.run(self.loop.now + CALM_S)
        # The last decision may have only just arrived, and replication follows it. If it has
        # put a replica out of sync once more, the owner waits before it sends copies again.
        is_out_of_sync = any(member.out_of_sync for member in self.consensus.state.map.members)
        self._wait(self._is_well, AGREE_S + (IN_SYNC_S if is_out_of_sync else 0.0), "and stays so")
        self.checkers.promises.judge_counts()
        self.checkers.copies.compare(self.plan.is_roomy)
        left = math.inf  # with small caps, a ledger removes only four rows in a commit
        while 0 < (count := self.checkers.copies.count_unchecked()) < left:
            left = count
            self.loop.run(self.loop.now + SWEPT_S)
        self.checkers.copies.judge_unchecked()
        until = self.loop.now + SWEPT_S
        nodes = self._taking_part()
        while any(map(ledger_work, nodes)) and self.loop.now < until:
            self.loop.run(self.loop.now + 0.1)
        judge_settled(nodes)

    def _call_all(self, rounds: tuple[int, ...] = (0, 1)) -> None:
        with patch.object(writer, "MAX_HELD", MAX_HELD):  # these calls exceed the small cap
            failed = self._try_all(rounds)
        if failed:
            raise Violation("gets well", f"but calls fail: {failed}")

    def _try_all(self, rounds: tuple[int, ...]) -> list[str]:
        """Have every client try every key, and return the calls that failed.

        In ``rounds``, 0 stands for a round of writes and 1 for a round of reads.
        """
        self._proofs: list[Call] = []
        for round_ in rounds:
            for client in self.clients:
                for index, key in enumerate(self.plan.keys):
                    self.loop.after(0.01 * index, self._prove_one, client, key, round_)
            self.loop.run(self.loop.now + 0.1 + 0.01 * len(self.plan.keys))
            until = self.loop.now + 1.1
            while any(client.busy for client in self.clients) and self.loop.now < until:
                self.loop.run(self.loop.now + 0.05)
        return [str(call) for call in self._proofs if call.outcome != "ok"]

    def _prove_partitioned(self) -> None:
        """Check that calls soon succeed although two nodes cannot reach each other."""
        names = self.consensus.may_be_partitioned()
        if len(names) < 2:
            return
        names = self.loop.random.sample(names, 2)
        for source, target in names, names[::-1]:
            self.network.cut(source, target)
        self.loop.note("-", f"{names} do not reach each other")
        if set(names).isdisjoint(self.consensus.state.map.lease_grantors):
            self._try_all((0,))  # these two notice it only when one writes to the other
        cores: list[Any] = [node.core for node in self._taking_part()]
        timeout_multiplier = max(core._lease.timeout_multiplier for core in cores)
        self.loop.run(self.loop.now + PARTITIONED_S * timeout_multiplier)
        self._call_all()

    def _prove_one(self, client: SimClient, key: bytes, round_: int) -> None:
        call = Call(client.name, "get" if round_ else "set", key)
        self._proofs.append(call)
        if round_:
            client.begin(GetOp([key], meta=True), call, 1.0)
        else:
            call.value = b"=%s %s" % (client.name.encode(), key)
            client.begin(StoreOp(Mode.SET, [key], [call.value], b"\1", None), call, 1.0)
