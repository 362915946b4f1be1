"""The calls of a simulated world's clients, and the actions of its operators."""

from __future__ import annotations

from collections.abc import Callable

from tests.simulation.checkers.invariants import Checkers
from tests.simulation.checkers.promises import FIRST, Call
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.consensus_model import Consensus
from tests.simulation.models.loop import Loop
from tiercluster.cluster.protocol.messages import Fault, Kind, Mode, Propose
from tiercluster.cluster.session.operations import NodeOp
from tiercluster.node.control.admin_requests import DECISION_TIMEOUT_S
from tiercluster.node.control.quorum import LONG_QUORUM_LOSS_S
from tiercluster.node.store.tiers.injected_faults import FAULT_KINDS
from tiercluster.operations.operations import (
    DeleteOp,
    GetOp,
    Incr,
    IncrOp,
    OnceStoreOp,
    Operation,
    StoreOp,
    TouchOp,
)
from tiercluster.tiermap import (
    TIERS,
    ChangeVoters,
    Command,
    Drain,
    LimitNamespace,
    RemoveNode,
    Restore,
    StopCluster,
    Tier,
    encode_command,
    outcome_of,
)
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.keys import Space

from . import procedures
from .plan import NAMESPACES, PAUSES_S, Plan

ADMIN_S = 1.0  # for a request of an operator
AGAIN_S = 0.5  # until an operator retries a failed request, for up to TIMEOUT_S
TIMEOUT_S = 4.0
MAX_BUSY = 4  # calls of one client under way
TIMEOUTS_S = (0.3, 1.0, 1.0, 3.0)
# For so long a node may go on proposing what it was just asked for.
PROPOSED_S = DECISION_TIMEOUT_S + 0.5
POPULAR_EACH = 9  # filler, where disks are full
COUNTERS = 4  # every n-th key is a counter
CLEARS = 0.008  # of all calls
KINDS = ("get", "get_many", "set", "set_many", "delete", "add", "replace", "cas")
WEIGHTS = (40, 10, 25, 5, 6, 4, 4, 6)
TOUCHES = ("touch", "delete_version")  # where the plan has them
THEIR_WEIGHTS = (30, 15)


