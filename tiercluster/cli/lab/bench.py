"""`tiercluster bench`: a workload that reads through the cache as an application does."""

from __future__ import annotations

import gzip
import itertools
import math
import random
import uuid
import zlib
from array import array
from bisect import bisect
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from blake3 import blake3

from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import (
    Location,
    Number,
    Seconds,
    json_flag,
    reach_cluster,
    size,
)
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.client import Client
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES

from .load import LoadClient, Tally, running, total
from .measuring import Latencies

MAX_THREADS = 256
MAX_BATCH = 10_000
DEFAULT_DURATION_S = 10.0
PERCENTILES = (50, 90, 99, 99.9)
GZIP_MAGIC = b"\x1f\x8b"
_LINE_BYTES = MAX_KEY_BYTES + len(b"\r\n")


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """The parameters of a benchmark run, as given by the options of `tiercluster bench`."""

    seconds: float | None
    requests: int | None
    threads: int
    batch: int
    keys: int
    skew: float
    trace: Path | None
    value_size: int
    ttl: float | None
    writes: float
    seed: int

    def streams(self) -> list[Iterator[list[str]]]:
        """Return an iterator for each worker, which yields the keys of each request."""
        streams = [batches(keys, self.batch) for keys in self._key_sources()]
        if self.requests is None:
            return streams

        # Divide the requests evenly, and give the remainder to the first worker.
        per_worker, remainder = divmod(self.requests, self.threads)
        limits = [per_worker] * self.threads
        limits[0] += remainder
        return [
            itertools.islice(stream, limit) for stream, limit in zip(streams, limits, strict=True)
        ]

    def _key_sources(self) -> list[Iterator[str]]:
        """Return each worker's keys: its share of the trace, or else Zipf-distributed keys."""
        workers = range(self.threads)
        if self.trace is not None:
            return [share(trace_keys(self.trace), worker, self.threads) for worker in workers]
        weights = zipf_weights(self.keys, self.skew)
        return [zipf_keys(weights, self.seed + worker) for worker in workers]


@click.command()
@click.option(
    "--seconds",
    type=Seconds(min=0, min_open=True),
    metavar="S",
    help="Duration of the run. [default: 10, or until the end of the --trace file]",
)
@click.option("--requests", type=click.IntRange(min=1), metavar="N", help="Stop after N requests.")
@click.option(
    "--threads",
    type=click.IntRange(1, MAX_THREADS),
    default=4,
    show_default=True,
    help="Number of client threads.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, MAX_BATCH),
    default=1,
    show_default=True,
    help="Keys per request.",
)
@click.option(
    "--trace",
    type=Location(),
    metavar="FILE",
    help="Request the keys in this file, which has one key per line and may be gzipped.",
)
@click.option(
    "--key-count",
    type=click.IntRange(min=1, max=10_000_000),
    default=10_000,
    show_default=True,
    metavar="N",
    help="Number of distinct keys, unless --trace is given.",
)
@click.option(
    "--skew",
    type=Number(0, 5),
    default=0.99,
    show_default=True,
    help="Zipf exponent of the key distribution, unless --trace is given; 0 is uniform.",
)
@click.option(
    "--value-size",
    default="1KiB",
    show_default=True,
    type=size(MAX_VALUE_BYTES),
    metavar="SIZE",
    help="Size of each value.",
)
@click.option(
    "--ttl",
    type=Seconds(min=0, min_open=True),
    metavar="S",
    help="Time to live of each value. [default: no expiry]",
)
@click.option(
    "--writes",
    type=Number(0, 1),
    default=0.0,
    show_default=True,
    metavar="P",
    help="Fraction of requests that write without reading first.",
)
@click.option(
    "--timeout",
    type=Seconds(min=0, min_open=True),
    default=1.0,
    show_default=True,
    metavar="S",
    help="Timeout of each request.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@click.option(
    "--namespace",
    metavar="NAME",
    help=(
        "Namespace to use; its keys are not deleted after the run. [default: a temporary namespace]"
    ),
)
@reach_cluster
@json_flag
@click.pass_context
def bench(
    ctx: click.Context,
    /,
    timeout: float,
    namespace: str | None,
    as_json: bool,
    **params: Any,
) -> None:
    """Generate load and measure throughput, latency and hit ratio.

    Each request reads keys and writes the ones that miss, like an application filling its cache.
    Values are derived from their keys and verified, so the count of "wrong" values must be 0. Exits
    with code 1 if any value was wrong, or if no request succeeded.

    \b
    Example:
      tiercluster bench --seconds 30 --threads 8 --batch 100
      tiercluster bench --trace web07.keys.gz --value-size 4KiB --json
    """
    params["keys"] = params.pop("key_count")

    # Check that the trace file is readable.
    trace = params["trace"]
    if trace is not None:
        try:
            next(trace_keys(trace), None)
        except OSError as error:
            raise Stop(Code.USAGE, f"cannot read the trace {trace}: {error}") from error

    is_endless = params["seconds"] is None and params["requests"] is None and trace is None
    if is_endless:
        params["seconds"] = DEFAULT_DURATION_S
    plan = BenchPlan(**params)

    space = namespace if namespace is not None else f"bench-{uuid.uuid4().hex[:8]}"

    with open_client(invocation_of(ctx), space, timeout) as client:
        client.explain("anything")  # Fail at once if the cluster is unreachable.
        began = monotonic()
        try:
            workers = run(client, plan)
            took_s = monotonic() - began
        finally:
            if namespace is None:
                try:
                    client.clear()
                except TierclusterError as error:
                    print_note(f"could not remove the keys of namespace {space}: {error}")

    document = report(total(worker.tally for worker in workers), took_s)
    if as_json:
        print_json(document)
    else:
        _print_report(document)

    errors = [worker.last_error for worker in workers if worker.last_error]
    if errors:
        print_note(f"last error: {errors[-1]}")
    has_failed = document["wrong"] > 0 or document["operations"] == 0
    ctx.exit(Code.FAILED if has_failed else Code.DONE)


