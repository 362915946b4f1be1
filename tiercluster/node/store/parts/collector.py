"""Garbage-collects the files (parts) of large values that were deleted, replaced or lost.

Those files are called parts. The value's key holds a manifest that lists them, and a lease
protects them while they are being uploaded. In each *round*, this node checks a few of its values.

Nobody is told when a manifest is removed. Instead, each node keeps asking about the values of which
it has parts, a few in each round. It removes its own parts once a value is dead. For each value,
it checks in this order:

1. If the upload lease still runs, the value is kept. That lease came with the parts, or is stored
   in an entry.
2. If the key has no manifest of this value, the value is dead.
3. If the token of one of its tags has changed, the value is dead.
4. If no node has one of its other parts, the value is lost, and therefore dead.

A round checks the values that are new, or known to be deleted or overwritten, and a sample of all
others. As in the active expiry of Redis, rounds follow faster while the samples have much garbage.

Only a definite answer makes a value dead, and a dead value never returns. So a node may ask late,
or be away for any time. No answer is definite while a node or a disk is away that may have what is
missing. The reasons are in docs/design/large-values.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, count, islice
from math import ceil, inf
from typing import NamedTuple

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    MISS,
    Inspect,
    Kind,
    PartState,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.errors import SerializationError
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.tables.missing import Missing
from tiercluster.operations.parts import Manifest, Part, lease_key, read_manifest
from tiercluster.tiermap import Loss, NodeState
from tiercluster.values.encodings import ENVELOPE, MANIFEST
from tiercluster.values.envelopes import unseal
from tiercluster.values.keys import Space

from .files import PartFiles
from .part_table import LargeValue, PartTable
from .replicator import Replicator

VALUES_PER_ROUND = 128  # in a sample, and checked at once
MAX_SUSPECTS = 1024  # new values that one round checks, and as many deleted ones
CLEAN_SAMPLE_DIVISOR = 16  # a sample is clean if at most this fraction (1 / n) is garbage
MAX_CLEAN_CHANGES = 512  # parts that may come or go before another sample is due
BUSY_PAUSE_S = 1.0  # between two rounds, for BUSY_PERIOD_S after a change
QUIET_PAUSE_S = 10.0  # between two rounds otherwise
BUSY_PERIOD_S = 60.0  # after a part has come or gone
READER_GRACE_S = 5.0  # a dead value stays this long after a read, so that the reader can finish
SPOT_CHECKED_PARTS = 2  # parts of a value that are looked for in a round


class InspectedEntry(NamedTuple):
    """An entry as its owner has reported it."""

    flags: int
    value: bytes


Entry = InspectedEntry | None  # None if the key is absent


class _DecodedManifest(NamedTuple):
    """A decoded manifest, with the token that each of its tags must have, by the tag's key."""

    manifest: Manifest
    tag_tokens: dict[bytes, bytes]


