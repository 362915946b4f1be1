"""Cached functions explain their misses, and list their results, hits and time saved."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections import UserDict
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy
import pydantic
import pytest

from tests.harness.cluster import WAIT_TIMEOUT_S, wait_until
from tests.harness.memory_cluster import failed
from tests.harness.ports import free_ports
from tests.harness.projects import Project
from tests.harness.records import put_record
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, cached_off
from tiercluster.client import background
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls import cached_calls, call_loader
from tiercluster.memoize.catalog import catalog, hits, listings, reports
from tiercluster.memoize.catalog.entry_keys import HIT_COUNT, TIME_SAVED, catalog_keys_for
from tiercluster.memoize.catalog.listings import matches_name
from tiercluster.memoize.catalog.reports import FUNCTION_HEADINGS, FunctionStats, Table
from tiercluster.node.workers import functions_page
from tiercluster.operations import steps
from tiercluster.operations.key_slots import slot_of
from tiercluster.tiermap import Tier, TierRecovered, TierRecovering, TierRef
from tiercluster.values.encodings import RAW
from tiercluster.values.keys import CATALOG, Space
from tiercluster.values.limits import MAX_VALUE_BYTES

Patch = pytest.MonkeyPatch
APP = """
from caches import cache
RATES = [1]
class Tax:
    def of(self, x): return x * 2
