"""Detects that a node's directories do not belong together, as after mixed-up mounts or flags.

A node that ran without its own disk would outdate the values there, and one that founded a new
cluster would erase them. So the node refuses to start. Nothing here writes.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path

from tiercluster.node.cold.directory import (
    IDENTITY_FILE,
    MOUNT_RECORD_FILE,
    NODE_ID_FILE,
    ForeignDisk,
    check_member,
    has_values,
)
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.saved_map import examine

from .layout import BELOW_DATA, Layout

LOOK_S = 2.0  # a disk that hangs must not keep its node from starting


def foreign_disks(settings: NodeSettings, layout: Layout | None) -> list[str]:
    """Return an error message for each of this node's disks that it must not start with.

    A disk may hang, so this waits at most LOOK_S seconds, and returns what was found by then.
    """
    problems: list[str] = []

    def collect_problems() -> None:
        for problem in _check_disks(settings, layout):
            problems.append(problem)

    thread = threading.Thread(target=collect_problems, daemon=True)
    thread.start()
    thread.join(LOOK_S)
    return list(problems)  # A copy, because the thread may still be running.


def _check_disks(settings: NodeSettings, layout: Layout | None) -> Iterator[str]:
    """Yield an error message for each shard whose disk seems to be the wrong one.

    ``layout`` describes the machine's shards and disks. It is None for a plain, single node.
    """
    nodes = layout.nodes if layout else {0: settings}
    for number, node in nodes.items():
        try:
            check_member(node.cold_directory, node.id)
            _check_data_directory(node, settings)
            if layout is None:
                _check_not_missing(node)
                continue

            _check_not_left_behind(node, number, layout)
            previous_disk = layout.before.disks.get(number)
            if previous_disk == layout.record.disks[number]:
                if previous_disk != BELOW_DATA and node.cold_directory.parent.exists():
                    _check_not_swapped(node, layout)
                _check_not_missing(node)
        except ForeignDisk as error:
            yield str(error)
        except OSError:  # The node itself reports a failed disk, and runs without it.
            continue


def _check_data_directory(node: NodeSettings, machine: NodeSettings) -> None:
    """Check that a machine whose disk has values is not about to found a new cluster by itself.

    With --join, --peer or --map, only the cluster can tell. `node/control/identity.py` asks it.

    Raises:
        ForeignDisk: The data directory knows no cluster.
    """
    if machine.join or machine.peers or machine.map or not has_values(node.cold_directory):
        return
    found = examine(machine.data)
    if found.saved.map.members or found.peers is not None or found.damage:
        return

    data = machine.data.absolute()
    advice = "pass the --data that the node had when it stored them"
    for disk in machine.cold_dirs:
        if data.is_relative_to(disk.absolute()) and disk not in node.cold_dirs:
            advice = f"check that {disk} is mounted"
    raise ForeignDisk(
        f"{node.cold_directory} holds values, but the data directory {data} knows no cluster, so "
        f"starting would erase them: {advice}. If that directory is lost, start with --join and "
        f"the address of another member, or empty {node.cold_directory} to start a new cluster"
    )


def _check_not_left_behind(node: NodeSettings, number: int, layout: Layout) -> None:
    """Check that a shard's values are not on another disk than the one that it is about to use.

    Raises:
        ForeignDisk: Another disk has its values. They would miss the next writes, and be useless.
    """
    previous_disk = layout.before.disks.get(number)
    if previous_disk == layout.record.disks[number]:
        return

    disks = [str(disk) for disk in layout.settings.cold_dirs]
    candidates = disks if previous_disk is None else [previous_disk]
    for disk in candidates:
        old_directory = node.data / "cold" if disk == BELOW_DATA else Path(disk, node.id)
        if not has_values(old_directory) or _may_replace(node.cold_directory, old_directory):
            continue

        old_flags = "without --cold-dir" if disk == BELOW_DATA else f"with --cold-dir {disk}"
        raise ForeignDisk(
            f"the values of {node.id} are in {old_directory}, and would be lost if it ran on "
            f"{node.cold_directory}: start it {old_flags}, or move that directory there. To start "
            f"without the values, create {node.cold_directory} as an empty directory"
        )


def _may_replace(new_directory: Path, old_directory: Path) -> bool:
    """Return whether the operator has prepared a directory: it is empty, or a copy of the store."""
    if not new_directory.is_dir():
        return False
    if not has_values(new_directory):
        return True
    return (new_directory / IDENTITY_FILE).read_bytes() == (
        old_directory / IDENTITY_FILE
    ).read_bytes()


def _check_not_missing(node: NodeSettings) -> None:
    """Check that a node's cold directory still exists, if it may have the only copies.

    A node waits for a disk that it has seen mounted (`node/cold/directory.py`). Any other directory
    it would simply create again.

    Raises:
        ForeignDisk: The directory is gone, as if it was moved, or a link to it is dangling.
    """
    directory = node.cold_directory
    if directory.exists() or (node.data / MOUNT_RECORD_FILE).exists():
        return

    saved_map = examine(node.data).saved.map
    if saved_map.has_ledgers and saved_map.copies == 1:
        raise ForeignDisk(
            f"{directory} is missing, and has the only copies of the values of {node.id}: put it "
            "back, or create it as an empty directory to start without them"
        )


def _check_not_swapped(node: NodeSettings, layout: Layout) -> None:
    """Check that the disk at a node's earlier --cold-dir was not swapped for another.

    Members may share a disk, so finding another member's store is not enough.

    Raises:
        ForeignDisk: The node's store is gone, and a store that belongs on another disk is there.
    """
    if node.cold_directory.exists():
        return

    members = examine(layout.settings.data).saved.map.present
    uses_other_disk = {member.id: member.host != node.host for member in members}
    for shard in layout.nodes.values():
        uses_other_disk[shard.id] = shard.cold_dirs != node.cold_dirs

    # Each store is a directory that is named after its member.
    disk = node.cold_directory.parent
    for name in sorted(os.listdir(disk)):
        if uses_other_disk.get(name) and (disk / name / NODE_ID_FILE).exists():
            raise ForeignDisk(
                f"{disk} holds the values of {name}, and no longer those of {node.id}: check which "
                f"disk is mounted there, or create the empty directory {node.cold_directory} to "
                f"start {node.id} without its values"
            )
