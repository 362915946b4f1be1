"""Faults of processes and machines: kills, freezes, restarts, power cuts, wrong clocks."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from tests.harness.cluster import wait_until
from tests.harness.mounts import Ext4Disk, fill_journal_disk, mount_tmpfs
from tiercluster.client.admin import Admin
from tiercluster.errors import NoQuorum
from tiercluster.tiermap import Command, Drain, Restore, TierRef

from .preload import WrongClock
from .stage import Fault, Stage

HOUR_S = 3600.0
JOURNAL_BYTES = "512k"
ROLL_S = 30.0
ELECTION_S = 10.0
NOBODY: frozenset[str] = frozenset()


@contextmanager
def killed(stage: Stage) -> Iterator[frozenset[str]]:
    stage.cluster.kill(stage.victim)
    yield NOBODY
    stage.cluster.restart(stage.victim)


@contextmanager
def wiped(stage: Stage) -> Iterator[frozenset[str]]:
    """Killed, and back with an empty disk."""
    stage.cluster.kill(stage.victim)
    stage.cluster.wipe(stage.victim)
    yield NOBODY
    stage.cluster.restart(stage.victim)


@contextmanager
def frozen(stage: Stage) -> Iterator[frozenset[str]]:
    stage.cluster.freeze(stage.victim)
    yield NOBODY
    stage.cluster.thaw(stage.victim)


@contextmanager
def all_killed(stage: Stage) -> Iterator[frozenset[str]]:
    stage.cluster.kill(*stage.cluster.ids)
    stage.cluster.start_all()
    yield NOBODY


@contextmanager
def rolling(stage: Stage) -> Iterator[frozenset[str]]:
    """Stop and restart each node in turn, waiting for the cluster to recover in between."""
    for node in stage.cluster.ids:
        code = stage.cluster.stop(node)
        assert code == 0, f"{node} ended with {code}"
        stage.cluster.restart(node)
        stage.cluster.wait_until_fully_synced(ROLL_S)
        assert stage.cluster.order("status", "--wait").code == 0
    yield NOBODY


@contextmanager
def other_voters(stage: Stage) -> Iterator[frozenset[str]]:
    """Kill a voter, remove its vote, restart it and restore the vote; then go on to the others."""
    cluster = stage.cluster
    cluster.kill(stage.victim)
    cluster.wait_state(stage.victim, "DOWN", at=stage.others(stage.victim)[0])
    _vote("remove", stage, stage.victim)
    cluster.restart(stage.victim)
    _vote("add", stage, stage.victim)
    for node in stage.others(stage.victim):
        _vote("remove", stage, node)
        _vote("add", stage, node)
    yield NOBODY


def _vote(order: str, stage: Stage, node: str) -> None:
    done = stage.cluster.order("voter", order, node)
    assert done.code == 0, done.err


# --- power --------------------------------------------------------------------------------------


def on_a_disk(stage: Stage) -> None:
    """Put all data directories on one ext4 file system of their own."""
    disk = Ext4Disk(stage.directory / "disk.img", stage.cluster.directory / "data")
    stage.put("disk", disk)


@contextmanager
def powerless(stage: Stage) -> Iterator[frozenset[str]]:
    """Cut the power of all nodes at once, so that only synced data survives."""
    disk = stage.get("disk", Ext4Disk)
    disk.cut_power()
    stage.cluster.kill(*stage.cluster.ids)
    wait_until(disk.try_to_unplug, "the nodes' disk processes have ended, too")
    disk.plug_in()
    stage.cluster.start_all()
    yield NOBODY


# --- a full journal -----------------------------------------------------------------------------


def on_a_small_journal(stage: Stage) -> None:
    mount_tmpfs(stage.cluster.data(stage.victim) / "raft", JOURNAL_BYTES)


@contextmanager
def journal_full(stage: Stage) -> Iterator[frozenset[str]]:
    """Fill the disk of the victim's Raft log while the other nodes commit commands.

    Then free the space and restart the node, as the documentation says.
    """
    cluster = stage.cluster
    victim = stage.victim
    filler = fill_journal_disk(cluster.data(victim) / "raft")
    kinds: tuple[Callable[..., Command], ...] = (partial(Drain, force=True), Restore)
    ref = TierRef.parse(f"{stage.others(victim)[0]}/warm")
    with cluster.admin(*stage.others(victim)) as admin:
        for number, kind in enumerate(kinds * 3):
            name = f"journal-full-{number}"
            now = time.time()
            command = kind(id=name, by="test", time=now, node=ref.node, tiers=(ref.tier,))
            wait_until(partial(_is_decided, admin, command), "the others decide", ELECTION_S)
    yield NOBODY
    assert cluster.is_alive(victim), "the node did not survive a full journal"
    filler.unlink()
    cluster.kill(victim)
    cluster.restart(victim)


def _is_decided(admin: Admin, command: Command) -> bool:
    """Propose a command, and return False if there is no quorum.

    The victim may have been the leader. An election can take 0.8 s, or several rounds, and a node
    refuses commands after 0.6 s without a quorum.
    """
    try:
        admin.propose(command)
    except NoQuorum:
        return False
    return True


# --- clocks -------------------------------------------------------------------------------------


def with_a_wrong_clock(stage: Stage) -> None:
    clock = WrongClock(stage.directory / "clock")
    stage.put("clock", clock)
    stage.cluster.extra[stage.victim] = clock.env()


def clock_jumps(offset_s: float) -> Fault:
    """Return a fault in which the victim's wall clock jumps, and jumps back.

    A TTL of two seconds must expire and one of ten minutes must not, whichever node owns the key.
    """

    @contextmanager
    def fault(stage: Stage) -> Iterator[frozenset[str]]:
        clock = stage.get("clock", WrongClock)
        short = [f"short{i}" for i in range(50)]
        long = [f"long{i}" for i in range(50)]
        with stage.client() as client:
            assert client.set_many(dict.fromkeys(short, 1), ttl=2) == []
            assert client.set_many(dict.fromkeys(long, 1), ttl=600) == []
            clock.jump(offset_s)
            wait_until(lambda: not client.get_many(short), "an entry outlives its time to live", 4)
            yield NOBODY
            assert len(client.get_many(long)) == len(long), "an entry ends before its time"
            clock.jump(0)

    return fault
