"""The cluster's invariants, checked at every step. `promises` checks the clients' results.

The checkers only observe the cores' state and messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tests.harness.lifecycle import violations
from tests.simulation.models.loop import Loop
from tests.simulation.models.network import Network
from tests.simulation.worlds.plan import RECOVERY, Plan
from tiercluster.cluster.protocol.messages import (
    UNSTORED,
    WRITES,
    Fault,
    Get,
    Kind,
    Replicate,
    Reply,
    Request,
    Status,
)
from tiercluster.cluster.protocol.routing import holders_and_guests, slot_of
from tiercluster.cluster.session.attempt import Attempt
from tiercluster.cluster.session.merged_reads import MergedRead
from tiercluster.node.common.cold_messages import ColdCommand, ColdRead, ColdWrite
from tiercluster.node.common.messages import TierTripped
from tiercluster.node.common.tier_index import REMOTE
from tiercluster.node.peers.membership.slots import SlotState
from tiercluster.node.shard.requests import DATA_KINDS
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT
from tiercluster.operations.operations import DeleteOp, GetOp, IncrOp, PeekOp, StoreOp, TouchOp
from tiercluster.tiermap import (
    MIN_MEMBERS_FOR_COPIES,
    TIERS,
    Command,
    Health,
    MapState,
    Member,
    NodeJoined,
    NodeState,
    ReasonCode,
    RecoverVoters,
    ReportUnreachable,
    Restore,
    Tier,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
    process_of,
)

from . import ledger_checkers
from .copies import EACH, ReplicationReceiver
from .excuses import Excuses
from .internals import has_memory_fault
from .misses import Misses
from .promises import INF, Call, Promises, Violation
from .slots import judge_slots

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

__all__ = ["Call", "Checkers", "Violation"]

NO_LEASE = "voted out means without a lease"
GAPS_ARE_KNOWN = "gaps are known"
STAYS_UP = "a healthy tier stays up"
FAULT_SHOWS_S = 1.5  # from a fault to the trip that it causes
SLOWNESS_SHOWS_S = 6.0  # the same for a slow tier, until its ejection is committed
_NO_MAP = TierMap()


class Checkers:
    """Observes every step; raises Violation at the first wrong one."""

    def __init__(self, loop: Loop, plan: Plan, network: Network) -> None:
        keys = plan.all_keys
        self._loop = loop
        self._slots = sorted({slot_of(key) for key in keys})
        self._recovery = RECOVERY
        self._volatile = set(keys)  # those that no call has made persistent
        self.nodes: list[SimNode] = []
        self.promises = Promises()
        each = max(EACH, plan.stock * plan.has_users)
        self.copies = ReplicationReceiver(keys + plan.precious_keys, each)
        self.excuses = Excuses(loop, plan, network)
        self.misses = Misses(loop, keys, self.promises, self.excuses)
        self.reached: set[str] = set()  # caps, and kinds of requests
        self._moments: dict[str, Callable[[str], None]] = {}
        self._digests: dict[int, str] = {0: ""}
        self._maps: dict[int, TierMap] = {}
        self._min_epochs: dict[str, list[int]] = {}  # by node, when it took its map
        self._masks: dict[bytes, int] = {}
        self._map_of: dict[str, tuple[int, TierMap]] = {}  # process and map of a node
        self.by_strays: set[tuple[str, int]] = set()  # (client, rid) that another cluster answered
        self._moved: set[tuple[str, int]] = set()  # perhaps applied, and to be asked for again
        self._taken_by: dict[tuple[str, int], int] = {}  # the first process, for each write
        self._out_since: dict[TierRef, float] = {}
        self._newest = TierMap()
        self.steps = 0

    def watch(self, key: bytes) -> None:
        """Also check the owners and the copies of a key that is not in the world's plan."""
        self._slots = sorted({*self._slots, slot_of(key)})
        self._masks.clear()
        self.copies.watch(key)

    # --- commits --------------------------------------------------------------------------------

    def committed(self, command: Command, state: MapState) -> None:
        """Check the effect of a newly committed command on the map."""
        old = self._newest
        new = state.map
        if new == old:
            return
        self._newest = self.copies.newest_map = new
        self.excuses.committed(command, new)
        if not _has_had_replicas(old):
            self.promises.unnamed_until = self._loop.now if _has_had_replicas(new) else INF
        if isinstance(command, Restore):  # an operator asked for it: no hold-down
            for node in (command.node, *command.along):
                for tier in command.tiers:
                    self._out_since.pop(TierRef(node, tier), None)
        self._digests[new.version] = new.digest
        self._maps[new.version] = new
        self._loop.note("map", f"{new.version}: {_brief(command)}")
        self.copies.judge_ledgers()
        if isinstance(command, RecoverVoters) and new.version > old.version:
            return  # it may follow an earlier map than the newest
        if new.version != old.version + 1 or new.ring_version < old.ring_version:
            raise Violation("versions grow", f"map {old.version} then {new.version}")
        if isinstance(command, TierFailed) and command.is_slow:
            (node,) = [node for node in self.nodes if node.name == command.ref.node]
            self._judge_failover(node, command.ref.tier, SLOWNESS_SHOWS_S, command.reason)
        if isinstance(command, ReportUnreachable):
            self._judge_vote(old, new, command)
        if new.displaced_version < new.version and not new.is_stopped:
            self._judge_holders(old, new)
        for ref, record in new.refs():
            was = old.record(ref)
            if was is None:
                continue
            if record.generation < was.generation + self._must_bump(ref, command):
                text = f"{ref} {was.generation} {record.generation} by {_brief(command)}"
                raise Violation("generations grow", text)
            if record.health is Health.UP and was.health is not Health.UP:
                self._judge_return(ref, command)
        if illegal := "; ".join(violations(old, command, new)):
            raise Violation("members follow their lifecycle", illegal)

    def _judge_holders(self, old: TierMap, new: TierMap) -> None:
        """Check that the new map takes no slot from a serving member without saying so.

        A node that skips this map relies on that.
        """
        serving = {m.id for m in new.serving if m.out_of_sync_version < new.version}
        before = holders_and_guests(old)
        after = holders_and_guests(new)
        if before is not after:
            for was, now in set(zip(before, after, strict=True)):
                if lost := serving.intersection(was).difference(now):
                    raise Violation(GAPS_ARE_KNOWN, f"map {new.version} displaces {min(lost)}")

    def _judge_vote(self, old: TierMap, new: TierMap, command: ReportUnreachable) -> None:
        """Check a report of unreachable members that has taken effect."""
        by = old.member(command.by)
        named = set(command.about)
        is_by = by is not None and by.incarnation == command.by_incarnation
        reported = [
            was
            for was, now in zip(old.members, new.members, strict=True)
            if (command.by in now.unreachable_by and command.by not in was.unreachable_by)
            or (now.state is not was.state and was.id in dict(named))
        ]
        is_about = named.issuperset((m.id, m.incarnation) for m in reported if m.id in dict(named))
        if not is_about or not is_by:
            text = f"{_brief(command)}\n  about {reported} by {by}"
            raise Violation("votes of this incarnation", text)
        for node in self.nodes:
            self._judge_lease(node, old, new)

    def _judge_lease(self, node: SimNode, old: TierMap, new: TierMap) -> None:
        """Check that a voted-out member has no lease, if its map has the grantors that voted."""
        core: Any = node.core
        was = old.member(node.name)
        now = new.member(node.name)
        if core is None or was is None or now is None or was.state is now.state:
            return
        if now.reason_code is ReasonCode.STOPPED:  # a stop of all had waited for this vote
            return
        knows = (
            core.view.incarnation == was.incarnation
            and core.view.lease_grantors == old.lease_grantors
        )
        if knows and node.clock() < core._lease.held_until:
            raise Violation(NO_LEASE, f"{node.name} is {now.state}: {now.reason}")

    def _must_bump(self, ref: TierRef, command: Command) -> int:
        """Return 1 if this applied command hides the tier's contents, else 0."""
        match command:
            case TierRecovered(ref=first, about=tiers):
                emptied = [TierRef(first.node, tier) for tier, _, keep in tiers if not keep]
                return int(ref in emptied)
            case NodeJoined(
                node=node, saved_incarnation=saved_incarnation, incarnation=incarnation
            ):
                goes_on = process_of(saved_incarnation) == process_of(
                    incarnation
                )  # taken for stopped
                return int(node == ref.node and ref.tier is not Tier.COLD and not goes_on)
            case _:
                return 0

    def _judge_return(self, ref: TierRef, command: Command) -> None:
        since = self._out_since.pop(ref, None)
        if since is None or not isinstance(command, TierRecovered):
            return
        least = self._recovery.hold_down_s + self._recovery.stable_s
        out_s = self._loop.now - since
        if out_s < least * 0.98:
            text = f"{ref} is back {out_s:.3f} s after it went out; the hold-down is {least:.3f} s"
            raise Violation("hold-down", text)

    def reported(self, node: SimNode, report: object) -> None:
        """Record a message from a shard to its control worker."""
        if isinstance(report, TierTripped):
            self._loop.note(node.name, f"trips {report.tier} @{report.generation} {report.kind}")
            self._out_since[TierRef(node.name, report.tier)] = self._loop.now
            self._judge_failover(node, report.tier, FAULT_SHOWS_S, str(report.evidence))

    def _judge_failover(self, node: SimNode, tier: Tier, within_s: float, why: str) -> None:
        """Check that a fault has hit a tier lately, since that is being taken out of service."""
        if tier is Tier.COLD:
            is_healthy = node.disk.faulty_at < self._loop.now - within_s
        else:
            is_healthy = not has_memory_fault(node, tier)
        if is_healthy:
            raise Violation(STAYS_UP, f"{node.name}/{tier} is taken out: {why}")

    # --- a node's steps -------------------------------------------------------------------------

    def process_ended(self, node: SimNode) -> None:
        self.excuses.process_ended(node)
        for tier in TIERS:
            self._out_since.pop(TierRef(node.name, tier), None)

    def node_changed(self, node: SimNode) -> None:
        """Check a node's map after its step, and which nodes serve now."""
        self.steps += 1
        core: Any = node.core
        if core is None:
            return
        tier_map = core.view.map
        boot, known = self._map_of.get(node.name, (0, _NO_MAP))
        if boot != node.boot:
            known = _NO_MAP
        has_new_map = tier_map is not known
        if has_new_map:
            self._judge_map(node, known, tier_map)
            self._map_of[node.name] = node.boot, tier_map
        self._judge_owners(node)
        self.copies.looked_at(node, has_new_map)
        self.misses.stepped()
        judge_slots(node.name, core.engine.store)

    def _judge_map(self, node: SimNode, old: TierMap, new: TierMap) -> None:
        self._loop.note(node.name, f"uses map {new.version}")
        if old.version and not new.follows(old):  # it cannot trust its replicas any more
            self.excuses.struck(node.name)
            self._judge_skip(node, old, new)
        core: Any = node.core
        self._min_epochs[node.name] = list(core.engine.replica_state.min_epochs)
        if new.version < old.version:
            raise Violation("versions grow", f"{node.name} goes from {old.version} {new.version}")
        if self._digests.get(new.version) != new.digest:
            raise Violation("one version, one map", f"{node.name} at {new.version}: {new.digest}")

    def _judge_skip(self, node: SimNode, old: TierMap, new: TierMap) -> None:
        """Check that each slot that the node did not hold in a skipped map has a new minimum epoch.

        This applies whether the slot was written to or not. An owner need not notice as long as it
        had a tier: nobody else served.
        """
        core: Any = node.core
        name = node.name
        before = self._min_epochs[node.name]
        min_epochs = core.engine.replica_state.min_epochs
        if old.recovery_version != new.recovery_version:
            return
        kept = [slot for slot in self._slots if before[slot] == min_epochs[slot] != EPOCH_NOT_KEPT]
        if not kept:
            return
        for version in range(old.version + 1, new.version):
            skipped = self._maps[version]
            me = skipped.member(name)
            tables = [holders_and_guests(tier_map) for tier_map in (old, new, skipped)]
            if me is None or old.is_stopped or skipped.is_stopped:
                return
            for slot in kept:
                was, now, between = (table[slot] for table in tables)
                if name not in between and not (me.can_hold_entries and was[0] == now[0] == name):
                    raise Violation(GAPS_ARE_KNOWN, f"{name} lacked slot {slot} in map {version}")

    def _judge_owners(self, node: SimNode) -> None:
        mine = self._served(node)
        if not mine:
            return
        for other in self.nodes:
            if other is not node and (both := mine & self._served(other)):
                slots = [slot for bit, slot in enumerate(self._slots) if both >> bit & 1]
                text = f"{node.name} and {other.name} both serve slots {slots}"
                raise Violation("one owner at a time", text)

    def servers_of(self, key: bytes) -> list[str]:
        """Return the nodes that would answer a request for a watched key at this moment."""
        bit = 1 << self._slots.index(slot_of(key))
        return [node.name for node in self.nodes if self._served(node) & bit]

    def _served(self, node: SimNode) -> int:
        """Return a bit mask of the slots whose requests would pass the gate now."""
        core: Any = node.core
        if core is None or not core._gate.open:
            return 0
        lease = core._lease
        if node.clock() >= lease.held_until:
            return 0
        slots = bytes(core._ownership.slots)
        mask = self._masks.get(slots)
        if mask is None:
            mask = sum(
                1 << bit for bit, s in enumerate(self._slots) if slots[s] == SlotState.SERVED
            )
            self._masks[slots] = mask
        return mask

    # --- a node's messages ------------------------------------------------------------------------

    def _me(self, node: SimNode) -> tuple[TierMap, Member | None]:
        core: Any = node.core
        tier_map: TierMap = core.view.map
        return tier_map, tier_map.member(node.name)

    def request_taken(self, node: SimNode, identity: bytes, request: Request) -> None:
        fields = request.fields
        is_merged = isinstance(fields, Get) and fields.at_once
        self.reached.add("merged GET" if is_merged else request.kind.name)
        if isinstance(fields, Fault):
            self.excuses.injected(node, fields)
        if isinstance(fields, Replicate) and fields.kept:
            self.reached.add("entries kept")
            self.copies.checked(node)
        if request.kind in DATA_KINDS:
            client = _client_of(identity)
            self._loop.note(node.name, f"takes {request.kind.name} {client}/{request.rid}")
            self.excuses.taken(node, request)
            self.copies.taken(node, client, request)
            if request.kind in WRITES:
                if self._taken_by.setdefault((client, request.rid), node.boot) != node.boot:
                    self._moved.add((client, request.rid))  # the next process does not know it
                self._is_moment("taken", node.name)

    def replied(self, node: SimNode, identity: bytes, reply: Reply) -> None:
        if reply.kind not in DATA_KINDS or reply.status is Status.WAITING:
            return
        client = _client_of(identity)
        if reply.status in (Status.MOVED, Status.UNKNOWN_OUTCOME):
            self._moved.add((client, reply.rid))
        self._loop.note(node.name, f"answers {reply.status.name} {client}/{reply.rid}")
        self.copies.answered(node, client, reply)
        if reply.kind in WRITES and reply.status is Status.OK:
            self._is_moment("answered", node.name)

    def read(self, node: SimNode, place: int) -> None:
        """Check that the map allows the node to read from this place now."""
        _, me = self._me(node)
        if me is None:
            raise Violation("tiers as the map says", f"{node.name} reads and is no member")
        if place != REMOTE and not me.tier(TIERS[place]).is_readable:
            raise Violation("tiers as the map says", f"{node.name} reads from its {TIERS[place]}")

    def waits_for_ledger(self, node: SimNode, keys: Sequence[bytes]) -> None:
        ledger_checkers.judge_wait(node, keys, self._volatile)

    def cold_asked(self, node: SimNode, command: ColdCommand) -> None:
        _, me = self._me(node)
        is_data = isinstance(command, ColdWrite) or (
            isinstance(command, ColdRead) and command.numbers
        )
        if me is None or not is_data:
            return
        record = me.tier(Tier.COLD)
        if not record.is_readable:
            text = f"{node.name}: {type(command).__name__} while its cold is {record.state}"
            raise Violation("tiers as the map says", text)

    def peer_asked(self, node: SimNode, peer: str, request: Request) -> None:
        if request.kind not in (Kind.REPLICA_GET, Kind.REPLICA_KEYS, Kind.REPLICA_VERSIONS):
            return
        member = self._me(node)[0].member(peer)
        if member is None or member.state is not NodeState.UP:
            raise Violation("tiers as the map says", f"{node.name} asks {peer} for its replicas")

    # --- clients' results -----------------------------------------------------------------------

    def call_began(self, call: Call, timeout_s: float) -> None:
        call.began = self._loop.now
        for part in call.parts or (call,):
            part.began = self._loop.now
            part.deadline = self._loop.now + timeout_s
            if part.is_persistent:
                self._volatile.discard(part.key)
            self.promises.began(part)
            self.misses.began(part)
        self._loop.note(call.client, f"{call.kind} {_named(call)}")

    def call_ended(self, call: Call, attempt: Attempt) -> None:
        parts = call.parts or [call]
        call.error = attempt.error
        call.is_astray = any((call.client, rid) in self.by_strays for rid in attempt.rids)
        is_moved = any((call.client, rid) in self._moved for rid in attempt.rids)
        is_repeated = is_moved or attempt.rerouted > 0
        for index, part in enumerate(parts):
            part.ended = self._loop.now
            part.outcome = "unknown" if attempt.error is not None else "ok"
            part.is_astray = call.is_astray
            part.may_have_died = attempt.rerouted > 0 and self._newest.copies == 1
            part.is_repeated = is_repeated
            if attempt.error is None:
                _take_result(part, attempt, index)
        said = f"{attempt.error!r}" if attempt.error else ", ".join(_said(p) for p in parts)
        self._loop.note(call.client, f"{call.kind} {_named(call)} -> {said}")
        call.outcome = parts[0].outcome
        self._judge(parts)
        if call.outcome == "ok" and attempt.operation.is_write and attempt.operation.answered_by:
            self._is_moment("told", attempt.operation.answered_by)

    def ended(self, call: Call, outcome: str) -> None:
        """Record and check a call of several steps that has ended, with its results filled in."""
        parts = call.parts or [call]
        said = ", ".join(map(_said, parts)) if outcome == "ok" else outcome
        self._loop.note(call.client, f"{call.kind} {_named(call)} -> {said}")
        for part in parts:
            part.ended = self._loop.now
            part.outcome = outcome
        if call.parts or call.kind not in ("clear", "scan"):
            self._judge(parts)

    def scan_ended(self, call: Call, outcome: str, listed: set[bytes]) -> None:
        for part in call.parts:
            part.number = part.key in listed
        self.ended(call, outcome)

    def _judge(self, parts: list[Call]) -> None:
        for part in parts:
            self.promises.judge(part)
            self.misses.judge(part)

    # --- moments --------------------------------------------------------------------------------

    def at_next_write(self, moment: str, action: Callable[[str], None]) -> None:
        """Call ``action(node)`` once, at the next such moment.

        The moments are: a node has "taken" or "answered" a write, a client is "told" the answer, or
        a disk reads or writes a "piece".
        """
        self._moments[moment] = action

    def moves_piece(self, node: SimNode) -> None:
        self._is_moment("piece", node.name)

    def _is_moment(self, moment: str, node: str) -> None:
        action = self._moments.pop(moment, None)
        if action is not None:
            action(node)


