"""Locks and leases when their owner changes: at most one holder, and how long there is none."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.harness.seeds import seeds
from tests.unit.node.locks.locks_world import KEYS, Cluster, T, owned
from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.locks import lock_table
from tiercluster.node.locks.lock_table import HELD, PATIENCE_S, No
from tiercluster.tiermap import AdminState, NodeState


def test_a_lease_is_held_by_one_and_ends_by_itself() -> None:
    cluster = Cluster("n1")
    version = cluster.add(KEYS[0])
    assert cluster.add(KEYS[0]) == HELD
    cluster.later(T)
    again = cluster.add(KEYS[0])
    assert isinstance(version, int)
    assert isinstance(again, int)
    assert again > version > 0


def test_only_its_holder_extends_and_releases_it() -> None:
    cluster = Cluster("n1")
    table, key = cluster.nodes["n1"].table, KEYS[0]
    version = cluster.add(key)
    assert isinstance(version, int)
    assert table.extend(key, slot_of(key), version + 1, T, cluster.now) == HELD
    newer = table.extend(key, slot_of(key), version, T, cluster.now)
    assert newer > version
    assert not table.release(key, version, cluster.now)
    assert table.release(key, newer, cluster.now)
    assert table.look(key, cluster.now) == (0, 0.0)
    assert table.extend(key, slot_of(key), newer, T, cluster.now) == HELD


def test_in_a_cluster_that_grows_nothing_is_waited_for_and_nothing_is_granted_twice() -> None:
    cluster = Cluster("n1")
    assert cluster.granted(KEYS[:30]) == set(KEYS[:30])
    cluster.join("n2")
    cluster.join("n3")
    assert len({cluster.owner(key).name for key in KEYS}) == 3
    assert cluster.granted() == set(KEYS[30:])


def test_after_a_crash_nobody_gets_a_lease_until_the_longest_of_before_has_ended() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    others = [key for key in KEYS if key not in theirs]
    cluster.crash("n2")
    began = cluster.now - 0.6
    assert cluster.granted(others) == set(others)
    while cluster.now < began + T - 0.01:
        assert not cluster.granted(theirs)
        cluster.later(0.5)
    cluster.later(1.2)
    assert cluster.granted(theirs) == set(theirs)
    assert all(n.table.refused for n in cluster.nodes.values())


@pytest.mark.parametrize("tells", [True, False])
def test_a_node_that_is_voted_out_and_runs_on_tells_that_nobody_holds_a_lock(tells: bool) -> None:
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


def test_an_owner_that_nobody_asked_for_a_lock_has_nobody_wait_when_it_stops() -> None:
    cluster = Cluster("n1", "n2")
    cluster.later(T)
    cluster.join("n3")
    cluster.stop("n3")
    assert cluster.granted() == set(KEYS)


def test_whoever_asks_for_less_waits_for_less() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    cluster.crash("n2")
    assert not cluster.granted(theirs, ttl=2.0)
    cluster.later(2.0)
    assert cluster.granted(theirs, ttl=2.0) == set(theirs)


def test_a_node_that_stops_cleanly_tells_what_it_granted_and_nobody_waits() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.later(T)
    theirs = owned(cluster, "n2")
    held = set(theirs[::2])
    assert cluster.granted(theirs[::2]) == held
    cluster.stop("n2")
    assert cluster.granted(theirs) == set(theirs) - held
    cluster.later(T)
    assert cluster.granted(sorted(held)) == held


def test_a_drain_hands_over_what_was_granted_and_the_way_back_too() -> None:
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


def test_what_a_successor_does_not_know_its_own_successor_does_not_know_either() -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs = owned(cluster, "n2")
    cluster.crash("n2")
    cluster.later(10.0)
    cluster.join("n4")
    assert not cluster.granted(theirs)
    cluster.later(T - 11.0)
    assert not cluster.granted(theirs)
    cluster.later(1.6)
    assert cluster.granted(theirs) == set(theirs)


def test_a_last_owner_that_does_not_answer_is_asked_for_a_moment_and_then_waited_for() -> None:
    cluster = Cluster("n1")
    cluster.nodes["n1"].is_cut = True
    cluster.join("n2")
    key = owned(cluster, "n2")[0]
    node = cluster.owner(key)
    assert node.add(key) is No.ASKING
    cluster.later(PATIENCE_S + 0.1)
    assert node.add(key) == HELD
    cluster.nodes["n1"].is_cut = False
    cluster.later(PATIENCE_S + 0.1)
    assert node.add(key) == HELD  # asked again, and answered
    assert cluster.granted([key]) == {key}


def test_a_whole_cluster_that_crashed_waits_too() -> None:
    cluster = Cluster("n1")
    cluster.nodes.clear()
    cluster.join("n1", "again")
    assert not cluster.granted()
    cluster.later(T)
    assert cluster.granted() == set(KEYS)


def test_more_leases_than_there_is_room_for_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_table, "MAX_LOCKS", 2)
    cluster = Cluster("n1")
    assert [cluster.add(key) is No.FULL for key in KEYS[:3]] == [False, False, True]
    cluster.later(T + lock_table.SWEEP_S)
    assert cluster.add(KEYS[2]) is not No.FULL


def test_expired_locks_go_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_table, "SWEEP_LOCKS", 2)
    table = lock_table.LockTable("n1", lambda: 1, lambda *_: None)
    for key in KEYS[:5]:
        table._grant(key, 0, 1.0, 0.0)
    table.tick(2.0)
    assert table.count == 3
    table._grant(KEYS[0], 0, 1.0, 2.0)  # anew, before the sweep has come to it
    table.tick(2.0)
    table.tick(2.0)
    assert table.count == 1
    assert table.look(KEYS[0], 2.0) == (1, 1.0)


@pytest.mark.parametrize("seed", seeds(8, 200))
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
            version = cluster.add(key, 5.0)
            if isinstance(version, int) and version != HELD:
                until = held.get(key, (0.0, 0))[0]
                assert began >= until, f"{key!r} is held until {until}, granted at {began}"
                assert version > fences.get(key, 0)
                held[key], fences[key] = (began + 5.0, version), version
        elif step == "wait":
            cluster.later(random.choice([0.1, 1.0, 4.0]))
        elif step == "release" and held:
            key = random.choice(sorted(held))
            if cluster.owner(key).table.release(key, held[key][1], cluster.now):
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
