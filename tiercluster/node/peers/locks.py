"""The locks of this node's slots, and how they move to the next owner (decision 0029).

They are in no tier: nothing evicts them, and a failed tier loses none. A gained slot is opened by
the first request for one of its locks:

    gained --a record has all its locks (`Records`)---------------------------> open
           --a member that runs has not reported: it is asked, requests wait--> as above or below
           --a crash has taken them--> in doubt: nothing is granted, and holders put their locks
                                       back --it has been served for LOCK_GRACE_S--> open

That is enough for any TTL, because a holder renews a lock that would last longer than
LOCK_GRACE_S (`calls/holds.py`). Versions grow across owners, and so does `fence`.

A lock counts against the share of the application that took it, and ends with that application's
right to take it (decision 0074).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from math import inf
from typing import NamedTuple, TypeGuard

import cbor2

from tiercluster.cluster.protocol.messages import (
    CLAIM,
    EVER,
    IN_DOUBT,
    LOCK_GRACE_S,
    TRUSTED,
    Delete,
    Fields,
    Flags,
    Kind,
    Locks,
    LocksQuery,
    Mode,
    Peek,
    Peeked,
    Refusal,
    Reply,
    Request,
    Status,
    Store,
    Stored,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.effects import Answer, Origin
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.wall_clock import Stamp, WallClock
from tiercluster.node.peers.membership.slots import SlotOwnership, SlotState
from tiercluster.node.store.entries.store import Directory
from tiercluster.tiermap import Member, NodeState, process_of
from tiercluster.values.keys import LOCKS_MARK
from tiercluster.values.limits import MAX_TTL_S

_VERBS = Store, Delete, Peek
_MALFORMED = Status.BAD_REQUEST, Refusal("not a way to take, extend or renew a lock"), b""
_MIXED = Status.BAD_REQUEST, Refusal("locks and other keys in one request"), b""
_ASKING = Status.RETRY, Refusal("asking the other members for the locks they granted"), b""
_FULL = Status.SHED, Refusal("this node, or this application on it, holds too many locks"), b""

MAX_LOCKS = 100_000  # held at one time; more are refused
ASK_S = 0.25  # between two questions to a member that does not answer
TIMEOUT_S = 2.0  # after asking for this long, go on as if it had crashed
SWEEP_S = 0.25  # between two sweeps for expired locks
SWEEP_SLOTS = 64  # in one sweep
# After checking this many locks against new credentials, a sweep starts on no further slot.
REVIEWED_LOCKS = 5000

# Returned instead of a lock's version when a request is refused.
REFUSED = 0

MAX_REPORTED = 5000  # locks in one message, and so in one slot
MAX_KEPT = 200_000  # locks in all records; a report that would exceed it is not taken


def is_lock(key: bytes) -> bool:
    """Return whether an encoded key names a lock, as taken by `lock` or `get_or_set`.

    Only the key's namespace is examined, because a client can choose the rest freely.
    """
    return key.startswith(LOCKS_MARK, 1) and key[0] >= len(LOCKS_MARK)


def is_about_locks(args: Fields) -> TypeGuard[Store | Delete | Peek]:
    """Return whether a request concerns locks rather than cached values.

    The first key decides, because no client mixes locks and values in one request.
    """
    return isinstance(args, _VERBS) and len(args.keys) > 0 and is_lock(args.keys[0])


class LockRequests:
    """Answers clients' requests about locks; ``node`` is this node's id.

    ADD takes a lock and CAS extends it. REPLACE renews locks, or releases those whose TTL is 0. The
    value sent with each key (`CLAIM`) has the lock's holder, its version, and whether to register
    it again if the node has lost it. An ADD may omit the value, and then nobody can renew its lock.
    """

    def __init__(self, node: str, view: MapView, directory: Directory, peers: PeerRequests) -> None:
        self._peers = peers
        self.table = LockTable(node, view, directory.next_version, self._query)

    # --- requests of clients --------------------------------------------------------------------

    def handle(self, request: Request, slots: Sequence[int], origin: Origin, now: float) -> Answer:
        """Take, extend, renew, release or inspect locks for a client.

        Args:
            request: A request for which `is_about_locks` is true.
            slots: The slot of each of its keys.
            origin: Unused. The signature is that of `Verbs.handle`.
            now: Monotonic seconds.

        Returns:
            The answer. Its status is RETRY while other members are being asked for their locks.
        """
        args = request.fields
        body = request.body
        application = request.sender.application
        assert is_about_locks(args)
        if not all(map(is_lock, args.keys)):
            return _MIXED
        if isinstance(args, Store) and not _is_well_formed(args):
            return _MALFORMED
        if not all(self.table.prepare(slot, now) for slot in slots):
            return _ASKING
        match args:
            case Store(mode=Mode.REPLACE):
                return self._renew(args, slots, body, application, now)
            case Store():
                return self._grant(args, slots[0], body, application, now)
            case Delete():
                return self._delete(args, slots, now)
            case Peek():
                return self._peek(args, slots, now)

    def _grant(self, args: Store, slot: int, body: bytes, application: int, now: float) -> Answer:
        key = args.keys[0]
        ttl = args.ttls[0] or 0.0
        if args.mode == Mode.CAS:
            version: int | None = self.table.extend(
                key, slot, args.versions[0], ttl, now, application
            )
        else:
            holder = CLAIM.unpack(body)[0] if body else 0
            version = self.table.add(key, slot, holder, ttl, now, application)
        return _FULL if version is None else (Status.OK, Stored((version,)), b"")

    def _renew(
        self, args: Store, slots: Sequence[int], body: bytes, application: int, now: float
    ) -> Answer:
        rows = zip(args.keys, slots, args.ttls, CLAIM.iter_unpack(body), strict=True)
        versions = [self._renew_one(*row, application, now) for row in rows]
        return Status.OK, Stored(tuple(versions)), b""

    def _renew_one(
        self,
        key: bytes,
        slot: int,
        ttl: float | None,
        claim: tuple[int, int, bool],
        application: int,
        now: float,
    ) -> int:
        holder, version, may_put_back = claim
        if ttl is None or ttl <= 0:
            return self.table.release(key, slot, lambda held: held.holder == holder, now)
        own = Held(version, holder, now + ttl, application)
        return self.table.renew(key, slot, own, may_put_back, now)

    def _delete(self, args: Delete, slots: Sequence[int], now: float) -> Answer:
        def matches(held: Held) -> bool:
            return args.version in (None, held.version)

        pairs = zip(args.keys, slots, strict=True)
        found = tuple([self.table.release(key, slot, matches, now) != 0 for key, slot in pairs])
        return Status.OK, Flags(found), b""

    def _peek(self, args: Peek, slots: Sequence[int], now: float) -> Answer:
        seen = [self.table.peek(*pair, now) for pair in zip(args.keys, slots, strict=True)]
        versions, left = zip(*seen, strict=True)
        return Status.OK, Peeked(versions, left, bytes(len(versions))), b""

    # --- other nodes, and other processes of this one -------------------------------------------

    def _query(self, node: str, slot: int, now: float) -> None:
        def finish(reply: Reply | None, now: float) -> None:
            if reply is not None and isinstance(reply.fields, Locks):
                self.table.receive(reply.fields, now)

        self._peers.send(node, Kind.LOCKS_QUERY, LocksQuery(slot), b"", finish, now)

    def saved(self, now: float, wall: WallClock) -> bytes:
        """Encode the lock records that a clean stop leaves for this node's next process."""
        report, at = self.table.for_successor(now)
        return cbor2.dumps([wall.stamp(at), *(getattr(report, f.name) for f in fields(report))])

    def restore(self, saved: bytes, now: float, wall: WallClock) -> None:
        """Load the lock records that the previous process encoded with `saved`."""
        plain_stamp, *plain_report = cbor2.loads(saved)
        stamp = Stamp(*plain_stamp)
        report = Locks(*plain_report)
        if not wall.is_same_boot(stamp, now):
            report = _with_doubt(report)
        self.table.succeed(report, stamp.monotonic + wall.shift_s(stamp, now), now)


