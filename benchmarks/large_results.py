"""Large results, beside Redis, Valkey, Kvrocks and extstore: `python benchmarks/large_results.py`.

Prints Markdown tables: our times beside those of the peers, and what each server has kept of ten
times its memory. `--save` also replaces the run in large_results.json, and with it the tables and
the chart in docs/benchmarks.md.

The servers take turns, in another order in each round, and a ratio is the median of the rounds'
ratios. Values are incompressible, and every value that is read is compared, off the clock.

    hot    a get of one key from memory. The servers share one CPU, and the client has another
    large  one value of 200 MiB, written and read; and the client's memory for such an array
    disk   ten times the memory, a third each in values of 1, 16 and 256 KiB; then reads of old ones

"From disk" is checked against each server's own counters. The files are in the page cache, unless
`--uncached` drops them before each turn; then the kernel's counters are checked, too.

Every connection has TLS: ours by keys, the peers' by a certificate. Each server has 128 MiB of
memory for values (64 for `disk`), and any disk has room for all of them. None waits for an fsync.

    tiercluster  half in hot, half in warm. One node; for `large` three, with two copies
    Redis and    no replica, no persistence. No memory limit, except for `disk`: `maxmemory` with
      Valkey     `allkeys-lru`. redis-py with hiredis
    Kvrocks      half in block cache, half in write buffers. Values in blob files; no compression,
                 no write-ahead log, no replica. redis-py with hiredis
    extstore     memcached's `-m`. It flushes and moves slabs sooner than by default, or it would
                 lose most of so quick a load. pymemcache, which reads 16 KiB at a time instead of 4

Needs Linux, openssl and `pip install 'tiercluster[bench]'`. A peer that is missing is left out.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib.util
import json
import multiprocessing
import os
import platform
import random
import re
import shutil
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import large_results_report as report
from large_results_report import (
    EXTSTORE,
    KVROCKS,
    OURS,
    REDIS,
    VALKEY,
    Figure,
    KiB,
    Load,
    MiB,
    Peak,
    Setup,
    Timing,
)
from peers import BULK, wait_for_members
from servers import READY_S, cluster_of, free_port, make_certificate, make_keys, resident, server
from speed import ROUND_S, split_cpus

from tiercluster import Client

HOT_SIZES = (KiB, MiB)
ROUNDS_A_LARGE_ROUND = 4
REST_S = 0.3  # after a large write, so that nobody's turn pays for another's background work
MEMORY_MIB = 128
TIMES_MEMORY = 10
DISK_SIZES = (KiB, 16 * KiB, 256 * KiB)
BATCH_BYTES = 256 * KiB  # of one call of the load
BULK_BYTES = 4 * MiB  # the most that a bulk read asks for
OLD_SHARE = 0.75  # of the load: what has left every server's memory
TURN_KEYS = 200
SAMPLE_KEYS = 1000  # of each size, for the share that was kept
MIN_FROM_DISK = 0.95


# --- servers ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Store:
    """A server and its client. ``disk_reads``: its own count of them; None if it has no disk.
    ``flush`` moves a large value there."""

    name: str
    client: Any
    pids: Sequence[int]
    directory: Path
    get_many: Callable[[list[str]], dict[str, bytes]]
    set_many: Callable[[dict[str, bytes]], object]
    disk_reads: Callable[[], int] | None = None
    flush: Callable[[], object] = lambda: None


@dataclass(frozen=True, slots=True)
class Bench:
    """What a group of rows runs on. ``peers``: those that are installed."""

    stack: ExitStack
    directory: Path
    peers: Sequence[str]
    asked: argparse.Namespace
    memory_mib: int = MEMORY_MIB

    def start(self, *names: str, **options: Any) -> list[Store]:
        return [PEERS[name].start(self, name, **options) for name in names if name in self.peers]

    def home(self, name: str) -> Path:
        (self.directory / name).mkdir()
        return self.directory / name

    @property
    def disk_mib(self) -> int:
        """Enough that no server evicts from its disk."""
        return max(1024, 3 * TIMES_MEMORY * self.memory_mib, 10 * self.asked.large_mib)


def start_ours(bench: Bench, count: int = 1, cpu: int | None = None) -> tuple[Store, dict]:
    """The store, and the arguments for another client of it."""
    home = bench.home(OURS)
    keys = make_keys(bench.directory / "keys")
    half = f"{bench.memory_mib // 2}MiB"
    disk = f"{bench.disk_mib}MiB"
    flags = "--credentials", str(keys), "--hot", half, "--warm", half, "--cold", disk
    nodes = cluster_of(count, home, *flags)
    pids = [bench.stack.enter_context(server(node.command, node.port, cpu)) for node in nodes]
    arguments = {"nodes": [node.address for node in nodes], "credentials": keys, "timeout": READY_S}
    client = bench.stack.enter_context(Client(**arguments, serializer="bytes"))
    wait_for_members(client, count)

    def disk_reads() -> int:
        return sum(tier.hits or 0 for tier in client.tiers() if tier.tier == "cold")

    return Store(OURS, client, pids, home, client.get_many, client.set_many, disk_reads), arguments


def start_redis(bench: Bench, name: str, cpu: int | None = None, evicts: bool = False) -> Store:
    limit = f"{bench.memory_mib}mb" if evicts else "0"
    settings = {"port": 0, "save": "", "maxmemory": limit, "maxmemory-policy": "allkeys-lru"}
    return Store(name, *speaking_redis(bench, name, settings, cpu))


def start_kvrocks(bench: Bench, name: str) -> Store:
    rocksdb = {
        "block_cache_size": bench.memory_mib // 2,
        "write_buffer_size": bench.memory_mib // 4,
        "max_write_buffer_number": 2,
        "enable_blob_files": "yes",
        "min_blob_size": 0,
        "compression": "no",
        "write_options.disable_wal": "yes",
    }
    settings = {"port": free_port()} | {f"rocksdb.{key}": value for key, value in rocksdb.items()}
    client, *others = speaking_redis(bench, name, settings, None)

    def disk_reads() -> int:
        # It has no cache for blobs: what is not in a write buffer is read from a file.
        return int(json.loads(client.execute_command("STATS"))["rocksdb.memtable.miss"])

    flush = partial(client.execute_command, "FLUSHMEMTABLE")
    return Store(name, client, *others, disk_reads, flush)


def speaking_redis(bench: Bench, name: str, settings: dict, cpu: int | None) -> tuple[Any, ...]:
    """The fields of a `Store` from ``client`` to ``set_many``."""
    import redis

    home = bench.home(name)
    port = free_port()
    certificate, key = make_certificate(home)
    settings = settings | {"bind": "127.0.0.1", "dir": home, "tls-port": port}
    settings |= {"tls-cert-file": certificate, "tls-key-file": key, "tls-auth-clients": "no"}
    flags = [word for setting, value in settings.items() for word in (f"--{setting}", str(value))]
    pid = bench.stack.enter_context(server([PEERS[name].program, *flags], port, cpu))
    tls = {"ssl": True, "ssl_ca_certs": certificate}
    client = redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=READY_S, **tls)
    bench.stack.callback(client.close)

    def get_many(keys: list[str]) -> dict[str, bytes]:
        return {key: value for key, value in zip(keys, client.mget(keys), strict=True) if value}

    return client, [pid], home, get_many, client.mset


def start_extstore(bench: Bench, name: str) -> Store:
    from pymemcache.client import base

    home = bench.home(name)
    port = free_port()
    certificate, key = make_certificate(home)
    command = ["memcached", "-l", "127.0.0.1", "-p", str(port), "-m", str(bench.memory_mib)]
    command += ["-Z", "-o", f"ssl_chain_cert={certificate},ssl_key={key}"]
    command += ["-o", f"ext_path={home / 'extstore'}:{bench.disk_mib}M"]
    command += ["-o", "ext_item_age=1,ext_max_sleep=10000"]
    # Each value on disk has a header in memory, which is evicted unless its slab class gets pages.
    command += ["-o", "slab_automove_freeratio=0.1,slab_automove_window=3"]
    command += ["-u", "root"] if os.geteuid() == 0 else []
    pid = bench.stack.enter_context(server(command, port))
    base.RECV_SIZE = 16 * KiB  # a whole record of TLS
    tls = ssl.create_default_context(cafile=certificate)
    client = base.Client(("127.0.0.1", port), no_delay=True, timeout=READY_S, tls_context=tls)
    bench.stack.callback(client.close)

    def set_many(values: dict[str, bytes]) -> None:
        # memcached 1.6.18 hangs when a TLS record holds several sets, so each is sent by itself.
        for key, value in values.items():
            client.set(key, value, noreply=True)
        client.version()  # answered once they are stored

    def disk_reads() -> int:
        return int(client.stats()[b"get_extstore"])

    return Store(name, client, [pid], home, client.get_many, set_many, disk_reads)


class Peer(NamedTuple):
    program: str
    module: str
    install: str
    start: Callable[..., Store]


CONDA = "micromamba install -c conda-forge"
PEERS = {
    REDIS: Peer("redis-server", "redis", "apt-get install redis-server", start_redis),
    VALKEY: Peer("valkey-server", "redis", f"{CONDA} valkey-server", start_redis),
    KVROCKS: Peer("kvrocks", "redis", f"{CONDA} kvrocks", start_kvrocks),
    EXTSTORE: Peer("memcached", "pymemcache", "apt-get install memcached", start_extstore),
}


def installed() -> dict[str, str]:
    """The version of each peer that can run here; says how to get the others."""
    versions = {}
    for name, peer in PEERS.items():
        said = output_of(peer.program, "--version") if shutil.which(peer.program) else ""
        version = re.search(r"\d+(\.\d+)+", said)
        # Valkey's packages install a redis-server, too.
        if not version or (name == REDIS and VALKEY in said):
            print(f"{name} is left out. To include it: {peer.install}", file=sys.stderr)
        elif not importlib.util.find_spec(peer.module):
            print(f"{name} is left out. To include it: pip install '.[bench]'", file=sys.stderr)
        else:
            versions[name] = version[0]
    return versions


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def with_children(pids: Iterable[int]) -> Iterator[int]:
    for pid in pids:
        yield pid
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            with suppress(FileNotFoundError, ProcessLookupError):  # a thread that has ended
                yield from map(int, children.read_text().split())


# --- checks -------------------------------------------------------------------------------------


def value_of(key: str) -> bytes:
    """A key is SIZE:NAME. No two values have anything in common that could be compressed."""
    return hashlib.shake_128(key.encode()).digest(int(key.partition(":")[0]))


def verify(store: Store, found: dict[str, Any], right: Callable[[str], bytes] = value_of) -> None:
    for key, value in found.items():
        if value != right(key):
            raise SystemExit(f"{store.name} did not return the value of {key}")


@contextmanager
def from_disk(store: Store, uncached: bool) -> Iterator[list[int]]:
    """The block lists the sizes of the entries that it has read. Exits unless they came from the
    store's disk."""
    assert store.disk_reads is not None
    if uncached:
        drop_cached(store.directory)
    sizes: list[int] = []
    reads = store.disk_reads()
    device_bytes = read_from_device(store)
    yield sizes
    reads = store.disk_reads() - reads
    device_bytes = read_from_device(store) - device_bytes
    if reads < MIN_FROM_DISK * len(sizes):
        raise SystemExit(f"{store.name} read only {reads} of {len(sizes)} entries from its disk")
    if uncached and device_bytes < MIN_FROM_DISK * sum(sizes):
        raise SystemExit(f"{store.name} read only {device_bytes} of {sum(sizes)} bytes uncached")


