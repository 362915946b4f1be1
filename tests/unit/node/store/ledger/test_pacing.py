"""What the ledger has to catch up with after an outage keeps to the background budget."""

from __future__ import annotations

from math import inf

import pytest

from tiercluster.node.common.cold_messages import ColdCommit
from tiercluster.node.store import background
from tiercluster.node.store.ledger import writer
from tiercluster.node.store.ledger.batches import Commit
from tiercluster.tiermap import Tier

from .world import Node


def keep_busy(node: Node) -> None:
    node.wait(0.1)
    node.core.engine.background.note_request(node.now, work_s=inf)


def test_entries_come_to_a_returned_disk_slowly_under_load_and_at_once_for_a_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node()
    node.set("first", b"value")
    node.wait(0.5)
    node.fail(Tier.COLD)
    node.wait(0.2)
    for number in range(20):
        node.set(number, b"value")
    keep_busy(node)
    monkeypatch.setattr(background, "ENTRIES_PER_S", 1)
    monkeypatch.setattr(background, "SMALL_STEP_ENTRIES", 2)
    node.recover(Tier.COLD)
    node.wait(0.8)
    assert node.count("persistent_entries_waiting") == 18
    node.stop()
    assert node.count("persistent_entries_waiting") == 0


@pytest.mark.parametrize(("roomy_share", "most"), [(1.0, writer.SWEPT_BYTES), (0.0, None)])
def test_under_load_a_commit_sweeps_little_unless_the_room_is_needed(
    roomy_share: float, most: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "NEARLY_FULL_SHARE", roomy_share)
    node = Node()
    keep_busy(node)
    node.hangs = (ColdCommit,)
    node.set("key", b"value")
    node.wait(0.3)
    (command,) = node.hanging
    assert isinstance(command, ColdCommit)
    assert Commit.decode(command.data, command.values).max_swept_bytes == most


def test_a_value_is_not_copied_into_its_commit() -> None:
    node = Node()
    node.hangs = (ColdCommit,)
    node.set("key", value := b"some value")
    node.wait(0.3)
    (command,) = node.hanging
    assert isinstance(command, ColdCommit)
    assert value not in command.data
    assert Commit.decode(command.data, command.values).puts[0].value is value
