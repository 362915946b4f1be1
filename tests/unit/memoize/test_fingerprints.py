"""Fingerprints tell functions and objects apart, or refuse them."""

from __future__ import annotations

import array
import ctypes
import functools
import io
import re
import threading
import time
import typing
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from datetime import time as time_of_day
from decimal import Decimal
from enum import IntEnum
from importlib.machinery import SourceFileLoader
from importlib.resources import files
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network
from pathlib import PurePosixPath, PureWindowsPath
from textwrap import dedent
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NewType, TypeVar
from zoneinfo import ZoneInfo

import numpy
import pandas
import pydantic
import pytest
import typing_extensions

from tiercluster import Client
from tiercluster.errors import SerializationError
from tiercluster.memoize.keys.errors import advise_hash_by
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.serialization import ValueCodec


def defined(source: str, **names: Any) -> Any:
    known = {"__name__": "__main__", **names}
    exec(dedent(source), known)  # noqa: S102
    return known["f"]


def times(factor: Any) -> Callable[[Any], Any]:
    return lambda x: x * factor


def noting(notes: list[int]) -> Callable[[], Any]:
    return lambda: notes.append(1) or [len(notes) for _ in "x"]


def counting(count: int) -> Callable[[], int]:
    def following() -> int:
        nonlocal count
        count += 1
        return count

    return following


def with_rate(rate: int, decorate: Callable[[Any], Any] = lambda function: function) -> Any:
    tax = decorate(lambda price: price * tax.rate)
    tax.rate = rate
    return tax


def locked(function: Callable[[], Any]) -> Callable[[], Any]:
    lock, callers = threading.Lock(), [function]
    return lambda: (lock, callers, function())


def throttled(rate: int) -> Callable[[], Any]:
    lock, last = threading.Lock(), 0

    def call() -> Any:
        nonlocal last
        before, last = last, time.monotonic_ns()
        return lock, rate, before

    return call


class Status(IntEnum):
    OK = 0

    @classmethod
    def _missing_(cls, value: Any) -> Status:
        unknown = int.__new__(cls, value)
        unknown._name_, unknown._value_ = "UNKNOWN", value
        return unknown


class LastOnly(dict[str, list[int]]):
    """Hides values from `items` and pickle, much like the ``request.GET`` of Django."""

    def items(self) -> Any:
        return [(name, values[-1]) for name, values in super().items()]


class Holiday(date):
    name: str


def holiday(name: str) -> Holiday:
    day = Holiday(2026, 1, 1)
    day.name = name
    return day


class Forgetful:
    """Leaves the state of its other base out of its pickle."""

    __slots__ = ()

    def __reduce__(self) -> Any:
        return type(self), ()


class ForgetfulDate(Forgetful, date): ...


class ForgetfulDeque(Forgetful, deque[int]): ...


class ForgetfulArray(Forgetful, numpy.ndarray): ...


class RemotePath(PurePosixPath):
    __slots__ = ("host",)


def remote_path(host: int) -> RemotePath:
    path = RemotePath("/a")
    path.host = host
    return path


@dataclass(slots=True, weakref_slot=True)
class Slotted:
    n: int


class Opened(Slotted): ...


class Pair(tuple[int, int]): ...


T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    item: T


