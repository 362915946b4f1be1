"""What could keep the cold tier's entries on disk, side by side: docs/decisions/0016.

    pip install '.[bench]'
    python benchmarks/stores.py [--mib 512] [--capacity 0.5] [--bytes 1024] [--directory DIR]

Each store, in a process of its own, takes MIB of random values in batches of 100 while only a part
of them fits, then answers single random reads, is closed cleanly and opened again. None keeps a
write-ahead log where it can do without: after a crash the cold tier is emptied anyway.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol

import xxhash
from servers import resident

BATCH = 100
READS = 5000
MiB = 2**20
COLUMNS = (
    "puts_s",
    "cpu_us",
    "get_p50_us",
    "get_p99_us",
    "memory_b",
    "written",
    "close_s",
    "open_ms",
)


class Store(Protocol):
    """Holds numbered values, the newest ``capacity`` bytes of them."""

    def put(self, first: int, values: Sequence[bytes]) -> None: ...

    def get(self, number: int) -> bytes | None: ...

    def close(self) -> None: ...


def key(number: int) -> bytes:
    """Keys arrive in no order."""
    return xxhash.xxh3_128_digest(b"%d" % number)


class Log:
    """The cold tier's own log, one value a block."""

    def __init__(self, directory: Path, capacity: int) -> None:
        from tiercluster.node.cold.store import ColdStore, Opened
        from tiercluster.node.store.tiers.injected_faults import Faults

        self._store = ColdStore(str(directory), Faults(lambda _: None))
        self._capacity = capacity
        assert isinstance(self._store.open(wipe=False), Opened)

    def put(self, first: int, values: Sequence[bytes]) -> None:
        failure = self._store.write(tuple(enumerate(values, first)), self._capacity)
        assert failure is None, failure

    def get(self, number: int) -> bytes | None:
        found = self._store.read((number,))
        assert isinstance(found, tuple), found
        return found[0][0]

    def close(self) -> None:
        assert self._store.close(("n1", 1)) is None


