"""Detects that a node was given another member's disk, as after mixed-up mounts.

A node never opens another member's store. But if it joined the cluster without its own disk, the
values on that disk would become outdated, so the node refuses to start. Nothing here writes.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator

from tiercluster.node.cold.directory import MEMBER, ForeignDisk, check_member
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.saved_map import examine

from .layout import Layout

LOOK_S = 2.0  # a disk that hangs must not keep its node from starting


def foreign_disks(settings: NodeSettings, layout: Layout | None) -> list[str]:
    """Return an error message for each of this node's disks that belongs to another member.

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
            has_store = check_member(node.cold_directory, node.id)
            if layout is None:
                continue

            previous_disks = layout.before.disks
            if has_store and not previous_disks:
                _check_data_disk(node, layout.settings)

            current_disks = [str(disk) for disk in node.cold_dirs]
            if previous_disks.get(number) in current_disks:
                _check_not_swapped(node, layout)
        except ForeignDisk as error:
            yield str(error)
        except OSError:  # The node itself reports a failed disk, and runs without it.
            continue


def _check_data_disk(node: NodeSettings, machine: NodeSettings) -> None:
    """Look for an unmounted disk, when a shard has stored values but the data directory is new.

    Raises:
        ForeignDisk: The data directory is on another cold disk, which may not be mounted.
            Starting would create a second cluster there, and discard the shard's values.
    """
    for disk in machine.cold_dirs:
        holds_data_directory = machine.data.absolute().is_relative_to(disk.absolute())
        if holds_data_directory and disk not in node.cold_dirs:
            raise ForeignDisk(
                f"{node.cold_directory} holds values, but the data directory {machine.data} is "
                f"new: check that {disk} is mounted, or empty {node.cold_directory} to start with "
                "an empty cache"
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
        if uses_other_disk.get(name) and (disk / name / MEMBER).exists():
            raise ForeignDisk(
                f"{disk} holds the values of {name}, and no longer those of {node.id}: check which "
                f"disk is mounted there, or create the empty directory {node.cold_directory} to "
                f"start {node.id} without its values"
            )