@dataclass(kw_only=True, eq=False, repr=False)
class Collector:
    """The garbage collector for large values. It runs routinely, and at once if room is needed.

    Args:
        owner_of: Returns the owner of a slot, or "" if there is none.
    """

    table: PartTable
    files: PartFiles
    replicator: Replicator
    peers: PeerRequests
    owner_of: Callable[[int], str]
    missing: Missing

    def __post_init__(self) -> None:
        # Garbage is collected in rounds: routinely, and urgently when a writer needs space.
        self._routine_task = Task()
        self._urgent_task = Task()
        self._urgent_began_at = 0.0
        self._last_clean_round_at = -inf  # the start of the last urgent round that found no garbage

        self._first_tick_at = inf
        self._ticked_at = -inf
        # Rounds are more frequent for a while after a part was added or removed.
        self._last_change_count = 0  # the number of such changes at the last tick
        self._changed_at = -inf

        # Each round checks a sample of the values, which shows how much garbage there is.
        self._samples = _draw_samples(self.table)
        self._garbage_fraction = 0.0  # of the last sample's bytes
        self._sample_valid_until_change = 0  # the number of changes at which that becomes outdated

    def tick(self, now: float) -> None:
        """Delete the garbage that nobody is still reading, and look for more if that is due."""
        self._first_tick_at = min(self._first_tick_at, now)
        self._ticked_at = now
        table = self.table

        removable_values = [
            value for value in table.dead_values if now >= value.read_at + READER_GRACE_S
        ]
        for value in removable_values:
            table.remove_value(value)

        if self._last_change_count != table.change_count:
            self._last_change_count = table.change_count
            self._changed_at = now

        # Rounds follow faster after recent changes, or after a sample with much garbage.
        has_changed_recently = now < self._changed_at + BUSY_PERIOD_S
        pause_s = BUSY_PAUSE_S if has_changed_recently else QUIET_PAUSE_S
        speedup = 1 + int(CLEAN_SAMPLE_DIVISOR * self._garbage_fraction)
        last_round_at = self._routine_task.now
        is_round_due = now >= last_round_at + pause_s / speedup
        if is_round_due and self._routine_task.is_idle and table.values:
            self._routine_task.start(self._run_routine_round(), now)

    def collect_until_clean(self, since: float, now: float) -> bool:
        """Start an urgent round if needed, and return whether the garbage is gone.

        It is gone once a round that began at ``since`` or later has found none. Only then may live
        values be evicted. Among many values, a recent clean sample is as good, or each write to a
        full disk would wait for a round.
        """
        if self._has_clean_sample and not any(self._likely_garbage()):
            return True
        if self._last_clean_round_at < since and self._urgent_task.is_idle:
            self._urgent_began_at = now
            self._urgent_task.start(self._run_urgent_round(now), now)
        return self._last_clean_round_at >= since

    def urgent_round_duration_s(self, now: float) -> float:
        """Return how long the current urgent collection has been running; 0 if there is none."""
        return 0.0 if self._urgent_task.is_idle else now - self._urgent_began_at

    # --- rounds -----------------------------------------------------------------------------------

    def check_all(self) -> Steps[None]:
        """Check all values on this node, and mark those that nobody can read as garbage."""
        yield from self._mark_garbage_in_batches(self.table.values.values())

    @property
    def _has_clean_sample(self) -> bool:
        """Whether the last sample had little garbage, and few parts have come or gone since."""
        return self.table.change_count < self._sample_valid_until_change

    def _run_urgent_round(self, began_at: float) -> Steps[None]:
        """Collect garbage because space is needed, and record it if there was none."""
        collected_before = self.table.counts["large_values_collected"]
        yield from self._run_round([] if self._has_clean_sample else next(self._samples))
        if self.table.counts["large_values_collected"] == collected_before:
            self._last_clean_round_at = began_at

    def _run_routine_round(self) -> Steps[None]:
        """Collect garbage, and spot-check that the sampled values are complete and replicated."""
        live_values = yield from self._run_round(next(self._samples))
        sampled_parts = [
            part
            for value, manifest in live_values.items()
            for part in _parts_to_spot_check(value, manifest)
        ]
        for value in live_values:
            self.replicator.recheck(value)

        # A value is lost if no node has one of its parts.
        lost_parts = yield from self.find_parts_on_no_node(
            sampled_parts, (PartState.ABSENT, PartState.NO_DISK)
        )
        for part in lost_parts:
            lost_value = self.table.values.get(part.id)
            if lost_value is None:  # this node's own parts were removed meanwhile; see `losses.py`
                continue

            # Report the loss of a valuable value, unless it was evicted or deleted on purpose.
            is_expected = lost_value.was_evicted or lost_value in self.table.dead_values
            if lost_value.is_valuable and not is_expected:
                cause = self.missing.parts.get(part, Loss.HOLDERS_GONE)
                self.missing.count_loss(cause)
            self.mark_dead(part.id, "large_values_lost")

    def _run_round(self, sample: list[LargeValue]) -> Steps[dict[LargeValue, Manifest]]:
        """Look for garbage among the suspicious values, and in a sample of all others.

        A value is suspicious if its key was deleted or overwritten, or if it was uploaded recently.

        Returns:
            The live values of the sample, with their manifests.
        """
        likely_garbage = list(self._likely_garbage())
        suspects = chain(likely_garbage, self._newest_uploads())
        suspects_outside_sample = (value for value in suspects if value not in sample)
        yield from self._mark_garbage_in_batches(suspects_outside_sample)
        live_values = yield from self._mark_garbage(sample)

        # These values have been checked now, so take them off the queue of deleted keys.
        for value in likely_garbage:
            self.table.deleted_values.pop(value, None)
        if not sample:
            return live_values

        # Measure the sample's share of garbage. If it is small, the whole disk is assumed to have
        # little, and for a while a writer that needs space does not wait for a new sample.
        table = self.table
        garbage_bytes = sum([value.size_bytes for value in sample if value in table.dead_values])
        sample_bytes = sum([value.size_bytes for value in sample])
        self._garbage_fraction = garbage_bytes / max(sample_bytes, 1)

        has_little_garbage = self._garbage_fraction <= 1 / CLEAN_SAMPLE_DIVISOR
        if has_little_garbage:
            # The sample stays valid until enough parts have changed to have turned a large share of
            # the unsampled values into garbage. The more values there are, the longer that takes.
            unsampled_count = len(table.values) - VALUES_PER_ROUND
            allowed_changes = min(unsampled_count // CLEAN_SAMPLE_DIVISOR, MAX_CLEAN_CHANGES)
            self._sample_valid_until_change = table.change_count + allowed_changes
        else:
            self._sample_valid_until_change = 0
        return live_values

    def _newest_uploads(self) -> Iterator[LargeValue]:
        return islice(reversed(self.table.unfinished_uploads), MAX_SUSPECTS)

    def _likely_garbage(self) -> Iterator[LargeValue]:
        """Yield the values whose keys this node has seen deleted, or being overwritten."""
        table = self.table
        yield from islice(table.deleted_values, MAX_SUSPECTS)
        replaced_values = [
            table.values[upload.previous]
            for upload in self._newest_uploads()
            if upload.previous is not None and upload.previous in table.values
        ]
        yield from replaced_values

    def _mark_garbage_in_batches(self, values: Iterable[LargeValue]) -> Steps[None]:
        """Check each of these values once, in batches, except those known to be garbage."""
        live_values = [
            value for value in dict.fromkeys(values) if value not in self.table.dead_values
        ]
        for start in range(0, len(live_values), VALUES_PER_ROUND):
            yield from self._mark_garbage(live_values[start : start + VALUES_PER_ROUND])

    def _mark_garbage(self, values: list[LargeValue]) -> Steps[dict[LargeValue, Manifest]]:
        """Mark the large values that nobody can read any more as garbage. Return the live ones.

        A writer first uploads a value's files, and then stores a manifest that lists them under
        the key. So a value is garbage if its upload is over and the key has no such manifest. It is
        also garbage if one of its tags has been invalidated.
        """
        # Check the uploads first, and the manifests second. In the other order:
        # 1. We find no manifest, because the upload is still running.
        # 2. The writer stores the manifest, and ends its upload.
        # 3. We find the upload finished, and remove a live value.
        finished_uploads = yield from self._find_finished_uploads(values)

        # A value is left out if its key's owner gives no definite answer.
        entries = yield from self.inspect(value.key for value in values)
        manifests = {
            value: _decode_manifest(value, entries[value.key])
            for value in values
            if value.key in entries
        }

        found_manifests = [decoded for decoded in manifests.values() if decoded]
        tag_keys = [key for decoded in found_manifests for key in decoded.tag_tokens]
        tag_entries = yield from self.inspect(tag_keys)

        live_values = {}
        for value, decoded in manifests.items():
            if decoded is None and value not in finished_uploads:
                continue  # the writer may still store the manifest

            self.table.note_finished(value)
            if decoded is None or _is_any_tag_invalidated(decoded.tag_tokens, tag_entries):
                self.mark_dead(value.id, "large_values_collected")
            else:
                live_values[value] = decoded.manifest
        return live_values

    def _find_finished_uploads(self, values: list[LargeValue]) -> Steps[set[LargeValue]]:
        """Return the values whose uploads are over.

        A writer holds a lease while it uploads. The upload is over once that lease has ended, or
        the writer has stored the value's manifest (the list of its files) under the key.
        """
        table = self.table

        # A lease is either recorded on this node, or is an entry in the cache. For the uploads
        # that have no lease here, look up that entry. If it is absent, the lease has ended.
        uploads_by_lease_key = {
            lease_key(value.id, value.key): value
            for value in values
            if not (value.is_finished or self._is_leased_here(value))
        }

        leases = yield from self.inspect(uploads_by_lease_key)
        for key, lease in leases.items():
            if lease is None:
                table.note_finished(uploads_by_lease_key[key])

        return {
            value
            for value in values
            if value.is_finished or value in table.uploads_with_stored_manifest
        }

    def _is_leased_here(self, value: LargeValue) -> bool:
        """Return whether the upload lease that came with the value's parts is still running.

        The lease runs from the last write, or from the start of this process if that is later.
        """
        renewed_at = max(
            [self._first_tick_at, *(held_part.written_at for held_part in value.parts)]
        )
        return value.lease_s > 0 and self._ticked_at < renewed_at + value.lease_s

    def find_gone_parts(self, parts: list[Part]) -> Steps[list[Part]]:
        """Return those of these parts that are permanently gone.

        A part is gone if a node knows that its value was deleted, replaced or lost. It is also
        gone if no node has it, and no disk that might have it is unavailable.
        """
        is_dead = self.table.is_dead
        parts_to_search = [part for part in parts if not is_dead(part.id)]
        parts_found_nowhere = yield from self.find_parts_on_no_node(
            parts_to_search, (PartState.ABSENT,)
        )
        is_own_disk_usable = self.files.takes_parts
        return [
            part
            for part in parts
            if is_dead(part.id) or (is_own_disk_usable and part in parts_found_nowhere)
        ]

    def find_parts_on_no_node(
        self, parts: list[Part], absent_states: Container[int]
    ) -> Steps[list[Part]]:
        """Ask all nodes for these parts, and return those that none of them has.

        A node counts as not having a part if it reports a `PartState` in ``absent_states``. Only
        answers under one version of the tier map count, and the result is empty while any node is
        down.
        """
        placement = self.files.placement
        # A node that is down may have any of the parts, so nothing can be concluded without it.
        is_any_node_down = any(member.state is NodeState.DOWN for member in placement.map.members)
        if placement.map.is_stopped or is_any_node_down or not placement.up:
            return []

        # In each pass, ask the next node about each part that has not been found yet.
        nodes_to_ask = {part: placement.search_order(part) for part in parts}
        while any(nodes_to_ask.values()):
            questions = [(nodes.pop(0), part) for part, nodes in nodes_to_ask.items()]
            states = yield from self.replicator.find(questions, placement)
            for node, part in questions:
                may_have_part = states.get((node, part)) not in absent_states
                if may_have_part:
                    del nodes_to_ask[part]
        return list(nodes_to_ask)

    def mark_dead(self, id: bytes, counter: str) -> None:
        """Mark a value as dead, and add it to this counter unless it was dead before."""
        if not self.table.is_dead(id):
            self.table.counts[counter] += 1
        self.table.mark_dead(id)

    def inspect(
        self, keys: Iterable[bytes], without_values: bool = False
    ) -> Steps[dict[bytes, Entry]]:
        """Ask the nodes that own these keys for their entries, or only for their flags.

        Returns:
            By key, the flags and the value, or None if the key is absent. A key is left out unless
            its owner has given a definite answer.
        """
        keys_by_owner = defaultdict[str, list[bytes]](list)
        for key in dict.fromkeys(keys):
            owner = self.owner_of(slot_of(key))
            if owner:
                keys_by_owner[owner].append(key)

        requests = [
            (owner, Inspect(tuple(owned_keys[start : start + MAX_REQUEST_KEYS]), without_values))
            for owner, owned_keys in keys_by_owner.items()
            for start in range(0, len(owned_keys), MAX_REQUEST_KEYS)
        ]
        replies = yield [
            ask(self.peers, owner, Kind.INSPECT, request) for owner, request in requests
        ]

        entries: dict[bytes, Entry] = {}
        for (_, request), reply in zip(requests, replies, strict=True):
            if reply is not None and isinstance(reply.fields, Values):
                entries |= _decode_entries(request, reply.fields, reply.body)
        return entries


def _decode_entries(request: Inspect, fields: Values, body: bytes) -> dict[bytes, Entry]:
    """Split an owner's reply into entries by key, leaving out keys without a definite answer."""
    # A negative size is a code, such as MISS, and has no bytes in the body.
    values = values_of(body, [max(size, 0) for size in fields.sizes])

    entries: dict[bytes, Entry] = {}
    answers = zip(request.keys, fields.sizes, fields.flags, values, strict=False)
    for key, size, flags, value in answers:
        # An owner of release 0.2.0 sends nothing of a long envelope, which may hold a manifest.
        lacks_head = flags == ENVELOPE and not value and not request.heads
        if size == MISS:
            entries[key] = None
        elif size > MISS and not lacks_head:
            entries[key] = InspectedEntry(flags, value)
    return entries


def _draw_samples(table: PartTable) -> Iterator[list[LargeValue]]:
    """Yield endless samples of the large values on this node, which together cover all of them.

    Each sample takes every n-th part, so it has values of all ages: values that were written
    together are often deleted together. Sampling parts instead of values keeps a few huge values
    from hiding among many small ones.
    """
    parts: list[Part] = []
    change_count_when_listed = 0
    for sample_number in count():
        if len(table.values) <= VALUES_PER_ROUND:
            stride = 1  # there are so few values that one sample can have them all
        else:
            stride = ceil(len(table) / VALUES_PER_ROUND)

        # Each sample starts one part later than the previous one, so n samples cover all parts.
        offset = sample_number % stride

        # List the parts again for each new cycle, or if many have been added or removed.
        changes_since_listing = abs(table.change_count - change_count_when_listed)
        is_list_outdated = changes_since_listing > len(parts) // CLEAN_SAMPLE_DIVISOR
        if offset == 0 or is_list_outdated:
            parts = list(table.held_parts)
            change_count_when_listed = table.change_count

        # Yield each value of the sampled parts once, unless it is already gone or dead.
        values = dict.fromkeys(table.values.get(part.id) for part in parts[offset::stride])
        yield [value for value in values if value is not None and value not in table.dead_values]


def _decode_manifest(value: LargeValue, entry: Entry) -> _DecodedManifest | None:
    """Decode an entry as the manifest of this large value; None if it is anything else.

    A manifest is the entry that lists a large value's files.
    """
    if entry is None or entry.flags != ENVELOPE:
        return None

    try:
        envelope = unseal(entry.value)
        manifest = read_manifest(envelope.data)
    except SerializationError:
        return None
    if envelope.flags != MANIFEST or manifest.id != value.id:
        return None

    # An encoded key begins with the length of its namespace, followed by the namespace.
    namespace_length = value.key[0]
    namespace = value.key[1 : 1 + namespace_length]

    # Each tag has a token, which changes when the tag is invalidated. The manifest records the
    # tokens that its tags had when the value was written.
    tag_prefix = Space(namespace).tags().prefix
    tag_tokens = {tag_prefix + tag: token for tag, token in envelope.metadata.tokens}
    return _DecodedManifest(manifest, tag_tokens)


def _is_any_tag_invalidated(
    expected_tokens: dict[bytes, bytes], tag_entries: dict[bytes, Entry]
) -> bool:
    """Return whether any tag is known to have lost the token that a value was stored with."""
    for tag_key, expected_token in expected_tokens.items():
        if tag_key not in tag_entries:  # its owner gave no definite answer
            continue
        entry = tag_entries[tag_key]
        if entry is None or entry.value != expected_token:
            return True
    return False


def _parts_to_spot_check(value: LargeValue, manifest: Manifest) -> list[Part]:
    """Return the next few parts of a large value to spot-check on other nodes.

    Successive calls rotate through all files. A small sample is enough, because a lost node takes
    many of a value's files with it.
    """
    part_count = len(manifest.numbers)
    numbers = {position % part_count for position in value.next_sample(SPOT_CHECKED_PARTS)}
    return [
        manifest.part(value.key, number) for number in sorted(numbers) if not value.has_part(number)
    ]
