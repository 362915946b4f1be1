"""A bug of ours costs a call only its cache."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing.states import state_of

pytestmark = pytest.mark.usefixtures("lenient")

KEY = "memoize.keys.default_keys.DefaultKeys.call"
STORE = "memoize.pickles.result_codec.ResultCodec.encode"
PLACES = (
    "client.functions.home_of",
    KEY,
    "memoize.calls.results.preview_arguments",
    "memoize.inputs.patches._add_audit_hook",
    "memoize.inputs.watching.Watch.record_read",
    "memoize.inputs.watching.Watch.record_missing",
    "memoize.inputs.watching.Watch.record_variable",
    "memoize.inputs.watching.Watch.record_environment_iteration",
    "memoize.calls.runs.DefaultKeyRun.build_traces",
    STORE,
    "memoize.calls.explanations.Explainer.build_record",
)
Plant = Callable[[str], None]


class Member:
    pass


@pytest.fixture
def plant(monkeypatch: pytest.MonkeyPatch) -> Plant:
    def bug(*args: object, **kwargs: object) -> None:
        raise AttributeError("planted")

    monkeypatch.setattr("tiercluster.memoize.caveats._logged", Recent(100))
    return lambda place: monkeypatch.setattr(f"tiercluster.{place}", bug)


def doubled(items: list[int]) -> list[int]:
    print(*items, end=" ")
    Path(__file__).read_bytes()
    os.environ.get("SHOP")
    iter(os.environ)
    Path("absent").exists()
    return [2 * item for item in items]


def fail(*arguments: object) -> Any:
    raise LookupError("the user's own")


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["plain", "locked", "batched"])
def test_each_call_runs_once_with_one_warning_and_leaves_no_claim(
    cache: Client, plant: Plant, place: str, kind: str, caplog: Any, capsys: Any
) -> None:
    plant(place)
    if kind == "batched":
        function = cache.batched(doubled, batch_size=2)
    else:
        function = cache.cached(doubled, lock=kind == "locked")
    assert function([1, 2, 3]) == function([1, 2, 3]) == [2, 4, 6]
    assert capsys.readouterr().out == "1 2 3 " * 2
    (warning,) = caplog.messages
    assert "a bug in tiercluster: AttributeError at " in warning
    if place != PLACES[0]:
        assert not function.invalidate([1, 2, 3])


@pytest.mark.parametrize("place", [KEY, STORE])
def test_a_function_that_runs_into_a_bug_is_listed(cache: Client, plant: Plant, place: str) -> None:
    plant(place)
    cache.cached(doubled)([1])

    (listed,) = cache.functions()
    assert "internal error" in listed.uncached


@pytest.mark.parametrize("place", PLACES)
def test_under_the_strict_switch_it_raises(
    cache: Client, plant: Plant, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_CACHED", "strict")
    assert environment()["TIERCLUSTER_CACHED"] == "strict"
    plant(place)
    with pytest.raises(AttributeError, match="planted"):
        cache.cached(doubled)([1])


@pytest.mark.parametrize("place", [PLACES[0], KEY, STORE])
def test_an_async_method_runs_once(
    served: ServedCluster, namespace: str, plant: Plant, place: str, capsys: Any
) -> None:
    async def main() -> Any:
        async with AsyncClient(served.address, namespace=namespace, timeout=WAIT_TIMEOUT_S) as aio:

            class Shop:
                @aio.cached
                async def prices(self) -> list[int]:
                    return doubled([1])

            return await Shop().prices()

    plant(place)
    assert asyncio.run(main()) == [2]
    assert capsys.readouterr().out == "1 "


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_a_trace_that_cannot_be_checked_is_no_hit(
    cache: Client, plant: Plant, decorator: str, capsys: Any
) -> None:
    function = getattr(cache, decorator)(doubled)
    function([1])
    plant("memoize.inputs.input_checks.InputChecker.find_changed")
    assert function([1]) == [2]
    assert capsys.readouterr().out == "1 1 "


def test_a_batch_whose_arguments_cannot_be_judged_runs_whole(cache: Client, plant: Plant) -> None:
    plant("memoize.calls.batch_arguments.BatchParameters.find_ambiguous")
    assert cache.batched(doubled)([1, 2]) == [2, 4]


def test_a_refresh_leaves_no_old_result(cache: Client, plant: Plant) -> None:
    function = cache.cached(doubled)
    function([1])
    plant(STORE)
    assert function.refresh([1]) == [2]
    assert not function.explain([1])


@pytest.mark.parametrize("place", [KEY, "memoize.calls.claims.withdraw"])
def test_a_bug_does_not_replace_the_functions_error(
    cache: Client, plant: Plant, place: str, capsys: Any
) -> None:
    plant(place)
    with pytest.raises(LookupError, match="the user's own"):
        cache.cached(lambda: fail(doubled([1])))()
    assert capsys.readouterr().out == "1 "


def test_the_users_mistakes_are_no_bugs(cache: Client, caplog: Any) -> None:
    callbacks = {"key": fail, "unless": fail, "depends_on": [fail], "hash_by": {list: fail}}
    for option, value in (callbacks | {"tags": ["{items[9]}"]}).items():
        with pytest.raises(LookupError):
            cache.cached(doubled, **{option: value})([1])
    for option, value in {"key": "{", "ttl": "x", "ignore": ["x"], "tags": 1, "lock": -1}.items():
        with pytest.raises((TypeError, ValueError)):
            cache.cached(doubled, **{option: value})
    with pytest.raises(LookupError):
        cache.cached(fail)()
    with pytest.raises(TypeError, match="missing"):
        cache.cached(doubled)()
    with pytest.raises(ValueError, match="0 results for 1 items"):
        cache.batched(lambda items: [])([1])
    assert "a bug in" not in caplog.text


def test_the_error_of_a_signal_handler_passes(cache: Client, monkeypatch: Any) -> None:
    monkeypatch.setattr(f"tiercluster.{KEY}", lambda *_: signal.raise_signal(signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, fail)
    try:
        with pytest.raises(LookupError, match="the user's own"):
            cache.cached(doubled)([1])
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_it_also_passes_while_a_set_is_put_in_order(cache: Client, monkeypatch: Any) -> None:
    """That reads the members' states, and ignores what their own methods raise."""
    signals = [signal.SIGUSR1]

    def interrupted(value: object) -> Any:
        while signals:
            signal.raise_signal(signals.pop())
        return state_of(value)

    monkeypatch.setattr("tiercluster.memoize.hashing.fingerprints.state_of", interrupted)
    before = signal.signal(signal.SIGUSR1, fail)
    try:
        with pytest.raises(LookupError, match="the user's own"):
            cache.cached(lambda members: len(members))({Member(), Member()})
    finally:
        signal.signal(signal.SIGUSR1, before)