class Workload:
    """Keeps the clients busy until `stop`."""

    def __init__(
        self, loop: Loop, plan: Plan, clients: list[SimClient], checkers: Checkers
    ) -> None:
        self._loop = loop
        self._plan = plan
        self._clients = clients
        self._checkers = checkers
        self._counters = plan.keys[::COUNTERS]
        self._fillers = plan.fillers
        self._plain = tuple(k for k in plan.keys if k not in self._counters)
        self._count = 0
        self._unpopular: dict[str, list[bytes]] = {}  # each client's latest reads
        self._seen: dict[bytes, int] = {}  # a version that was read lately, for cas
        self._is_on = True
        self._kinds = KINDS
        self._weights = WEIGHTS
        if plan.touches:
            self._kinds = KINDS + TOUCHES
            self._weights = WEIGHTS + THEIR_WEIGHTS
        for client in clients:
            self._later(client)

    def stop(self) -> None:
        self._is_on = False

    def _later(self, client: SimClient) -> None:
        delay_s = self._loop.random.expovariate(1 / self._plan.call_every_s)
        self._loop.after(delay_s, self._next, client)

    def _next(self, client: SimClient) -> None:
        if not self._is_on:
            return
        if client.busy < MAX_BUSY and client.is_running:
            self.call(client)
        self._later(client)

    def call(self, client: SimClient) -> None:
        """Make one call of any kind."""
        random = self._loop.random
        timeout_s = random.choice(TIMEOUTS_S)
        operation: Operation
        if random.random() < CLEARS and not self._plan.is_spacious:
            self._clear(client)
            return
        if random.random() < 0.3 and not self._plan.has_users:
            operation, call = self._filler_call(client)
        elif random.random() < self._plan.counts:
            key = random.choice(self._counters)
            if random.random() < 0.05:
                operation = DeleteOp([key])
                call = Call(client.name, "delete", key)
            else:
                call = Call(client.name, "incr", key)
                call.is_persistent = self._plan.persists(key, b"%f" % self._loop.now)
                operation = IncrOp(Incr(key, 1, FIRST - 1, None, persist=call.is_persistent))
        else:
            operation, call = self._plain_call(
                client, random.choices(self._kinds, self._weights)[0]
            )
        client.begin(operation, call, timeout_s, self._ended)

    def _clear(self, client: SimClient) -> None:
        space = Space(self._loop.random.choice(NAMESPACES))
        keys = [key for key in self._plan.all_keys if key.startswith(space.prefix)]
        if keys:
            procedures.clear(client, self._checkers, space, "", keys)

    def _filler_call(self, client: SimClient) -> tuple[Operation, Call]:
        """Build a call on many keys at once, to fill the memory of the nodes."""
        random = self._loop.random
        name = client.name
        keys = random.sample(self._fillers, 12)
        if self._plan.is_full:
            keys, is_read = self._read_through(name, keys)
        else:
            is_read = random.random() < 0.5
        if is_read:
            return GetOp(keys, meta=True), batch_of(name, "get", keys)
        call = batch_of(name, "set", keys)
        for part in call.parts:
            part.value = self._value(part.key) + random.randbytes(700)
        return store_of(self._plan, call), call

    def _read_through(self, client: str, any_keys: list[bytes]) -> tuple[list[bytes], bool]:
        """Alternate between reading popular and other keys, and storing those other keys."""
        if client in self._unpopular:
            return self._unpopular.pop(client), False
        popular = self._loop.random.sample(self._fillers[::POPULAR_EACH], 6)
        self._unpopular[client] = list(dict.fromkeys([*any_keys, popular[0]]))
        return list(dict.fromkeys(any_keys + popular)), True

    def _ended(self, call: Call) -> None:
        if call.kind == "get" and call.version and not call.parts:
            self._seen[call.key] = call.version

    def _plain_call(self, client: SimClient, kind: str) -> tuple[Operation, Call]:
        random = self._loop.random
        name = client.name
        key = random.choice(self._plain)
        match kind:
            case "get":
                # Without meta the node reads straight from hot; the answer then has no version.
                return GetOp([key], meta=random.random() < 0.3), Call(name, "get", key)
            case "get_many":
                keys = random.sample(self._plan.keys, min(5, len(self._plan.keys)))
                return GetOp(keys, meta=True), batch_of(name, "get", keys)
            case "delete":
                return DeleteOp([key]), Call(name, "delete", key)
            case "delete_version":
                version = self._seen.get(key, 1)
                return DeleteOp([key], version), Call(name, kind, key, expected=version)
            case "touch":
                ttl = random.uniform(0.05, 1.5) if random.random() < 0.7 else None
                return TouchOp([key], ttl), Call(name, kind, key, ttl=ttl)
            case "set_many":
                keys = random.sample(self._plain, min(4, len(self._plain)))
                call = batch_of(name, "set", keys)
                for part in call.parts:
                    part.value = self._value(part.key)
                return store_of(self._plan, call), call
            case "cas":
                call = Call(name, "cas", key, self._value(key), None, self._seen.get(key, 0))
                return store_of(self._plan, call), call
            case _:
                ttl = random.uniform(0.05, 1.5) if random.random() < 0.25 else None
                call = Call(name, kind, key, self._value(key), ttl)
                return store_of(self._plan, call), call

    def _value(self, key: bytes) -> bytes:
        """Return a unique value of random length, with as much of its key's end as fits."""
        self._count += 1
        rest = self._loop.random.randbytes(self._loop.random.choice((3, 100, 400, 900)))
        return b"#%d;" % self._count + (key[-len(rest) :] + rest)[: len(rest)]


def batch_of(name: str, kind: str, keys: list[bytes]) -> Call:
    return Call(name, kind, keys[0], parts=[Call(name, kind, key) for key in keys])


