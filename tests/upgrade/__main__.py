"""Archive a data directory of this version: ``./dev python -m tests.upgrade``.

It is that of a local cache, without its keys and logs. Never replace the archive of a release.
"""

from __future__ import annotations

import tarfile
import tempfile
from pathlib import Path

import tiercluster
from tiercluster.client.local import node
from tiercluster.cluster.local_directory import LocalDirectory
from tiercluster.tiermap.raft.files import RESERVE_FILE

from .contents import store

# The node takes a Raft snapshot early, and seems to run in another boot than any reader.
PRELUDE = """\
from tiercluster.node.workers import local, shard
local.COMPACT_ENTRIES = 4
assert shard.boot_id
shard.boot_id = lambda: "another boot"
"""


def main() -> None:
    node.BOOT = PRELUDE + node.BOOT
    path = Path(__file__).with_name(f"{tiercluster.__version__}.tar.gz")
    with tempfile.TemporaryDirectory() as place:
        with tiercluster.local(place, cold="64MiB", linger=0) as cache:
            store(cache)
        data = LocalDirectory(Path(place)).data
        assert (data / "raft/snapshot").exists()
        (data / "raft" / RESERVE_FILE).unlink()
        with tarfile.open(path, "w:gz") as archive:
            archive.add(data, ".", filter=_anonymous)
    print(f"{path}: {path.stat().st_size} bytes")


def _anonymous(file: tarfile.TarInfo) -> tarfile.TarInfo:
    file.uid, file.gid, file.uname, file.gname, file.mtime = 0, 0, "", "", 0
    return file


if __name__ == "__main__":
    main()
