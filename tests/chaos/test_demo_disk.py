"""The demo's disks break for real: the cold store reports failures on them, and heals with them.

Each runs in a process of its own, because it moves into a mount namespace of its own.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.process import python_output

SCRIPT = """
import sys
from pathlib import Path
from tiercluster.cli.lab.demo import disk as demo_disk
from tiercluster.node.common.failures import Failure
from tiercluster.node.cold.cold_store import ColdStore
from tiercluster.node.store.tiers.injected_faults import Faults

where, make = Path(sys.argv[1]), sys.argv[2]
(where / "cold").mkdir()
disk = getattr(demo_disk, make)(where / "cold", where)
store = ColdStore(str(where / "cold"), Faults(lambda _: None))
assert not isinstance(store.open(wipe=False), Failure)
assert store.write([(1, b"v" * 100_000)], 2**30) is None
disk.break_()
failures = [store.check(), store.write([(2, b"v" * 100_000)], 2**30)]
print("failures", [str(f.kind) for f in failures if f], "probe", bool(store.probe()))
disk.heal()
store.close()
print("healed", store.probe())
"""
AS_NOBODY = """
import ctypes, encodings.ascii, os, tempfile
from pathlib import Path
from tiercluster.cli.lab.demo.disk import real_disk

os.setgid(65534)
os.setuid(65534)
ctypes.CDLL(None).prctl(4, 1)  # PR_SET_DUMPABLE, or /proc/self would stay root's
with tempfile.TemporaryDirectory(dir="/tmp") as folder:
    disk = real_disk(Path(folder, "cold"), Path(folder))
    print(Path(folder, "cold").is_mount())
    disk.close()
"""


def run(where: Path, make: str) -> str:
    return python_output("-c", SCRIPT, where, make)


@pytest.mark.root
@pytest.mark.parametrize("make", ["_mount_ext4", "_mount_tmpfs"])
def test_a_broken_disk_fails_every_probe_and_a_new_one_heals(tmp_path: Path, make: str) -> None:
    said = run(tmp_path, make)
    assert "probe True" in said, said
    assert "healed None" in said, said
    assert "failures []" not in said, said


@pytest.mark.root
def test_an_ordinary_user_gets_a_real_file_system() -> None:
    assert python_output("-c", AS_NOBODY) == "True\n"
