"""Makes slots complete, whatever made them incomplete (`Completeness`). The owner does it.

    for a replica that asks:  what it has (`check`) --> a page of the other keys --> into its stream
    for itself:               a page of the replicas' keys --> those that it lacks --> stored

Keys and entries are looked up as for a client, so an owner that is incomplete itself passes on what
its other replicas have. Writes made meanwhile reach a replica through the stream. The pace is the
receiver's: a page waits until the earlier ones are confirmed, and its disk has taken them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from tiercluster.cluster.protocol.messages import Pressure
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.entries.block_reads import PORTION, PORTION_BYTES
from tiercluster.node.entries.cold_queue import PATIENCE_S
from tiercluster.node.entries.lookup import Lookup, Outcome, Query
from tiercluster.node.entries.packed_index import WORD_BITS
from tiercluster.node.entries.store import OUT, EntryStore, Fetched, Found, Keys, Unknown
from tiercluster.node.entries.tiering import Tiering
from tiercluster.node.entries.walk import END, Listing, Walk
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import GONE, REMOTE

from .check import Check, Checks, Same
from .replica_reads import ReplicaReads
from .sender import ReplicationSender

MOST_AHEAD_BYTES = 4 * 2**20  # unconfirmed in the stream, so that writes do not wait long
OUTAGE_S = 30.0  # a tier that is out may have the only copies, and is waited for this long
PAUSE_S = 0.05  # after a page that could not be read

_SELF = ""  # in place of a node


@dataclass(slots=True, eq=False)
class _Fill:
    """The refill of one node. ``tickets``: by slot that is still to come. ``page``: the slots of
    the page at work, which ends at ``position``; ``keys`` are left of it. ``check``: of this page,
    and perhaps of the next ones."""

    node: str
    epoch: int  # of the stream
    tickets: dict[int, int] = field(default_factory=dict)
    page: list[int] = field(default_factory=list)
    position: int = 0
    keys: Keys = field(default_factory=list)
    seen: Fetched = field(default_factory=dict)
    check: Check | None = None
    is_busy: bool = False
    due: float = 0.0


class Refill:
    """``entries`` and ``bytes`` count what was copied, in either direction."""

    def __init__(
        self,
        store: EntryStore,
        tiering: Tiering,
        lookup: Lookup,
        walk: Walk,
        replicas: ReplicaReads,
        sender: ReplicationSender,
        checks: Checks,
    ) -> None:
        self._store = store
        self._completeness = store.completeness
        self._tiering = tiering
        self._lookup = lookup
        self._walk = walk
        self._replicas = replicas
        self._sender = sender
        self._checks = checks
        self._fills: dict[str, _Fill] = {}
        self._no_outage_at = 0.0  # when no tier with entries was out
        self.entries = self.bytes = 0

    def begin(self, node: str, slots: tuple[int, ...], ticket: int) -> None:
        """Refill these slots of a node. Those that have been begun keep their older ticket."""
        epoch = self._sender.epoch(node)
        fill = self._fills.get(node)
        if fill is None or fill.epoch != epoch:
            fill = self._fills[node] = _Fill(node, epoch)
        # A ticket says which losses a refill makes up for:
        # 1. A node asks for a slot, and gets the first half of its entries.
        # 2. It loses a tier, with some of them, and asks again with a newer ticket.
        # 3. The second half arrives. With the newer ticket the slot would count as complete.
        begun = fill.page, fill.check.offered if fill.check else ()
        fill.tickets.update(dict.fromkeys(set(slots).difference(*begun), ticket))
        self._sender.note_room(node)

    def stop(self) -> None:
        """Slots have other holders now, who will ask for what they lack."""
        self._fills.clear()

    @property
    def is_idle(self) -> bool:
        return not self._fills

    def is_ready(self, now: float) -> bool:
        """Whether `tick` would do something at once."""
        return any(self._is_due(fill, now) for fill in self._fills.values())

    def gives_up(self, now: float) -> bool:
        """Whether a refill has waited long enough for the tiers of this node that are out."""
        return now > self._no_outage_at + OUTAGE_S

    def _pressure(self, fill: _Fill) -> int:
        return self._sender.pressure_of(fill.node) if fill.node else self._tiering.pressure

    def _is_due(self, fill: _Fill, now: float) -> bool:
        is_waiting = fill.is_busy or now < fill.due or self._pressure(fill) & Pressure.BUSY
        return not is_waiting and self._sender.backlog(fill.node) < MOST_AHEAD_BYTES

    def tick(self, now: float) -> None:
        """Take one step of each refill."""
        live = self._store.tier_health.live
        if not any(self._store.count(place) for place, one in enumerate(live) if one == NOT_LIVE):
            self._no_outage_at = now
        if self._completeness.incomplete and _SELF not in self._fills:
            self._begin_own(now)
        for node, fill in list(self._fills.items()):
            is_cut = node and not 0 < fill.epoch == self._sender.epoch(node)
            if is_cut or not fill.tickets or self._pressure(fill) & Pressure.NO_ROOM:
                del self._fills[node]
            elif self._is_due(fill, now):
                fill.is_busy = True
                (self._fetch if fill.keys else self._list)(fill, now)

    def _begin_own(self, now: float) -> None:
        owned = [
            slot for slot in self._completeness.incomplete if self._store.directory.owned[slot]
        ]
        if not owned:
            return
        # Where this node is the only holder, nobody has more than it has.
        self._completeness.complete([slot for slot in owned if not self._replicas.exist(slot)])
        if due := set(owned).intersection(self._completeness.due(now)):
            self.begin(_SELF, tuple(due), self._completeness.ticket)

    def _list(self, fill: _Fill, now: float) -> None:
        if not any(slot >= fill.position >> WORD_BITS for slot in fill.tickets):
            fill.position, fill.check = 0, None
        fill.page = sorted(slot for slot in fill.tickets if slot >= fill.position >> WORD_BITS)
        check = fill.check
        if not fill.node:
            self._replicas.keys(b"", fill.page, fill.position, partial(self._listed, fill, {}), now)
        elif check is None or not check.slots.issuperset(fill.page):
            self._checks.ask(fill.node, fill.page, fill.position, partial(self._offered, fill), now)
        elif check.position < check.end:
            self._checks.compare(check, partial(self._compared, fill, check), now)
        else:
            listing = Listing(b"", fill.page, fill.position, False, PORTION, PORTION)
            listing.gives_up = self.gives_up(now)
            listing.until, listing.skips = check.end, check.kept
            self._walk.keys(listing, partial(self._listed, fill, listing.fetched), now)

    def _offered(self, fill: _Fill, check: Check | None, now: float) -> None:
        fill.check, fill.is_busy, fill.due = check, False, now if check else now + PAUSE_S

    def _compared(self, fill: _Fill, check: Check, same: list[Same], now: float) -> None:
        fill.is_busy = False
        if self._fills.get(fill.node) is fill:
            self._checks.vouch(check, same)

    def _listed(
        self, fill: _Fill, seen: Fetched, page: tuple[list[bytes], int] | None, now: float
    ) -> None:
        if page is None or self._fills.get(fill.node) is not fill:
            fill.is_busy, fill.due = False, now + PAUSE_S
            return
        keys, fill.position = page
        fill.page = [slot for slot in fill.page if slot << WORD_BITS < fill.position]
        fill.keys = [(key, slot_of(key)) for key in keys]
        fill.seen = {address: one for address, one in seen.items() if isinstance(one, Record)}
        self._fetch(fill, now)

    def _fetch(self, fill: _Fill, now: float) -> None:
        if not fill.node:
            fill.keys = [(key, slot) for key, slot in fill.keys if self._lacks(key, slot, now)]
        act, seen, fill.seen = partial(self._deliver, fill), fill.seen, {}
        query = Query(fill.keys, act, None, now + 2 * PATIENCE_S, fetched=seen)
        query.most_bytes, query.is_refill = PORTION_BYTES, True
        self._lookup.run(query, now)

    def _lacks(self, key: bytes, slot: int, now: float) -> bool:
        place = self._store.place_of(key, slot, now)
        return place == GONE or not self._store.tier_health.tiers[place].is_readable

    def _deliver(self, fill: _Fill, outcomes: list[Outcome], now: float) -> None:
        fill.is_busy = False
        if self._fills.get(fill.node) is not fill:
            return
        # A tier may go out between the listing of a page and its lookup:
        # 1. The page has x, which is on our disk. Then the disk goes out, and no replica has x.
        # 2. If x counted as absent, as it does for a client, the slot would be filled without it.
        # 3. The disk returns, and we hand the slot over to a node that lacks x.
        # So the refill begins anew. Its listing waits for the tier, or gives x up.
        if OUT in outcomes:
            del self._fills[fill.node]
            return
        keys, fill.keys, check, same = fill.keys, [], fill.check, list[Same]()
        for (key, slot), one in zip(keys, outcomes, strict=True):
            if isinstance(one, Unknown):
                fill.keys.append((key, slot))
            elif one is not None and check and check.has(slot, one.version):
                same.append((slot, one.version, one.expires))
            elif one is not None and (fill.node or one.place == REMOTE):
                self._copy(fill.node, key, slot, one, now)
        if check:
            self._checks.vouch(check, same)
        self._tiering.make_room(now)
        if not fill.keys:
            self._end_page(fill)
        elif len(fill.keys) == len(keys):
            fill.due = now + PAUSE_S

    def _copy(self, node: str, key: bytes, slot: int, found: Found, now: float) -> None:
        self.entries += 1
        self.bytes += len(found.value)
        if node:
            self._sender.fill(node, slot, key, *found[:4])
        else:
            self._tiering.place_copy(found.record(key), slot, found.expires, now)

    def _end_page(self, fill: _Fill) -> None:
        done = tuple(slot for slot in fill.page if slot + 1 << WORD_BITS <= fill.position)
        fill.page = fill.page[len(done) :]
        if fill.check and fill.position >= fill.check.end:
            fill.check = None
        fill.position %= END
        ticket = min(map(fill.tickets.pop, done), default=0)
        if fill.node:
            self._sender.filled(fill.node, done, ticket)
        else:
            self._completeness.complete(done, ticket)

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("filled_entries", self.entries),
            ("filled_bytes", self.bytes),
            ("slots_being_filled", sum(len(fill.tickets) for fill in self._fills.values())),
        )
