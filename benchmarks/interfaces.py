"""The median time of each interface's calls, small and large, beside what it would replace.

Each interface is a function that yields its rows. A row is timed before the next one is made, so it
can rely on what earlier rows have stored.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from statistics import median
from typing import Any, NamedTuple

import cachelib
import diskcache
import fsspec
import joblib
import numpy as np
import redis
import redis.asyncio
import requests_cache
from django.conf import settings
from django.core.cache.backends.redis import RedisCache

import tiercluster
from tiercluster.contrib import cachelib as our_cachelib
from tiercluster.contrib import django as our_django
from tiercluster.contrib import requests_cache as our_requests_cache
from tiercluster.contrib.fsspec import TierclusterFileSystem
from tiercluster.contrib.joblib import TierclusterMemory

from .harness.publishing import table
from .harness.rounds import OURS, Comparison, Run, Sample, ratio, typical
from .harness.servers import COMMAND, HOST, MB, REDIS, TIMEOUT_S, Cluster, Peer, Site

SIZES = {"1 KB": 1000, "2 MB": 2 * MB}
BULK_KEYS = 2000  # of 200 bytes each
TURN_S = 0.05  # for which a call is repeated
DISK_BYTES = 2**33

_numbers = itertools.count()  # for keys and arguments that were never used before

Call = Callable[[], object]


class Row(NamedTuple):
    """One call on both sides."""

    name: str
    ours: Call
    theirs: Call


@dataclass(frozen=True)
class Bench:
    """The servers that all interfaces share."""

    site: Site
    cluster: Cluster
    peer: Peer

    @property
    def client_options(self) -> dict[str, Any]:
        return {"credentials": self.cluster.credentials, "timeout": TIMEOUT_S}

    @property
    def redis_options(self) -> dict[str, Any]:
        where = {"host": self.peer.host, "port": self.peer.ports[0]}
        return where | {"ssl": True, "ssl_ca_certs": str(self.peer.credentials)}

    def open_local(self) -> tiercluster.Client:
        return tiercluster.local(self.site.new_directory(), size=DISK_BYTES)


def on_both(name: str, call: Callable[[Any], object], ours: object, theirs: object) -> Row:
    return Row(name, partial(call, ours), partial(call, theirs))


def sets_and_gets(ours: Any, theirs: Any) -> Iterator[Row]:
    """Yield the rows of two caches that have the methods ``set`` and ``get``."""
    for label, size_bytes in SIZES.items():
        value = os.urandom(size_bytes)
        yield on_both(f"set, {label}", lambda side, value=value: side.set("k", value), ours, theirs)
        if ours.get("k") != value or theirs.get("k") != value:
            sys.exit(f"a value of {label} was not kept")
        yield on_both(f"get, {label}", lambda side: side.get("k"), ours, theirs)


# --- values ---------------------------------------------------------------------------------------


def client(bench: Bench) -> Iterator[Row]:
    values = {f"bulk:{number}": os.urandom(200) for number in range(BULK_KEYS)}
    with bench.cluster.connect() as ours, bench.peer.connect() as theirs:
        yield from sets_and_gets(ours, theirs)
        yield Row("incr", partial(ours.incr, "n", initial=0), partial(theirs.incr, "n"))

        many = f"{BULK_KEYS:,} keys"
        yield Row(f"set_many, {many}", partial(ours.set_many, values), partial(theirs.mset, values))
        yield Row(f"get_many, {many}", partial(ours.get_many, values), partial(theirs.mget, values))
        yield Row(
            f"scan, {many}",
            lambda: list(ours.scan("bulk:")),
            lambda: list(theirs.scan_iter("bulk:*", count=1000)),
        )


class _Blocking:
    """Gives an async client blocking methods, which run on one event loop."""

    def __init__(self, runner: asyncio.Runner, cache: Any) -> None:
        self._loop = runner.get_loop()
        self._cache = cache

    def set(self, key: str, value: bytes) -> object:
        return self._loop.run_until_complete(self._cache.set(key, value))

    def get(self, key: str) -> object:
        return self._loop.run_until_complete(self._cache.get(key))

    def get_at_once(self, key: str, count: int) -> object:
        gets = [self._loop.create_task(self._cache.get(key)) for _ in range(count)]
        return self._loop.run_until_complete(asyncio.gather(*gets))


def async_client(bench: Bench) -> Iterator[Row]:
    caches = (
        tiercluster.AsyncClient(bench.cluster.addresses, **bench.client_options),
        redis.asyncio.Redis(**bench.redis_options),
    )
    with asyncio.Runner() as runner:
        sides = [_Blocking(runner, cache) for cache in caches]
        yield from sets_and_gets(*sides)

        for side in sides:
            side.set("k", os.urandom(1000))
        yield on_both("20 gets at once, 1 KB", lambda side: side.get_at_once("k", 20), *sides)

        for cache in caches:
            runner.run(cache.aclose())


def gateway(bench: Bench) -> Iterator[Row]:
    def pipeline(arguments: Sequence[str], server: redis.Redis) -> object:
        commands = server.pipeline(transaction=False)
        for number in range(500):
            commands.execute_command(arguments[0], f"piped:{number}", *arguments[1:])
        return commands.execute()

    command = [*COMMAND, "gateway", f"--listen={HOST}:{bench.site.free_port()}"]
    command += [f"--cluster={bench.cluster.addresses[0]}", f"--timeout={TIMEOUT_S}"]
    command += [f"--credentials={bench.cluster.credentials}"]
    process = bench.site.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    bench.site.callback(process.terminate)
    assert process.stdout is not None
    _ready, url = process.stdout.readline().split()

    with redis.Redis.from_url(url) as ours, bench.peer.connect() as theirs:
        yield from sets_and_gets(ours, theirs)
        yield on_both("pipeline of 500 sets", partial(pipeline, ("SET", "v")), ours, theirs)
        yield on_both("pipeline of 500 gets", partial(pipeline, ("GET",)), ours, theirs)


def local_cache(bench: Bench) -> Iterator[Row]:
    folder = bench.site.new_directory()
    with bench.open_local() as ours, diskcache.Cache(folder, size_limit=DISK_BYTES) as theirs:
        yield from sets_and_gets(ours, theirs)
        yield on_both(
            "set a new key, 1 KB",
            lambda side: side.set(str(next(_numbers)), bytes(1000)),
            ours,
            theirs,
        )


# --- frameworks -----------------------------------------------------------------------------------


def django_backend(bench: Bench) -> Iterator[Row]:
    if not settings.configured:
        settings.configure()
    ours = our_django.TierclusterCache(bench.cluster.addresses, {"OPTIONS": bench.client_options})
    url = f"rediss://{bench.peer.host}:{bench.peer.ports[0]}"
    theirs = RedisCache(url, {"OPTIONS": {"ssl_ca_certs": str(bench.peer.credentials)}})
    yield from sets_and_gets(ours, theirs)


def cachelib_backend(bench: Bench) -> Iterator[Row]:
    ours = our_cachelib.TierclusterCache(bench.cluster.addresses[0], **bench.client_options)
    with bench.peer.connect() as connection:
        yield from sets_and_gets(ours, cachelib.RedisCache(connection))


def requests_backend(bench: Bench) -> Iterator[Row]:
    ours = our_requests_cache.TierclusterCache(
        nodes=bench.cluster.addresses[0], client=bench.client_options
    )
    with bench.peer.connect() as connection:
        sides = ours, requests_cache.RedisCache(connection=connection)
        for label, size_bytes in SIZES.items():
            for side in sides:
                side.responses["k"] = requests_cache.CachedResponse(content=os.urandom(size_bytes))
            yield on_both(f"hit, {label}", lambda side: side.responses["k"], *sides)


def file_system(bench: Bench) -> Iterator[Row]:
    files = fsspec.filesystem("file")
    copies = str(bench.site.new_directory())
    theirs = fsspec.filesystem("filecache", fs=files, cache_storage=copies, check_files=True)
    with bench.open_local() as cache:
        ours = TierclusterFileSystem(files, nodes=cache)
        for label, size_bytes in SIZES.items():
            path = bench.site.new_directory() / "file"
            path.write_bytes(os.urandom(size_bytes))
            os.utime(path, (1e9, 1e9))  # A file that has just changed is not cached.
            yield on_both(
                f"hit, {label}", lambda side, path=path: side.cat(str(path)), ours, theirs
            )


# --- functions ------------------------------------------------------------------------------------


def noise(size_bytes: int, seed: int) -> np.ndarray:
    return np.random.default_rng(seed).random(size_bytes // 8)


def embed(texts: Sequence[str]) -> np.ndarray:
    return np.random.default_rng(len(texts)).random((len(texts), 384), dtype="f4")


def misses_and_hits(ours: Any, theirs: Any) -> Iterator[Row]:
    """Yield the rows of two cached versions of `noise`."""
    for label, size_bytes in SIZES.items():
        sides = partial(ours, size_bytes), partial(theirs, size_bytes)
        yield on_both(f"miss, {label}", lambda side: side(1 + next(_numbers)), *sides)
        yield on_both(f"hit, {label}", lambda side: side(0), *sides)


def cached_locally(bench: Bench) -> Iterator[Row]:
    theirs = joblib.Memory(bench.site.new_directory(), verbose=0).cache(noise)
    with bench.open_local() as cache:
        yield from misses_and_hits(cache.cached(persist=True)(noise), theirs)


def joblib_adapter(bench: Bench) -> Iterator[Row]:
    theirs = joblib.Memory(bench.site.new_directory(), verbose=0).cache(noise)
    with bench.open_local() as cache:
        yield from misses_and_hits(TierclusterMemory(cache, verbose=0).cache(noise), theirs)


def cached_on_a_server(bench: Bench) -> Iterator[Row]:
    def theirs(size_bytes: int, seed: int) -> object:
        key = f"noise:{size_bytes}:{seed}"
        stored = server.get(key)
        if stored is not None:
            return pickle.loads(stored)  # noqa: S301 - our own
        array = noise(size_bytes, seed)
        server.set(key, pickle.dumps(array, pickle.HIGHEST_PROTOCOL))
        return array

    with bench.cluster.connect() as cache, bench.peer.connect() as server:
        yield from misses_and_hits(cache.cached(persist=True)(noise), theirs)


def batched_on_a_server(bench: Bench) -> Iterator[Row]:
    def theirs(texts: Sequence[str]) -> object:
        stored = server.mget(texts)
        if all(stored):
            return np.stack([pickle.loads(row) for row in stored])  # noqa: S301 - our own
        rows = embed(texts)
        server.mset({text: pickle.dumps(row) for text, row in zip(texts, rows, strict=True)})
        return rows

    def new_texts() -> list[str]:
        return [f"text {next(_numbers)}" for _ in range(BULK_KEYS)]

    with bench.cluster.connect() as cache, bench.peer.connect() as server:
        ours = cache.batched(persist=True)(embed)
        known_texts = new_texts()
        yield on_both(f"{BULK_KEYS:,} misses", lambda side: side(new_texts()), ours, theirs)
        yield on_both(f"{BULK_KEYS:,} hits", lambda side: side(known_texts), ours, theirs)


# --- new processes --------------------------------------------------------------------------------


def python(code: str) -> Call:
    return partial(subprocess.run, [sys.executable, "-c", code], check=True)


def start_with_a_server(bench: Bench) -> Iterator[Row]:
    arguments = f"{bench.cluster.addresses!r}, credentials={str(bench.cluster.credentials)!r}"
    yield Row(
        "one get",
        python(f"import tiercluster; tiercluster.Client({arguments}).get('absent')"),
        python(f"import redis; redis.Redis(**{bench.redis_options!r}).get('absent')"),
    )


def start_locally(bench: Bench) -> Iterator[Row]:
    ours, theirs = (str(bench.site.new_directory()) for _ in range(2))
    yield Row(
        "one get",
        python(f"import tiercluster; tiercluster.local({ours!r}).get('absent')"),
        python(f"import diskcache; diskcache.Cache({theirs!r}).get('absent')"),
    )


# Each interface with its peer.
INTERFACES: dict[str, tuple[str, Callable[[Bench], Iterator[Row]]]] = {
    "`Client`": (REDIS, client),
    "`AsyncClient`": (REDIS, async_client),
    "Gateway": (REDIS, gateway),
    "`local()`": ("diskcache", local_cache),
    "Django": (REDIS, django_backend),
    "cachelib and Flask": (REDIS, cachelib_backend),
    "requests-cache": (REDIS, requests_backend),
    "fsspec in `local()`": ("filecache", file_system),
    "joblib adapter in `local()`": ("joblib", joblib_adapter),
    "`cached` in `local()`": ("joblib", cached_locally),
    "`cached` on a server": (REDIS, cached_on_a_server),
    "`batched` on a server": (REDIS, batched_on_a_server),
    "New process, with a server": (REDIS, start_with_a_server),
    "New process, with `local()`": ("diskcache", start_locally),
}


def measure(run: Run) -> dict[str, Comparison]:
    run.peers.update({name: version(name) for name in ("joblib", "diskcache", "fsspec")})
    turn_s = 0.0 if run.is_quick else TURN_S
    results: dict[str, Comparison] = {}
    with Site(run) as site:
        bench = Bench(site, site.start_cluster(1, "--hot=1GiB"), site.start_redis(copies=1))
        for interface in run.cases(INTERFACES):
            peer, rows = INTERFACES[interface]
            results[interface] = {OURS: {}, peer: {}}
            for row in rows(bench):
                calls = {OURS: row.ours, peer: row.theirs}
                for call in calls.values():
                    call()  # to connect, and to store what a hit reads
                turns = {side: partial(turn, row.name, calls[side], turn_s) for side in calls}
                for side, times in run.alternate(turns).items():
                    results[interface][side] |= times
    return results


def turn(name: str, call: Call, turn_s: float, _round_number: int) -> Sample:
    """Repeat a call for ``turn_s``, but at least once, and return its median in microseconds."""
    times_s: list[float] = []
    while not times_s or sum(times_s) < turn_s:
        started_at = time.perf_counter()
        call()
        times_s.append(time.perf_counter() - started_at)
    return {name: 1e6 * median(times_s)}


def show(results: dict[str, Comparison]) -> dict[str, str]:
    rows = []
    for interface, comparison in results.items():
        (peer,) = comparison.keys() - {OURS}
        for name, ours in comparison[OURS].items():
            theirs = comparison[peer][name]
            rows.append(
                {
                    "Call, µs": f"{interface}: {name}",
                    OURS: typical(ours),
                    "Peer": f"{peer} {typical(theirs)}",
                    "Ratio": ratio(ours, theirs),
                }
            )
    return {"interfaces": table(rows)}
