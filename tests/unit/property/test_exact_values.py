"""A value comes back as it was or is refused; two calls share a key only if they look the same."""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, IntFlag, StrEnum
from fractions import Fraction
from ipaddress import ip_address, ip_interface
from itertools import product
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.errors import CannotWrite
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.values.converter import MIN_ROWS
from tiercluster.values.keys import encode_key
from tiercluster.values.serialization import ValueCodec

T = TypeVar("T")


class Right(IntFlag):
    READ = 1
    WRITE = 2


class Level(IntEnum):
    LOW = 1


class Word(StrEnum):
    ONE = "1"


class Text(str):
    pass


class Number(int):
    pass


class Rows(list[Any]):
    pass


class Single(NamedTuple):
    item: Any


@dataclass(eq=False)
class Box(Generic[T]):
    item: T


class Labelled(Box[int]):
    __slots__ = ("label",)

    def __init__(self, label: Any) -> None:
        self.item, self.label = 0, label


@dataclass
class Order:
    prices: list[Any]

    def __post_init__(self) -> None:
        self.first = self.prices[:1]


class Model(pydantic.BaseModel, extra="allow"):
    item: Any = None
    _note: Any = pydantic.PrivateAttr(None)


def noted(note: Any) -> Model:
    model = Model()
    model._note = note  # noqa: SLF001 - a private attribute is the case
    return model


def seen(value: Any) -> Any:
    """All that a function could see of the values below. It shares no code with what it checks."""
    match value:
        case dict():
            inner = getattr(value, "default_factory", None), [*map(seen, value.items())]
        case list() | tuple():
            inner = [*map(seen, value)]
        case set() | frozenset():
            inner = sorted(repr(seen(member)) for member in value)
        case numpy.ndarray():
            inner = repr(value), value.dtype.type, value.dtype.metadata, value.flags.fnc
        case Model():
            inner = seen([dict(value), value._note, value.model_fields_set])  # noqa: SLF001
        case Box() | Order():
            inner = seen(
                [value.item, getattr(value, "label", 0)] if isinstance(value, Box) else vars(value)
            )
        case _:
            inner = hex(value) if type(value) is int else repr(value)
    return type(value), inner


ZONES = [None, UTC, ZoneInfo("Europe/Berlin"), ZoneInfo("Africa/Lagos"), ZoneInfo("UTC")]
ZONES += [timezone(timedelta(hours=1)), timezone(timedelta(hours=1), "CET")]
NOON = datetime(2026, 1, 1, 12)
# Many of them are equal, or print alike.
ALIKE = [
    *(None, "None", True, "True", 1, 1.0, "1", "1.0", b"1", bytearray(b"1"), 1 + 0j, Fraction(1)),
    *(Decimal("1"), Decimal("1.0"), Decimal("-0"), Decimal("sNaN"), Decimal("Infinity")),
    *(0, 0.0, -0.0, -1, "-1", 2**64, float("inf"), "inf", Right.READ, Right(0), Right(7)),
    *(Level.LOW, Word.ONE, Path("1"), UUID(int=1), str(UUID(int=1)), NOON.date(), "2026-01-01"),
    *("", ":", "a:", ":a", "a", "%3A", "%s1", "-", "é", ip_address("fe80::1%eth0")),
    *(ip_address("fe80::1"), ip_interface("10.0.0.1/8"), timedelta(1)),
    *(NOON.replace(tzinfo=zone, fold=fold) for zone in ZONES for fold in (0, 1)),
    *(NOON.time().replace(tzinfo=zone) for zone in ZONES),
]
UNSTORABLE = [Text("1"), Number(1), 2**9000, "\udcc3\udca9"]
WRAPPINGS = [
    lambda x: [x],
    lambda x: (x,),
    lambda x: {"a": x, "b": 0},
    lambda x: {"b": 0, "a": x},
    lambda x: OrderedDict(a=x, b=0),
    lambda x: OrderedDict(b=0, a=x),
    lambda x: Counter({"a": x, "b": 0}),
    lambda x: defaultdict(list, a=x, b=0),
    lambda x: defaultdict(int, a=x, b=0),
    lambda x: {Box(x)},
    lambda x: frozenset({Box(x)}),
    lambda x: {(Box(x),): 0},
    lambda x: Order([x]),
    lambda x: Model(item=x),
    lambda x: Model(other=x),
    *(noted, Single, Box, Box[int], Labelled),
]


def values(leaves: st.SearchStrategy[Any], wrappings: list[Any]) -> st.SearchStrategy[Any]:
    def wrapped(value: Any, ways: list[Any]) -> Any:
        for way in ways:
            value = way(value)
        return value

    return st.builds(wrapped, leaves, st.lists(st.sampled_from(wrappings), max_size=3))


LEAVES = st.sampled_from(ALIKE) | st.one_of(
    st.integers(),
    st.floats(),
    st.text(),
    st.decimals(),
    st.timedeltas(),
    st.datetimes(timezones=st.sampled_from(ZONES)),
)
STORABLE = values(LEAVES, WRAPPINGS)
ANY = values(LEAVES | st.sampled_from(UNSTORABLE), [*WRAPPINGS, lambda x: Rows([x])])


