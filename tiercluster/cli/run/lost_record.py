"""Works out which disk each shard uses from the disks themselves, if the record is damaged."""

from __future__ import annotations

from pathlib import Path

from tiercluster.node.cold.directory import NODE_ID_FILE
from tiercluster.node.settings import NodeSettings

from .layout import BELOW_DATA, MAX_SHARDS, Record


def find_record(settings: NodeSettings) -> Record | None:
    """Return the record that fits the stores on the disks; None unless each shard has just one."""
    disks = {}
    for number in range(MAX_SHARDS):
        data = settings.data / "shards" / str(number) if number else settings.data
        if not data.is_dir():
            continue

        shard_id = f"{settings.id}.{number}" if number else settings.id
        stores = {str(disk): Path(disk, shard_id) for disk in settings.cold_dirs}
        stores = stores or {BELOW_DATA: data / "cold"}
        used_disks = [disk for disk, store in stores.items() if (store / NODE_ID_FILE).exists()]
        if len(used_disks) != 1:
            return None
        disks[number] = used_disks[0]
    return Record(disks=disks)
