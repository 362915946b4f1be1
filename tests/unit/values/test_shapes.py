"""Python values come back from CBOR with their type, or are not written."""

from __future__ import annotations

import re
import sqlite3
import sys
import time as clock
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum, Flag, IntEnum
from types import SimpleNamespace
from typing import Any, NamedTuple

import cbor2
import pytest
from pydantic import create_model

from tests.harness.call_counts import count_calls
from tiercluster import register_type
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.values.columns import MAX_JOINED_CHARS
from tiercluster.values.converter import MAX_DEPTH, MIN_NUMBERS, MIN_ROWS, NAMED
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

Point = namedtuple("Point", "x y")
columns: dict[str, Any] = {"first name": (str, ...)}
Sheet = create_model("Sheet", **columns)
CBOR = ValueCodec("cbor")


class Row(NamedTuple):
    id: int
    at: datetime


class Colour(Enum):
    RED = "red"


class Level(IntEnum):
    HIGH = 3


class Access(Flag):
    READ = 1


@dataclass
class User:
    name: str
    born: date | None = None
    friends: list[User] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.name == "hostile":
            raise AssertionError("code of the class ran")


@dataclass(frozen=True, slots=True)
class Money:
    cents: int


@dataclass
class Failure(Exception):
    why: str


def there_and_back(value: Any) -> Any:
    return CBOR.decode(*CBOR.encode(value))


@pytest.mark.parametrize(
    "value",
    [
        datetime(2026, 1, 2, 3, 4, 5, 6),
        datetime(2026, 1, 2, tzinfo=UTC),
        date(2026, 1, 2),
        time(1, 2, 3),
        time(1, tzinfo=UTC),
        timedelta(days=-1, microseconds=5),
        (),
        (1, "a"),
        [(1, (2, [3]))],
        Point(1, (2,)),
        Row(1, datetime(2026, 1, 1)),
        Colour.RED,
        Level.HIGH,
        frozenset({(1, 2)}),
        {(1, 2): (3,)},
        {Point(1, 2): {Money(5)}},
        Money(5),
        User("Ada", date(1815, 12, 10), [User("Charles")]),
        {"rows": [(1, None), (2, 2.5)]},
    ],
    ids=repr,
)
def test_a_value_comes_back_equal_and_of_its_type(value: Any) -> None:
    found = there_and_back(value)
    assert found == value
    assert type(found) is type(value)
    assert repr(found) == repr(value)


class Text(str):
    """As templates make them."""

    __slots__ = ()


@pytest.mark.parametrize(
    "value", [OrderedDict(a=1), defaultdict(int, a=1), Counter("aab"), bytearray(b"x"), Access.READ]
)
def test_a_value_that_equals_a_plain_one_keeps_its_own_type(value: Any) -> None:
    assert repr(there_and_back([value])) == repr([value])


def row_of_sqlite() -> Any:
    connection = sqlite3.connect(":memory:")
    connection.row_factory = sqlite3.Row
    row = connection.execute("select 1 as id").fetchone()
    connection.close()
    return row


def local_class() -> Any:
    @dataclass
    class Local:
        x: int

    return Local(1)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (row_of_sqlite, "changing its type"),
        (lambda: deque([1]), "changing its type"),
        (lambda: slice(3), "pickle"),
        (lambda: SimpleNamespace(a=1), "pickle"),
        (lambda: Text("x"), "changing its type"),
        (lambda: re.compile("a"), "pickle"),
        (lambda: memoryview(b"x"), "changing its type"),
        (clock.gmtime, "changing its type"),
        (lambda: defaultdict(lambda: 1), "factory"),
        (lambda: -(2**9000), "1024 bytes"),
        (lambda: 2**600_000, "1024 bytes"),
        (lambda: Failure("x"), "besides its fields"),
        (local_class, "looked up by name"),
    ],
)
def test_a_value_that_would_come_back_changed_is_refused_when_written(
    make: Callable[[], Any], why: str
) -> None:
    for value in (make(), {"in": [make()]}):
        with pytest.raises(SerializationError, match=why):
            CBOR.encode(value)


@pytest.mark.parametrize("way", [lambda v: (v,), lambda v: frozenset([v]), lambda v: Money(v)])
def test_a_deep_value_can_be_read_or_is_not_written(way: Callable[[Any], Any]) -> None:
    value = way(1)
    for _ in range(MAX_DEPTH - 1):
        value = way(value)
    CBOR.encode(value)
    there_and_back(value)
    with pytest.raises(SerializationError, match="deep"):
        CBOR.encode(way(value))


def wrapped_in_long_lists(value: Any) -> Any:
    for way in (Money, lambda one: (one,), lambda one: {"a": one}, lambda one: Point(one, 0)):
        value = [way(value), *[way(0)] * MIN_ROWS]
    return value