def drop_cached(directory: Path) -> None:
    for path in filter(Path.is_file, directory.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_from_device(store: Store) -> int:
    return sum(figure_in(f"/proc/{pid}/io", "read_bytes") for pid in with_children(store.pids))


def figure_in(path: str, name: str) -> int:
    return int(Path(path).read_text().partition(f"\n{name}:")[2].split()[0])


# --- measuring ----------------------------------------------------------------------------------

Times = dict[str, list[float]]  # for each store, the seconds of a call in each round


def in_turns(stores: Sequence[Store], rounds: Iterable, turn: Callable[[Store, Any], Any]) -> dict:
    """For each store, what its turns returned."""
    results = {store.name: [] for store in stores}
    rng = random.Random(1)
    for given in rounds:
        for store in rng.sample(stores, len(stores)):
            results[store.name].append(turn(store, given))
    return results


def timed(call: Callable[..., Any], *arguments: Any) -> tuple[float, Any]:
    began = time.perf_counter()
    result = call(*arguments)
    return time.perf_counter() - began, result


def hot(bench: Bench) -> Iterator[Figure]:
    cpu = split_cpus(bench.stack)
    stores = [start_ours(bench, cpu=cpu)[0], *bench.start(REDIS, VALKEY, cpu=cpu)]
    for size in HOT_SIZES:
        value = value_of(key := f"{size}:hot")
        for store in stores:
            store.client.set(key, value)
            hot_turn(store, (key, value))  # to warm up
        times = in_turns(stores, [(key, value)] * bench.asked.rounds, hot_turn)
        if stores[0].client.gets(key).tier != "hot":
            raise SystemExit(f"{OURS} did not keep {key} in hot")
        yield from timings("hot", size, times)


def hot_turn(store: Store, entry: tuple[str, bytes]) -> float:
    key, value = entry
    took = []
    until = time.perf_counter() + ROUND_S
    while not took or time.perf_counter() < until:
        seconds, found = timed(store.client.get, key)
        verify(store, {key: found}, lambda _: value)
        took.append(seconds)
    return statistics.median(took)


def large(bench: Bench) -> Iterator[Figure]:
    ours, arguments = start_ours(bench, 3)
    stores = [ours, *bench.start(REDIS, VALKEY, KVROCKS)]
    size = bench.asked.large_mib * MiB
    count = max(2, bench.asked.rounds // ROUNDS_A_LARGE_ROUND)
    keys = [f"{16 * MiB}:to warm up", *(f"{size}:{number}" for number in range(count))]
    turn = partial(large_turn, bench.asked.uncached)
    pairs = in_turns(stores, ((key, value_of(key)) for key in keys), turn)
    writes, reads = ({name: [p[at] for p in pairs[name][1:]] for name in pairs} for at in (0, 1))
    yield from timings("large read", size, reads)
    yield from timings("large write", size, writes)
    yield from array_peaks(arguments, size)


def large_turn(uncached: bool, store: Store, entry: tuple[str, bytes]) -> tuple[float, float]:
    """The seconds to write it, and to read it."""
    key, value = entry
    write_s, _ = timed(store.client.set, key, value)
    store.flush()
    time.sleep(REST_S)
    with ExitStack() as stack:
        if store.disk_reads:
            stack.enter_context(from_disk(store, uncached)).append(len(value))
        read_s, found = timed(store.client.get, key)
    verify(store, {key: found}, lambda _: value)
    store.client.delete(key)
    return write_s, read_s


def array_peaks(arguments: dict, size: int) -> Iterator[Peak]:
    if not importlib.util.find_spec("numpy"):
        print("The array is left out. To include it: pip install numpy", file=sys.stderr)
        return
    digests = set()
    for verb in ("set", "get"):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            peak, digest = process.submit(array_peak, arguments, size, verb).result()
        digests.add(digest)
        if len(digests) > 1:
            raise SystemExit(f"{OURS} did not return the array")
        yield Peak(verb, size, peak)


def array_peak(arguments: dict, size: int, verb: str) -> tuple[int, bytes]:
    """In a new process: the most that it grows by, the array included, and the array's digest."""
    import numpy as np

    with Client(**arguments) as client:
        client.set("small array", np.arange(10))
        before = resident(os.getpid())
        if verb == "set":
            array = np.random.default_rng(1).integers(2**64, size=size // 8, dtype=np.uint64)
            client.set("array", array)
        else:
            array = client.get("array", b"")
        digest = hashlib.sha256(array).digest()
        return figure_in("/proc/self/status", "VmHWM") * KiB - before, digest


def disk(bench: Bench) -> Iterator[Figure]:
    asked = bench.asked
    bench = replace(bench, memory_mib=bench.asked.memory_mib)
    on_disk = [start_ours(bench)[0], *bench.start(EXTSTORE, KVROCKS)]
    stores = [*on_disk, *bench.start(REDIS, VALKEY, evicts=True)]
    batches = TIMES_MEMORY * asked.memory_mib * MiB // BATCH_BYTES // len(DISK_SIZES)
    keys = {s: [f"{s}:{n}" for n in range(batches * BATCH_BYTES // s)] for s in DISK_SIZES}
    loads = in_turns(stores, load(keys, batches), lambda store, b: timed(store.set_many, b)[0])
    time.sleep(REST_S)
    memory = {store.name: sum(map(resident, with_children(store.pids))) for store in stores}
    for size in DISK_SIZES:
        yield from disk_timings(on_disk, size, keys[size], asked)
    total = batches * BATCH_BYTES * len(DISK_SIZES)
    for store in stores:
        shares = [(size, round(kept(store, size, keys[size]), 4)) for size in DISK_SIZES]
        rate = round(total / sum(loads[store.name]))
        yield Load(store.name, total, asked.memory_mib * MiB, shares, rate, memory[store.name])


def load(keys: dict[int, list[str]], batches: int) -> Iterator[dict[str, bytes]]:
    """The sizes alternate, so that each has old values and new ones."""
    for parts in zip(*(cut(some, len(some) // batches) for some in keys.values()), strict=True):
        yield from ({key: value_of(key) for key in part} for part in parts)


def disk_timings(stores: list[Store], size: int, keys: list[str], asked: Any) -> Iterator[Timing]:
    """No key is read twice, as a server might then keep it in memory."""
    old = keys[: int(len(keys) * OLD_SHARE)]
    random.Random(1).shuffle(old)
    turns = cut(old, max(1, min(TURN_KEYS, len(old) // (2 * asked.rounds))))
    bulk = min(BULK, BULK_BYTES // size, len(turns[0]))
    for operation, count, rounds in (("disk", 1, turns[0::2]), ("bulk", bulk, turns[1::2])):
        turn = partial(disk_turn, count, asked.uncached)
        times = in_turns(stores, rounds[: asked.rounds], turn)
        yield from timings(operation, size, times, count)


def disk_turn(count: int, uncached: bool, store: Store, keys: list[str]) -> float:
    """A miss is quick, so a call is charged as if it had found all of its keys."""
    took = []
    values = {}
    with from_disk(store, uncached) as sizes:
        for part in cut(keys, count):
            if count == 1:
                seconds, value = timed(store.client.get, part[0])
                found = {} if value is None else {part[0]: value}
            else:
                seconds, found = timed(store.get_many, part)
            took += [seconds * count / len(found)] if found else []
            values |= found
        sizes += map(len, values.values())
    if not took:
        raise SystemExit(f"{store.name} has kept none of {len(keys)} values, such as {keys[0]}")
    verify(store, values)
    return statistics.median(took)


def kept(store: Store, size: int, keys: list[str]) -> float:
    """The share of a sample, spread evenly from the oldest key to the newest."""
    sample = keys[:: 1 + len(keys) // SAMPLE_KEYS]
    count = 0
    step = min(BULK, BULK_BYTES // size)
    for first in range(0, len(sample), step):
        verify(store, found := store.get_many(sample[first : first + step]))
        count += len(found)
    return count / len(sample)


def cut(keys: list[str], count: int) -> list[list[str]]:
    """Parts of exactly ``count`` keys; the rest is left out."""
    return [keys[first : first + count] for first in range(0, len(keys) - count + 1, count)]


# --- telling ------------------------------------------------------------------------------------


def timings(operation: str, size: int, times: Times, keys: int = 1) -> Iterator[Timing]:
    """One for each peer; without any, one with our time alone."""
    medians = {name: round(statistics.median(rounds), 6) for name, rounds in times.items()}
    ours = Timing(operation, size, keys, medians.pop(OURS))
    if not medians:
        yield ours
    for name, theirs_s in medians.items():
        pairs = zip(times[OURS], times[name], strict=True)
        quartiles = statistics.quantiles(our_s / their_s for our_s, their_s in pairs)
        yield ours._replace(peer=name, theirs_s=theirs_s, ratios=[round(q, 2) for q in quartiles])


GROUPS = {"hot": hot, "large": large, "disk": disk}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=GROUPS, help="one group of rows")
    parser.add_argument("--rounds", type=int, default=20, help="a quarter of them for `large`")
    parser.add_argument("--memory-mib", type=int, default=64, help="of each server, for `disk`")
    parser.add_argument("--large-mib", type=int, default=200, help="of the large value")
    parser.add_argument("--uncached", action="store_true", help="read from the device itself")
    parser.add_argument("--directory", default="/var/tmp", help="on the disk to be used")
    parser.add_argument("--save", action="store_true", help="update the docs and the chart")
    parser.add_argument("--redraw", action="store_true", help="only that, from the saved run")
    asked = parser.parse_args()
    if asked.redraw:
        return asked
    if asked.rounds < 2 or asked.memory_mib < 16 or not 16 <= asked.large_mib <= 500:
        parser.error("it takes at least 2 rounds and 16 MiB of memory, and 16 to 500 --large-mib")
    if sys.platform != "linux" or not shutil.which("openssl"):
        parser.error("it needs Linux, and openssl on the PATH")
    if output_of("stat", "-f", "-c", "%T", asked.directory) in ("", "tmpfs", "ramfs"):
        parser.error(f"{asked.directory} is not on a disk: name another --directory")
    return asked


def measured(asked: argparse.Namespace, peers: Sequence[str]) -> Iterator[Figure]:
    chosen = [asked.only] if asked.only else GROUPS
    for group in chosen:
        print(f"measuring: {group}", file=sys.stderr)
        with tempfile.TemporaryDirectory(dir=asked.directory) as directory, ExitStack() as stack:
            yield from GROUPS[group](Bench(stack, Path(directory), peers, asked))


def main() -> None:
    asked = arguments()
    if asked.redraw:
        report.redraw()
        return
    versions = installed()
    if asked.save and (asked.only or versions.keys() != PEERS.keys()):
        raise SystemExit("--save needs a complete run: install every peer, and leave out --only")
    setup = Setup(
        date=time.strftime("%Y-%m-%d"),
        cores=len(os.sched_getaffinity(0)),
        python=".".join(platform.python_version_tuple()[:2]),
        peers=[f"{PEERS[name].program} {version}" for name, version in versions.items()],
        is_uncached=asked.uncached,
        source=" ".join(["benchmarks/large_results.py", *sys.argv[1:]]),
    )
    figures = list(measured(asked, list(versions)))
    print(report.markdown(setup, figures))
    if asked.save:
        report.save(setup, figures)
        report.redraw()


if __name__ == "__main__":
    main()
