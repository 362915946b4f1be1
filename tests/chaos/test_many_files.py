"""A node with very many files starts, stops and repairs within the documented memory.

The variable MANY_FILES sets their number. With ``-s``, the test prints what each step took.
"""

from __future__ import annotations

import os
import re
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from glob import glob
from pathlib import Path
from random import Random

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.process import NodeProcess
from tiercluster.client.setup import runner_of
from tiercluster.cluster.protocol.messages import MAX_REQUEST_KEYS, Mode
from tiercluster.node.cold.directory import LEDGER_FILE
from tiercluster.node.settings import MiB
from tiercluster.node.store.parts.part_table import PartTable
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.operations.operations import StoreOp
from tiercluster.operations.part_files import PartFile
from tiercluster.operations.parts import Manifest, Part, value_id
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import ENVELOPE, MANIFEST, PERSISTENT, RAW
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.keys import namespaced_key

pytestmark = [pytest.mark.slow, pytest.mark.linux]

FILES = int(os.environ.get("MANY_FILES", "100000"))
SIZES = {"hot": "64MiB", "warm": "64MiB", "cold": "20GiB"}  # a file counts as at least 128 KiB
DOCUMENTED_BYTES = 110e6 + (1.9 + 1.15) * 64 * MiB  # docs/operate/deployment.md
PROGRAM = sys.executable, "-u", "-m", "tiercluster"  # not forked, which would share memory
POLL_S = 1.0  # more frequent statuses would slow the repair down
CONTENT = bytes(range(250)) * 4
# A node that keeps the manifests whose files are yet to be planted.
KEEPING_ORPHANS = """
from tiercluster.cli.main import main
from tiercluster.node.store.ledger.orphans import Orphans
Orphans.tick = lambda self, now: None
main()
"""


def key_of(number: int) -> str:
    return f"pipeline.features:{Random(number).randbytes(32).hex()}"


def part_of(number: int) -> Part:
    key = namespaced_key(b"", key_of(number).encode())
    return Part(value_id(key, Random(key).randbytes(8)), 0, 0, len(CONTENT), key)


def store_manifests(parts: list[Part]) -> Procedure[None]:
    manifests = [Manifest(RAW, len(CONTENT), MiB, part.id).pack() for part in parts]
    entries = [in_envelope(manifest, MANIFEST, Metadata()) for manifest in manifests]
    flags = bytes([ENVELOPE | PERSISTENT] * len(parts))
    yield StoreOp(Mode.SET, [part.key for part in parts], entries, flags, None)


def plant_files(directory: Path, parts: list[Part]) -> None:
    table = PartTable(DiskBudget(0))
    with closing(sqlite3.connect(directory / LEDGER_FILE)) as ledger, ledger:
        for part in parts:
            with open(directory / part.name, "wb", 0) as opened:
                file = PartFile(part, opened.fileno())
                file.allocate()
                file.write(0, [CONTENT])
            held = table.reserve(table.value_for(part, cost=1e-4), part, 0.0)
            row = part.name, *table.row_of(held), True
            ledger.execute(f"INSERT INTO parts VALUES ({','.join('?' * len(row))})", row)


def crash_with_files(cluster: ClusterUnderTest) -> None:
    """Leave n1 as if it had stored the files and crashed, in a fraction of that time."""
    parts = [*map(part_of, range(FILES))]
    command = cluster.command("n1")
    command[: command.index("start")] = sys.executable, "-c", KEEPING_ORPHANS
    cluster.stop("n1")
    node = NodeProcess(command, cluster.directory / "planting", cluster.environment("n1"))
    cluster.processes["n1"] = node
    node.wait_ready()
    with cluster.client() as client:
        for at in range(0, FILES, MAX_REQUEST_KEYS):
            runner_of(client)(store_manifests(parts[at : at + MAX_REQUEST_KEYS]))
    wait_until(lambda: not count(cluster, "n1", "persistent_entries_waiting"), "the last commit")
    cluster.kill("n1")
    plant_files(cluster.data("n1") / "cold", parts)


def count(cluster: ClusterUnderTest, node: str, counter: str) -> int:
    with cluster.admin(node, timeout_s=30.0) as admin:
        status = admin.status_of(cluster.address(node))
    return status.count(counter) if status else -1


def peak_bytes(pid: int) -> int:
    """Return the sum of the most memory that a process and each of its children have had."""
    total_kib = 0
    for path in glob("/proc/[0-9]*/status"):
        with suppress(OSError):  # the process has ended
            fields = dict(re.findall(r"(\w+):\s+(\d+)", Path(path).read_text()))
            if str(pid) in (fields["Pid"], fields["PPid"]):
                total_kib += int(fields.get("VmHWM", 0))
    return 1024 * total_kib


def has_all_copies(cluster: ClusterUnderTest) -> bool:
    held = sum(count(cluster, node, "parts_held") for node in cluster.ids)
    is_all = held == min(len(cluster.ids), 2) * FILES
    return is_all and not any(count(cluster, node, "parts_to_copy") for node in cluster.ids)


@contextmanager
def within_memory(cluster: ClusterUnderTest, step: str) -> Iterator[None]:
    """Check after a step that all values are there, and that full tiers fit beside the files."""
    began = time.monotonic()
    yield
    wait_until(lambda: has_all_copies(cluster), "all copies", 3000.0, POLL_S)
    print(f"{step}: {time.monotonic() - began:.1f} s")
    noise = Random(0).randbytes(100_000)
    with cluster.client(serializer="bytes") as client:
        assert all(client.get(key_of(number)) == CONTENT for number in range(0, FILES, 997))
        for number in range(1400):
            client.set(f"filler{number}", noise, persist=False)
    for node in cluster.ids:
        used_bytes = peak_bytes(cluster.processes[node].pid)
        print(f"  {node}: {used_bytes / 1e6:.0f} MB of {DOCUMENTED_BYTES / 1e6:.0f}")
        assert used_bytes < DOCUMENTED_BYTES


def start_twice(cluster: ClusterUnderTest) -> None:
    with within_memory(cluster, "start after a crash"):
        cluster.restart("n1")
    with within_memory(cluster, "stop and start"):
        assert cluster.stop("n1") == 0
        cluster.restart("n1")


def test_starts_and_a_repair_stay_within_the_documented_memory(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1, sizes=SIZES, program=PROGRAM) as cluster:
        crash_with_files(cluster)
        start_twice(cluster)
        with within_memory(cluster, "second copies on new nodes"):
            cluster.join("n2")
            cluster.join("n3")