def run(client: Client, plan: BenchPlan) -> list[BenchClient]:
    """Run all workers to the end, on one shared client."""
    streams = plan.streams()
    deadline = monotonic() + (plan.seconds or math.inf)
    workers = [BenchClient(plan, number, stream, deadline) for number, stream in enumerate(streams)]
    with running(workers, lambda: nullcontext(client)) as futures:
        for future in futures:
            future.result()
    return workers


def report(tally: Tally, took_s: float) -> dict[str, Any]:
    """Build the output of `bench --json`. Latencies are per request, in milliseconds."""
    lookups = tally.hits + tally.misses
    operations = lookups + tally.writes
    return {
        "seconds": round(took_s, 3),
        "operations": operations,
        "operations_per_s": round(operations / took_s, 1) if took_s else 0.0,
        "hits": tally.hits,
        "misses": tally.misses,
        "hit_ratio": round(tally.hits / lookups, 4) if lookups else None,
        "writes": tally.writes,
        "not_stored": tally.not_stored,
        "errors": tally.failed_reads + tally.failed_writes,
        "wrong": tally.wrong,
        "read_ms": _summarize_latencies(tally.reads_took),
        "write_ms": _summarize_latencies(tally.writes_took),
    }


def _summarize_latencies(latencies: Latencies) -> dict[str, Any] | None:
    """Return the mean, percentiles and maximum in milliseconds; None without any requests."""
    if not latencies.count:
        return None

    percentiles = {
        f"p{percent:g}": _to_ms(latencies.percentile(percent)) for percent in PERCENTILES
    }
    return {
        "requests": latencies.count,
        "mean": _to_ms(latencies.total_s / latencies.count),
        **percentiles,
        "max": _to_ms(latencies.longest_s),
    }


def _to_ms(seconds: float) -> float:
    return round(seconds * 1000, 3)


def _print_report(document: dict[str, Any]) -> None:
    """Print a benchmark's results as a summary line and a table of latencies."""
    hit_ratio = "-" if document["hit_ratio"] is None else f"{document['hit_ratio']:.2%}"
    click.echo(
        f"{document['operations']} operations in {document['seconds']:.1f} s: "
        f"{document['operations_per_s']:.0f} per second   hit ratio {hit_ratio}   "
        f"not stored {document['not_stored']}   "
        f"errors {document['errors']}   wrong {document['wrong']}"
    )

    rows = []
    for request_kind in ("read", "write"):
        latencies = document[f"{request_kind}_ms"]
        if latencies:
            rows.append((request_kind, *latencies.values()))
    if rows:
        percentile_headers = [f"#p{percent:g} ms" for percent in PERCENTILES]
        print_table(("request", "#count", "#mean ms", *percentile_headers, "#max ms"), rows)