MAKERS: dict[str, Callable[[int], Any]] = {
    "closure": times,
    "closure of a closure": lambda n: times(times(n)),
    "list that is also read": lambda n: noting([n]),
    "counter that is also read": counting,
    "attribute of a function": with_rate,
    "attribute of a cached function": lambda n: with_rate(n, Client().cached()),
    "decorator of a cached function": lambda n: functools.wraps(Client().cached()(abs))(times(n)),
    "unknown value of an enum": Status,
    "constant": lambda n: defined(f"def f(x): return x * {n}"),
    "inner code": lambda n: defined(f"def f(x): return lambda: {n}"),
    "default": lambda n: defined("def f(x=n): return x", n=n),
    "script's path": lambda n: defined("def f(): return 1", __file__=f"/{n}/run.py"),
    "script's constant": lambda n: defined("def f(): return [N for _ in 'x']", N=n),
    "script's function": lambda n: defined(f"""
        def g(): return f(), {n}
        def f(): return g()
        """),
    "script's function with a lock": lambda n: defined(
        f"""
        def g(lock=lock): return {n}
        def f(): return g()
        """,
        lock=threading.Lock(),
    ),
    "script's decorated function": lambda n: defined(
        f"""
        @locked
        def g(): return {n}
        def f(): return g()
        """,
        locked=locked,
    ),
    "default beside a lock": lambda n: defined(
        f"""
        def g(rate={n}, *, lock=lock): return rate
        def f(): return g()
        """,
        lock=threading.Lock(),
    ),
    "closure beside a lock": lambda n: defined("def f(): return g()", g=throttled(n)),
    "partial with a lock": lambda n: defined(
        "def f(): return g()", g=functools.partial(times(n), threading.Lock())
    ),
    "module": lambda n: defined("def f(): return N", __name__=f"module{n}"),
    "partial": lambda n: functools.partial(pow, n),
    "lru_cache": lambda n: functools.cache(times(n)),
    "method": lambda n: f"{n}".join,
    "array": lambda n: numpy.arange(4) * n,
    "shape": lambda n: numpy.arange(4).reshape(n, -1),
    "dtype": lambda n: numpy.zeros(2, ("i8", "f8")[n - 1]),
    "mask": lambda n: numpy.ma.array([1, 2], mask=[n == 1, False]),
    "subclass of dict": lambda n: LastOnly(id=[n, 9]),
    "deque": lambda n: deque([n]),
    "its limit": lambda n: deque(maxlen=n),
    "range": range,
    "date": lambda n: date(2026, 1, n),
    "date or midnight": lambda n: (date, datetime)[n - 1](2026, 1, 1),
    "subclass of date": lambda n: holiday(f"{n}"),
    "fold": lambda n: datetime.min.replace(fold=n - 1),
    "fold of a time": lambda n: time_of_day(fold=n - 1),
    "zone": lambda n: datetime(2026, 1, 1, n, tzinfo=timezone(timedelta(hours=n))),
    "duration": lambda n: timedelta(microseconds=n),
    "trailing zeros": lambda n: Decimal("1." + "0" * n),
    "pattern": lambda n: re.compile("a" * n),
    "namespace": lambda n: SimpleNamespace(n=n),
    "date that pickles less": lambda n: ForgetfulDate(2026, 1, n),
    "deque that pickles less": lambda n: ForgetfulDeque([n]),
    "array that pickles less": lambda n: numpy.full(1, n).view(ForgetfulArray),
    "slot of a path": remote_path,
    "slots": Slotted,
    "slots and a dict": Opened,
    "subclass of tuple": lambda n: Pair((0, n)),
    "bytearray": bytearray,
    "array of the standard library": lambda n: array.array("iI"[n - 1], [1]),
    "slice": slice,
    "struct_time": lambda n: time.struct_time((*[0] * 9, "UTC", n)),
    "alias": lambda n: list[(int, str)[n - 1]],
    "dtype alone": lambda n: numpy.dtype(f"i{n}"),
    "offset": lambda n: pandas.offsets.BusinessHour(start=f"0{n}:00"),
    "week of an offset": lambda n: pandas.offsets.CDay(
        calendar=numpy.busdaycalendar(f"11111{n - 1}0")
    ),
    "type argument": lambda n: Box[(int, int | None)[n - 1]](1),
    "literal type argument": lambda n: Box[Callable[[Any, Literal[n]], None]](1),
    "new type as an argument": lambda n: Box[NewType("Id", (int, str)[n - 1])](1),
    "bound of a variable": lambda n: Box[TypeVar("U", bound=(int, str)[n - 1])](1),
    "constraints of a variable": lambda n: Box[TypeVar("U", bytes, (int, str)[n - 1])](1),
    "unpacked type argument": lambda n: Box[(tuple[*tuple[int]], tuple[tuple[int]])[n - 1]](1),
    "empty tuple type": lambda n: Box[(typing.Tuple, typing.Tuple[()])[n - 1]](1),  # noqa: UP006
    "value of an alias": lambda n: Box[typing_extensions.TypeAliasType("A", (int, str)[n - 1])](1),
    "default of a variable": lambda n: Box[typing_extensions.TypeVar("U", default=Literal[n])](1),
    "half of a signature": lambda n: Box[getattr(typing.ParamSpec("P"), ("args", "kwargs")[n - 1])](
        1
    ),
    "sequence in an annotation": lambda n: Box[Annotated[int, ([1], (1,))[n - 1]]](1),
    "forward reference": lambda n: Box[typing.Self | typing.ForwardRef(f"Node{n}")](1),
    "field of a type argument": lambda n: Box[Annotated[int, pydantic.Field(gt=n)]](1),
    "pattern of a field": lambda n: Box[Annotated[str, pydantic.Field(pattern="a" * n)]](1),
    "digits of a field": lambda n: Box[Annotated[int, pydantic.Field(max_digits=n)]](1),
    "relative offset": lambda n: pandas.DateOffset(days=n),
    "url": lambda n: pydantic.AnyUrl(f"http://host/{n}"),
    "zone of pydantic": lambda n: pydantic.TypeAdapter(datetime).validate_python(
        f"2026-01-01T00:00+0{n}:00"
    ),
}


