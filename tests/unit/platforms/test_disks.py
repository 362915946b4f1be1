"""The traffic of a disk that the kernel keeps no counters for."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tiercluster.platforms.disks import disk_traffic


@pytest.mark.linux
def test_without_a_device_the_traffic_is_that_of_this_process(tmp_path: Path) -> None:
    def written_bytes() -> int:
        lines = Path("/proc/self/io").read_text().splitlines()
        return int(dict(line.split(": ") for line in lines)["write_bytes"])

    before = disk_traffic("/proc").moved_bytes
    written = -written_bytes()
    (tmp_path / "file").write_bytes(os.urandom(2**20))
    written += written_bytes()  # 0 on a tmpfs
    assert written <= disk_traffic("/proc").moved_bytes - before < written + 2**20
