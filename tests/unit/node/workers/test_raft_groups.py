"""A node's Raft worker among the voters that a map names, and after a restart."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tests.harness.voters import with_voters_ready
from tests.unit.node.control.coordinator_world import join
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.control.identity import plan_start
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.raft_groups import (
    NO_KEY,
    RaftWorkers,
    forget_unfounded,
    raft_keys_of,
)
from tiercluster.node.workers.saved_map import examine
from tiercluster.tiermap import ChangeVoters, MapState, RecoverVoters, Voters, apply, encode_command
from tiercluster.tiermap.raft import Applied, BarrierDone, RaftSettings, groups
from tiercluster.tiermap.raft.data_directory import DataDirectory


def with_voters_on_disk(settings: NodeSettings) -> NodeSettings:
    return plan_start(settings, examine(settings.data)).settings


def the_voters_are_three(is_late: bool) -> MapState:
    """n4 has lost its vote; if ``is_late``, more has been decided since."""
    state = MapState()
    for node in ("n1", "n2", "n3", "n4"):
        state = apply(state, join(node))
    state = with_voters_ready(apply(state, ChangeVoters(id="c", by="operator", node="n4")))
    return apply(state, join("n5")) if is_late else state


@pytest.mark.parametrize("is_late", [True, False])
def test_a_node_that_has_to_wait_for_its_vote_knows_whom_to_follow_after_a_restart(
    tmp_path: Path, is_late: bool
) -> None:
    told: list[Any] = []
    state, settings = the_voters_are_three(is_late), NodeSettings("n3", data=tmp_path)
    worker = RaftWorkers(settings, "t-1", None, told.append).next(state, had_vote=True)
    assert worker is not None
    assert worker.has_vote is not is_late
    assert (told, list(tmp_path.iterdir())) == ([], []), "the caller must not wait for the disk"
    worker.prepare()

    settings = with_voters_on_disk(settings)
    assert [node for node, _ in settings.peers] == ["n1", "n2"]
    again = RaftWorkers(settings, "t-2", None, told.append).first()
    assert again is not None
    assert again.has_vote is not is_late
    assert [event.state.map for event in told] == [state.map] * is_late
    assert all(isinstance(event, Applied) for event in told)


FIRST = (("n1", "n1:2"), ("n2", "n2:2"), ("n3", "n3:2"))


@pytest.mark.parametrize(
    ("node", "peers", "fits", "votes"),
    [
        ("n3", FIRST[:2], True, True),
        ("n3", FIRST[:1], False, True),
        ("n3", (), False, True),
        ("n4", FIRST, False, False),
        ("n4", (), True, False),
    ],
)
def test_a_node_takes_the_part_that_the_map_gives_it_whatever_its_flags_say(
    tmp_path: Path, node: str, peers: Voters, fits: bool, votes: bool
) -> None:
    state = apply(MapState(), replace(join("n1"), voters=FIRST))
    settings = NodeSettings(node, data=tmp_path, peers=peers, join="n1:1")
    workers = RaftWorkers(settings, "t", None, print)
    workers.first()
    assert workers.fits(state.map) is fits
    worker = workers.next(state, had_vote=True)
    assert workers.fits(state.map)
    assert (worker is not None) is votes
    if worker is not None:
        assert not worker.has_vote, "it may have forgotten a promise"
        worker.prepare()
        assert groups.least_index(worker.settings) > 1, "it must not help to found a cluster"
        assert with_voters_on_disk(replace(settings, peers=())).peers == FIRST[:2]


def test_an_emptied_raft_directory_founds_no_cluster(tmp_path: Path) -> None:
    (tmp_path / "raft").mkdir()
    state = apply(MapState(), replace(join("n1"), voters=FIRST[:1]))
    workers = RaftWorkers(NodeSettings("n1", data=tmp_path, join="n2:1"), "t", None, print)
    worker = workers.next(state, had_vote=False)
    assert worker is not None
    worker.prepare()
    assert groups.least_index(worker.settings) > 1


@pytest.mark.parametrize("has_founded", [True, False])
def test_a_log_is_kept_only_if_it_has_founded_a_cluster(tmp_path: Path, has_founded: bool) -> None:
    told: list[Any] = []
    settings = NodeSettings("n1", data=tmp_path, raft=f"127.0.0.1:{free_ports(1)[0]}")
    worker = RaftWorkers(settings, "t", None, told.append).first()
    assert worker is not None
    worker.propose(
        encode_command(ChangeVoters(id="c", by="a member of another cluster", node="n2"))
    )
    if has_founded:
        worker.propose(encode_command(join("n1")))

    def is_committed() -> bool:
        worker.barrier("b")
        return any(isinstance(event, BarrierDone) and event.ok for event in told)

    worker.start()
    wait_until(is_committed, "the commands are in the log")
    worker.stop()
    worker.join()
    forget_unfounded(tmp_path)
    assert (tmp_path / "raft").exists() is has_founded


def test_a_log_that_founded_nothing_is_removed_behind_a_link_too(tmp_path: Path) -> None:
    (tmp_path / "fast-disk").mkdir()
    (tmp_path / "raft").symlink_to("fast-disk")
    settings = NodeSettings("n1", data=tmp_path, raft=f"127.0.0.1:{free_ports(1)[0]}")
    worker = RaftWorkers(settings, "t", None, print).first()
    assert worker is not None
    worker.start()
    wait_until((tmp_path / "raft" / "journal").exists, "the log is created")
    worker.stop()
    worker.join()
    (tmp_path / "fast-disk" / "notes.txt").touch()
    forget_unfounded(tmp_path)
    assert [file.name for file in (tmp_path / "raft").iterdir()] == ["notes.txt"]


def enter_group(data: Path, group: int) -> Path:
    path = groups.directory_of(data, group)
    settings = RaftSettings(
        node_id="n1", raft_address="n1:2", peers=(), directory=path, group=group
    )
    groups.enter(settings, b"state", has_vote=True)
    return path


def test_an_earlier_log_is_removed_behind_a_link_but_nothing_else_is(tmp_path: Path) -> None:
    disk = enter_group(tmp_path, 3).rename(tmp_path / "fast-disk")
    (tmp_path / "raft-3").symlink_to(disk)
    (disk / "notes.txt").touch()
    groups.forget_earlier(tmp_path, 7)
    assert [file.name for file in disk.iterdir()] == ["notes.txt"]


def test_a_group_is_entered_although_the_earlier_log_is_on_another_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def move(source: Path, target: Path) -> Path:
        if source.parent != target.parent:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        return source.rename(target)

    (enter_group(tmp_path, 3) / "reserve").touch()
    monkeypatch.setattr(Path, "replace", move)
    assert (enter_group(tmp_path, 7) / "journal").exists()


def test_a_voter_that_was_given_up_replaces_its_log_by_the_map(tmp_path: Path) -> None:
    state = apply(MapState(), replace(join("n1"), voters=FIRST))
    state = apply(state, RecoverVoters(id="r", by="op", node="n1", raft="n1:2", known_version=1))
    settings = NodeSettings("n3", data=tmp_path, peers=FIRST[:2])
    (tmp_path / "raft").mkdir()
    workers = RaftWorkers(settings, "t", None, print)
    workers.first()
    assert workers.next(state, had_vote=True) is None
    only = [f"raft-{state.map.version}"]
    wait_until(lambda: [path.name for path in tmp_path.iterdir()] == only, "the log is replaced")

    told: list[Any] = []
    again = RaftWorkers(with_voters_on_disk(settings), "t-2", None, told.append)
    worker = again.first()
    assert worker is not None
    assert not worker.has_vote
    assert [event.state.map for event in told] == [state.map]
    assert not again.fits(state.map)


def test_the_next_log_gets_the_room_that_the_last_one_has_reserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else voters whose disks are full would agree to a change, and could not take part in it."""
    kept = tmp_path / "raft" / "reserve"
    kept.parent.mkdir()
    kept.touch()

    def open_if_room(*arguments: Any) -> DataDirectory:
        assert not kept.exists()
        return DataDirectory(*arguments)

    monkeypatch.setattr(groups, "DataDirectory", open_if_room)
    workers = RaftWorkers(NodeSettings("n3", data=tmp_path), "t", None, print)
    worker = workers.next(the_voters_are_three(is_late=False), had_vote=True)
    assert worker is not None
    worker.prepare()


def test_a_shard_votes_with_the_key_of_its_node_unless_that_votes_itself() -> None:
    own = KeyPair(b"public", b"secret")
    keys = NodeKeys(own, own, (), (("n1", b"one"),), {}, frozenset())
    alone = raft_keys_of(keys, (("n1.1", "a:2"),))
    both = raft_keys_of(keys, (("n1", "a:1"), ("n1.1", "a:2")))
    assert alone is not None
    assert both is not None
    assert (alone.peers, both.peers) == ((("n1.1", b"one"),), (("n1", b"one"), ("n1.1", NO_KEY)))