@pytest.mark.parametrize("what", MAKERS)
def test_different_values_have_different_fingerprints(what: str) -> None:
    make = MAKERS[what]
    assert fingerprint(make(1)) == fingerprint(make(1)) != fingerprint(make(2))


@pytest.mark.parametrize("host_bits", [0, 1, 8])
@pytest.mark.parametrize("kind", [IPv4Interface, IPv4Network, IPv6Interface, IPv6Network])
def test_a_network_keeps_its_fingerprint_when_it_is_used(kind: Any, host_bits: int) -> None:
    prefix = kind(0).max_prefixlen - host_bits
    before = fingerprint(network := kind((0, prefix)))
    assert network.hostmask
    assert fingerprint(network) == before != fingerprint(kind((256, prefix)))


def test_an_attribute_of_a_network_counts() -> None:
    before = fingerprint(network := IPv4Network("10.0.0.0/8"))
    network.label = "mine"
    assert fingerprint(network) != before


def test_a_network_that_differs_from_its_text_counts_by_its_attributes() -> None:
    before = fingerprint(network := IPv4Network("10.0.0.0/8"))
    network.netmask = IPv4Network("10.0.0.0/16").netmask
    assert str(network) == "10.0.0.0/8"
    assert fingerprint(network) != before


def test_different_paths_with_the_same_text_are_told_apart() -> None:
    dot = PurePosixPath("..a").with_suffix("")
    assert fingerprint(dot) != fingerprint(PurePosixPath())
    assert fingerprint(PureWindowsPath("./c:")) != fingerprint(PureWindowsPath("c:"))


@pytest.mark.parametrize(
    "within",
    [
        lambda t: t,
        lambda t: list[t] | None,
        lambda t: Callable[[t], int],
        lambda t: Annotated[t, 1],
    ],
)
def test_a_type_argument_is_not_taken_for_another_class_of_its_name(within: Any) -> None:
    assert fingerprint(Box[within(Slotted)](1))
    with pytest.raises(TypeError, match="at module level"):
        fingerprint(Box[within(type("Slotted", (), {}))](1))


def test_an_unknown_form_of_typing_is_refused() -> None:
    form = type("Novel", (), {"__module__": "typing", "__repr__": lambda self: "Novel"})
    with pytest.raises(TypeError, match="Novel"):
        fingerprint(Box[form()](1))


def test_an_alias_may_refer_to_itself() -> None:
    members: list[Any] = []
    tree = typing_extensions.TypeAliasType("Tree", list[members])
    members.append(tree)
    assert fingerprint(Box[tree](1))


def test_dates_and_decimals_are_not_inspected_as_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """That takes many times longer, for every row of a column."""
    monkeypatch.delattr("tiercluster.memoize.hashing.fingerprints.state_of")
    assert fingerprint([date.min, datetime.min, time_of_day.min, timedelta.min, Decimal(1)])


def test_lines_counters_and_locks_do_not_count() -> None:
    source = """
        def f():
            global n
            n += 1
            with lock:
                return rows
    """
    first = defined(source, n=1, rows=[1], lock=threading.Lock())
    moved = defined("\n\n" + source, n=2, rows=[1], lock=threading.Lock())
    assert fingerprint(first) == fingerprint(moved)


