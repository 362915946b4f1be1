"""A cluster in memory, made of the real cores: the tests' one stand-in for running nodes.

    request --> script? --> ShardCore --> tamper? --> reply
                             |     ^
             other nodes, a dict for the disk, and the maps of the real state machine

Nothing here implements a verb. Messages between the cores arrive at once, and a call returns when
none is left, so a busy machine costs no node its lease. The test plays the control workers: the map
changes only when it commits a command, or when a client proposes one. `served_cluster` puts sockets
in front; tests/simulation has the clusters that decide by themselves, with delays and faults.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from tests.unit.node.fake_cold import FakeCold
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    KINDS,
    Fields,
    Kind,
    Propose,
    Reply,
    Request,
    Result,
    Status,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.common.clock import monotonic
from tiercluster.node.common.cold_messages import ColdCommand
from tiercluster.node.common.messages import (
    AdminAnswer,
    AdminRequested,
    ConsensusReport,
    DrainDone,
    Probed,
    RunProbe,
    ShardReport,
    ShardTurn,
    UseMap,
    Withhold,
)
from tiercluster.node.control.admin_requests import AdminRequests
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import Event, PeerReplied, Requested, Started, TurnEnded
from tiercluster.node.shard.outbound import drive
from tiercluster.tiermap import (
    Command,
    InvalidateLedger,
    MapState,
    Member,
    NodeBackfilled,
    NodeJoined,
    NodeState,
    NodeStopped,
    Rebalanced,
    Tier,
    TierFailed,
    TierMap,
    TierRef,
    apply,
    decode_command,
)
from tiercluster.values.keys import namespaced_key

from .joins import committed
from .voters import with_voters_ready

Answer = tuple[Status, Result, bytes]
Script = Callable[[Request], Answer | list[bytes] | None]

MAX_ROUNDS = 10_000  # of turns at one instant; more mean that a core never comes to rest
_TEST = b"the test"  # the identity of the test's own requests
_PEER = b"peer "  # a peer's identity is this, followed by its id
_NOBODY = bytes(CLIENT_ID_BYTES)
_KIND_OF = {spec.request: kind for kind, spec in KINDS.items()}


def joined(node: str) -> NodeJoined:
    """Return the command by which the first process of voter n1, n2, ... joins."""
    number = int(node[1:])
    return NodeJoined(
        id=f"join-{node}",
        by=node,
        time=1000.0 + number,
        node=node,
        cluster="c1",
        address=f"127.0.0.1:{7700 + number}",
        raft=f"127.0.0.1:{7800 + number}",
        incarnation=f"{node}-a",
    )


def failed(ref: str, generation: int = 1) -> TierFailed:
    return TierFailed(
        id=f"fail-{ref}",
        by=ref.partition("/")[0],
        time=2000.0,
        ref=TierRef.parse(ref),
        generation=generation,
        reason="15 of 15 operations failed: io_error",
        evidence=(("failures", 15), ("kind", "io_error")),
    )


class MemoryCluster:
    """A thread-safe cluster of the nodes that ``joins`` bring in.

    All nodes share ``settings`` and the monotonic ``clock``.
    """

    def __init__(
        self,
        joins: Sequence[NodeJoined],
        clock: Callable[[], float] = monotonic,
        **settings: Any,
    ) -> None:
        self.lock = threading.RLock()
        self.nodes: dict[str, MemoryNode] = {}
        self.settings = NodeSettings(**{"allow_faults": True} | settings)
        self.log = [MapState()]  # every state so far: each node applies them all, in order
        self.now = clock()  # of the call under way: no time passes in it
        self.rids = itertools.count(1)  # of the test's requests, whose names replicas remember
        self._clock = clock
        self._mail: deque[tuple[MemoryNode, Event]] = deque()
        for join in joins:
            self.commit(join)

    def __getitem__(self, node: str) -> MemoryNode:
        return self.nodes[node]

    # --- the map --------------------------------------------------------------------------------

    @property
    def state(self) -> MapState:
        return self.log[-1]

    @state.setter
    def state(self, state: MapState) -> None:
        """Set the state that nodes apply in their next turn, and start newly joined processes."""
        self.log.append(state)
        for member in state.map.members:
            node = self.nodes.get(member.id)
            if member.state is NodeState.UP and (node is None or node.process != member.process):
                self.nodes[member.id] = MemoryNode(self, member)

    @property
    def map(self) -> TierMap:
        return self.state.map

    def member(self, node: str) -> Member:
        member = self.map.member(node)
        assert member is not None, f"{node} has never joined"
        return member

    def owner(self, key: str) -> str:
        """Return the owner of a key of the empty namespace."""
        return Router(self.map).owner_of(namespaced_key(b"", key.encode())) or ""

    def key_of(self, node: str, start: int = 0) -> str:
        """Return a key of the empty namespace that this node owns."""
        return next(f"key{i}" for i in range(start, 10_000) if self.owner(f"key{i}") == node)

    def commit(self, command: Command) -> None:
        """Apply a command, and those that the nodes would propose because of it.

        No node waits for a backfill: it reads the entries that it lacks from the other nodes.
        """
        with self.lock:
            self.state = committed(self.state, command)
            if self.map.voter_change.since:
                self.state = with_voters_ready(self.state, but=self.unable_to_vote())
            for member in self.map.members:
                if member.is_backfilling:
                    known = self.map.version
                    incarnation = member.incarnation
                    self._follow_up(
                        NodeBackfilled, node=member.id, incarnation=incarnation, known_version=known
                    )
            if self.map.old_ring:
                self._follow_up(Rebalanced, by="n1", known_version=self.map.version)

    def unable_to_vote(self) -> Collection[str]:
        """Return the members that never say that they are ready to vote."""
        return [name for name, node in self.nodes.items() if not node.is_running]

    def down(self, node: str) -> None:
        """Mark the node DOWN in the map, whether its process runs or not."""
        with self.lock:
            self._follow_up(NodeStopped, node=node, incarnation=self.member(node).incarnation)

    def restart(self, node: str) -> None:
        """Kill the node's process, and let a new one join."""
        with self.lock:
            old = self.member(node)
            tier_map = self.map
            self.commit(
                replace(
                    joined(node),
                    id=f"restart-{node}@{tier_map.version}",
                    cluster=tier_map.cluster,
                    address=old.address,
                    replicas=tier_map.replicas,
                    expected=old.incarnation,
                    incarnation=f"{old.incarnation}+",
                )
            )

    def _follow_up(self, kind: Callable[..., Command], by: str = "", **fields: Any) -> None:
        name = f"{kind.__name__}@{self.map.version}"
        self.state = apply(self.state, kind(id=name, by=by or fields["node"], **fields))

    # --- turns ----------------------------------------------------------------------------------

    def post(self, node: MemoryNode, event: Event) -> None:
        self._mail.append((node, event))

    def turn(self) -> None:
        """Read the clock, and let the nodes do all that is due."""
        with self.lock:
            self.now = self._clock()
            self.run_until_stable()

    def run_until_stable(self) -> None:
        """Deliver messages and end turns until every node waits for a request or a later time."""
        for _ in range(MAX_ROUNDS):
            running = [node for node in self.nodes.values() if node.is_running]
            for node in running:
                node.end_turn()
            if not self._mail and all(node.is_at_rest for node in running):
                return
            while self._mail:
                node, event = self._mail.popleft()
                node.step(event)
        raise AssertionError("the cores do not come to rest")


