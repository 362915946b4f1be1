"""Archive what this version stores: ``python -m tests.compatibility.upgrade KIND``.

First run ``results`` with each supported Python, since ``node`` and ``local`` include those
results. Then run ``maps``. The archives of a release cannot be replaced (`test_releases.py`).
"""

from __future__ import annotations

import argparse
import tarfile
import tempfile
from pathlib import Path

import tiercluster
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.client.setup import api_of
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.tiermap.raft.files import RESERVE_FILE

from .contents import store
from .releases import HERE, node_on
from .results import PYTHON, SECRET, run_job

# The node takes a Raft snapshot early, and seems to run in another boot than any reader.
PRELUDE = """\
from functools import partial
from tiercluster.node.workers import raft_groups, shard
raft_groups.RaftSettings = partial(raft_groups.RaftSettings, compact_entries=2)
assert shard.boot_id
shard.boot_id = lambda: "another boot"
"""


def _archive_results() -> None:
    name = f"results-{tiercluster.__version__}-{PYTHON}"
    with tempfile.TemporaryDirectory() as place, tiercluster.local(place) as cache:
        run_job(place)
        (HERE / f"{name}.json").write_text(run_job(place))
        tiercluster.export_archive(cache, HERE / f"{name}.zip")


def _fill(cache: tiercluster.Client) -> None:
    store(cache)
    for path in sorted(HERE.glob(f"results-{tiercluster.__version__}-*.zip")):
        tiercluster.import_archive(cache, path)


def _of_node(place: Path) -> Path:
    data = place / "node"
    with (
        node_on(data, PRELUDE) as address,
        tiercluster.Client(address, persist=True, hmac_key=SECRET, timeout=WAIT_TIMEOUT_S) as cache,
    ):
        api_of(cache).values.max_entry_bytes = 2**20  # so that a small archive has a large value
        _fill(cache)
    assert (data / "raft/snapshot").exists()
    (data / "raft" / RESERVE_FILE).unlink()
    return data


def _of_local_cache(place: Path) -> Path:
    with tiercluster.local(place, size="64MiB", persist=True, hmac_key=SECRET) as cache:
        _fill(cache)
    data = LocalDirectory(place).path / "store"
    (data / "reserve").unlink()
    return data


def main() -> None:
    makers = {"node": _of_node, "local": _of_local_cache}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=["results", "maps", *makers])
    kind = parser.parse_args().kind
    if kind == "results":
        _archive_results()
        return
    if kind == "maps":
        from .map_logs import write_logs  # The other kinds do not need Hypothesis.

        write_logs(HERE / f"maps-{tiercluster.__version__}.xz")
        return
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
