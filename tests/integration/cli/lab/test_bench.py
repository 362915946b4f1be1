"""The load generator: its requests, its measurements, and that it notices a wrong value."""

from __future__ import annotations

import gzip
import itertools
from collections import Counter
from collections.abc import Iterable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.served_cluster import ServedCluster
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import UNREACHABLE, raising, store_nothing
from tiercluster import Client
from tiercluster.cli.lab.bench import (
    MAX_BATCH,
    MAX_THREADS,
    BenchClient,
    BenchPlan,
    batches,
    share,
    trace_keys,
    value_of,
    zipf_keys,
    zipf_weights,
)
from tiercluster.cli.lab.measuring import GROWTH, Latencies
from tiercluster.cluster.protocol.messages import Kind


@pytest.mark.slow
@given(st.lists(st.floats(min_value=1e-6, max_value=100), min_size=1, max_size=200))
def test_a_percentile_is_never_too_low_and_at_most_a_bucket_too_high(took: list[float]) -> None:
    latencies = Latencies()
    for seconds in took:
        latencies.record(seconds)
    for percent in (50, 90, 99, 100):
        exact = sorted(took)[max(0, -(-len(took) * percent // 100) - 1)]
        assert exact <= latencies.percentile(percent) * (1 + 1e-9)
        assert latencies.percentile(percent) <= exact * GROWTH * (1 + 1e-9)


def test_merged_latencies_count_the_operations_of_both() -> None:
    one, other, both = Latencies(), Latencies(), Latencies()
    for took in (0.001, 0.002, 0.5):
        one.record(took)
        both.record(took)
    other.record(0.003)
    both.record(0.003)
    one.merge(other)
    assert [one.percentile(p) for p in (1, 50, 99)] == [both.percentile(p) for p in (1, 50, 99)]
    assert (one.count, one.longest_s) == (4, 0.5)


@pytest.mark.slow
@given(st.text(min_size=1), st.integers(min_value=0, max_value=5000))
def test_a_value_follows_from_its_key(key: str, size: int) -> None:
    assert value_of(key, size) == value_of(key, size)
    assert len(value_of(key, size)) == size


def test_a_large_value_shrinks_only_to_half() -> None:
    assert len(gzip.compress(value_of("a", 100_000))) == pytest.approx(50_000, rel=0.02)


def test_values_of_different_keys_differ() -> None:
    assert value_of("a", 100) != value_of("b", 100)


@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
def test_a_trace_is_read_with_or_without_gzip(tmp_path: Path, pack: object) -> None:
    file = tmp_path / "trace"
    file.write_bytes(pack(b"a\nb\n\n a b \nc"))  # type: ignore[operator]
    assert list(trace_keys(file)) == ["a", "b", "a b", "c"]


def test_workers_share_the_keys_without_overlap() -> None:
    keys = [str(i) for i in range(10)]
    assert sorted(itertools.chain(*(share(keys, w, 3) for w in range(3)))) == sorted(keys)
    assert list(batches(keys, 4)) == [keys[:4], keys[4:8], keys[8:]]


def test_zipf_keys_are_skewed_and_repeat_with_their_seed() -> None:
    weights = zipf_weights(1000, 0.99)
    drawn = list(itertools.islice(zipf_keys(weights, 1), 5000))
    assert drawn == list(itertools.islice(zipf_keys(weights, 1), 5000))
    assert drawn != list(itertools.islice(zipf_keys(weights, 2), 5000))
    assert Counter(drawn).most_common(1)[0][0] == "key:0"


def play(client: Client, keys: Iterable[list[str]], writes: float = 0.0) -> BenchClient:
    plan = BenchPlan(None, None, 1, 1, 1, 0.0, None, value_size=64, ttl=None, writes=writes, seed=1)
    worker = BenchClient(plan, 0, keys)
    worker.run(nullcontext(client))
    return worker


def test_a_miss_is_filled_and_the_next_read_hits(client: Client) -> None:
    tally = play(client, [["a"], ["a"], ["a", "b"]]).tally
    assert (tally.hits, tally.misses, tally.writes) == (2, 2, 2)
    assert client.get("a") == value_of("a", 64)
    assert (tally.reads_took.count, tally.writes_took.count) == (3, 2)


@pytest.mark.parametrize("value", [b"something else", "text", 7])
def test_a_wrong_value_is_noticed(client: Client, value: object) -> None:
    client.set("a", value)
    assert play(client, [["a"], ["a", "b"]]).tally.wrong == 2


def test_a_worker_counts_errors_and_goes_on(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "get", raising(UNREACHABLE))
    worker = play(client, [["a"], ["b"]])
    assert (worker.tally.failed_reads, worker.tally.reads, worker.tally.writes) == (2, 2, 0)
    assert worker.last_error.startswith("Unavailable: no member answers")


def test_refused_writes_are_counted(
    client: Client, served: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(served["n1"].scripts, Kind.STORE, store_nothing)
    tally = play(client, [["a"], ["b", "c"]], writes=1.0).tally
    assert (tally.writes, tally.not_stored, tally.hits) == (3, 3, 0)


def test_an_endless_run_ends_at_its_deadline(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.cli.lab.bench.monotonic", partial(next, itertools.count()))
    document = run("bench", "--seconds", "8", "--threads", "1", "--json").json
    assert document["hits"] + document["misses"] == 7


def test_bench_reports_and_clears_its_keys(run: Run, client: Client) -> None:
    ran = run("bench", "--requests", "50", "--threads", "3", "--key-count", "5", "--json")
    assert ran.code == 0
    document = ran.json
    assert document["hits"] + document["misses"] == 50
    assert document["hit_ratio"] == pytest.approx(document["hits"] / 50)
    assert document["wrong"] == document["errors"] == 0
    assert set(document["read_ms"]) == {"requests", "mean", "p50", "p90", "p99", "p99.9", "max"}
    assert list(client.scan()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "most", "requests"),
    [("--threads", MAX_THREADS, MAX_THREADS), ("--batch", MAX_BATCH, 1)],
)
def test_bench_runs_at_its_limits_and_refuses_more(
    run: Run, flag: str, most: int, requests: int
) -> None:
    small = ("--threads", "1", "--key-count", "5", "--value-size", "16B", "--json")
    bench = partial(run, "bench", *small, "--requests", str(requests), flag)
    document = bench(str(most)).json
    assert (document["hits"] + document["misses"], document["errors"]) == (most, 0)
    refused = bench(str(most + 1))
    assert (refused.code, refused.out) == (2, "")
    assert flag in refused.err


def test_bench_keeps_a_namespace_that_was_named(run: Run, client: Client) -> None:
    run("bench", "--requests", "5", "--namespace", "mine")
    assert list(client.scan())


def test_bench_plays_a_trace_to_its_end(run: Run, tmp_path: Path) -> None:
    trace = tmp_path / "keys.gz"
    trace.write_bytes(gzip.compress(b"a\nb\na\nb\nc\n"))
    document = run("bench", "--trace", str(trace), "--threads", "1", "--json").json
    assert (document["hits"], document["misses"]) == (2, 3)
    assert "hit ratio 40.00%" in run("bench", "--trace", str(trace), "--threads", "1").out


def test_bench_without_a_cluster_exits_3_at_once(run: Run, client: Client) -> None:
    client.close()  # so that every call raises Unavailable
    ran = run("bench", "--requests", "2", "--namespace", "mine")
    assert (ran.code, ran.out) == (3, "")


def test_bench_exits_1_if_nothing_is_answered(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "get", raising(UNREACHABLE))
    ran = run("bench", "--requests", "2")
    assert ran.code == 1
    assert "last error: Unavailable" in ran.err


def damaged(file: Path, kept: int, more: bytes) -> Path:
    """A gzip file of many keys, intact only at the beginning."""
    packed = gzip.compress(b"".join(b"key-%d\n" % (i * 7919) for i in range(20_000)))
    file.write_bytes(packed[:kept] + more)
    return file


@pytest.mark.slow_after_first
@pytest.mark.parametrize("more", [b"", b"\xff" * 4000], ids=["cut off", "spoiled"])
@pytest.mark.parametrize(("kept", "code"), [(12, 2), (6_000, 1)], ids=["at once", "later"])
def test_a_damaged_trace_is_reported(
    run: Run, tmp_path: Path, kept: int, more: bytes, code: int
) -> None:
    ran = run("bench", "--trace", str(damaged(tmp_path / "trace.gz", kept, more)))
    assert ran.code == code
    assert "trace.gz is corrupt" in ran.err
