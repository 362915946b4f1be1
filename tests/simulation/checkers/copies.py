"""The invariants of replication: acknowledged writes are kept, and no copy is older.

A *copy* is an entry that a node would serve if it owned the slot at this moment, from memory or
from its disk. The owner's entries count, too.

Only nodes that have applied the newest map are checked: the others may hold entries that they will
drop once they apply it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from tiercluster.cluster.protocol.messages import (
    Count,
    Counter,
    Delete,
    DeletePrefix,
    Flags,
    Get,
    Incr,
    Kind,
    Reply,
    Request,
    Status,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.peers.membership.slots import SlotState
from tiercluster.node.store.entries.entry_store import Found
from tiercluster.operations.selectors import selects
from tiercluster.tiermap import NodeState, TierMap

from . import ledger_checkers
from .internals import last_version, unchecked, visible
from .promises import Violation

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

EACH = 32  # a node's steps between two checks of all its copies
KEPT = "acknowledged means kept"
OLDER = "copies are never older"
AGREE = "copies agree"
LEFT_OVER = "nothing stays unchecked"


class ReplicationReceiver:
    """The checker of all copies of ``keys``."""

    def __init__(self, keys: tuple[bytes, ...], each: int = EACH) -> None:
        self._each = each
        self._slots = {key: slot_of(key) for key in keys}
        self.nodes: list[SimNode] = []
        self.newest_map = TierMap()
        # Every visible entry of a key must have this version or a newer one.
        self._least: dict[bytes, int] = {}
        self._asked: dict[tuple[str, int], tuple[Sequence[bytes], int]] = {}
        self._steps: dict[str, int] = {}
        self.judged = 0

    def watch(self, key: bytes) -> None:
        """Check the copies of this key, too."""
        self._slots[key] = slot_of(key)

    # --- acknowledgements -----------------------------------------------------------------------

    def taken(self, node: SimNode, client: str, request: Request) -> None:
        """Record a request that has reached a node, before the node handles it."""
        fields = request.fields
        keys: Sequence[bytes]
        match request.kind:
            case Kind.STORE | Kind.GET:
                keys = fields.keys  # type: ignore[union-attr]
            case Kind.INCR:
                assert isinstance(fields, Incr)
                keys = (fields.key,)
            case Kind.DELETE if not request.prior:  # else it may have been applied long ago
                keys = fields.keys  # type: ignore[union-attr]
            case Kind.DELETE_PREFIX:
                keys = self._cleared(node, fields)
            case _:
                return
        if isinstance(fields, Get) and not fields.meta:
            return
        # A repeated request may have been applied when it first came.
        version = last_version(node)
        if isinstance(fields, Delete) and fields.version is not None:
            version = fields.version  # whatever it finds, it is newer
        self._asked.setdefault((client, request.rid), (keys, version))

    def _cleared(self, node: SimNode, asked: object) -> list[bytes]:
        """Return the keys that this step of a clear deletes. Only the first step deletes."""
        assert isinstance(asked, DeletePrefix)
        states = _core(node)._ownership.slots
        owned = [key for key, slot in self._slots.items() if states[slot] != SlotState.NOT_MINE]
        keys = [key for key in owned if selects(asked.selector, key)]
        return keys if asked.cursor == 0 else []

    def answered(self, node: SimNode, client: str, reply: Reply) -> None:
        """Check the copies against what a node's answer has told a client."""
        asked = self._asked.get((client, reply.rid))
        if asked is None or reply.status is not Status.OK:
            return
        keys, before = asked
        fields = reply.fields
        match fields:
            case Stored(versions):
                known = [max(0, version) for version in versions]
            case Values() if fields.versions:
                known = list(fields.versions)
            case Counter():
                known = [fields.version if fields.found and fields.integer else 0]
            case Flags() | Count():
                known = [before + 1] * len(keys)
            case _:
                known = []
        for key, version in zip(keys, known, strict=False):
            if version and key in self._slots:
                self._is_known(node, key, version)

    def _is_known(self, node: SimNode, key: bytes, version: int) -> None:
        """Record that an answer showed at least this version of a key, and check all copies."""
        if version > self._least.get(key, 0):
            self._least[key] = version
            for other in self.nodes:
                self._judge(other, (key,))
            self.judge_ledgers((key,))
        self._judge_keepers(node, key, version)

    def _judge_keepers(self, node: SimNode, key: bytes, version: int) -> None:
        """Check the slot's replicas that have the same map as the answering node.

        A node with an older map may have been out of sync and rejoined since.
        """
        slot = self._slots[key]
        version_of_map = _core(node).view.map.version
        kept_by = _core(node).engine.replica_state.holders_by_slot[slot]
        if kept_by[:1] != (node.name,):
            return  # an answer that was given before, and is repeated
        for other in self.nodes:
            if other is node or other.name not in kept_by or other.core is None:
                continue
            theirs = _core(other).engine.replica_state.holders_by_slot[slot]
            if _core(other).view.map.version != version_of_map:
                continue
            if theirs[:1] != (node.name,) or other.name not in theirs:
                continue
            entry = visible(other, key)
            self.judged += 1
            if entry is not None and entry.version < version:
                text = f"{node.name} answers with {key!r} v{version:#x}, {other.name} has {entry}"
                raise Violation(KEPT, text)

    # --- stored entries -------------------------------------------------------------------------

    def checked(self, node: SimNode) -> None:
        """Check all keys after the node's next step, which may make unchecked entries visible."""
        self._steps[node.name] = self._each - 1

    def looked_at(self, node: SimNode, has_new_map: bool) -> None:
        """Check a node's copies if a check is due. This runs after each step of the node."""
        if not self._least:
            return
        steps = self._steps[node.name] = self._steps.get(node.name, 0) + 1
        if has_new_map or steps % self._each == 0:
            self._judge(node, self._least)
            self._judge_audit(node)

    def judge_ledgers(self, keys: Iterable[bytes] = ()) -> None:
        """Check the ledgers' rows for these keys, or for all keys."""
        ledger_checkers.judge_rows(self.nodes, self.newest_map, keys or self._least, self._least)

    def _judge_audit(self, node: SimNode) -> None:
        audit = _core(node).engine.auditor
        if audit.stale:
            raise Violation(OLDER, f"{node.name} has found {audit.stale} by itself")

    def _judge(self, node: SimNode, keys: Iterable[bytes]) -> None:
        if not self.is_up_to_date(node):
            return
        least = self._least
        for key in keys:
            entry = visible(node, key)
            self.judged += 1
            if entry is not None and entry.version < least[key]:
                raise Violation(OLDER, f"{node.name} has {entry}, and v{least[key]:#x} was told")

    def is_up_to_date(self, node: SimNode) -> bool:
        core: Any = node.core
        if core is None or core.view.map.version != self.newest_map.version:
            return False
        me = self.newest_map.member(node.name)
        is_ours = me is not None and me.process == core._ownership._process_id
        return me is not None and is_ours and me.state is NodeState.UP

    def are_kept_beside(self, victims: tuple[str, ...]) -> bool:
        """Return whether other nodes have the copies of the victims' keys that the map demands."""
        if any(victim in m.out_of_sync for m in self.newest_map.members for victim in victims):
            return False
        others = [node for node in self.nodes if node.boot and node.name not in victims]
        return all(
            self.is_up_to_date(node) and _core(node).engine.replica_state.is_fully_synced
            for node in others
        )

    # --- at the end -----------------------------------------------------------------------------

    def why_not_fully_synced(self) -> str:
        """Return the reason why the replicas are not complete yet; empty if they are."""
        for member in self.newest_map.members:
            if member.backfilling:
                return f"{member.id} is backfilling"
            if not member.disk_counts_as_copy:
                return f"{member.id} has stand-ins"
            if member.out_of_sync:
                return f"{member.id} is out of sync with {member.out_of_sync}"
            if member.catching_up and member.serves:
                return f"{member.id} is catching up with {member.catching_up}"
        for node in filter(lambda node: node.boot, self.nodes):
            shard = _core(node).engine
            if not shard.replica_state.is_fully_synced or shard.sender.is_busy:
                missing = shard.replica_state.incomplete_slot_count
                return f"{node.name} misses {missing} slots, or sends"
        return ""

    def count_unchecked(self) -> int:
        return sum(unchecked(node) for node in self.nodes if node.core is not None)

    def judge_unchecked(self) -> None:
        """Check that no unchecked entries remain, once all slots have long been complete."""
        if count := self.count_unchecked():
            raise Violation(LEFT_OVER, f"{count} entries")

    def compare(self, all_of_them: bool) -> None:
        """Check that every copy equals its owner's entry. No write may be in flight.

        Set ``all_of_them`` if memory has room for everything, so that no copy may be missing.
        """
        by_name = {node.name: node for node in self.nodes}
        for key, slot in self._slots.items():
            owner, *others = _core(self.nodes[0]).engine.replica_state.holders_by_slot[slot]
            owners = visible(by_name[owner], key)
            for other in others:
                copy = visible(by_name[other], key)
                if not self._agree(key, owners, copy, all_of_them):
                    raise Violation(AGREE, f"{owner} has {key!r} as {owners}, {other} as {copy}")

    def _agree(
        self, key: bytes, owners: Found | None, copy: Found | None, all_of_them: bool
    ) -> bool:
        """Return whether a copy is consistent with the owner's entry.

        A newer copy is allowed: the node that handed the slot over may hold a write that was never
        confirmed or acknowledged.
        """
        newest = max(self._least.get(key, 0), owners.version if owners is not None else 0)
        if copy is not None and copy.version > newest:
            return True
        if owners is None or copy is None:  # either may have been evicted by itself
            return owners is copy or not all_of_them
        return owners[:2] == copy[:2] and owners.value == copy.value


def _core(node: SimNode) -> Any:
    return node.core