def _with_doubt(report: Locks) -> Locks:
    """Return a copy of a lock report that marks every hash slot with a lock as uncertain.

    After a reboot, a wrong wall clock may have expired those locks early. A slot in doubt grants no
    new locks, which gives the holders time to register theirs again.
    """
    locked = set(map(slot_of, report.keys))
    rows = zip(report.slots, report.clear_ms, strict=True)
    return replace(report, clear_ms=tuple([0 if slot in locked else ms for slot, ms in rows]))


def _is_well_formed(args: Store) -> bool:
    if args.mode == Mode.REPLACE:
        return len(args.ttls) == len(args.keys) and set(args.sizes) == {CLAIM.size}
    is_one = args.sizes in ((0,), (CLAIM.size,))
    return args.mode != Mode.SET and is_one and (args.ttls[0] or 0.0) > 0


class LockTable:
    """The locks in the slots that this node owns.

    After a slot has moved here, the table grants no lock that an earlier owner may have granted to
    another client. If that owner's locks are unknown, the slot is *in doubt*: it grants nothing for
    LOCK_GRACE_S, while the holders register their locks again. Times are monotonic seconds.

    Args:
        node: This node's id.
        view: The current map.
        next_version: Returns ever higher versions.
        query: Asks a member for a lock report that includes a given slot. The answer must be passed
            to `receive`.
    """

    def __init__(
        self,
        node: str,
        view: MapView,
        next_version: Callable[[], int],
        query: Callable[[str, int, float], object],
    ) -> None:
        self._view = view
        self._next_version = next_version
        self._query = query
        self._me = Member(node, "")  # with the incarnation of this process, once it has one
        self._shown = ""  # this node's incarnation in the map, of whichever process
        self._records = Records()
        # For each owned slot, the ring version at which this node gained it.
        self._gained: dict[int, int] = {}
        # The gained slots whose lease handoff is not complete yet.
        self._unserved: set[int] = set()
        self._held_up_s = 0.0  # the total length of the pauses reported to `held_up`
        self._held_up_at = -inf  # when the last of those pauses ended
        # By slot, the `_serving_time` since which this node has served it; else infinite.
        self._served = [inf] * SLOTS
        # By slot, the `_serving_time` since which every change of its locks is known. The slot is
        # in doubt until LOCK_GRACE_S later.
        self._since = [inf] * SLOTS
        # The locks of each slot that is in use here, by key. Some may have expired.
        self._open: dict[int, dict[bytes, Held]] = {}
        self._counts = Counter[int]()  # of the locks in open slots, by application
        self._slot_counts = defaultdict[int, Counter[int]](Counter)
        self._admitted: Admitted | None = None  # None: there are no credentials
        # The slots whose locks have not been checked since the credentials changed, each with the
        # applications whose credentials were replaced (`Admitted.replaced`).
        self._unreviewed: dict[int, frozenset[int]] = {}
        # The unanswered queries, by member: the slot, and when it was first and last asked for.
        self._queries: dict[str, tuple[int, float, float]] = {}
        # The lock report that this node's previous process saved, and the time of the report.
        self._inherited: tuple[Locks, float] | None = None
        self._is_stopped = False
        # The final lock report of each member that is stopping.
        self._last_reports: dict[str, Locks] = {}
        self._sweep_at = -inf
        self._swept = 0
        # How many requests were refused because their slot was in doubt.
        self.refused = 0

    @property
    def count(self) -> int:
        return self._counts.total()

    def keys(self, slot: int, now: float) -> list[bytes]:
        """Return the keys of a hash slot's unexpired locks; none until a request loads them."""
        return list(alive(self._open[slot], now)) if slot in self._open else []

    # --- requests, each after `prepare` ---------------------------------------------------------

    def add(
        self, key: bytes, slot: int, holder: int, ttl: float, now: float, application: int = TRUSTED
    ) -> int | None:
        """Take a lock for ``ttl`` seconds.

        Returns:
            The lock's version, also if ``holder`` has the lock already. REFUSED if another client
            holds it or the slot is in doubt. None if a limit on the number of locks is reached.
        """
        if (held := self._find(key, slot, now)) is not None:
            return held.version if holder and held.holder == holder else REFUSED
        if self._is_in_doubt(slot, now):
            self.refused += 1
            return REFUSED
        if not self._has_room(slot, application):
            return None
        return self._put(key, slot, Held(self._next_version(), holder, now + ttl, application))

    def extend(
        self,
        key: bytes,
        slot: int,
        version: int,
        ttl: float,
        now: float,
        application: int = TRUSTED,
    ) -> int:
        """Give a lock a new TTL and a new version, if it still has ``version``.

        Returns:
            The new version, or REFUSED.
        """
        held = self._find(key, slot, now)
        if held is None or held.version != version:
            return REFUSED
        return self._put(key, slot, Held(self._next_version(), held.holder, now + ttl, application))

    def renew(self, key: bytes, slot: int, own: Held, may_put_back: bool, now: float) -> int:
        """Renew a client's lock, and return its version, or REFUSED.

        ``own`` describes the lock as the client knows it. During the grace period after a previous
        owner's locks were lost, ``may_put_back`` lets the client register a lock that this node
        does not know. If two clients do so, the higher version wins.
        """
        held = self._find(key, slot, now)
        if held is not None and held.holder == own.holder:
            if own.version < held.version:  # extended since this renewal was sent
                return held.version
            return self._put(key, slot, own if own.expires > held.expires else held)
        has_place = held.version < own.version if held else self._has_room(slot, own.application)
        is_taken = may_put_back and has_place and self._is_in_doubt(slot, now)
        return self._put(key, slot, own) if is_taken else REFUSED

    def release(self, key: bytes, slot: int, matches: Callable[[Held], bool], now: float) -> int:
        """Release a lock if ``matches`` accepts it, and return its version; else REFUSED."""
        # This opens a slot that is in doubt:
        # 1. The last owner is frozen and voted out, so its report is missing.
        # 2. The holder releases its lock here, where it is not known.
        # 3. The last owner wakes up and reports. Opened from that record, the slot would have the
        #    lock again, for its whole TTL.
        locks = self._open.setdefault(slot, {})
        held = self._find(key, slot, now)
        if held is None or not matches(held):
            return REFUSED
        self._count(slot, locks.pop(key), -1)
        return held.version

    def peek(self, key: bytes, slot: int, now: float) -> tuple[int, float]:
        """Return a lock's version and its remaining seconds, without changing it.

        The result is (0, 0.0) for a free lock. The version is IN_DOUBT if an earlier owner of the
        slot may have granted the lock.
        """
        if (held := self._find(key, slot, now)) is not None:
            return held.version, held.expires - now
        if self._is_in_doubt(slot, now):
            return IN_DOUBT, self._since[slot] + LOCK_GRACE_S - self._serving_time(now)
        return 0, 0.0

    def _find(self, key: bytes, slot: int, now: float) -> Held | None:
        held = self._open.get(slot, {}).get(key)
        return held if held is not None and held.expires > now else None

    def _put(self, key: bytes, slot: int, held: Held) -> int:
        locks = self._open.setdefault(slot, {})
        if key in locks:
            self._count(slot, locks[key], -1)
        locks[key] = held
        self._count(slot, held, 1)
        return held.version

    def _count(self, slot: int, held: Held, change: int) -> None:
        for counts in self._counts, self._slot_counts[slot]:
            counts[held.application] += change
            if not counts[held.application]:
                del counts[held.application]

    def _set_locks(self, slot: int, locks: dict[bytes, Held]) -> None:
        """Replace a hash slot's active locks with these, and update the counts by application."""
        self._open[slot] = locks
        self._counts -= self._slot_counts[slot]
        self._slot_counts[slot] = Counter([held.application for held in locks.values()])
        self._counts += self._slot_counts[slot]

    def _is_in_doubt(self, slot: int, now: float) -> bool:
        return self._serving_time(now) - self._since[slot] < LOCK_GRACE_S

    def _has_room(self, slot: int, application: int) -> bool:
        is_free_here = may_take(self._slot_counts[slot], application, MAX_REPORTED)
        return is_free_here and may_take(self._counts, application, MAX_LOCKS)

    # --- revocation -----------------------------------------------------------------------------

    def keep_only(self, admitted: Admitted) -> None:
        """Schedule the expiry of the locks that the new credentials no longer permit.

        Checking all slots at once would stall the shard. So each slot is checked by a periodic
        sweep, or before its next request.
        """
        self._admitted = admitted
        for slot in range(SLOTS):
            self._unreviewed[slot] = admitted.replaced.union(self._unreviewed.get(slot, ()))

    def _review(self, slot: int, now: float) -> int:
        """Check a slot's locks against the current credentials, and return how many it has."""
        replaced = self._unreviewed.pop(slot)
        record = self._records.of[slot]
        self._records.of[slot] = record._replace(locks=self._reviewed(record.locks, replaced, now))
        if locks := self._open.get(slot, {}):
            self._set_locks(slot, self._reviewed(locks, replaced, now))
        return len(record.locks) + len(locks)

    def _reviewed(
        self, locks: Mapping[bytes, Held], replaced: Container[int], now: float
    ) -> dict[bytes, Held]:
        """Return a copy of the locks in which those of revoked credentials are set to expire.

        Such a lock can no longer be renewed, and lasts for at most LOCK_GRACE_S.
        """
        # They must not end at once:
        # 1. A holder renews its lock. It may now rely on it for LOCK_GRACE_S (`Hold.safe_until`).
        # 2. Its credential is revoked. Its connections are closed, so nobody can tell it.
        # 3. Another client would get the lock while the first is still sure that it has it.
        reviewed = dict(locks)
        if (admitted := self._admitted) is None:
            return reviewed
        for key, held in locks.items():
            if held.application in replaced or not admitted.may_write(held.application, key):
                expires = min(held.expires, now + LOCK_GRACE_S)
                reviewed[key] = Held(held.version, 0, expires, held.application)
        return reviewed

    # --- what earlier owners granted ------------------------------------------------------------

    def prepare(self, slot: int, now: float) -> bool:
        """Load the locks that earlier owners granted in a slot, before a request uses the slot.

        If those locks cannot be determined, the hash slot grants no new ones for a grace period.
        Until one of its locks changes, each call tries again, because a member that was only frozen
        may still send its report.

        Returns:
            False while other members are still being asked. The request must then be retried.
        """
        if slot in self._unreviewed:
            self._review(slot, now)
        if slot in self._open:
            return True
        self._served[slot] = min(self._served[slot], self._serving_time(now))
        record = self._records.of[slot]
        needed = self._needed(slot, now)
        if needed is None:
            return False
        clear_s = record.clear_s if record.through >= needed else 0.0
        self._since[slot] = self._served[slot] - clear_s
        if record.exact >= needed:
            self._set_locks(slot, self._reviewed(record.locks, (), now))
        return True

    def _needed(self, slot: int, now: float) -> int | None:
        """Return the tier map version that a slot's lock record must reach to be trusted.

        Earlier owners may have changed locks until that version, so an older record could lack a
        lock that a client still holds. Members that have not reported their locks yet are queried,
        and the result is None while this node waits for them.
        """
        gained = self._gained.get(slot, EVER)
        records = self._records
        if records.of[slot].exact >= gained:
            return gained
        others = [member for member in self._view.map.members if member.id != self._me.id]
        forgotten = {member.id: records.forgotten_by(member, slot, gained) for member in others}
        silent = [node for node, version in forgotten.items() if version is None]
        for node in silent:
            self._queries.setdefault(node, (slot, now, -inf))
        self._query_due(now)
        if any(now - self._queries[node][1] < TIMEOUT_S for node in silent):
            return None
        versions = [gained if version is None else version for version in forgotten.values()]
        return min(gained, max([records.forgot, *versions]))

    def _query_due(self, now: float) -> None:
        for node, (slot, first, last) in list(self._queries.items()):
            if node not in self._view.others_up:
                del self._queries[node]
            elif now - last >= ASK_S:
                self._queries[node] = slot, first, now
                self._query(node, slot, now)

    def receive(self, report: Locks, now: float) -> None:
        """Merge another member's report of its locks into this node's records.

        A report from a process that the map does not list is ignored, because that process may
        belong to another cluster.
        """
        member = self._view.map.member(report.node)
        if member is None or not member.process or member.process != process_of(report.incarnation):
            return
        self._records.receive(report, now)
        if report.version == EVER and member.state is NodeState.UP:
            self._last_reports[member.id] = report
        if (query := self._queries.get(member.id)) is not None:
            gained = self._gained.get(query[0])
            if gained is None or self._records.forgotten_by(member, query[0], gained) is not None:
                del self._queries[member.id]

    def to_pass_on(self) -> list[tuple[str, Locks]]:
        """Remove and return the final lock reports of departed members, for forwarding.

        Returns:
            Pairs of a recipient's id and a report. The recipients are the members that joined too
            late to get the report directly.
        """
        # 1. A stops, and reports to the members in its map.
        # 2. B joins a moment later, in a map that A never applies.
        # 3. A's stop is committed and B gains its slots, but can no longer ask A. It would have to
        #    doubt their locks as after a crash.
        up = [member for member in self._view.map.members if member.id in self._view.others_up]
        left = sorted(self._last_reports.keys() - set(self._view.others_up))
        return [
            (member.id, report)
            for report in map(self._last_reports.pop, left)
            for member in up
            if member.since_version >= max(report.exact, default=0)
        ]

    def report(self, now: float, wanted: int | None = None) -> Locks:
        """Build a message that tells other members the locks of slots that are not in use here.

        It covers as many hash slots as fit into one message, including the slot ``wanted``.
        """
        slots = self._records.page([s for s in range(SLOTS) if s not in self._open], wanted)
        version = EVER if self._is_stopped else self._view.version
        return self._records.report(self._me, version, slots, now)

    def stop(self, now: float) -> None:
        """Freeze the locks of all owned hash slots at shutdown, so that they can be passed on."""
        self._is_stopped = True
        for slot, gained in self._gained.items():
            self._close(slot, gained, self._view.version + 1, now)

    def for_successor(self, now: float) -> tuple[Locks, float]:
        """Return all lock records and their timestamp, to be saved for this node's next process.

        Call `stop` first. A process that never joined returns the records that it inherited.
        """
        return self._inherited or (self._records.report(self._me, EVER, range(SLOTS), now), now)

    def succeed(self, report: Locks, reported_at: float, now: float) -> None:
        """Accept the lock records that an earlier process of this node saved.

        They are used only after this process has joined, because only the map can tell whether
        another process ran in between.
        """
        self._inherited = report, min(reported_at, now)
        if self._me.incarnation:
            self._inherit()

    def _inherit(self) -> None:
        left, self._inherited = self._inherited, None
        if left is not None and process_of(left[0].incarnation) == self._view.predecessor != "":
            self._records.merge(*left)
            self._records.forgot = left[0].forgot

    # --- the map and time -----------------------------------------------------------------------

    def use_map(self, ownership: SlotOwnership, now: float) -> bool:
        """Apply a new map, and turn the locks of lost slots into records for their next owners.

        Returns:
            Whether to send the other members a `report`. That is so if a slot was lost, or if this
            node has rejoined, since its report may have reached nobody when it lost its slots.
        """
        me = self._view.me
        before = self._gained
        shown = self._shown
        self._shown = me.incarnation if me is not None else ""
        if me is not None and me.incarnation and me.incarnation == ownership.incarnation:
            self._joined(me)
        self._gained = _gained(ownership.slots, ownership.gained)
        for slot, gained in before.items() - self._gained.items():
            # Not the new version: maps may have been skipped, in which another served the slot.
            self._close(slot, gained, self._view.previous.version + 1, now)
        for slot, _ in self._gained.items() - before.items():
            self._served[slot] = inf
            self._unserved.add(slot)
        self._records.keep_reports_of(self._view.map.members)
        self._queries.clear()
        return bool(before.keys() - self._gained.keys()) or shown not in ("", self._shown)

    def _joined(self, me: Member) -> None:
        is_first = not self._me.incarnation
        self._me = me
        if not is_first:
            return
        old = self._view.previous
        new = self._view.map
        is_newcomer = new.follows(old) and old.member(me.id) is None
        self._records.forgot = 0 if is_newcomer else me.since_version
        if new.founded == me.incarnation:
            self._records.of = [SlotRecord(me.since_version, {}, me.since_version, inf)] * SLOTS
        self._inherit()

    def _close(self, slot: int, gained: int, version: int, now: float) -> None:
        """Record the locks of a slot that this node gives up, for the next owner.

        From map version ``gained`` up to ``version``, only this node can have changed the slot's
        locks.
        """
        record = self._records.of[slot]
        at = self._serving_time(now)
        served_s = max(at - self._served[slot], 0.0)
        self._served[slot] = inf
        if slot in self._open:
            record = SlotRecord(version, self._open.pop(slot), version, at - self._since[slot])
            self._counts -= self._slot_counts.pop(slot, Counter())
        if gained <= record.exact < version:
            record = record._replace(exact=version)
        if gained <= record.through < version:
            record = record._replace(through=version, clear_s=record.clear_s + served_s)
        elif record.through < gained and served_s >= LOCK_GRACE_S:
            record = record._replace(through=version, clear_s=served_s)
        self._records.of[slot] = record

    def handoff_completed(self, now: float) -> None:
        """Start timing the grace period in which clients re-register locks in gained hash slots.

        Call this once the previous owners have stopped, so that this node serves the slots.
        """
        while self._unserved:
            slot = self._unserved.pop()
            self._served[slot] = min(self._served[slot], self._serving_time(now))

    def held_up(self, since: float, now: float) -> None:
        """Extend the time for clients to re-register their locks by a pause in this node's service.

        No holder could register its lock again between ``since`` and ``now``.
        """
        self._held_up_s += now - max(since, self._held_up_at)
        self._held_up_at = now

    def _serving_time(self, now: float) -> float:
        """Return ``now`` minus all the time in which this node was frozen or refused writes."""
        return now - self._held_up_s

    def tick(self, now: float) -> None:
        self._query_due(now)
        if now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_S
        for _ in range(SWEEP_SLOTS):
            self._swept = slot = (self._swept + 1) % SLOTS
            self._records.sweep(slot, now)
            if self._open.get(slot):
                self._set_locks(slot, alive(self._open[slot], now))
        reviewed = 0
        while self._unreviewed and reviewed < REVIEWED_LOCKS:
            reviewed += self._review(next(iter(self._unreviewed)), now)