@pytest.mark.slow
@given(STORABLE)
@settings(max_examples=200)
def test_every_type_that_the_docs_list_comes_back_as_it_was(value: Any) -> None:
    codec = ValueCodec("cbor")
    assert seen(codec.decode(*codec.encode(value))) == seen(value)


@pytest.mark.slow
@pytest.mark.parametrize("serializer", ["cbor", "json"])
@given(ANY)
@settings(max_examples=150)
def test_a_value_comes_back_as_it_was_or_is_refused_when_stored(
    serializer: str, value: Any
) -> None:
    codec = ValueCodec(serializer)
    with suppress(CannotWrite):
        assert seen(codec.decode(*codec.encode(value))) == seen(value)


def assert_long_list_comes_back(common: Any, odd: Any, at: int = -1) -> None:
    items, codec = [common] * MIN_ROWS, ValueCodec("cbor")
    items[at] = odd
    assert seen(codec.decode(*codec.encode(items))) == seen(items)


@pytest.mark.slow
@given(STORABLE, STORABLE, st.lists(st.sampled_from(WRAPPINGS), max_size=2), st.integers(-1, 0))
@settings(max_examples=100)
def test_a_long_list_comes_back_as_it_was(common: Any, odd: Any, ways: list[Any], at: int) -> None:
    for way in ways:
        common, odd = way(common), way(odd)
    assert_long_list_comes_back(common, common)
    assert_long_list_comes_back(common, odd, at)


GRID = numpy.arange(4).reshape(2, 2)
NEARLY_ALIKE = [
    [(), (1,), (1, 2), (True, 2.0), Single(1)],
    [{}, {"1": 1}, {Word.ONE: 1}, {b"1": 1}, {"1" * 200: 1}, {"a": 1, "b": 2}, {"b": 2, "a": 1}],
    [[], [1], [1] * 300, [(1,)], set(), {"1"}, {Word.ONE}, {b"1"}, frozenset("1")],
    [Box(1), Labelled(1), Model(), Model(item=None), Model(other=1), noted(1)],
    [NOON.date(), *(NOON.replace(tzinfo=zone, fold=at) for zone in ZONES[:3] for at in (0, 1))],
    [GRID, GRID.T, GRID[0], GRID[:, 0], GRID[:0], numpy.array(1), *map(GRID.astype, "idO?")],
    [GRID, GRID.astype(">i8"), GRID.astype("M8[s]")],
]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("group", NEARLY_ALIKE, ids=lambda group: type(group[0]).__name__)
def test_one_item_that_differs_from_the_others_stays_different(group: list[Any]) -> None:
    for common, odd in product(group, repeat=2):
        assert_long_list_comes_back(common, odd)


@pytest.mark.parametrize("way", [*WRAPPINGS, lambda x: x])
def test_a_long_list_with_one_item_that_cannot_be_stored_is_refused(way: Any) -> None:
    for odd in UNSTORABLE:
        with pytest.raises(CannotWrite):
            ValueCodec("cbor").encode([*[way("1")] * MIN_ROWS, way(odd)])


class Event(pydantic.BaseModel, Generic[T], frozen=True):
    at: datetime
    link: pydantic.HttpUrl
    what: T


NumberedEvent = Event[int]


class Events(pydantic.RootModel[set[NumberedEvent]]):
    pass


def test_a_model_that_pydantic_has_parsed_comes_back_and_makes_a_key() -> None:
    text = '[{"at": "2026-01-01T12:00:00+01:00", "link": "https://example.org", "what": 1}]'
    events, codec = Events.model_validate_json(text), ValueCodec("cbor")
    found = codec.decode(*codec.encode(events))
    assert (found, repr(found)) == (events, repr(events))
    keys, other = keys_of(None), Events.model_validate_json(text.replace("org", "com"))
    assert keys.key((found, 0), {}) == keys.key((events, 0), {}) != keys.key((other, 0), {})


def keys_of(template: str | None) -> FunctionKeys:
    return FunctionKeys(lambda a, b: None, template, (), None)


def assert_told_apart(template: str | None, calls: list[tuple[Any, Any]]) -> None:
    keys, known = keys_of(template), dict[bytes, Any]()
    for call in calls:
        assert known.setdefault(encode_key(keys.key(call, {})), seen(call)) == seen(call)


TEMPLATES = [None, "p:{a}:{b}", "{a}-{b}"]


@pytest.mark.parametrize("template", TEMPLATES)
def test_no_two_values_that_are_alike_share_a_key(template: str | None) -> None:
    texts = [alike for alike in ALIKE if isinstance(alike, str | int)]
    assert_told_apart(template, [(a, b) for a in texts for b in texts])
    assert_told_apart(template, [(a, 0) for a in (*ALIKE, *UNSTORABLE[:2], UNSTORABLE[3])])


@pytest.mark.slow
@pytest.mark.parametrize("template", TEMPLATES)
@given(STORABLE)
@settings(max_examples=30)
def test_calls_share_a_key_if_and_only_if_they_look_the_same(template: Any, value: Any) -> None:
    assert_told_apart(template, [(value, 0), *((way(value), 0) for way in WRAPPINGS)])
    keys = keys_of(template)
    assert keys.key((value, 0), {}) == keys.key((), {"b": 0, "a": copy.deepcopy(value)})