@pytest.mark.slow
def test_a_deep_value_in_long_lists_can_be_read_or_is_not_written() -> None:
    value: Any = 1
    with suppress(CannotWrite):
        while True:
            stored = CBOR.encode(wrapped_in_long_lists(value := (value,)))
    assert CBOR.decode(*stored)


def test_a_long_list_that_contains_itself_is_not_split_at_each_level() -> None:
    visits = []

    class Visited:
        pass

    register_type(Visited, parts=(), encode=lambda item: visits.append(item) or (), decode=Visited)
    rows: list[Any] = []
    rows += [(Visited(), rows)] * MIN_ROWS
    with pytest.raises(SerializationError, match="contains itself"):
        CBOR.encode(rows)
    assert len(visits) < 10 * MIN_ROWS


@pytest.mark.parametrize(
    "row", [lambda n: (n, date(2026, 1, 1)), lambda n: {"id": n, "at": datetime(2026, 1, 1)}]
)
def test_a_long_list_of_like_items_is_not_walked_in_python(row: Callable[[int], Any]) -> None:
    rows = [*map(row, range(5000))]
    assert 0 < count_calls(lambda: there_and_back(rows), in_files="converter|shape") < 100
    assert there_and_back(rows) == rows


@pytest.mark.parametrize("last", [0, 255, 256, 2**16, -1, 2**31, -(2**63), 2**63, True, 1.0, None])
def test_many_numbers_keep_their_values_and_types(last: Any) -> None:
    for numbers in ([7] * MIN_NUMBERS + [last], [-0.0, float("nan")] * MIN_NUMBERS + [last]):
        assert repr(there_and_back(numbers)) == repr(numbers)


@pytest.mark.parametrize(
    "parts", [("s", b"ab"), ("BH", b"abc"), ("", b""), ("H", b"a"), ("B", [1])]
)
def test_forged_numbers_are_refused(parts: tuple[Any, ...]) -> None:
    with pytest.raises(SerializationError):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, ["numbers", *parts])), Encoding.CBOR)


@pytest.mark.parametrize(
    ("text", "is_joined"),
    [
        ("", True),
        ("é" * (MAX_JOINED_CHARS - 1), True),
        ("é" * MAX_JOINED_CHARS, False),
        ("a\0b", False),
    ],
    ids=["tiny", "short", "long", "with NUL"],
)
def test_many_texts_come_back_whether_or_not_they_are_joined(text: str, is_joined: bool) -> None:
    texts = ["", *(text + chr(256 + number) for number in range(MIN_NUMBERS))]
    assert there_and_back(texts) == texts
    assert (b"texts" in CBOR.encode(texts)[0]) is is_joined


@pytest.mark.parametrize("parts", [(), (b"a",), (["a"],), ("a", "b")])
def test_forged_texts_are_refused(parts: tuple[Any, ...]) -> None:
    with pytest.raises(SerializationError):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, ["texts", *parts])), Encoding.CBOR)


@dataclass(slots=True)
class Sparse:
    number: int


def test_a_slot_that_is_not_set_stays_so_in_a_long_list() -> None:
    items = [Sparse(number) for number in range(MIN_ROWS)]
    del items[0].number
    first, *others = there_and_back(items)
    assert (hasattr(first, "number"), others) == (False, items[1:])


def as_columns(name: str, count: int, *parts: Any) -> Any:
    return cbor2.CBORTag(NAMED, ["columns", name, bytes(2 * count), *parts])


def test_columns_as_the_next_test_makes_them_are_read() -> None:
    item = as_columns(f"{__name__}:Money", 1, "cents", as_columns("dict", 1, ["cents"], [5]))
    assert CBOR.decode(cbor2.dumps(item), Encoding.CBOR) == [Money(5)]


ENDLESS = cbor2.CBORTag(NAMED, ["range", 0, 2**60, 1])


@pytest.mark.parametrize(
    ("item", "why"),
    [
        (as_columns("tuple", 0, [1]), "do not have the length"),
        (as_columns("tuple", 2, [1]), "do not have the length"),
        (as_columns("tuple", 1, [1], [1, 2]), "different lengths"),
        (as_columns("tuple", 1, ENDLESS), "expected list"),
        (as_columns("dict", 1, [1], [1]), "do not fit"),
        (as_columns("dict", 1, ["k" * 101], [1]), "do not fit"),
        (as_columns("set", 1, b"\1", [1]), "do not fit"),
        (as_columns("list", 1, b"\2", [1]), "do not fit"),
        (as_columns("list", 3, [1, -1, 1], [1]), "lengths of some lists or arrays"),
        (as_columns("frozenset", 1, [ENDLESS]), "expected tuple"),
        (as_columns("subprocess:Popen", 1, [["true"]]), "__del__"),
        (as_columns(f"{__name__}:Money", 1, "cents", [{"__array__": 1}]), "not allowed"),
        (as_columns(f"{__name__}:Money", 1, "cents", [ENDLESS]), "not a string"),
    ],
)
def test_columns_that_we_would_not_write_are_refused(item: Any, why: str) -> None:
    with pytest.raises(SerializationError, match=why):
        CBOR.decode(cbor2.dumps(item), Encoding.CBOR)


