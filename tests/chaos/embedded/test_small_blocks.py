"""A local cache on a full disk whose blocks are smaller than SQLite's pages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import tiercluster
from tests.harness.mounts import Ext4Disk, fill
from tests.harness.process import WAIT_TIMEOUT_S

READER = "import sys, tiercluster; print(tiercluster.local(sys.argv[1]).get('key'))"


@pytest.mark.root
def test_no_process_dies_however_little_space_is_left(tmp_path: Path) -> None:
    disk = Ext4Disk(tmp_path / "image", tmp_path / "disk", size="32M", block_bytes=1024)
    try:
        # By itself, SQLite takes only eight blocks for its index of 32 KiB, and leaves holes.
        for free_kib in 0, 9, 12, 20, 30, 40:
            with tiercluster.local(disk.where) as cache:  # This also refills the cache's reserve.
                cache.set("key", "value")

            spare = disk.where / "spare"
            spare.write_bytes(bytes(free_kib * 1024))
            os.sync()
            filler = fill(disk.where)
            os.sync()
            spare.unlink()
            os.sync()

            command = [sys.executable, "-c", READER, str(disk.where)]
            reader = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
            assert (reader.returncode, reader.stdout) == (0, "value\n"), (free_kib, reader.stderr)
            filler.unlink()
    finally:
        disk.unplug()
