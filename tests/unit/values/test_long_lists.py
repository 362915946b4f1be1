"""The compact forms of long lists and object arrays are exact, quick, and safe to read."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from itertools import pairwise
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import cbor2
import numpy
import pandas
import pytest
import pytz

from tests.harness.call_counts import count_calls
from tests.harness.seeds import seeds
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.values import converter
from tiercluster.values.arrays import of_numpy
from tiercluster.values.converter import NAMED
from tiercluster.values.encodings import Encoding
from tiercluster.values.pieces import joined
from tiercluster.values.serialization import ValueCodec

CODEC = ValueCodec("cbor")
BERLIN = ZoneInfo("Europe/Berlin")
NOON = datetime(2026, 1, 1, 12)


def there_and_back(value: Any) -> Any:
    pieces, flags = CODEC.encode_buffers(value)
    return CODEC.decode(joined(pieces), flags)


def described(value: Any) -> Any:
    """All types and contents of a value, in order."""
    match value:
        case dict():
            return type(value), [described(item) for item in value.items()]
        case list() | tuple():
            return type(value), [described(item) for item in value]
        case numpy.ndarray():
            return value.dtype, value.shape, value.flags.fnc, described(value.tolist())
        case pandas.Timestamp():
            return repr(value), value.unit, value.fold
    return type(value), repr(value)


def objects(items: list[Any]) -> Any:
    return numpy.fromiter(items, object, len(items))


LEAVES = [
    *("", "a", "é", "a\0", "x" * 150, "y" * 2000, b"a", None, True, False),
    *(0, 1, -1, 300, 2**40, 2**70, 0.0, -0.0, 1.0, float("nan"), Decimal("1.0")),
    *(NOON, NOON.date(), NOON.replace(tzinfo=UTC), NOON.replace(tzinfo=BERLIN, fold=1)),
    *(NOON.replace(tzinfo=timezone(timedelta(0), "GMT")), NOON.replace(tzinfo=BERLIN)),
    *(numpy.float32(1), numpy.float64("nan"), numpy.int64(1), numpy.longlong(1), numpy.True_),
    *(
        numpy.arange(2),
        numpy.arange(3),
        numpy.arange(0),
        numpy.ones(1, ">f4"),
        numpy.ones(2, ">f4"),
    ),
    *(pandas.NA, pandas.NaT, pandas.Timestamp(NOON), pandas.Timestamp(NOON).as_unit("s")),
    *(pandas.Timestamp(NOON, tz=zone) for zone in (UTC, BERLIN, pytz.timezone("Europe/Berlin"))),
    pandas.Timestamp("2026-07-01", tz=pytz.timezone("Europe/Berlin")),
    pandas.Timestamp("2026-10-25 01:30", tz=UTC).tz_convert(BERLIN),
    pandas.Timestamp(numpy.datetime64("12000-01-01", "s")),
]


def random_maker(random: Random, depth: int) -> Callable[[], Any]:
    """Return a function that makes items of a few kinds, as the rows of real results are."""
    if depth == 0:
        start = random.randrange(len(LEAVES))
        leaves = LEAVES[start : start + random.choice([1, 2, 3])]
        return lambda: random.choice(leaves)

    first = random_maker(random, random.randrange(depth))
    second = random_maker(random, random.randrange(depth))
    return random.choice(
        [
            lambda: (first(), second()),
            lambda: {"a": first(), "b": second()},
            lambda: {key: first() for key in random.sample("abc", random.randrange(3))},
            lambda: tuple(first() for _ in range(random.randrange(3))),
            lambda: [first() for _ in range(random.randrange(4))],
            lambda: random.choice([first, second])(),
            lambda: f"word {random.randrange(400)}",
        ]
    )


@pytest.fixture
def short_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(converter, "BLOCK_CELLS", 256)
    monkeypatch.setattr(of_numpy, "MIN_CODED_CELLS", 64)
    monkeypatch.setattr(of_numpy, "CODED_BLOCK_CELLS", 256)


@pytest.mark.usefixtures("short_blocks")
@pytest.mark.parametrize("seed", seeds(30, 600))
def test_random_rows_come_back_exactly(seed: int) -> None:
    random = Random(seed)
    make = random_maker(random, depth=random.randrange(4))
    rows = [make() for _ in range(random.choice([40, 300, 600]))]
    numbered = dict(enumerate(rows))
    value = random.choice(
        [rows, rows, tuple(rows), objects(rows), numbered, OrderedDict(numbered), Counter(numbered)]
    )
    assert described(there_and_back(value)) == described(value)


@pytest.mark.usefixtures("short_blocks")
def test_each_kind_of_item_comes_back_exactly_beside_its_neighbour() -> None:
    for first, second in pairwise(LEAVES):
        for items in ([first] * 130, [first, second] * 65):
            expected = described(items[:2])
            assert described(there_and_back(items)[-2:]) == expected
            assert described(there_and_back(objects(items)).tolist()[-2:]) == expected


def test_an_array_of_repeated_objects_keeps_its_shape_and_order() -> None:
    grid = numpy.asfortranarray(objects(["a", None, 1.5] * 1000).reshape(100, 30))
    for value in (grid, grid.T, grid[::-1]):
        assert described(there_and_back(value)) == described(value)


def test_a_mutable_object_that_fills_an_array_is_not_shared_by_the_cells() -> None:
    first, second, *_ = there_and_back(objects([[1]] * 3000))
    assert first == second == [1]
    assert first is not second


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda n: f"city {n % 50}" if n % 9 else None, id="texts and None"),
        pytest.param(lambda n: list(range(n % 300)), id="token IDs"),
        pytest.param(lambda n: {"id": n, **({"extra": 1} if n % 2 else {})}, id="optional keys"),
        pytest.param(lambda n: {"spans": [{"start": n}] * (n % 3)}, id="nested records"),
        pytest.param(lambda n: numpy.arange(n % 40), id="ragged arrays"),
        pytest.param(numpy.float32, id="numpy scalars"),
        pytest.param(lambda n: pandas.Timestamp(n, tz=UTC), id="timestamps"),
        pytest.param(lambda n: NOON.replace(second=n % 60, tzinfo=BERLIN), id="zoned times"),
    ],
)
@pytest.mark.parametrize("as_dict", [False, True])
def test_common_rows_are_not_converted_one_by_one(
    make: Callable[[int], Any], as_dict: bool
) -> None:
    rows = [make(number) for number in range(2000)]
    value = {str(number): row for number, row in enumerate(rows)} if as_dict else rows
    assert 0 < count_calls(lambda: CODEC.encode_buffers(value), in_files="/values/") < 500


def test_a_repeated_text_in_a_table_is_stored_once() -> None:
    text = "a description of a product " * 10
    frame = pandas.DataFrame({"text": pandas.Series([text, None] * 5000, dtype=object)})
    pieces, _ = CODEC.encode_buffers(frame)
    assert joined(pieces).count(text.encode()) == 1
    pandas.testing.assert_frame_equal(there_and_back(frame), frame)


@pytest.mark.parametrize("number", [2**8192, -(2**8192) - 1, Fraction(1, 2**8192)], ids=range(3))
@pytest.mark.parametrize("count", [1, 600])
def test_an_oversized_integer_is_refused_in_every_form(number: Any, count: int) -> None:
    numbers = [number] * count
    for value in (number, numbers, tuple(numbers), [None, *numbers], objects(numbers * 4)):
        with pytest.raises(CannotWrite, match="store it as bytes"):
            CODEC.encode(value)


def test_a_large_defaultdict_keeps_its_factory() -> None:
    value = defaultdict(list, {str(number): [number] for number in range(600)})
    copy = there_and_back(value)
    assert (copy, copy.default_factory) == (value, list)


def named(*content: Any) -> cbor2.CBORTag:
    return cbor2.CBORTag(NAMED, content)


def codes(dtype: str, data: bytes) -> cbor2.CBORTag:
    return named("numpy.ndarray", dtype, data, len(data))


def coded_array(distinct: Any, stored_codes: Any) -> cbor2.CBORTag:
    return named("numpy.ndarray", "coded", named("tuple", 2), False, distinct, stored_codes)


ENDLESS = named("range", 0, 2**60, 1)
ONE_ROW = bytes(converter.ROW_BYTES)


def test_the_forms_are_read_as_the_next_test_forges_them() -> None:
    items = [
        named("repeats", ["a"], "B", b"\0\0"),
        named("groups", b"\1\0", ["a"], [1]),
        coded_array(["a"], codes("|u1", b"\0\0")),
        named("packed", "datetime", ONE_ROW, None, [2026], [1], [1], [12], [0], [0], [0]),
    ]
    decoded = CODEC.decode(cbor2.dumps(items), Encoding.CBOR)
    assert [list(item) for item in decoded] == [["a", "a"], [1, "a"], ["a", "a"], [NOON]]


@pytest.mark.parametrize(
    ("item", "why"),
    [
        (named("repeats", [[1]], "B", b"\0\0"), "cannot be shared"),
        (named("repeats", [b"x"], "B", b"\0\0"), "cannot be shared"),
        (named("repeats", ["x" * 101], "B", b"\0\0"), "too long"),
        (named("repeats", ["x"], "B", b"\0\1"), "out of range"),
        (named("repeats", ENDLESS, "B", b"\0"), "expected list"),
        (named("groups", b"\0\0", [1]), "length of that list"),
        (named("groups", b"\0\0", [1], [2]), "recorded lengths"),
        (named("groups", b"\0\2", [1], [2]), "recorded lengths"),
        (named("groups", b"\0", ENDLESS), "expected list"),
        (named("blocks", [1], ENDLESS), "expected list"),
        (named("pairs", "tuple", ENDLESS, []), "expected list"),
        (named("pairs", "tuple", [], [1, 2, 3]), "size"),
        (named("pairs", "dict", [[1]], [2]), "unhashable"),
        (named("packed", "tuple", ONE_ROW, [1]), "in this form"),
        (named("packed", "datetime", ONE_ROW, None, [b"\7\xea\1\1\0\0\0\0\0\0"]), "invalid"),
        (named("packed", "numpy.float32", ONE_ROW, codes("|u1", b"\0")), "type of its"),
        (named("packed", "pandas.Timestamp", ONE_ROW, codes("|u1", b"\0"), None), "dtype"),
        (coded_array([[1]], codes("|u1", b"\0\0")), "cannot be shared"),
        (coded_array(["x" * 1025], codes("|u1", b"\0\0")), "too long"),
        (coded_array(["x"], codes("|u1", b"\0\1")), "out of bounds"),
        (coded_array(["x"], codes("|i1", b"\0\xff")), "not positions"),
        (coded_array([date(2026, 1, 1)], ENDLESS), "expected ndarray"),
    ],
)
def test_a_forged_form_is_refused(item: Any, why: str) -> None:
    with pytest.raises(SerializationError, match=why):
        CODEC.decode(cbor2.dumps(item), Encoding.CBOR)