class MemoryNode:
    """One process of a member: the shell of its `ShardCore`, with two hooks for misbehaviour.

    ``scripts`` answer clients in place of the core, by kind: with an answer, with raw frames, or
    with None for silence. ``tamper`` may change what the core sends to clients, or lose it (None).
    ``seen``: the requests of clients in the order of arrival. ``drained``: its ended drains.
    """

    def __init__(self, cluster: MemoryCluster, member: Member) -> None:
        self.id = member.id
        self.address = member.address
        self.process = member.process
        self.is_running = True
        self.seen: list[Request] = []
        self.drained: list[DrainDone] = []
        self.scripts: dict[Kind, Script] = {}
        self.tamper: Callable[[Reply], Reply | None] = lambda reply: reply
        self.outgoing: deque[tuple[bytes, Reply | list[bytes]]] = deque()  # for clients
        self._cluster = cluster
        self._settings = replace(
            cluster.settings, id=member.id, listen=member.address, raft=member.raft or "h:1"
        )
        self._core: ShardCore | None = None  # many tests of the map never need one
        self._applied = 1  # states of the log
        self.cold = FakeCold()
        self._admin = AdminRequests()
        self._replies: dict[int, Reply] = {}  # for the test

    # --- for tests ------------------------------------------------------------------------------

    def script(self, kind: Kind, script: Script | None) -> None:
        """Let ``script`` answer this kind of request; with None, the core answers again."""
        with self._cluster.lock:
            if script is None:
                del self.scripts[kind]
            else:
                self.scripts[kind] = script

    def skip_maps(self) -> None:
        """Skip all missed maps except the newest, as a snapshot does."""
        self._applied = max(self._applied, len(self._cluster.log) - 1)

    @property
    def core(self) -> ShardCore:
        return self._core or self._start()

    def asked(self, *kinds: Kind) -> list[Request]:
        return [request for request in self.seen if request.kind in kinds]

    def answer(self, request: Request) -> Answer:
        """Return the real core's answer. A script calls this to let a request through."""
        reply = self._reply_to(request)
        return reply.status, reply.fields, reply.body

    def ask(
        self, fields: Fields, body: bytes = b"", wait: Callable[[], None] | None = None
    ) -> Reply:
        """Send a request from the test itself, bypassing all hooks.

        If the answer is held, ``wait`` is called once, to move the clock.
        """
        with self._cluster.lock:
            kind = _KIND_OF[type(fields)]
            version = self._cluster.map.version
            request = Request(
                kind,
                next(self._cluster.rids),
                version,
                0,
                _TEST,
                retry=False,
                fields=fields,
                body=body,
            )
            return self._reply_to(request, wait)

    def _reply_to(self, request: Request, wait: Callable[[], None] | None = None) -> Reply:
        self._serve(_TEST, request)
        if wait and request.rid not in self._replies:
            wait()
        return self._replies.pop(request.rid)

    # --- the shell ------------------------------------------------------------------------------

    def receive(self, identity: bytes, request: Request) -> None:
        """Handle a client's request, and put the resulting messages in `outgoing`."""
        self.seen.append(request)
        if request.kind not in self.scripts:
            self._serve(identity, request)
            return
        answer = self.scripts[request.kind](request)
        self._cluster.turn()
        if isinstance(answer, tuple):
            version = self._cluster.map.version
            clock_ms = int(self._cluster.now * 1000)
            reply = Reply(request.kind, request.rid, version, clock_ms, *answer)
            self.outgoing.append((identity, reply))
        elif answer is not None:
            self.outgoing.append((identity, answer))

    def _serve(self, identity: bytes, request: Request) -> None:
        self._cluster.turn()
        self.step(Requested(identity, request))
        self._cluster.run_until_stable()

    def step(self, event: Event) -> None:
        drive(self.core, self, event, self._cluster.now)

    def _start(self) -> ShardCore:
        self._core = ShardCore(self._settings, self.process, self._cluster.now)
        self.step(Started())
        self.step(Withhold(frozenset(), ready=True))
        self.step(ConsensusReport("n1", quorum=True, voting=True, note="", is_first_hand=True))
        return self._core

    def end_turn(self) -> None:
        missed = self._cluster.log[self._applied :]
        self._applied = len(self._cluster.log)
        for state in missed:
            self.step(UseMap(state))
        self.step(TurnEnded(is_answered=True))

    @property
    def is_at_rest(self) -> bool:
        is_due = self._core is None or self._core.next_turn_at <= self._cluster.now
        return not is_due and self._applied == len(self._cluster.log)

    # --- the core's effects ---------------------------------------------------------------------

    def reply(self, identity: bytes, reply: Reply) -> bool:
        if identity == _TEST:
            self._replies[reply.rid] = reply
        elif identity.startswith(_PEER):
            peer = self._cluster[identity.removeprefix(_PEER).decode()]
            self._cluster.post(peer, PeerReplied(self.id, reply))
        elif (sent := self.tamper(reply)) is not None:
            self.outgoing.append((identity, sent))
        return True

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        peer = self._cluster.nodes.get(node)
        if peer is None or not peer.is_running:
            return False
        request = Request(kind, rid, version, 0, _NOBODY, retry=False, fields=fields, body=body)
        self._cluster.post(peer, Requested(_PEER + self.id.encode(), request))
        return True

    def link_peers(self, tier_map: TierMap) -> None:
        pass

    def tell_cold(self, command: ColdCommand) -> bool:
        if (answer := self.cold.do(command)) is not None:
            self._cluster.post(self, answer)
        return True

    def tell_control(self, report: ShardReport) -> None:
        """Stand in for the control worker: handle admin requests, drains and void ledgers."""
        if isinstance(report, ShardTurn) and (known := report.ledger_to_invalidate):
            self._cluster.commit(
                InvalidateLedger(
                    id=f"{self.id}@{known}", by=self.id, node=self.id, known_version=known
                )
            )
        if isinstance(report, DrainDone) and report not in self.drained:
            self.drained.append(report)
        if isinstance(report, AdminRequested):
            orders = self._decide(report)
        else:
            orders = self._admin.answer_probe_requests(report) if isinstance(report, Probed) else []
        for order in orders:
            self._cluster.post(self, order)

    def _decide(self, asked: AdminRequested) -> Sequence[AdminAnswer | RunProbe]:
        """Handle an admin request, committing a proposal at once."""
        fields = asked.request.fields
        if isinstance(fields, Propose):
            self._cluster.commit(decode_command(fields.command))
        decided = self._admin.begin(asked, self._cluster.state, self._cluster.now)
        assert isinstance(decided, AdminAnswer | Tier)
        return [RunProbe(decided) if isinstance(decided, Tier) else decided]
