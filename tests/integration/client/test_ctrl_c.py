"""KeyboardInterrupt and SystemExit leave a call unchanged, wherever they arrive.

Python runs a signal handler when it enters a function, also one that C code has called. So each
test raises the exception at the entry of every function that a call runs, one after the other.
"""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime
from fractions import Fraction
from functools import partial
from inspect import CO_GENERATOR
from pathlib import Path
from types import CodeType, FrameType
from typing import Any
from uuid import UUID

import pytest

import tiercluster
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.common.interrupts import raise_wrapped_interrupt

VALUE = {
    "containers": [[1], (2, None), {"a"}, {3: 4.0}, 2**70],
    "others": [date(2026, 1, 1), datetime(2026, 1, 1, tzinfo=UTC), UUID(int=1), Fraction(1, 3), 1j],
}
FoundIn = tuple[CodeType, CodeType, int]  # a function, its caller, and the position there


def at_calls(found: Callable[[FoundIn], object], work: Callable[[], object]) -> None:
    def trace(frame: FrameType, event: str, arg: object) -> None:
        # Python itself drops an exception in a generator that it finalizes.
        if frame.f_back and not frame.f_code.co_flags & CO_GENERATOR:
            found((frame.f_code, frame.f_back.f_code, frame.f_back.f_lasti))

    before = sys.gettrace()
    gc.disable()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
        gc.enable()


def lost_at(work: Callable[[], object], kind: type[BaseException]) -> list[str]:
    """Return the places from which an exception of this kind does not reach the caller."""
    places: dict[FoundIn, None] = {}
    work()
    at_calls(places.setdefault, work)
    assert places
    return [f"{p[1].co_qualname} > {p[0].co_qualname}" for p in places if is_lost(work, p, kind)]


def is_lost(work: Callable[[], object], place: FoundIn, kind: type[BaseException]) -> bool:
    raised: list[BaseException] = []

    def found(here: FoundIn) -> None:
        if here == place:
            raised.append(kind())
            raise raised[0]

    work()  # reconnects after the last interruption
    try:
        at_calls(found, work)
    except BaseException as error:  # noqa: BLE001 - compared
        return error is not raised.pop()
    return bool(raised)


@pytest.fixture(params=["cluster", "local"])
def cache(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Client]:
    if request.param == "local":
        with tiercluster.local(tmp_path / "cache") as client:
            yield client
    else:
        with ServedCluster(1) as cluster, Client(cluster.address, timeout=30) as client:
            yield client


def result(number: int) -> Any:
    return [(number, 2), {3}]


@pytest.mark.slow_after_first
def test_ctrl_c_ends_a_write_and_a_read(cache: Client) -> None:
    assert lost_at(partial(cache.set, "k", VALUE), KeyboardInterrupt) == []
    assert lost_at(partial(cache.get, "k"), KeyboardInterrupt) == []


@pytest.mark.slow
def test_an_exit_ends_a_hit(cache: Client) -> None:
    function = cache.cached(result)
    function(1)
    assert lost_at(partial(function, 1), SystemExit) == []


@pytest.mark.slow
def test_ctrl_c_ends_the_other_calls(cache: Client) -> None:
    for work in (
        partial(cache.set_many, {"a": (1,), "b": [1]}, ttl=60),
        partial(cache.get_many, ["a", "b"]),
        partial(cache.incr, "n", initial=0),
        partial(cache.delete, "a"),
    ):
        assert lost_at(work, KeyboardInterrupt) == [], work


class TimeLimit(Exception):
    """What a job's signal handler raises, as that of Celery does."""


class SlowToLoad:
    def __reduce__(self) -> Any:
        return signal.raise_signal, (signal.SIGUSR1.value,)


@pytest.mark.linux
def test_the_exception_of_a_signal_handler_is_not_taken_for_a_bad_result(tmp_path: Path) -> None:
    def handler(number: int, frame: FrameType | None) -> None:
        raise TimeLimit

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with tiercluster.local(tmp_path) as cache:
            function = cache.cached(lambda: SlowToLoad(), key=lambda: "k")
            with pytest.raises(TimeLimit):
                [function(), function()]
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_a_cycle_of_causes_is_no_interrupt() -> None:
    error = RuntimeError()
    error.__cause__ = error
    raise_wrapped_interrupt(error)


def wrap_ctrl_c(*_: object) -> Any:
    """Do as many libraries do, which wrap whatever their callbacks raise."""
    raise RuntimeError("a callback has failed") from KeyboardInterrupt()


class Wrapping:
    dumps = loads = wrap_ctrl_c


class Unwritable:
    __reduce__ = wrap_ctrl_c

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Unwritable)

    def __hash__(self) -> int:
        return 0


class Unreadable:
    def __reduce__(self) -> Any:
        return wrap_ctrl_c, ()


def test_ctrl_c_is_taken_out_of_the_error_of_a_serializer(tmp_path: Path) -> None:
    cache = tiercluster.local(tmp_path, serializer=Wrapping())
    with cache, pytest.raises(KeyboardInterrupt):
        cache.set("k", [])


@pytest.mark.parametrize("kind", [Unwritable, Unreadable])
def test_ctrl_c_is_taken_out_of_the_error_of_a_result(tmp_path: Path, kind: type) -> None:
    with tiercluster.local(tmp_path) as cache:
        function = cache.cached(lambda: kind(), key=lambda: "k")
        with pytest.raises(KeyboardInterrupt):
            [function(), function()]


def test_ctrl_c_is_taken_out_of_the_error_of_an_argument(tmp_path: Path) -> None:
    with tiercluster.local(tmp_path) as cache, pytest.raises(KeyboardInterrupt):
        cache.cached(result)(Unwritable())