@pytest.mark.parametrize("count", [1, MIN_ROWS])
def test_a_class_that_has_changed_or_is_not_loaded_is_an_error(
    monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    stored = [CBOR.encode([instance] * count) for instance in (Money(5), Point(1, 2), Colour.RED)]

    @dataclass
    class Richer:
        cents: int
        currency: str

    here = sys.modules[__name__]
    monkeypatch.setattr(here, "Money", Richer)
    monkeypatch.setattr(here, "Point", namedtuple("Point", "x"))
    monkeypatch.setattr(here, "Colour", Level)
    for encoded in stored:
        with pytest.raises(SerializationError, match="has changed"):
            CBOR.decode(*encoded)
    monkeypatch.delitem(sys.modules, __name__)
    with pytest.raises(SerializationError, match="import its module"):
        CBOR.decode(*stored[0])


@pytest.mark.parametrize(
    "item",
    [
        [],
        "x",
        [1],
        ["os:system", "true"],
        ["subprocess:Popen", "true"],
        ["tuple:x"],
        ["datetime"],
        ["datetime", 5],
        ["timedelta", 10**30],
        [f"{__name__}:User", "name"],
        ["cbor2:nothing"],
        [f"{__name__}:Colour", ["RED"]],
        [f"{__name__}:test_what_is_deep_can_be_read", 1],
    ],
)
def test_a_forged_name_cannot_make_an_object_of_another_kind(item: Any) -> None:
    with pytest.raises(SerializationError):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, item)), int(Encoding.CBOR))


def test_no_code_of_a_class_runs_when_it_is_read() -> None:
    item = [f"{__name__}:User", "name", "hostile", "born", None, "friends", []]
    found = CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, item)), int(Encoding.CBOR))
    assert found.name == "hostile"


def test_plain_cbor_without_named_types_is_read() -> None:
    assert CBOR.decode(cbor2.dumps((1, [2])), int(Encoding.CBOR)) == [1, [2]]


@pytest.mark.parametrize(
    "item",
    [
        ["bytearray", 2**40],
        ["ZoneInfo", "../../etc/passwd"],
        ["defaultdict", "eval"],
        ["Decimal", [0, [1], 10**9]],
        [f"{__name__}:Money", "cents", 1, "__class__", 2, "cents"],
    ],
)
def test_a_named_type_with_invalid_parts_is_refused(item: Any) -> None:
    with pytest.raises(SerializationError):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, item)), int(Encoding.CBOR))


def test_a_field_that_is_gone_is_not_taken_for_an_attribute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    user = User("Ada")
    user.note = "added"  # type: ignore[attr-defined]
    stored, swapped = CBOR.encode(user), CBOR.encode(Point(1, 2))
    assert CBOR.decode(*stored).note == "added"
    monkeypatch.setattr(sys.modules[__name__], "User", make_dataclass("User", ["name"]))
    monkeypatch.setattr(sys.modules[__name__], "Point", namedtuple("Point", "y x"))
    for encoded in (stored, swapped):
        with pytest.raises(SerializationError, match="has changed"):
            CBOR.decode(*encoded)


def test_the_name_of_a_field_may_have_a_space() -> None:
    row = Sheet.model_validate({"first name": "Ada"})
    assert CBOR.decode(*CBOR.encode(row)) == row


@pytest.mark.parametrize("tag", [1, 2, 35, NAMED, 99_999])
def test_a_tag_of_cbor_comes_back_as_that_tag(tag: int) -> None:
    value = cbor2.CBORTag(tag, cbor2.CBORTag(35, ["a", 5]))
    assert CBOR.decode(*CBOR.encode(value)) == value


def test_a_range_comes_back_with_its_own_bounds() -> None:
    for value in (range(9, 1, -2), range(1, 1), range(2**70)):
        assert repr(CBOR.decode(*CBOR.encode(value))) == repr(value)


@pytest.mark.parametrize("position", [0, 50, 99])
def test_a_key_that_only_equals_a_string_is_not_stored_as_one_among_many_dicts(
    position: int,
) -> None:
    rows: list[dict[Any, int]] = [{"x": 1, "y": 2} for _ in range(100)]
    rows[position] = {"x": 1, Text("y"): 2}
    with pytest.raises(CannotWrite, match="Text"):
        there_and_back(rows)