def net(x): return Tax().of(x) * RATES[0]
@cache.cached(version=3, tags=["prices"], depends_on=["env:REGION"])
def f(year, source=None): return net(year)
"""


@dataclass
class Login:
    word: str


def raw_catalog(cache: Client) -> Client:
    raw = cache.namespaced("")
    api_of(raw).space = Space(CATALOG)
    return raw


@pytest.mark.parametrize(
    ("old", "new", "label"),
    [
        ("[1]", "[2]", "global app.RATES"),
        ("x * 2", "x * 3", "function app.Tax.of"),
        (" * RATES[0]", "", "function app.net"),
        ("net(year)", "year", "function app.f"),
        ("version=3", "version=4", "option version"),
    ],
)
def test_an_edit_is_named(project: Project, old: str, new: str, label: str) -> None:
    project.load(APP).f(2026)
    told = project.load(APP.replace(old, new)).f.explain(2026)
    assert (bool(told), told.changed) == (False, (label,))
    assert str(told) == f"app.f: miss, changed: {label}"


def test_arguments_files_and_variables_are_named(
    project: Project, tmp_path: Path, monkeypatch: Patch
) -> None:
    f, file = project.load(APP).f, tmp_path / "in.csv"
    assert str(f.explain(1)) == "app.f: miss, never computed"
    f(1, file), f(2)
    f = project.load(APP).f
    assert f.explain(2)
    assert (f.explain(3, file).reason, f.explain(3, file).changed) == (
        "never computed",
        ("argument year",),
    )
    file.touch()
    monkeypatch.setenv("REGION", "north")
    assert f.explain(1, file).changed == ("environment variable REGION", f"file {file}")
    with cached_off():
        assert f.explain(2).reason == "bypassed"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("key", [None, "k:{x}", lambda x: f"{x}"])
def test_it_tells_how_a_result_has_gone(cache: Client, key: Any) -> None:
    f = cache.cached(key=key, tags=["t"])(lambda x: x)
    for remove, reason in (
        (lambda: f.invalidate(1), "invalidated"),
        (f.clear, "invalidated"),
        (lambda: cache.invalidate_tag("t"), "invalidated"),
        (lambda: cache.delete(f.key_for(1)), "no longer stored"),
    ):
        assert (f(1), f.explain(1).reason, len(f.results())) == (1, "hit", 1)
        remove()
        assert (f.explain(1).reason, f.results()) == (reason, [])
        assert f.explain(2).reason == "never computed"
    (brief := cache.cached(0.001, key)(lambda x: -x))(1)
    wait_until(lambda: not brief.explain(1), "it expires")
    assert brief.explain(1).reason == "expired"


def test_a_result_is_not_called_lost_while_its_tier_is_only_out() -> None:
    about = {"by": "n1", "ref": TierRef("n1", Tier.HOT), "generation": 1}
    with ServedCluster(1) as cluster, Client(cluster.address, timeout=WAIT_TIMEOUT_S) as cache:
        f = cache.cached(lambda x: x)
        f(1)
        for command in (failed("n1/hot"), TierRecovering(id="probed", **about)):
            cluster.commit(command)
            said = f.explain(1)
            assert (said.reason, "n1/hot is out" in said.detail) == ("unavailable", True)
        cluster.commit(TierRecovered(id="back", keep=True, **about))
        assert (f.explain(1).reason, f.explain(2).reason) == ("hit", "never computed")


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_an_unreachable_server_is_a_reason_and_not_an_error(decorator: str) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Client(address, timeout=0.1) as cache:
        f = getattr(cache, decorator)(lambda items: items)
        said = f.explain([1])
    assert said.reason == "unavailable"
    assert address in said.detail


def test_an_outage_explains_a_miss_only_if_it_may_hide_all_copies() -> None:
    with (
        ServedCluster(replicas=2) as cluster,
        Client(cluster.address, timeout=WAIT_TIMEOUT_S) as cache,
    ):
        f = cache.cached(lambda x: x)
        f(1)
        cache.delete(f.key_for(1))
        cluster.commit(failed("n1/cold"))
        assert f.explain(1).reason == "no longer stored"
        cluster.commit(failed("n2/cold"))
        assert f.explain(1).detail.startswith("n1/cold, n2/cold are out of service")


def test_results_of_earlier_code_are_listed_and_pruned(project: Project, cache: Client) -> None:
    (app := project.load(APP)).f(50)
    cache.set("app.f:mine", 1)
    app.RATES[0] = 10
    app.f(50, [numpy.zeros((2, 3)), Path("/a/b.csv")])
    assert [
        (result.arguments, result.size_bytes, result.is_current) for result in app.f.results()
    ] == [
        ("year=50, source=[<ndarray 2x3>, b.csv]", 4, True),
        ("year=50, source=None", 3, False),
    ]
    assert str(cache.functions()).splitlines() == [
        "function  results  size  earlier code  hits  time saved",
        "app.f           2   7 B           3 B     0        0 ms",
    ]
    assert [app.f.prune(older_than=3600), app.f.prune(older_than=0, dry_run=True)] == [0, 1]
    assert [app.f.prune(), app.f.prune()] == [1, 0]
    (kept,) = app.f.results()
    assert (kept.is_current, set(cache.scan())) == (True, {kept.key, "app.f:mine"})


def test_hits_and_time_saved_add_up_over_clients(
    served: ServedCluster, cache: Client, monkeypatch: Patch
) -> None:
    def same(x: int) -> int:
        return x

    def figures() -> list[tuple[int, float]]:
        return [(function.hits, function.saved_s) for function in cache.functions()]

    monkeypatch.setattr(hits, "MAX_COUNTED_KEYS", 2)
    for step_s in (0.75, 0.25):  # what a run takes, and then a hit
        monkeypatch.setattr(cached_calls, "monotonic", itertools.count(0.0, step_s).__next__)
        monkeypatch.setattr(call_loader, "monotonic", itertools.count(0.0, step_s).__next__)
        list(map(cache.cached(same), [1, 2, 3]))
    assert figures() == [(3, 1.5)]
    with Client(served.address, namespace=cache.namespace, timeout=30) as closed:
        closed.cached(same)(1)
    assert figures() == [(4, 2.0)]
    monkeypatch.setattr(background, "HIT_REPORT_INTERVAL_S", 0.01)
    with Client(served.address, namespace=cache.namespace, timeout=30) as idle:
        idle.cached(same)(1)
        wait_until(lambda: figures() == [(5, 2.5)], "its thread reports")
    monkeypatch.setattr(cached_calls, "monotonic", itertools.count(0.0, 5.25).__next__)
    monkeypatch.setattr(call_loader, "monotonic", itertools.count(0.0, 5.25).__next__)
    cache.cached(same)(1)
    assert figures() == [(6, -2.0)]
    assert str(cache.functions()).endswith(" -2.0 s")


def test_secrets_are_not_stored(cache: Client) -> None:
    def stored() -> bytes:
        return repr(raw.get_many(list(raw.scan()))).encode()

    raw, word = raw_catalog(cache), "hunter2"
    for options in ({"ignore": ["x"]}, {"previews": False}, {"key": "k"}, {"hash_by": {str: len}}):
        cache.cached(**options)(lambda x: 0)(word)
    hidden = cache.cached(lambda *args, api_key: 0)
    hidden(Login(word), {"a": word}, f"db://me:{word}@host", f"/?t={word}", api_key=word)
    assert b"hunter2" not in stored()
    shown = cache.cached(lambda x: 1)
    for remove in (lambda: shown.invalidate(word), shown.clear, cache.clear):
        shown(word)
        assert b"hunter2" in stored()
        remove()
        assert b"hunter2" not in stored()


def test_tables_are_short_and_harmless(cache: Client, monkeypatch: Patch) -> None:
    monkeypatch.setattr(reports, "MAX_PRINTED_ROWS", 1)
    f = cache.cached(lambda **named: 0)
    f(x=10**5000), f(**{"\x1b\ud800<b>" * 99: "x" * 999})
    table: Any = f.results()
    _, row, more = str(table).splitlines()
    assert (row.isprintable(), len(row) < 160, more) == (True, True, "and 1 more")
    assert "&lt;b&gt;" in table._repr_html_()


def test_no_hit_depends_on_the_catalog(cache: Client) -> None:
    runs, raw = list[int](), raw_catalog(cache)
    (f := cache.cached(lambda: runs.append(1)))()
    raw.set_many(dict.fromkeys(raw.scan(), b"\x81\x01"))
    assert (f(), runs, f.explain().reason, cache.functions()) == (None, [1], "hit", [])


def test_beyond_its_limits_an_explanation_is_less_exact(
    project: Project, monkeypatch: Patch
) -> None:
    monkeypatch.setattr(catalog, "MAX_SYMBOLS", 1)
    monkeypatch.setattr(catalog, "MAX_TOMBSTONES", 1)
    app = project.load(APP)
    app.f(1), app.f(2)
    app.RATES[0] += 1
    assert app.f.explain(1).changed == ("its code or globals",)
    app.f.clear()
    assert {app.f.explain(x).reason for x in (1, 2)} == {"invalidated", "never computed"}


def test_the_dashboard_counts_all_results_and_pauses_while_it_does(
    served: ServedCluster, cache: Client, monkeypatch: Patch
) -> None:
    raw_catalog(cache).clear()
    list(map(cache.cached(lambda x: x), range(9)))
    cache.cached(lambda: bytes(900))()
    pauses: list[float] = []
    monkeypatch.setattr(listings, "MAX_BUFFERED_KEYS", 5)
    monkeypatch.setattr(functions_page, "TIMEOUT_S", 30)
    monkeypatch.setattr(functions_page, "FULL_SPEED_S", 0)
    monkeypatch.setattr(functions_page, "sleep", pauses.append)

    told = functions_page.functions_document(served.address.split(","), None)
    assert told is not None
    assert not told["partial"]
    assert [function["results"] for function in told["functions"]] == [1, 9]
    assert pauses


def test_the_async_client_has_the_same(served: ServedCluster) -> None:
    async def main() -> None:
        async with AsyncClient(served.address, namespace="async", timeout=30) as client:
            f = client.cached(lock=True)(asyncio.sleep)
            await asyncio.gather(f(0.01), f(0.01))
            assert await f.explain(0.01)
            assert (len(await f.results()), await f.prune()) == (1, 0)
            assert [function.hits for function in await client.functions()] == [1]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *((name, "hush") for name in ("pwd", "db_pass", "cookie", "api_keys")),
        *(("to", text) for text in ("user=a password=hush", "UID=a;PWD=hush", "Bearer hush")),
        *(("url", text) for text in ("pg://a:hush/1@host", "http://a/?x-sig=hush")),
        *(("header", text) for text in ("Authorization: Bearer hush", "Basic hush")),
        pytest.param("url", f"pg://a:{'hush' * 300}@host", id="long token"),
    ],
)
def test_previews_leave_out_common_credentials(cache: Client, name: str, text: str) -> None:
    (connect := cache.cached(lambda **options: 0))(**{name: text})
    assert "hush" not in connect.results()[0].arguments


def test_arguments_that_a_wrapper_shifts_are_neither_ignored_nor_shown(cache: Client) -> None:
    def login(session: object, password: str = "") -> str:
        return password

    wrapper = functools.wraps(login)(lambda *args: login(None, *args))
    cached = cache.cached(ignore=["session"])(wrapper)
    assert [cached("a"), cached("b")] == ["a", "b"]
    assert {result.arguments for result in cached.results()} == {"args[0]=***"}


@pytest.mark.parametrize(("max_functions", "is_partial"), [(1, True), (2, False)])
def test_a_listing_says_if_it_has_left_out_functions(
    cache: Client, max_functions: int, is_partial: bool
) -> None:
    list(map(cache.cached(lambda x: x), range(3)))
    list(map(cache.cached(lambda x: -x), range(3)))
    listing = listings.Listing(api_of(cache), max_functions=max_functions)
    found = runner_of(cache)(listing.stats())
    assert [function.results for function in found] == [3] * max_functions
    assert listing.is_partial == is_partial


def test_a_preview_leaves_out_secrets_of_common_names_and_forms(cache: Client) -> None:
    f, word = cache.cached(lambda **named: 0), "hunter2hunter2"
    for name in ("jwt", "db_pw", "creds", "api_keys", "aws_access_key_id", "session_id"):
        f(**{name: word})
    for value in (f"sk-{word}", f"me:{word}@db", f"Token {word}", ["--password", word]):
        f(x=value)
    assert [result.arguments for result in f.results() if "hunter2" in result.arguments] == []
    f(max_tokens=5, mapping="task-force-number-nine")
    assert f.results()[0].arguments == "max_tokens=5, mapping='task-force-number-nine'"


def test_a_result_that_was_not_stored_is_explained(cache: Client, monkeypatch: Patch) -> None:
    monkeypatch.setattr("tiercluster.memoize.calls.explanations.MAX_COMPARED", 2)
    f = cache.cached(cache_none=False)(lambda n: object() if n else None)
    f(2), f(1), f(0)
    assert [f.explain(n).reason for n in range(3)] == ["not stored", "not stored", "never computed"]
    assert "cache_none" in f.explain(0).detail


class Text(str):  # as from LangChain's StrOutputParser
    __slots__ = ()


class Response(pydantic.BaseModel):
    pass


def response_of_an_sdk() -> Response:
    vars(response := Response())["_request_id"] = "1"
    return response


@pytest.mark.parametrize("make", [object, Text, UserDict, response_of_an_sdk])
@pytest.mark.usefixtures("served")  # a local client always has a secret
def test_an_unsupported_result_is_explained_with_its_remedy(cache: Client, make: Any) -> None:
    f = cache.cached(lambda: [make()])
    f()
    assert type(make()).__name__ in f.explain().detail
    assert "set TIERCLUSTER_HMAC_KEY" in f.explain().detail


def forge(cache: Client, **changes: Any) -> None:
    """Store a changed copy of a record, under the key that the changed one would have."""
    run, api = runner_of(cache), api_of(cache)
    (listed,) = run(listings.Listing(api).functions())
    forged = replace(run(listed.catalog.read_records())[0], **changes)
    run(put_record(api, forged.function, forged))


@pytest.mark.parametrize(
    "changes",
    [
        {"function": "f" * 1023},
        {"version": "0" * 17},
        {"arguments": "x" * 1000},
        {"size_bytes": -1},
        {"tokens": b"junk"},
        {"inputs": (("", b""),) * 2000},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_record_that_no_client_would_write_counts_as_missing(cache: Client, changes: Any) -> None:
    (f := cache.cached(lambda: 1))()
    forge(cache, **changes)
    is_replaced = "function" not in changes
    assert len(cache.functions()) == len(f.results()) == (0 if is_replaced else 1)


def test_a_record_counts_only_under_its_own_key(cache: Client) -> None:
    (f := cache.cached(lambda: 1))()
    raw = raw_catalog(cache)
    (key,) = raw.scan(f"{api_of(cache).space.name.hex()}:", match="*:r{*")
    raw.set(f"{key}0", raw.get(key))
    assert (len(f.results()), cache.functions()[0].results) == (1, 1)


@pytest.mark.slow
@pytest.mark.usefixtures("served")  # only a cluster has entries this large
def test_large_entries_of_the_catalog_are_read_one_reply_at_a_time(cache: Client) -> None:
    """All at once, they would take more than a timeout, and as much memory as a writer likes."""
    cache.cached(lambda: 1)()
    raw, start = raw_catalog(cache), f"{api_of(cache).space.name.hex()}:"
    for number in range(3):
        key = api_of(raw).space.encode_key(f"{start}{0:016}:r{{0}}{number}")
        runner_of(raw)(api_of(raw).put_entry(key, None, RAW, bytes(MAX_VALUE_BYTES)))
    listing, read_bytes = listings.Listing(api_of(cache)).stats(), [0]

    def carry_out(step: Any) -> None:
        runner_of(cache)(operation for operation in [step])
        read_bytes.append(sum(len(data or b"") for data in getattr(step, "datas", ())))

    (listed,) = steps.run(listing, carry_out)
    raw.delete_prefix(start)
    assert listed.results == 1
    assert MAX_VALUE_BYTES <= max(read_bytes) < 3 * MAX_VALUE_BYTES


def test_a_listed_name_has_its_hash_only_if_another_would_look_the_same() -> None:
    twins = ["__main__.f@b.py-0123456789ab", "__main__.f@b.py-ba9876543210"]
    names = ["__main__.f@a.py-167fa26a44a9", "shop.<lambda>@167fa26a44a9", *twins]
    table = Table(FUNCTION_HEADINGS, [FunctionStats("", name, 1, 1, 0, 0, 0.0) for name in names])
    shown = [line.split()[0] for line in repr(table).splitlines()[1:]]
    assert shown == ["__main__.f@a.py", "shop.<lambda>", *twins]
    for name, label in zip(names, shown, strict=True):
        assert [full for full in names if matches_name(full, label)] == [name]


def test_one_fault_loses_both_counters_of_a_function_or_neither() -> None:
    for number in range(20):
        keys = catalog_keys_for(b"", f"app.f{number}:")
        assert slot_of(keys.counter(HIT_COUNT)) == slot_of(keys.counter(TIME_SAVED))


def test_the_counters_of_the_previous_release_are_added(cache: Client) -> None:
    function = catalog.Catalog(api_of(cache), "app.f:")
    run = runner_of(cache)
    run(catalog.add_hits(function.keys, {}, other_hits=2, overhead_s=0.0))
    run(function.catalog_api.incr(function.keys.prefix + HIT_COUNT, 3, 0, None))
    assert run(function.read_hit_counters()).hits == 5


def test_a_long_reason_for_running_uncached_ends_with_an_ellipsis(cache: Client) -> None:
    runner_of(cache)(catalog.Catalog(api_of(cache), "app.f:").record_uncached_call("why " * 100))
    assert cache.functions()[0].uncached.endswith("why…")