def _client_of(identity: bytes) -> str:
    """Return the name of the host that asks."""
    return identity.decode().partition("#")[0]


def _take_result(call: Call, attempt: Attempt, index: int) -> None:
    operation = attempt.operation
    call.node = operation.answered_by
    match operation:
        case GetOp():
            found = operation.found(index)
            if found is not None:
                call.read = found.data
                call.version = found.version
                call.node = found.node
        case MergedRead():
            call.read = operation.reads[index].datas[0]
            if not operation.answered[index]:
                call.outcome = "unknown"
        case PeekOp():
            call.number = operation.versions[index] > 0
        case StoreOp():
            stored = operation.versions[index]
            call.has_stored = stored > 0
            call.is_refused = stored == UNSTORED or (operation.is_set and not stored)
            call.version = max(0, operation.versions[index])  # UNSTORED, which clients raise
        case IncrOp():
            counter = operation.counter
            if counter is not None and counter.found and counter.integer:
                call.number = counter.value
                call.version = counter.version
                call.has_stored = True
        case DeleteOp() | TouchOp():
            call.number = operation.found[index]


def _said(call: Call) -> str:
    if call.kind == "get":
        return "miss" if call.read is None else f"{call.read[:12]!r} v{call.version:#x}"
    return f"{call.number} v{call.version:#x}"


def _named(call: Call) -> str:
    return ",".join(part.key[1:].decode() for part in call.parts or (call,))


def _brief(command: Command) -> str:
    facts = [
        f"{name}={getattr(command, name)}"
        for name in ("node", "ref", "generation", "tiers", "incarnation", "by", "keep", "reason")
        if hasattr(command, name)
    ]
    return f"{type(command).__name__} {' '.join(facts)}"


def _has_had_replicas(tier_map: TierMap) -> bool:
    return tier_map.replicas > 1 and len(tier_map.members) >= MIN_MEMBERS_FOR_COPIES
