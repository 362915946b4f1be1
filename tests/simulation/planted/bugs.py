"""Bugs to plant in the real cores, one for each property that must hold.

`planted(name)` is a context in which the cores have that bug. A simulation that finds nothing is
worth something only if it finds these.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from tests.simulation.checkers.copies import OLDER
from tests.simulation.checkers.invariants import NO_LEASE
from tests.simulation.checkers.misses import COMPLETE, LOST
from tests.simulation.checkers.promises import Violation
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.cluster.session import session
from tiercluster.node.common.blocks import record_of
from tiercluster.node.common.failures import Failure
from tiercluster.node.control import quorum
from tiercluster.node.failover import prober
from tiercluster.node.failover.breaker import Breaker
from tiercluster.node.failover.tier_health import LocalTier
from tiercluster.node.peers.membership.heartbeats import Heartbeats
from tiercluster.node.peers.membership.serving_lease import ServingLease
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.shard.requests import RequestGate
from tiercluster.node.shard.retries import RequestDedup
from tiercluster.node.store.entries import verbs
from tiercluster.node.store.entries.packed import PackedEntries
from tiercluster.node.store.entries.second_chance import SecondChance
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import machine

from .absences import ABSENCE_BUGS
from .addresses import ADDRESS_BUGS
from .checks import CHECK_BUGS, NO_MIN_EPOCHS, SAME_VERSIONS
from .clocks import CLOCK_BUGS
from .copies import COPY_BUGS
from .directories import DIRECTORY_BUGS
from .domains import DOMAIN_BUGS
from .grantors import GRANTOR_BUGS
from .large import LARGE_BUGS
from .ledgers import LEDGER_BUGS
from .losses import LOSS_BUGS
from .planting import (
    CAS,
    COUNTED,
    EXPIRED,
    LASTING,
    OWNER,
    STALE,
    WELL,
    Bug,
    muted,
    only,
    set_to,
    wrapped,
)
from .precious import PRECIOUS_BUGS
from .probes import PROBE_BUGS
from .quotas import QUOTA_BUGS
from .returns import RETURN_BUGS
from .single_server import SINGLE_SERVER_BUGS
from .slow_disks import SLOW_DISK_BUGS
from .stalls import STALL_BUGS
from .stops import STOP_BUGS
from .voters import VOTER_BUGS


def _longer_lease(original: Any) -> Any:
    def recompute(self: ServingLease) -> None:
        original(self)
        self.held_until += 1.0

    return recompute


def _first_voters(original: Any) -> Any:
    """Count the voters in the settings, even after the voters have changed."""

    def needed(self: Any) -> Any:
        settings = self._settings
        return len(settings.voters) // 2 if settings.has_vote else original(self)

    return needed


def _those_up(original: Any) -> Any:
    """Require a majority of only those grantors that are UP."""
    return lambda self: (len(self._grantors) + 1) // 2


def _grants_all(original: Any) -> Any:
    def pinged(self: Heartbeats, *args: Any) -> Any:
        self.suspected_members = frozenset()
        return original(self, *args)

    return pinged


def _no_deadline(original: Any) -> Any:
    return lambda self, request, *args: original(self, replace(request, deadline_ms=0), *args)


def _keeps_generation(original: Any) -> Any:
    def recovered(tier_map: Any, command: Any) -> Any:
        along = tuple((tier, generation, True) for tier, generation, _ in command.along)
        return original(tier_map, replace(command, keep=True, along=along))

    return recovered


def _skips_backfill(original: Any) -> Any:
    def with_replication_state(*args: Any) -> Any:
        return replace(original(*args), backfilling=False)

    return with_replication_state


def _no_hold_down(original: Any) -> Any:
    def hold(self: Any, watch: Any, now: float, jitter: float) -> None:
        original(self, watch, now, jitter)
        watch.next_probe_at = now

    return hold


def _any_map(original: Any) -> Any:
    return lambda self, slots, map_version: original(self, slots, self._view.version)


def _takes_the_dead(original: Any) -> Any:
    """Keep every entry that was read from the disk, whatever has become of its key since."""

    def arrived(self: SecondChance, wanted: Any, end: int, read: Any, now: float) -> None:
        if not isinstance(read, Failure):
            for record in filter(None, map(record_of, read)):
                self._store.forget(record.key, slot_of(record.key))
                self._tiering.move(record, slot_of(record.key), NEVER, now)
        original(self, wanted, end, read, now)

    return arrived


def _any_incarnation(original: Any) -> Any:
    def report(tier_map: Any, command: Any) -> Any:
        about = tier_map.member(command.node)
        incarnation = about.incarnation if about else ""
        return original(tier_map, replace(command, incarnation=incarnation))

    return report


def _forgetful(original: Any) -> Any:
    """Make the client repeat a request under a new id."""

    def send(self: Any, attempt: Any, subcall: Any, now: float) -> Any:
        subcall.rid = 0
        return original(self, attempt, subcall, now)

    return send


BUGS: dict[str, Bug] = (
    COPY_BUGS
    | CHECK_BUGS
    | LOSS_BUGS
    | PROBE_BUGS
    | SLOW_DISK_BUGS
    | LARGE_BUGS
    | LEDGER_BUGS
    | DOMAIN_BUGS
    | QUOTA_BUGS
    | PRECIOUS_BUGS
    | DIRECTORY_BUGS
    | RETURN_BUGS
    | ABSENCE_BUGS
    | STOP_BUGS
    | SINGLE_SERVER_BUGS
    | CLOCK_BUGS
    | ADDRESS_BUGS
    | VOTER_BUGS
    | STALL_BUGS
    | GRANTOR_BUGS
    | {
        "no lease handoff": Bug(
            set_to(SlotOwnership, "_has_confirmed", lambda self, member: True),
            1,
            only(OWNER),
            lags=0.3,
        ),
        "a lease too long": Bug(
            wrapped(ServingLease, "_update_held_until", _longer_lease), 52, only(NO_LEASE, OWNER)
        ),
        "grants to the reported": Bug(
            wrapped(Heartbeats, "answer_ping", _grants_all),
            25,
            only(NO_LEASE),
            ("doubt",),
            every_s=3.0,
        ),
        "late requests served": Bug(
            wrapped(RequestGate, "check", _no_deadline),
            0,
            only(STALE),
            ("cut_client",),
            counts=0.0,
            mute=(COMPLETE, LOST),
            changes=LASTING,
        ),
        "one report is a majority": Bug(
            set_to(
                machine.reports,
                "_is_voted_out",
                lambda member, others, is_room: bool(member.unreachable_by),
            ),
            2,
            only(NO_LEASE),
        ),
        "writes applied twice": Bug(
            set_to(RequestDedup, "knows", lambda self, client, rid: False), 16, only(COUNTED)
        ),
        "a client that forgets its ids": Bug(
            wrapped(session.Session, "_send", _forgetful), 4, only(COUNTED)
        ),
        "cas without a look": Bug(
            set_to(verbs, "_is_allowed", lambda asked, index, found: True), 1, only(CAS)
        ),
        "versions start anew": Bug(SAME_VERSIONS, 1, only(OLDER)),
        "times to live ignored": Bug(
            set_to(verbs, "expires_at", lambda ttl, now: NEVER),
            4,
            only(EXPIRED),
            ("pause_client",),
            every_s=3.0,
            touches=True,
        ),
        "requests under an old map served": Bug(
            wrapped(RequestGate, "_check_slots", _any_map),
            8,
            only(STALE, COUNTED),
            ("past",),
            ("n2",),
            2.0,
        ),
        "a packed entry outlives its key's next write": Bug(
            set_to(PackedEntries, "forget", lambda self, key, slot: False),
            0,
            only(OLDER),
            ("disk", "operator"),
        ),
        "a second chance for an entry that was replaced": Bug(
            wrapped(SecondChance, "_repack_read_entries", _takes_the_dead),
            10,
            only(OLDER),
            ("disk",),
            is_full=True,
        ),
        "reports about an earlier incarnation count": Bug(
            wrapped(machine.reports, "report_unreachable", _any_incarnation),
            6,
            only("votes of this incarnation"),
            lags=0.3,
        ),
        "no minimum epochs": Bug(NO_MIN_EPOCHS, 1, only(OLDER), ("pause",), ("n2",), 1.0),
        "a lease without voters": Bug(
            wrapped(Heartbeats, "_count_grants_needed", _those_up),
            2,
            only(NO_LEASE),
            ("alone",),
            every_s=2.0,
        ),
        "a lease that counts the first voters": Bug(
            wrapped(Heartbeats, "_count_grants_needed", _first_voters),
            21,
            only(NO_LEASE),
            ("alone",),
            ("n1",),
            every_s=2.0,
            replicas=1,
            voters=1,
        ),
        "a node that missed a change of voters asks nobody": Bug(
            set_to(quorum, "LONG_QUORUM_LOSS_S", math.inf),
            2,
            only(WELL),
            voters=3,
            trial="missed_change",
        ),
        "a member serves without a backfill": Bug(
            wrapped(machine.replication, "_with_replication_state", _skips_backfill),
            0,
            only("members follow their lifecycle"),
        ),
        "generation kept": Bug(
            wrapped(machine.tiers, "tier_recovered", _keeps_generation),
            11,
            only("generations grow"),
        ),
        "no hold-down": Bug(
            wrapped(prober.Prober, "_start_hold_down", _no_hold_down),
            3,
            only("hold-down"),
            ("disk", "operator"),
        ),
        "tiers used without a commit": Bug(
            set_to(LocalTier, "is_readable", property(lambda self: self.record is not None)),
            10,
            only("tiers as the map says"),
            ("disk", "operator"),
        ),
        "a breaker that never closes": Bug(
            set_to(Breaker, "reset", lambda self, now: None), 5, only(WELL), ("disk", "operator")
        ),
    }
)


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Plant the named bug in the cores for the duration of the block."""
    with ExitStack() as stack:
        muted(*BUGS[name].mute)(stack)
        BUGS[name].plant(stack)
        yield


def found_in(name: str, seed: int) -> str:
    """Return the invariant that a world with this bug breaks; empty if none."""
    with planted(name):
        try:
            ClusterWorld(seed, plan=BUGS[name].plan(seed)).run()
        except Violation as violation:
            return violation.invariant
        except Exception:  # noqa: BLE001 - a core that raises has been found out, too
            return "raises"
    return ""