# --- One worker -----------------------------------------------------------------------------------


@dataclass
class BenchClient(LoadClient):
    """A benchmark thread that requests batches of keys until they run out, or until a deadline.

    After a miss it writes the value, which a real application would load from its database.
    """

    plan: BenchPlan
    number: int
    batches: Iterable[list[str]]
    deadline: float = math.inf

    def steps(self) -> Iterator[None]:
        """Send one request per step: usually a read that is followed by a write of the misses."""
        plan = self.plan
        rng = random.Random(plan.seed * 1_000_003 + self.number)
        for keys in self.batches:
            if monotonic() >= self.deadline:
                return

            is_write_only = rng.random() < plan.writes
            to_write = keys if is_write_only else self._read_and_find_misses(keys)
            if to_write:
                self.write({key: value_of(key, plan.value_size) for key in to_write}, plan.ttl)
            yield

    def _read_and_find_misses(self, keys: list[str]) -> list[str]:
        """Read the keys, verify the hits, and return the missing keys (none if the read fails)."""
        hits = self.read(keys).result
        if hits is None:
            return []

        for key, value in hits.items():
            is_expected = isinstance(value, bytes) and value == value_of(key, len(value))
            if not is_expected:
                self.tally.wrong += 1
        return [key for key in dict.fromkeys(keys) if key not in hits]


# --- Keys and values ------------------------------------------------------------------------------


def value_of(key: str, size: int) -> bytes:
    """Derive a value of ``size`` bytes from the key alone, so that any reader can verify it.

    Half of the bytes are padding, so that compression has something to gain, as with real values.
    The other half never repeats, or a large value would shrink to almost nothing.
    """
    noise_bytes = (size + 1) // 2
    noise = blake3(key.encode(errors="surrogateescape")).digest(length=noise_bytes)
    return noise + bytes(size - noise_bytes)


def trace_keys(file: Path) -> Iterator[str]:
    """Yield the keys in a trace file, which has one key per line and may be gzipped.

    Raises:
        OSError: The file cannot be read, or is corrupt.
    """
    with file.open("rb") as raw:
        is_gzip = raw.read(2) == GZIP_MAGIC

    with gzip.open(file, "rb") if is_gzip else file.open("rb") as lines:
        try:
            while line := lines.readline(_LINE_BYTES + 1):
                if len(line) > _LINE_BYTES:  # The path could be an endless device.
                    raise OSError(
                        f"{file} is corrupt, or does not have one key per line: a key exceeds "
                        f"{MAX_KEY_BYTES} bytes"
                    )
                key = line.strip().decode(errors="surrogateescape")
                if key:
                    yield key
        except (EOFError, zlib.error) as error:
            raise OSError(f"{file} is corrupt: {error}") from error


def zipf_weights(count: int, skew: float) -> array[float]:
    """Return the cumulative weights of a Zipf distribution, where key k has 1 / k ** skew."""
    return array("d", itertools.accumulate(1 / k**skew for k in range(1, count + 1)))


def zipf_keys(cumulative_weights: array[float], seed: int) -> Iterator[str]:
    """Draw keys forever, by the cumulative weights of `zipf_weights`."""
    rng = random.Random(seed)
    while True:
        yield f"key:{bisect(cumulative_weights, rng.random() * cumulative_weights[-1])}"


def share(keys: Iterable[str], worker: int, workers: int) -> Iterator[str]:
    """Return one worker's share of the keys, which are dealt to the workers in turn."""
    return itertools.islice(keys, worker, None, workers)


def batches(keys: Iterable[str], size: int) -> Iterator[list[str]]:
    """Group the keys into lists of ``size``. The last list may be shorter."""
    source = iter(keys)
    while batch := list(itertools.islice(source, size)):
        yield batch