def test_a_script_is_the_same_in_a_worker_and_after_its_last_line() -> None:
    source, loader = "def f(): return log(__name__, __file__)", SourceFileLoader("", "/run.py")
    running = fingerprint(defined(source, __file__="/run.py"))
    assert fingerprint(defined(source, __file__="/run.py", __name__="__mp_main__")) == running
    assert fingerprint(defined(source, __loader__=loader)) == running


def test_a_wrapper_has_its_own_defaults() -> None:
    @functools.wraps(lambda language="en": language)
    def german(**options: str) -> str:
        return options.get("language", "de")

    keys = FunctionKeys(german, None, (), None)
    assert keys.key((), {}) != keys.key((), {"language": "en"})


@pytest.mark.parametrize(
    ("value", "why", "advice"),
    [
        (object(), "by identity", "hash_by=.*__cache_key__"),
        (iter([1]), "consuming", "Pass a list instead"),
        (memoryview(b""), "memoryview", "hash_by=.*__cache_key__"),
    ],
    ids=range(3),
)
def test_a_value_without_a_fingerprint_is_refused_with_advice(
    value: Any, why: str, advice: str
) -> None:
    with pytest.raises(
        SerializationError, match=rf"argument 'x'.*{why}.*{advice}.*only if"
    ) as told:
        FunctionKeys(times(1), None, (), None).key((value,), {})
    assert "key=" not in str(told.value), "that would stop noticing edits"


@pytest.mark.parametrize("value", [object(), iter([1]), memoryview(b"")], ids=range(3))
def test_a_closure_without_a_fingerprint_is_refused_as_it_tells_functions_apart(value: Any) -> None:
    with pytest.raises(SerializationError, match=r"variable factor.*hash_by="):
        FunctionKeys(times(value), None, (), None).key((1,), {})
    held = value, iter(())
    with pytest.raises(SerializationError, match="argument 'held'"):
        FunctionKeys(lambda held=held: held, None, (), None).key((), {})


class TypeSpec(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char_p),
        ("basicsize", ctypes.c_int),
        ("itemsize", ctypes.c_int),
        ("flags", ctypes.c_uint),
        ("slots", ctypes.c_void_p),
    )


NAME = b"bindings.Extension"  # the class keeps a pointer to it


def extension_class() -> Any:
    """As binding generators make them: mutable, without a constructor, with one word of state."""
    no_slots, is_base_type = ctypes.create_string_buffer(16), 1 << 10
    spec = TypeSpec(NAME, object.__basicsize__ + 8, 0, is_base_type, ctypes.addressof(no_slots))
    make = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p)
    kind = make(("PyType_FromSpec", ctypes.pythonapi))(ctypes.addressof(spec))
    kind.__eq__ = lambda self, other: True
    return kind


Extension = extension_class()


class Subclass(Extension): ...


class Pickled(Forgetful, Extension): ...


@dataclass
class WithFields(Extension):
    n: int = 0


@pytest.mark.parametrize("kind", [Extension, Subclass, Pickled, WithFields])
def test_an_object_with_state_in_an_extension_class_is_refused(kind: type) -> None:
    with pytest.raises(TypeError, match="Extension is an extension class"):
        fingerprint([kind()])
    with pytest.raises(SerializationError):
        ValueCodec("cbor").encode(kind())


def test_a_zone_from_a_file_is_not_taken_for_the_zone_whose_name_it_has() -> None:
    tokyo = files("tzdata").joinpath("zoneinfo/Asia/Tokyo").read_bytes()
    zone = ZoneInfo.from_file(io.BytesIO(tokyo), key="UTC")
    with pytest.raises(TypeError, match="from a file"):
        fingerprint(zone)
    with pytest.raises(SerializationError, match="from a file"):
        ValueCodec("cbor").encode(zone)


def test_the_repr_of_a_proxy_is_not_advised() -> None:
    """For Flask's `current_app`, it shows the same name whatever the configuration is."""
    advice = advise_hash_by([pytest.importorskip("werkzeug.local").LocalProxy])
    assert "LocalProxy: lambda value" in advice


@pytest.mark.parametrize("key", [None, "page:{x}"])
def test_a_proxy_is_refused_as_it_is_the_same_for_all_users(key: str | None) -> None:
    current_user = pytest.importorskip("werkzeug.local").LocalProxy(lambda: "ada")  # of Flask-Login
    with pytest.raises(SerializationError, match="only a proxy for"):
        FunctionKeys(times(1), key, (), None).key((current_user,), {})
