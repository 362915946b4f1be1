"""Archive a directory of this version: ``./dev python -m tests.upgrade node|local``.

Never replace the archive of a release.
"""

from __future__ import annotations

import argparse
import tarfile
import tempfile
from pathlib import Path

import tiercluster
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.client.setup import api_of
from tiercluster.store.local_directory import LocalDirectory
from tiercluster.tiermap.raft.files import RESERVE_FILE

from .contents import store
from .releases import HERE, node_on

# The node takes a Raft snapshot early, and seems to run in another boot than any reader.
PRELUDE = """\
from functools import partial
from tiercluster.node.workers import raft_groups, shard
raft_groups.RaftSettings = partial(raft_groups.RaftSettings, compact_entries=2)
assert shard.boot_id
shard.boot_id = lambda: "another boot"
"""


def _of_node(place: Path) -> Path:
    data = place / "node"
    with (
        node_on(data, PRELUDE) as address,
        tiercluster.Client(address, persist=True, timeout=WAIT_TIMEOUT_S) as cache,
    ):
        api_of(cache).values.max_entry_bytes = 2**20  # so that a small archive has a large value
        store(cache)
    assert (data / "raft/snapshot").exists()
    (data / "raft" / RESERVE_FILE).unlink()
    return data


def _of_local_cache(place: Path) -> Path:
    with tiercluster.local(place, size="64MiB", persist=True) as cache:
        store(cache)
    data = LocalDirectory(place).path / "store"
    (data / "reserve").unlink()
    return data


def main() -> None:
    makers = {"node": _of_node, "local": _of_local_cache}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=makers)
    kind = parser.parse_args().kind
    path = HERE / f"{kind}-{tiercluster.__version__}.tar.gz"
    with tempfile.TemporaryDirectory() as place:
        data = makers[kind](Path(place))
        with tarfile.open(path, "w:gz") as archive:
            archive.add(data, ".", filter=_anonymous)
    print(f"{path}: {path.stat().st_size} bytes")


def _anonymous(file: tarfile.TarInfo) -> tarfile.TarInfo:
    file.uid, file.gid, file.uname, file.gname, file.mtime = 0, 0, "", "", 0
    return file


if __name__ == "__main__":
    main()