def _gained(slots: Sequence[int], gained: Sequence[int]) -> dict[int, int]:
    return {slot: gained[slot] for slot in range(SLOTS) if slots[slot] != SlotState.NOT_MINE}


@dataclass(frozen=True, slots=True)
class Held:
    """A lock that has been granted to a client.

    Attributes:
        version: Rises with each grant and extension.
        holder: The number by which the client identifies itself; 0 if nobody can renew the lock.
        expires: Monotonic seconds.
        application: The application against whose share the lock counts.
    """

    version: int
    holder: int
    expires: float
    application: int = TRUSTED


class SlotRecord(NamedTuple):
    """What a node knows of one slot's locks, and how current that knowledge is.

    ``through`` is later than ``exact`` if an owner that did not know the earlier locks has served
    the hash slot for a whole grace period, in which all holders had to register theirs again.

    Attributes:
        exact: ``locks`` reflects every change made under maps before this version.
        locks: The locks, by key.
        through: The map version up to which ``clear_s`` applies.
        clear_s: For how many seconds of serving, counted back from ``through``, every lock change
            is known. The next owner shortens its grace period by this much.
    """

    exact: int
    locks: Mapping[bytes, Held]
    through: int
    clear_s: float


class _Report(NamedTuple):
    process: str
    version: int
    forgot: int
    slots: frozenset[int]