class RocksDB:
    """With FIFO compaction it removes the oldest files itself; with levels, we delete."""

    def __init__(self, directory: Path, capacity: int, *, fifo: bool) -> None:
        import rocksdict as rocks

        self._rocks = rocks
        options = rocks.Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_compression_type(rocks.DBCompressionType.none())  # the values are compressed
        table = rocks.BlockBasedOptions()
        table.set_bloom_filter(10, False)
        options.set_block_based_table_factory(table)
        if fifo:
            limit = rocks.FifoCompactOptions()
            limit.max_table_files_size = capacity
            options.set_compaction_style(rocks.DBCompactionStyle.fifo())
            options.set_fifo_compaction_options(limit)
            options.set_write_buffer_size(max(capacity // 64, MiB))
        self._store = rocks.Rdict(str(directory), options)
        unlogged = rocks.WriteOptions()
        unlogged.disable_wal = True
        self._store.set_write_options(unlogged)
        self._unlogged = unlogged
        self._capacity = None if fifo else capacity
        self._oldest = 0

    def put(self, first: int, values: Sequence[bytes]) -> None:
        batch = self._rocks.WriteBatch(raw_mode=True)
        for number, value in enumerate(values, first):
            batch.put(key(number), value)
        if self._capacity is not None:
            until = first + len(values) - self._capacity // len(values[0])
            for number in range(self._oldest, max(self._oldest, until)):
                batch.delete(key(number))
            self._oldest = max(self._oldest, until)
        self._store.write(batch, self._unlogged)

    def get(self, number: int) -> bytes | None:
        value: bytes | None = self._store.get(key(number))
        return value

    def close(self) -> None:
        self._store.flush()
        self._store.close()


class SQLite:
    """As the cold tier was before its log: a table in WAL mode, a transaction for each batch."""

    def __init__(self, directory: Path, capacity: int) -> None:
        directory.mkdir(exist_ok=True)
        self._db = sqlite3.connect(directory / "cold.db", isolation_level=None)
        self._db.executescript("""
            PRAGMA locking_mode = EXCLUSIVE; PRAGMA page_size = 8192; PRAGMA cache_size = -8192;
            PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 2000;
            PRAGMA synchronous = NORMAL;
            CREATE TABLE IF NOT EXISTS entries (key BLOB PRIMARY KEY, version INTEGER, value BLOB);
        """)
        self._capacity, self._oldest = capacity, 0

    def put(self, first: int, values: Sequence[bytes]) -> None:
        try:
            self._put(first, values)
        except sqlite3.Error:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            raise

    def _put(self, first: int, values: Sequence[bytes]) -> None:
        self._db.execute("BEGIN IMMEDIATE")
        rows = [(key(number), number, value) for number, value in enumerate(values, first)]
        self._db.executemany("REPLACE INTO entries VALUES (?, ?, ?)", rows)
        until = max(self._oldest, first + len(values) - self._capacity // len(values[0]))
        old = [(key(number),) for number in range(self._oldest, until)]
        self._db.executemany("DELETE FROM entries WHERE key = ?", old)
        self._oldest = until
        self._db.execute("COMMIT")

    def get(self, number: int) -> bytes | None:
        row = self._db.execute("SELECT value FROM entries WHERE key = ?", (key(number),)).fetchone()
        return row[0] if row else None

    def close(self) -> None:
        self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self._db.close()


STORES: dict[str, Any] = {
    "our log": Log,
    "RocksDB, FIFO": lambda directory, capacity: RocksDB(directory, capacity, fifo=True),
    "RocksDB, levels": lambda directory, capacity: RocksDB(directory, capacity, fifo=False),
    "SQLite": SQLite,
}


# --- one store, in a process of its own ---------------------------------------------------------


def measure(name: str, directory: Path, entries: int, size: int, capacity: int) -> dict[str, float]:
    store: Store = STORES[name](directory, capacity)
    before, cpu = resident(os.getpid()), time.process_time()
    took = ingest(store, entries, size)
    cpu = time.process_time() - cpu
    live = min(entries, capacity // size)
    gets = read(store, range(entries - live // 2, entries), size)
    grown = resident(os.getpid()) - before
    started = time.perf_counter()
    store.close()
    close_s = time.perf_counter() - started
    written = bytes_written()
    started = time.perf_counter()
    store = STORES[name](directory, capacity)
    assert store.get(entries - 1) is not None
    open_s = time.perf_counter() - started
    return dict(
        zip(
            COLUMNS,
            (
                entries / took,
                cpu / entries * 1e6,
                gets[len(gets) // 2],
                gets[len(gets) * 99 // 100],
                grown / live,
                written / (entries * size),
                close_s,
                open_s * 1e3,
            ),
            strict=True,
        )
    )


def ingest(store: Store, entries: int, size: int) -> float:
    pool = random.Random(1).randbytes(MiB + size)
    dice, took = random.Random(2), 0.0
    for first in range(0, entries, BATCH):
        starts = [dice.randrange(MiB) for _ in range(min(BATCH, entries - first))]
        values = [pool[start : start + size] for start in starts]
        started = time.perf_counter()
        store.put(first, values)
        took += time.perf_counter() - started
    return took


def read(store: Store, numbers: range, size: int) -> list[float]:
    """Microseconds of each, sorted."""
    dice, took = random.Random(3), []
    for _ in range(READS):
        number = dice.choice(numbers)
        started = time.perf_counter()
        value = store.get(number)
        took.append((time.perf_counter() - started) * 1e6)
        assert value is not None and len(value) == size, number  # noqa: PT018
    return sorted(took)


def bytes_written() -> int:
    """What this process has sent to the disk, as the kernel counts it."""
    lines = Path("/proc/self/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("write_bytes"))


# --- all of them ----------------------------------------------------------------------------------


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=512)
    parser.add_argument("--capacity", type=float, default=0.5, help="share that fits")
    parser.add_argument("--bytes", type=int, default=1024)
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    parser.add_argument("--only", choices=STORES, help="measure this one, here, and print JSON")
    options = parser.parse_args()
    entries = options.mib * MiB // options.bytes
    capacity = int(options.mib * MiB * options.capacity)
    if options.only:
        figures = measure(options.only, options.directory, entries, options.bytes, capacity)
        print(json.dumps(figures))
        return
    print(f"{entries} values of {options.bytes} B, of which {capacity // MiB} MiB fit\n")
    print("| |" + "|".join(COLUMNS) + "|\n|---|" + "---:|" * len(COLUMNS))
    for name in STORES:
        figures = apart(name, options)
        cells = (
            f"{figures[column]:.3g}" if figures[column] < 1000 else f"{figures[column]:,.0f}"
            for column in COLUMNS
        )
        print(f"|{name}|" + "|".join(cells) + "|", flush=True)


def apart(name: str, options: argparse.Namespace) -> dict[str, float]:
    directory = Path(tempfile.mkdtemp(dir=options.directory))
    try:
        command = [
            sys.executable,
            __file__,
            "--only",
            name,
            "--directory",
            str(directory / "store"),
        ]
        for option in ("mib", "capacity", "bytes"):
            command += [f"--{option}", str(getattr(options, option))]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE)
        figures: dict[str, float] = json.loads(done.stdout)
        return figures
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