class Operators:
    """People at a keyboard, through any client."""

    def __init__(self, loop: Loop, plan: Plan, clients: list[SimClient]) -> None:
        self._loop = loop
        self._plan = plan
        self._clients = clients
        self._count = 0
        self._asked: dict[str, float] = {}  # ids of the commands that take something out, and when

    def act(self) -> None:
        """Take a random action that an operator may take at any time."""
        random = self._loop.random
        node = random.choice(self._plan.names)
        tiers = tuple(TIERS) if random.random() < 0.25 else (random.choice(TIERS),)
        force = random.random() < 0.2
        what = random.choices(("drain", "restore", "remove", "fault", "clear"), (4, 4, 1, 4, 2))[0]
        match what:
            case "drain":
                self.propose(Drain(**self._envelope(), node=node, tiers=tiers, force=force))
            case "restore":
                self.propose(Restore(**self._envelope(), node=node, tiers=tiers))
            case "remove":
                self.propose(RemoveNode(**self._envelope(), node=node, force=force))
            case "fault":
                kind = random.choice(FAULT_KINDS)
                fault = Fault(tiers[0], kind, random.uniform(20.0, 600.0), random.choice((0.3, 1)))
                self._ask(Kind.FAULT, node, fault)
            case _:
                for tier in TIERS:
                    self._ask(Kind.FAULT, node, Fault(tier, "", 0.0, 1.0))

    def change_voters(self, consensus: Consensus) -> None:
        """Add or remove a random voter, alive or not, and sometimes two at once.

        Nothing happens until all first voters have joined, because a latecomer would have to be
        started with --join.
        """
        tier_map = consensus.state.map
        random = self._loop.random
        voters = [member.id for member in tier_map.voters]
        if not tier_map.voters_since and len(voters) < self._plan.voters:
            return
        others = [name for name in self._plan.names if name not in voters]
        for _ in range(random.choice((1, 1, 1, 2))):
            adds = [(name, True) for name in random.sample(others, min(1, len(others)))]
            removes = [(random.choice(voters), False)]
            grows = [(name, True) for name in others]
            changes = (adds, removes, removes + adds, grows) if len(voters) > 1 else (grows,)
            self._vote(consensus, random.choice(changes))

    def _vote(self, consensus: Consensus, changes: list[tuple[str, bool]]) -> None:
        """Give these nodes a vote or take theirs, each when the one before has taken effect."""
        if not changes:
            return

        def ended(call: Call) -> None:
            if call.outcome == "ok" and not consensus.state.map.voter_change.since:
                self._vote(consensus, changes[1:])
            elif call.outcome == "ok" and self._loop.now < until:
                self._loop.after(AGAIN_S, ended, call)

        node, votes = changes[0]
        until = self._loop.now + ADMIN_S
        raft = f"raft:{node}" if votes else ""
        self.propose(ChangeVoters(**self._envelope(), node=node, raft=raft), ended)

    def drain(self, node: str, tiers: tuple[Tier, ...] = TIERS, *, force: bool = False) -> None:
        """Take tiers or a whole node out of service, if that is safe or forced."""
        self.propose(Drain(**self._envelope(), node=node, tiers=tiers, force=force))

    def remove(self, node: str, force: bool = False) -> None:
        self.propose(RemoveNode(**self._envelope(), node=node, force=force))

    def limit(self, name: bytes, limit_bytes: int) -> None:
        self.propose(LimitNamespace(**self._envelope(), namespace=name, limit_bytes=limit_bytes))

    def stop_cluster(self) -> None:
        self.propose(StopCluster(**self._envelope()))

    def inject(self, node: str, tier: Tier, kind: str) -> None:
        """Make every access to the tier fail in this way. An empty ``kind`` ends the fault."""
        self._ask(Kind.FAULT, node, Fault(tier, kind, 0.0, 1.0))

    def restore(self, node: str) -> None:
        """Restore everything on the node; the operator retries after a failure."""
        for tier in TIERS:
            self._ask(Kind.FAULT, node, Fault(tier, "", 0.0, 1.0))
        # A restarted voter may need LONG_QUORUM_LOSS_S to find the others, and the quorum may need
        # that voter.
        self._restore(
            node, self._loop.now + TIMEOUT_S + LONG_QUORUM_LOSS_S * bool(self._plan.voters)
        )

    def _restore(self, node: str, until: float) -> None:
        def ended(call: Call) -> None:
            if call.outcome != "ok" and self._loop.now < until:
                self._loop.after(AGAIN_S, self._restore, node, until)

        self.propose(Restore(**self._envelope(), node=node, tiers=tuple(TIERS)), ended)

    def _envelope(self) -> dict[str, object]:
        self._count += 1
        return {"id": f"op-{self._count}", "by": "operator", "time": self._loop.now}

    def is_waiting(self, consensus: Consensus, healed_at: float) -> bool:
        """Return whether a requested command is undecided and may still be committed.

        A stopped node may hold it, and propose it once everything is healed.
        """
        self._asked = {
            id: at for id, at in self._asked.items() if not outcome_of(consensus.state, id)
        }
        return any(
            consensus.is_under_way(id) or self._may_be_proposed(at, healed_at)
            for id, at in self._asked.items()
        )

    def _may_be_proposed(self, asked_at: float, healed_at: float) -> bool:
        answered_at = asked_at + ADMIN_S
        if answered_at + max(PAUSES_S) > healed_at:
            answered_at = max(answered_at, healed_at)
        return self._loop.now < answered_at + PROPOSED_S

    def propose(self, command: Command, done: Callable[[Call], None] | None = None) -> None:
        """Propose a command through any node that a client reaches."""
        if not isinstance(command, Restore):
            self._asked[command.id] = self._loop.now
        node = self._loop.random.choice(self._plan.names)
        self._ask(Kind.PROPOSE, node, Propose(encode_command(command)), done)

    def _ask(
        self,
        kind: Kind,
        node: str,
        fields: Fault | Propose,
        done: Callable[[Call], None] | None = None,
    ) -> None:
        client = self._loop.random.choice(self._clients)
        said = getattr(fields, "kind", "") or ""
        tier = getattr(fields, "tier", "")
        call = Call(client.name, f"{kind.name.lower()} {node}/{tier} {said}", b"-admin")
        client.begin(NodeOp(kind, node, fields), call, ADMIN_S, done)


def store_of(plan: Plan, call: Call) -> StoreOp:
    """Return the operation for this write, and note in the call which values are persistent."""
    parts = call.parts or [call]
    for part in parts:
        part.is_persistent = plan.persists(part.key, part.value)
    keys = [part.key for part in parts]
    values = [part.value for part in parts]
    flags = bytes([1 | PERSISTENT * part.is_persistent for part in parts])
    operation = StoreOp if call.kind == "set" else OnceStoreOp
    return operation(Mode[call.kind.upper()], keys, values, flags, call.ttl, call.expected)
