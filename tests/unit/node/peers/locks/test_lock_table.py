"""Locks and leases when their owner changes: at most one holder, and how long there is none."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.harness.seeds import seeds
from tiercluster.cluster.protocol.messages import IN_DOUBT, LOCK_GRACE_S, Locks
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.peers import locks
from tiercluster.node.peers.locks import REFUSED, TIMEOUT_S
from tiercluster.tiermap import AdminState, Member, NodeState

from .locks_world import KEYS, Cluster, T, owned


def test_a_lock_has_one_holder_and_expires() -> None:
    cluster = Cluster("n1")
    version = cluster.add(KEYS[0])
    assert cluster.add(KEYS[0]) == REFUSED
    cluster.later(T)
    again = cluster.add(KEYS[0])
    assert isinstance(version, int)
    assert isinstance(again, int)
    assert again > version > 0


def test_only_its_holder_extends_and_releases_a_lock() -> None:
    cluster, key = Cluster("n1"), KEYS[0]
    version = cluster.add(key)
    assert isinstance(version, int)
    assert cluster.extend(key, version + 1) == REFUSED
    newer = cluster.extend(key, version)
    assert newer > version
    assert not cluster.release(key, version)
    assert cluster.release(key, newer)
    assert cluster.peek(key) == 0
    assert cluster.extend(key, newer) == REFUSED


def test_a_holder_that_asks_again_gets_the_same_grant() -> None:
    cluster = Cluster("n1")
    assert cluster.add(KEYS[0], holder=7) == cluster.add(KEYS[0], holder=7) != REFUSED
    assert cluster.add(KEYS[0], holder=8) == REFUSED


def test_every_verb_sees_a_lock_after_a_move_however_late_and_whatever_the_ttls() -> None:
    cluster = Cluster("n1", "n2", "n3")
    keys = owned(cluster, "n2")[:4]
    versions = [cluster.extend(key, cluster.add(key, 2.0), 600.0) for key in keys]
    cluster.stop("n2")
    cluster.later(100.0)
    assert cluster.add(keys[0], 2.0) == REFUSED
    assert cluster.peek(keys[1]) == versions[1]
    assert cluster.extend(keys[2], versions[2]) > versions[2]
    assert cluster.release(keys[3], versions[3])


def test_in_a_cluster_that_grows_nothing_is_waited_for_and_nothing_is_granted_twice() -> None:
    cluster = Cluster("n1")
    assert cluster.granted(KEYS[:30]) == set(KEYS[:30])
    cluster.join("n2")
    cluster.join("n3")
    assert len({cluster.owner(key).name for key in KEYS}) == 3
    assert cluster.granted() == set(KEYS[30:])


def test_after_a_crash_no_lock_is_granted_until_earlier_ones_have_ended_or_are_back() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    others = [key for key in KEYS if key not in theirs]
    cluster.crash("n2")
    began = cluster.now - 0.6
    assert cluster.granted(others) == set(others)
    while cluster.now < began + LOCK_GRACE_S - 0.01:
        assert not cluster.granted(theirs)
        cluster.later(0.5)
    cluster.later(1.2)
    assert cluster.granted(theirs) == set(theirs)
    assert all(n.table.refused for n in cluster.nodes.values())


@pytest.mark.parametrize("tells", [True, False])
def test_a_node_that_is_voted_out_and_runs_on_reports_that_its_locks_are_free(tells: bool) -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    held = set(theirs[::2])
    assert cluster.granted(theirs[::2]) == held
    cluster.nodes["n2"].is_cut = not tells
    cluster.lose("n2")
    assert cluster.granted(theirs) == (set(theirs) - held if tells else set())
    cluster.nodes["n2"].is_cut = False
    cluster.rejoin("n2")
    assert not cluster.granted(sorted(held))
    assert cluster.granted(theirs) == (set() if tells else set(theirs) - held)


def test_the_report_of_a_stopped_node_is_passed_on_to_a_member_that_joined_meanwhile() -> None:
    cluster = Cluster("n1", "n2")
    theirs = owned(cluster, "n2")
    held = cluster.granted(theirs[::2], 600.0)
    stopped = cluster.nodes.pop("n2")  # it applies no further map
    stopped.table.stop(cluster.now)
    stopped.broadcast(cluster.now)
    cluster.join("n3")
    cluster.crash("n2")  # its stop is committed
    gained = set(theirs) & set(owned(cluster, "n3"))
    assert gained & held
    assert gained - held
    assert cluster.granted(sorted(gained)) == gained - held
    assert cluster.nodes["n1"].table.to_pass_on() == []


def test_an_owner_that_never_granted_a_lock_makes_nobody_wait_when_it_stops() -> None:
    cluster = Cluster("n1", "n2")
    cluster.later(T)
    cluster.join("n3")
    cluster.stop("n3")
    assert cluster.granted() == set(KEYS)


@pytest.mark.parametrize("ttl", [0.1, 3600.0])
def test_the_wait_after_a_crash_is_one_grace_period_whatever_the_ttl(ttl: float) -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs = owned(cluster, "n2")
    cluster.crash("n2")
    assert not cluster.granted(theirs, ttl)
    cluster.later(LOCK_GRACE_S - 1.0)
    assert not cluster.granted(theirs, ttl)
    assert cluster.peek(theirs[0]) == IN_DOUBT
    cluster.later(1.0)
    assert cluster.granted(theirs, ttl) == set(theirs)


def test_after_a_crash_holders_can_put_their_locks_back_for_one_grace_period() -> None:
    cluster = Cluster("n1", "n2", "n3")
    key, late = owned(cluster, "n2")[:2]
    version, too_late = cluster.add(key, holder=7), cluster.add(late, holder=8)
    assert version is not None
    cluster.crash("n2")
    assert cluster.renew(key, version, 7, may_put_back=False) == REFUSED
    assert cluster.renew(key, version - 1, 6) == version - 1  # an earlier holder comes first
    assert cluster.renew(key, version, 7) == version
    assert cluster.renew(key, version - 1, 6) == REFUSED
    cluster.later(LOCK_GRACE_S)
    assert cluster.renew(late, too_late, 8) == REFUSED
    assert cluster.granted([key, late]) == {late}


def test_a_renewal_from_before_an_extension_does_not_undo_it() -> None:
    cluster, key = Cluster("n1"), KEYS[0]
    version = cluster.add(key, holder=7)
    shortened = cluster.extend(key, version, 1.0)
    assert cluster.renew(key, version, 7) == shortened
    cluster.later(1.0)
    assert cluster.peek(key) == 0


def test_a_report_that_comes_after_a_release_does_not_undo_it() -> None:
    cluster = Cluster("n1", "n2", "n3")
    key = owned(cluster, "n2")[0]
    version = cluster.add(key, 600.0)
    cluster.nodes["n2"].is_cut = True
    cluster.lose("n2")
    cluster.release(key, version)
    cluster.nodes["n2"].is_cut = False
    cluster.nodes["n2"].broadcast(cluster.now)
    cluster.later(LOCK_GRACE_S)
    assert cluster.granted([key]) == {key}


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_restarts_of_the_whole_cluster_keep_the_locks_and_nobody_waits(
    names: tuple[str, ...],
) -> None:
    cluster = Cluster(*names)
    assert cluster.granted(KEYS[:30], 3600.0) == set(KEYS[:30])
    for _ in range(2):
        cluster.later(T)
        cluster.stop(*names)
        for name in reversed(names):
            cluster.join(name)
    assert cluster.granted() == set(KEYS[30:])


def test_records_saved_before_a_crash_are_not_trusted() -> None:
    cluster = Cluster("n1")
    cluster.stop("n1")
    saved = dict(cluster.disks)
    cluster.join("n1")
    assert cluster.granted() == set(KEYS)
    cluster.disks = saved
    cluster.join("n1")
    assert not cluster.granted()


def test_a_node_that_stops_cleanly_reports_its_locks_and_nobody_waits() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    held = set(theirs[::2])
    assert cluster.granted(theirs[::2]) == held
    cluster.stop("n2")
    assert cluster.granted(theirs) == set(theirs) - held
    cluster.later(T)
    assert cluster.granted(sorted(held)) == held


def test_locks_move_with_a_drain_and_back_with_a_restore() -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs = owned(cluster, "n2")
    assert cluster.granted(theirs[:3]) == set(theirs[:3])
    out = cluster.members["n2"]
    tiers = tuple(replace(t, generation=t.generation + 1) for t in out.tiers)
    cluster.members["n2"] = replace(
        out, tiers=tuple(replace(t, admin=AdminState.OUT) for t in tiers)
    )
    cluster.commit()
    assert cluster.granted(theirs[:5]) == set(theirs[3:5])
    cluster.members["n2"] = replace(out, tiers=tiers)
    cluster.commit()
    assert owned(cluster, "n2") == theirs
    assert not cluster.granted(theirs[:5])
    cluster.later(T)
    assert cluster.granted(theirs) == set(theirs)


def test_a_slot_in_doubt_stays_in_doubt_when_it_moves_on() -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs = owned(cluster, "n2")
    cluster.crash("n2")
    cluster.later(3.0)
    cluster.join("n4")
    assert not cluster.granted(theirs)
    cluster.later(LOCK_GRACE_S)
    assert cluster.granted(theirs) == set(theirs)


def test_a_doubt_that_is_handed_on_ends_only_by_time_that_is_served() -> None:
    cluster = Cluster("n1", "n2", "n3", "n4", "n5")
    key = owned(cluster, "n2")[0]
    cluster.crash("n2")
    cluster.release(key, 1)
    cluster.later(4.0)
    cluster.stop(cluster.owner(key).name)
    cluster.now += T
    cluster.owner(key).table.held_up(cluster.now - T, cluster.now)
    cluster.later(3.0)
    assert cluster.peek(key) == IN_DOUBT
    cluster.later(3.0)
    assert cluster.peek(key) == 0


def test_a_crash_of_long_ago_makes_nobody_wait_in_a_move() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.crash("n2")
    cluster.later(T)
    cluster.stop("n3")
    assert cluster.granted() == set(KEYS)


def test_a_last_owner_that_does_not_answer_is_asked_for_a_moment_and_then_waited_for() -> None:
    cluster = Cluster("n1")
    cluster.nodes["n1"].is_cut = True
    cluster.join("n2")
    key, began = owned(cluster, "n2")[0], cluster.now
    assert cluster.add(key) == REFUSED
    assert cluster.now - began == pytest.approx(TIMEOUT_S, abs=0.05)
    cluster.nodes["n1"].is_cut = False
    cluster.later(locks.ASK_S)
    assert cluster.granted([key]) == {key}


def test_a_whole_cluster_that_crashed_waits_too() -> None:
    cluster = Cluster("n1")
    cluster.nodes.clear()
    cluster.join("n1", "again")
    assert not cluster.granted()
    cluster.later(T)
    assert cluster.granted() == set(KEYS)


@pytest.mark.parametrize("limit", ["MAX_LOCKS", "MAX_REPORTED"])
def test_more_locks_than_a_node_or_a_slot_has_room_for_are_refused(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(locks, limit, 2)
    cluster, keys = Cluster("n1"), [key + b"{slot}" for key in KEYS[:3]]
    assert [cluster.add(key) is None for key in keys] == [False, False, True]
    for _ in range(SLOTS // locks.SWEEP_SLOTS):
        cluster.later(T)
    assert cluster.nodes["n1"].table.count == 0
    assert cluster.add(keys[2])


def test_more_locks_than_fit_a_message_are_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_REPORTED", 2)
    cluster = Cluster("n1")
    assert cluster.granted(KEYS[:50]) == set(KEYS[:50])
    cluster.join("n2")
    assert len(cluster.nodes["n1"].table.report(cluster.now).keys) == 2
    assert cluster.granted() == set(KEYS[50:])


def test_each_message_that_is_asked_for_brings_other_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_REPORTED", 10)
    cluster = Cluster("n1", "n2")
    cluster.granted()
    theirs, table = owned(cluster, "n2"), cluster.nodes["n2"].table
    table.stop(cluster.now)
    messages = {table.report(cluster.now, slot_of(key)).keys for key in theirs}
    assert sorted(key for keys in messages for key in keys) == sorted(theirs)


def test_a_request_about_slots_in_doubt_is_answered_if_old_records_fill_several_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "MAX_REPORTED", 2)
    cluster = Cluster("n1")
    cluster.granted()
    cluster.join("n2")
    slots = [slot_of(key) for key in owned(cluster, "n2")]
    cluster.join("n2", "again")

    def is_answered() -> bool:
        cluster.later(0.02)
        return all(cluster.nodes["n2"].table.prepare(slot, cluster.now) for slot in slots)

    assert any(is_answered() for _ in KEYS)


def test_a_report_that_there_is_no_room_for_counts_as_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_KEPT", 2)
    cluster = Cluster("n1")
    cluster.granted(KEYS[:50])
    cluster.join("n2")
    assert not cluster.granted(owned(cluster, "n2"))


def test_a_report_of_another_process_or_a_malformed_one_is_ignored() -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs, table = owned(cluster, "n2"), cluster.nodes["n2"].table
    table.stop(cluster.now)
    good = table.report(cluster.now)
    for report in (
        replace(good, incarnation="another#1"),
        replace(good, versions=(7,)),
        replace(good, slots=(*good.slots[1:], SLOTS)),
    ):
        for node in cluster.nodes.values():
            node.table.receive(report, cluster.now)
    cluster.crash("n2")
    assert not cluster.granted(theirs)


def test_a_report_does_not_vouch_for_slots_that_moved_to_another_node_before() -> None:
    """n2 lost the key to a node that granted it, crashed and restarted at once."""
    cluster = Cluster("n2")
    cluster.join("n1")
    key = owned(cluster, "n1")[0]
    cluster.later(T)
    assert cluster.granted([key]) == {key}
    cluster.join("n1", "again")
    cluster.stop("n2")
    assert not cluster.granted([key])
    cluster.later(T)
    assert cluster.granted([key]) == {key}


def test_any_time_in_a_received_report_can_be_reported_again() -> None:
    records, slot = locks.Records(), slot_of(KEYS[0])
    report = Locks("n", "i", 1, 0, (slot,), (1,), (1,), (0,), (KEYS[0],), (7,), (1,), (2**63 - 1,))
    records.receive(report, 0.0)
    assert 0 < records.report(Member("n", ""), 1, [slot], 0.0).left_ms[0] < 2**63


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 50))
def test_at_most_one_holder_whatever_members_do(seed: int) -> None:
    """Holders by their own view: from before they ask until they expire or release."""
    random = Random(seed)
    names = ["n1", "n2", "n3", "n4"]
    cluster = Cluster(*names[:3])
    held: dict[bytes, tuple[float, int]] = {}
    fences: dict[bytes, int] = {}
    for _ in range(120):
        steps = ["ask"] * 8 + ["wait", "crash", "stop", "join", "release", "cut", "flap"]
        step = random.choice(steps)
        up = [name for name in cluster.nodes if cluster.members[name].state is NodeState.UP]
        if step == "ask":
            key, began = random.choice(KEYS[:6]), cluster.now
            ttl = random.uniform(0.1, LOCK_GRACE_S)
            if version := cluster.add(key, ttl):
                until = held.get(key, (0.0, 0))[0]
                assert began >= until, f"{key!r} is held until {until}, granted at {began}"
                assert version > fences.get(key, 0)
                held[key], fences[key] = (began + ttl, version), version
        elif step == "wait":
            cluster.later(random.choice([0.1, 1.0, 4.0]))
        elif step == "release" and held:
            key = random.choice(sorted(held))
            if cluster.release(key, held[key][1]):
                del held[key]
        elif step == "cut":
            node = cluster.nodes[random.choice(up)]
            node.is_cut = not node.is_cut
        elif step == "flap":
            out = [name for name in cluster.nodes if name not in up]
            if out:
                cluster.rejoin(out[0])
            elif len(up) > 1:
                cluster.lose(random.choice(up))
        elif step in ("crash", "stop") and len(up) > 1:
            (cluster.crash if step == "crash" else cluster.stop)(random.choice(up))
        elif step == "join":
            cluster.join(random.choice(names), f"t{random.random()}")
