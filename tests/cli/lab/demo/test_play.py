"""The keys of `demo --play`, and the story that it tells at its end."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cli.conftest import Run
from tests.cli.staged import StagedAdmin, StagedCluster
from tiercluster.cli.lab.demo.play import Play, story
from tiercluster.cli.lab.demo.show import REF
from tiercluster.cli.lab.measuring import Timeline
from tiercluster.cli.lab.picture.scene import Mark, Scene
from tiercluster.cli.run.dev import plans
from tiercluster.tiermap import TierRef

HOT = TierRef.parse("n2/hot")


class Recorded:
    """Fake nodes and a fake disk that record the calls made to them."""

    how = "recorded"

    def __init__(self) -> None:
        self.done: list[str] = []
        self.running = {"n2": SimpleNamespace(poll=lambda: self.code, kill=self.toggle_node)}
        self.code: int | None = None

    def toggle_node(self) -> None:
        self.done.append("kill")
        self.code = -9

    def start(self, plan: Any) -> None:
        self.done.append(f"start {plan.id}")
        self.code = None

    def break_(self) -> None:
        self.done.append("break")

    def heal(self) -> None:
        self.done.append("heal")

    def close(self) -> None:
        pass


@pytest.fixture
def recorded() -> Recorded:
    return Recorded()


@pytest.fixture
def play(recorded: Recorded) -> Play:
    return Play(plans(3, 20_000, Path("nowhere")), recorded, recorded)  # type: ignore[arg-type]


def test_a_tier_is_broken_and_healed_by_the_same_key(play: Play, recorded: Recorded) -> None:
    cluster = StagedCluster()
    for ref in (HOT, REF, HOT, REF):
        play.toggle_tier(StagedAdmin(cluster), ref)
    assert recorded.done == ["break", "heal"]  # the disk, for real
    assert [fault[:3] for fault in cluster.faults] == [("n2", "hot", "eio"), ("n2", "hot", "")]
    told = ["n2/hot broken", "n2/cold broken", "n2/hot healed", "n2/cold healed"]
    assert [mark.text for mark in play.marks] == told
    assert play.broken == set()


def test_a_node_is_killed_and_started_by_the_same_key(play: Play, recorded: Recorded) -> None:
    admin = StagedAdmin(StagedCluster())
    play.toggle_tier(admin, HOT)
    play.toggle_tier(admin, REF)
    play.toggle_node(admin, HOT)
    play.toggle_node(admin, HOT)
    assert recorded.done == ["break", "kill", "start n2"]
    assert play.broken == {REF}, "the process took its injected fault along, not the broken disk"
    play.disk = None  # as with --inject
    play.toggle_node(admin, HOT)
    play.toggle_node(admin, HOT)
    assert not play.broken


def test_the_story_lists_the_users_actions_and_the_state_changes() -> None:
    tiers = {"n2/cold": [(9.0, "UP"), (12.5, "DOWN")]}
    marks = [Mark(12.0, "n2/cold broken"), Mark(14.0, "n2/cold healed")]
    scene = Scene("", "0 failed", Timeline(10.0), 20.0, tiers, marks)
    assert [line.strip() for line in story(scene)] == [
        "2.0 s  you: n2/cold broken",
        "2.5 s  n2/cold is DOWN",
        "4.0 s  you: n2/cold healed",
        "0 failed",
    ]


def test_play_needs_a_terminal(run: Run) -> None:
    ran = run("demo", "--play")
    assert ran.code == 2
    assert "requires a terminal" in ran.err


def test_a_key_that_is_pressed_twice_at_once_is_carried_out_in_turn(
    play: Play, recorded: Recorded, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowly(work: Callable[..., None]) -> Callable[..., None]:
        both = threading.Barrier(2)

        def wait_and_work(*args: object) -> None:
            with suppress(threading.BrokenBarrierError):
                both.wait(0.2)
            work(*args)

        return wait_and_work

    monkeypatch.setattr(recorded, "break_", slowly(recorded.break_))
    monkeypatch.setattr(recorded, "start", slowly(recorded.start))
    admin, recorded.code = StagedAdmin(StagedCluster()), -9
    with ThreadPoolExecutor(2) as threads:
        for toggle in (play.toggle_tier, play.toggle_node):
            list(threads.map(toggle, (admin, admin), (REF, REF)))
    assert recorded.done == ["break", "heal", "start n2", "kill"]