class Records:
    """The client locks that this node knows of in the hash slots that it does not serve.

    Each node keeps the newest `SlotRecord` of each slot that it has made or received. A record is
    dated by a tier map version. A later owner can trust it if no lock can have changed since, which
    is so in two cases:

    - The record is current up to the version at which that owner gained the slot. This is usual
      when a slot moves.
    - All members have reported their locks, and none has forgotten a later change. This happens
      when the whole cluster restarts.

    Members report when they lose slots, when they stop, and when they are asked. A process that
    stops cleanly leaves its report to the next one, so only a crash makes a node forget.

    Under maps before version ``forgot``, this node may have changed locks that it does not
    remember. Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self.of = [SlotRecord(0, {}, 0, 0.0)] * SLOTS
        self.forgot = EVER
        self._reports: dict[str, _Report] = {}

    def forgotten_by(self, member: Member, slot: int, gained: int) -> int | None:
        """Return the tier map version before which a member may have forgotten its lock changes.

        A member forgets them when it crashes. Return None if the member has to be asked: it is
        running, but has not reported on this slot since this node gained the slot, in map version
        ``gained``.
        """
        report = self._reports.get(member.id)
        is_current = report is not None and report.process == member.process
        if report and is_current and slot in report.slots and report.version >= gained:
            return report.forgot
        return None if member.state is NodeState.UP else member.since_version

    def keep_reports_of(self, members: Iterable[Member]) -> None:
        self._reports = {m.id: self._reports[m.id] for m in members if m.id in self._reports}

    def receive(self, report: Locks, now: float) -> None:
        """Merge a member's report, if there is room for it."""
        kept = sum([len(record.locks) for record in self.of])
        if kept + len(report.keys) <= MAX_KEPT and _is_consistent(report):
            self.merge(report, now)
            process = process_of(report.incarnation)
            slots = frozenset(report.slots)
            known = self._reports.get(report.node)
            if known is not None and (known.process, known.version) == (process, report.version):
                slots |= known.slots  # another page: one request may need several at once
            self._reports[report.node] = _Report(process, report.version, report.forgot, slots)

    def merge(self, report: Locks, reported_at: float) -> None:
        """Adopt the report's records where they are newer. TTLs count from ``reported_at``."""
        locks = _by_slot(report, reported_at)
        rows = zip(report.slots, report.exact, report.through, report.clear_ms, strict=True)
        for slot, exact, through, clear_ms in rows:
            if exact > self.of[slot].exact:
                self.of[slot] = self.of[slot]._replace(exact=exact, locks=locks.get(slot, {}))
            if through > self.of[slot].through:
                clear_s = inf if clear_ms >= EVER else clear_ms / 1000
                self.of[slot] = self.of[slot]._replace(through=through, clear_s=clear_s)

    def page(self, slots: Sequence[int], wanted: int | None) -> list[int]:
        """Divide the slots into pages that each fit one report, and return one page.

        That is the page with the slot ``wanted``, or else the one with the newest record. Pages
        share no locks, so few queries fetch them all.
        """
        pages: list[list[int]] = [[]]
        room = MAX_REPORTED
        for slot in sorted(slots, key=lambda slot: -self.of[slot].exact):
            if (count := len(self.of[slot].locks)) > room:
                pages.append([])
                room = MAX_REPORTED
            pages[-1].append(slot)
            room -= count
        chosen = set(next((page for page in pages if wanted in page), pages[0]))
        return [slot for slot in slots if slot in chosen or not self.of[slot].locks]

    def report(self, me: Member, version: int, slots: Iterable[int], now: float) -> Locks:
        slots = tuple(slots)
        records = [self.of[slot] for slot in slots]
        locks = [pair for record in records for pair in record.locks.items()]
        return Locks(
            node=me.id,
            incarnation=me.incarnation,
            version=version,
            forgot=self.forgot,
            slots=slots,
            exact=tuple([record.exact for record in records]),
            through=tuple([record.through for record in records]),
            clear_ms=tuple([_ms(record.clear_s) for record in records]),
            keys=tuple([key for key, _ in locks]),
            versions=tuple([held.version for _, held in locks]),
            holders=tuple([held.holder for _, held in locks]),
            # Rounded up: the next owner must not treat a held lock as expired.
            left_ms=tuple([_ms(held.expires - now + 0.001) for _, held in locks]),
            applications=tuple([held.application for _, held in locks]),
        )

    def sweep(self, slot: int, now: float) -> None:
        if self.of[slot].locks:
            self.of[slot] = self.of[slot]._replace(locks=alive(self.of[slot].locks, now))


def alive(locks: Mapping[bytes, Held], now: float) -> dict[bytes, Held]:
    return {key: held for key, held in locks.items() if held.expires > now}


def _ms(seconds: float) -> int:
    return EVER if seconds > 2 * MAX_TTL_S else int(seconds * 1000) if seconds > 0 else 0


def _is_consistent(report: Locks) -> bool:
    of_slots = {*map(len, (report.slots, report.exact, report.through, report.clear_ms))}
    of_locks = {*map(len, (report.keys, report.versions, report.holders, report.left_ms))}
    of_locks.add(len(report.applications or report.keys))
    return len(of_slots) == len(of_locks) == 1 and all(0 <= slot < SLOTS for slot in report.slots)


def _by_slot(report: Locks, reported_at: float) -> dict[int, dict[bytes, Held]]:
    slots: dict[int, dict[bytes, Held]] = {}
    applications = report.applications or [TRUSTED] * len(report.keys)
    columns = report.keys, report.versions, report.holders, report.left_ms, applications
    for key, version, holder, left_ms, application in zip(*columns, strict=True):
        expires = reported_at + min(left_ms / 1000, MAX_TTL_S)
        slots.setdefault(slot_of(key), {})[key] = Held(version, holder, expires, application)
    return slots
