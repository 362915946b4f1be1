"""Builds stored values from the grammar of the format, as a hostile writer could.

A value is a tree of CBOR items. The rule for each type is learnt from the real writer: a sample is
encoded, and parsed into a tree. The string ``HOLE`` in a sample stands for any value. Other rules
combine trees in ways that no writer would: any value as a key, keys with equal hashes, any
attribute on an object, any tag, any Arrow type, extreme numbers and texts, and very wide or deep
values.
"""

from __future__ import annotations

import io
import itertools
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cache
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path
from random import Random
from sys import hash_info
from typing import Any
from unittest.mock import patch
from uuid import UUID
from zoneinfo import ZoneInfo

import cbor2
import numpy
import pandas
import polars
import pyarrow
import pydantic

from tests.harness.library_values import SAMPLES, image_file
from tests.harness.tables import all_values, arrow_values, pandas_values, polars_values
from tiercluster.errors import SerializationError
from tiercluster.values import sections
from tiercluster.values.arrays import of_numpy
from tiercluster.values.converter import BLOCK_CELLS, MIN_COMPONENTS, MIN_NUMBERS, MIN_ROWS
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

from . import value_classes as app

CBOR = ValueCodec("cbor")
HOLE, NAMED, SET = "<hole>", 27, 258
TAGS = (*range(40), 52, 54, 100, 256, SET, 260, 261, 1004, 43000, 55799, 99_999)
NUMBERS = (0, 1, -1, -2, 2, 8, 255, 10**4, 10**7, 10**9, 2**31, 2**40, 2**63 - 1, -(2**63), 2**8191)
WIDTHS = (7, 8, 15, 16, 31, 32, 63, 64)
EDGES = tuple(sign * 2**bits + by for bits in WIDTHS for sign in (1, -1) for by in (-1, 0, 1))
DTYPES = ("?", "i1", "u1", "i2", "i4", "u4", "i8", "u8", ">i4", ">i8", "f2", "f4", ">f8", "c8")
DTYPES += ("M8[s]", "M8[D]", "M8[Y]", "M8[7ms]", ">M8[ns]", "m8", "m8[as]", "m8[M]")
FLOATS = (0.0, -0.0, 1.0, 0.5, 1e308, 5e-324, float("inf"), float("nan"))
TEXTS = ("", "a", "é", "1e999999999", "-1e-999999999", "sNaN", "../x", "a/", "(a+)+", "::/0", "\0")
DTYPE_NAMES = ("M8[s/0]", "m8[0s]", "U999999999", "O", "i1,O")
DISTINCT = "".join(map(chr, range(0x4E00, 0x4E00 + 30_000)))
UNITS = ("Y", "M", "W", "D", "h", "s", "ms", "ns", "as")
FREQUENCIES = ("D", "B", "C", "h", "bh", "cbh", "W", "ME", "SME", "CBME", "QE", "YE", "WOM-1MON")


@dataclass(frozen=True)
class Tag:
    number: int
    item: Any


@dataclass(frozen=True)
class Map:
    """Its keys and values, alternating. Unlike a dict, it hashes nothing."""

    items: list[Any]


@dataclass(frozen=True)
class Section:
    data: bytes


# How likely an item is to be the one that is changed. Most changes of others are refused at once.
WEIGHTS = {Section: 40, str: 10, int: 10, bool: 6, bytes: 6}


def named(name: str, *parts: Any) -> Tag:
    return Tag(NAMED, [name, *parts])


def stored(tree: Any) -> tuple[bytes, int]:
    """The bytes and the flags of the entry."""
    files: list[bytes] = []
    pieces, left = [], [tree]
    while left:
        match one := left.pop():
            case Section(data):
                files.append(data)
                left.append(named("section"))
            case Tag(number, item):
                pieces.append(_head(6, number))
                left.append(item)
            case Map(items) | [*items]:
                is_map = type(one) is Map
                pieces.append(_head(5, len(items) // 2) if is_map else _head(4, len(items)))
                left += reversed(items)
            case _:
                pieces.append(cbor2.dumps(one))
    if not files:
        return b"".join(pieces), Encoding.CBOR
    return b"".join(sections.join([pieces, *([file] for file in files)])), Encoding.CBOR_SECTIONS


def _head(major: int, number: int) -> bytes:
    first, *others = cbor2.dumps(number)
    return bytes((major << 5 | first, *others))


def tree_of(value: Any) -> Any:
    """The value as the real writer stores it. The arrays within it are sections, as larger ones
    would be, so that `_section` changes their elements and dtypes. A bare one may be inline."""
    most_bytes = of_numpy.MAX_INLINE_BYTES if type(value) is numpy.ndarray else 0
    with patch.object(of_numpy, "MAX_INLINE_BYTES", most_bytes):
        buffers, flags = CBOR.encode_buffers([value])
    data = b"".join(buffers)
    files = sections.split(data) if flags == Encoding.CBOR_SECTIONS else iter([memoryview(data)])

    def decoder(number: int) -> Callable[[Any, bool], Any]:
        def decode(item: Any, immutable: bool) -> Any:
            is_section = number == NAMED and item == ["section"]
            return Section(bytes(next(files))) if is_section else Tag(number, item)

        return decode

    return cbor2.loads(
        next(files),
        semantic_decoders={number: decoder(number) for number in TAGS if number not in (2, 3)},
        object_hook=lambda found, _: Map([member for pair in found.items() for member in pair]),
    )[0]


def rewritten(tree: Any, change: Callable[[Any], Any]) -> Any:
    """Apply ``change`` to each item, from the leaves up."""
    match tree:
        case Tag(number, item):
            tree = Tag(number, rewritten(item, change))
        case Map(items):
            tree = Map([rewritten(child, change) for child in items])
        case list():
            tree = [rewritten(child, change) for child in tree]
    return change(tree)


def items_of(tree: Any) -> list[Any]:
    """In the order in which `rewritten` meets them."""
    items: list[Any] = []
    rewritten(tree, lambda item: items.append(item) or item)
    return items


def _numbers_in(npy: bytes) -> Any:
    if not re.search(rb"'descr': '.[biufmM]", npy[:32]):  # numpy crashes on some other dtypes
        raise ValueError("not an array of numbers")
    return numpy.load(io.BytesIO(npy))


def _npy(array: Any) -> bytes:
    numpy.save(file := io.BytesIO(), array)
    return file.getvalue()


# --- Samples --------------------------------------------------------------------------------------


def _scalars() -> Iterator[Any]:
    moment, zone = datetime(2026, 1, 2, 3), ZoneInfo("Europe/Berlin")
    yield from (moment, moment.replace(tzinfo=UTC), moment.replace(tzinfo=zone), date(2026, 1, 2))
    yield from (time(1), timedelta(1), timezone(timedelta(hours=1), "CET"), zone, range(3))
    yield from (Decimal("1.5"), Fraction(1, 3), 1j, UUID(int=1), Path("a/b"), bytearray(b"a"))
    yield from (ip_address("::1"), ip_network("10.0.0.0/8"), ip_interface("fe80::1/8"))
    yield from (app.Colour.RED, app.Level.LOW, app.Right(3), app.Mode.FAST)
    yield pydantic.AnyUrl("https://example.org/a")
    yield pydantic.TypeAdapter(datetime).validate_python("2026-01-01T00:00:00+01:00")
    yield from (numpy.ones((), code)[()] for code in ("?", "i1", "u8", "f2", "f8", "c8", "i1,f4"))
    yield from (numpy.str_("a"), numpy.bytes_(b"a"), numpy.ones((2, 3)), numpy.zeros((0, 2)))
    yield from (numpy.datetime64(1, "s"), numpy.timedelta64(1, "s"), pandas.NA, pandas.NaT)
    yield from (pandas.Timestamp(moment, tz=zone), pandas.Timedelta(1), pandas.Period("2026-01"))
    yield pandas.Interval(0, 1)


def _objects() -> Iterator[Any]:
    yield from (cls(HOLE) for cls in (app.Frozen, app.ByIdentity, app.Vector, app.Guarded))
    yield from (app.Slotted(HOLE, HOLE), app.Model(item=HOLE), app.Model(other=HOLE))


def _containers() -> Iterator[Any]:
    yield from ([HOLE, HOLE], (HOLE,), (HOLE, HOLE), {"a": HOLE}, app.Pair(HOLE, HOLE))
    yield from (OrderedDict(a=HOLE), Counter({HOLE: 1}), defaultdict(list, {HOLE: HOLE}))
    yield from (cbor2.CBORTag(1, HOLE), numpy.array([HOLE, HOLE], object))


def _long_lists() -> Iterator[Any]:
    """Most of them are stored as columns."""
    rows = (*_scalars(), *_objects(), *_containers(), {"a", "b"})
    yield from ([row] * MIN_ROWS for row in rows)
    yield from (["a", "b"] * MIN_NUMBERS, ["a", None, 1.5] * MIN_NUMBERS, [[1] * 300] * MIN_ROWS)
    yield from (dict.fromkeys(range(MIN_COMPONENTS), 1), [True] * 2 * BLOCK_CELLS)
    yield [numpy.ones(number % 3) for number in range(MIN_ROWS)]
    yield numpy.array(["a", None, pandas.NA] * of_numpy.MIN_CODED_CELLS, object)


def _labelled(count: int) -> Iterator[Any]:
    """The objects of pandas in which labels are hashed."""
    labels = pandas.Index([f"{HOLE}{at}" for at in range(count)], dtype=object, name=HOLE)
    categories = pandas.Categorical(labels, labels)
    series = pandas.Series(range(count), labels, name=HOLE)
    levels = pandas.MultiIndex([labels, labels], [range(count)] * 2)
    yield from (labels, categories, pandas.CategoricalIndex(categories), levels, series)
    yield from (pandas.Series(categories), series.set_flags(allows_duplicate_labels=False))
    yield pandas.Series(range(count), levels).set_flags(allows_duplicate_labels=False)
    yield pandas.DataFrame({"a": categories, "b": labels}, labels)


def _tables() -> Iterator[Any]:
    yield from all_values().values()
    yield from (pandas.date_range("2026", periods=3, tz="UTC"), pyarrow.nulls(777))


def _arrow_holders() -> Iterator[Any]:
    """The values whose sections are all Arrow streams."""
    table = pyarrow.table({"a": pyarrow.array([], "int8")})
    cells = pandas.arrays.ArrowExtensionArray(table["a"])
    yield from (table, table["a"], pyarrow.array([], "int8"), polars.from_arrow(table))
    yield pyarrow.record_batch({"a": [1]})
    yield from (pandas.Series(cells), pandas.Index(cells), pandas.DataFrame({0: cells, 1: cells}))


def _arrays() -> Iterator[Any]:
    grid = numpy.arange(6).reshape(2, 3)
    record = numpy.dtype([("a", "U2"), ("b", "V2"), ("c", "S2"), ("d", "i2", (2,))], align=True)
    yield from (grid.astype(code) for code in (*DTYPES, "U2", "S2"))
    yield from (grid, grid.T, grid[:0], grid.astype(object), numpy.full(99, "text"))
    yield from (numpy.zeros(2, record), numpy.zeros(0, record), numpy.zeros(1, record)[0])
    yield from (numpy.datetime64(1, "s"), numpy.timedelta64(1, "D"))


def _of_pandas() -> Iterator[Any]:
    yield from (
        sample for sample in pandas_values().values() if len(getattr(sample, "index", ())) < 99
    )
    yield pandas.MultiIndex.from_product([[0.5, 1.5], ["a", "b"]], sortorder=2)
    yield from (pandas.Period("2026-01-01", freq) for freq in ("Y", "M", "W", "D", "h", "ns"))


def _text_beneath_a_null() -> Any:
    _, *cells = pyarrow.array(["a", "é" * 8], "large_string").buffers()
    return pyarrow.Array.from_buffers(pyarrow.large_string(), 2, [pyarrow.py_buffer(b"\1"), *cells])


def _of_pyarrow() -> Iterator[Any]:
    values = arrow_values()
    yield _text_beneath_a_null()
    yield pyarrow.table(pandas.DataFrame({"a": numpy.array([1], "M8[ns]")}))
    yield from (values[name] for name in values if name != "many nulls")
    yield from values["table"].columns
    yield from polars_values()["frame"].to_arrow().columns


def _of_polars() -> Iterator[Any]:
    values = polars_values()
    yield from (*values.values(), polars.from_arrow(_text_beneath_a_null()))
    for column in values["frame"]:
        yield from (column, column.sort() if column.dtype.is_numeric() else column.reverse())


def _images() -> Iterator[Any]:
    """Also those whose ``info`` reaches native code when they are converted or saved."""
    yield from SAMPLES["PIL"][0]()
    yield image_file("GIF", transparency=0, duration=5, loop=1).copy()
    yield image_file("PNG", transparency=(1, 2, 3)).copy()
    yield image_file("TIFF", compression="tiff_lzw", icc_profile=b"profile").copy()


def _of_xarray() -> Iterator[Any]:
    for sample in SAMPLES["xarray"][0]():
        if hasattr(sample, "dtype") and not sample.encoding:
            sample.encoding = {"dtype": "float32"}
        yield sample


LIBRARY_SAMPLES: dict[str, Callable[[], Iterator[Any]]] = {
    "numpy": _arrays,
    "pandas": _of_pandas,
    "pyarrow": _of_pyarrow,
    "polars": _of_polars,
    **{library: samples for library, (samples, _) in SAMPLES.items()},
    "PIL": _images,
    "xarray": _of_xarray,
}


@cache
def _trees(samples: Callable[..., Iterator[Any]], *arguments: Any) -> list[Any]:
    return [tree_of(sample) for sample in samples(*arguments)]


@cache
def _spare_items(library: str) -> dict[type, list[Any]]:
    """The distinct items of a library's samples, by type: its words, such as modes, among them."""
    items = {repr(node): node for node in items_of(_trees(LIBRARY_SAMPLES[library]))}
    by_type = defaultdict(list)
    for item in items.values():
        if item is not None and not _is_name(item):
            by_type[type(item)].append(item)
    return dict(by_type)


def _is_name(item: Any) -> bool:
    """That of a class, which no other text can replace."""
    return type(item) is str and ("." in item or item in ("tuple", "dict", "range"))


@cache
def _attributes() -> list[list[tuple[str, Any]]]:
    """What objects of the libraries and the application have, since an object may imitate any of
    them. Grouped by the kind of name, and into data and methods. A method's value is a hole."""
    groups = defaultdict(list)
    for sample in (numpy.zeros(()), numpy.int64(1), pandas.Timestamp(0), app.Guarded(1)):
        for name in dir(sample):
            with suppress(Exception):
                value = getattr(sample, name)
                tree = HOLE if callable(value) else tree_of(value)
                groups[name.startswith("__"), tree == HOLE].append((name, tree))
    return [*groups.values()]


# --- Rules ----------------------------------------------------------------------------------------


class Grammar:
    def __init__(self, random: Random) -> None:
        self._random, self._pick = random, random.choice
        # Kept alive: an object that took the address of one would collide only by that chance.
        self._hashed: list[Any] = []

    def value(self, depth: int = 3) -> Any:
        if depth <= 0:
            return self._pick((self.leaf, self.scalar))()
        rules = {
            self.container: 4,
            self.instance: 4,
            self.columns: 3,
            self.keyed: 8,
            self.labelled: 1,
            self.table: 1,
            self.arrow: 2,
            self.tagged: 1,
            self.class_of_any_name: 0.5,
            self.deep: 0.1,
            self.wide: 0.03,
            lambda depth: self.value(0): 4,
        }
        return self._random.choices([*rules], [*rules.values()])[0](depth - 1)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def number(self) -> int:
        if self._chance(0.5):
            return self._pick(EDGES)
        return self._pick(NUMBERS) + self._pick((0, 0, self._random.randrange(-9, 999)))

    def text(self, like: str = "") -> str:
        count, at = self._pick((1, 1, 9, 1000, 30_000)), self._random.randrange(len(like) + 1)
        piece = self._pick((*TEXTS, like[at : at + 2], like[at : at + 1]))
        times = self._pick(("", "2", "-1", "0", "99999", "999999999"))
        return self._pick(
            (
                piece,
                self._pick(DTYPE_NAMES),
                like[:at] + piece * count + like[at:],
                like[:at] + DISTINCT[:count] + like[at:],
                times + self._pick(FREQUENCIES),
                f"'<{self._pick('mM')}8[{times}{self._pick(UNITS)}]'",
            )
        )

    def leaf(self) -> Any:
        others = (None, True, b"", b"a", *FLOATS)
        return self._pick((self.number, self.number, self.text, lambda: self._pick(others)))()

    def scalar(self) -> Any:
        return self._varied(self._pick(_trees(_scalars)), 0.3)

    def _varied(self, tree: Any, probability: float) -> Any:
        """Some leaves replaced by others of their type, and rarely an item by any value."""

        def change(item: Any) -> Any:
            if not self._chance(probability):
                return item
            if self._chance(0.1):
                return self.value(1)
            match item:
                case bool():
                    return not item
                case int():
                    return self.number()
                case float():
                    return self._pick(FLOATS)
                case bytes():
                    return self._pick((self._random.randbytes(len(item)), self._with_word(item)))
                case Section(data):
                    return self._section(data)
                case Tag(number, [str(name), *parts]) if number == NAMED:
                    return named(name, *(self._retyped(part) for part in parts))
            return item

        return rewritten(tree, change)

    def _retyped(self, part: Any) -> Any:
        return self.text(part) if type(part) is str and self._chance(0.5) else part

    def _with_word(self, data: bytes, size: int = 0) -> bytes:
        """One aligned word replaced: a length, an offset, a code or an element."""
        size = size or self._pick((1, 2, 4, 4, 8, 8))
        at = size * self._random.randrange(len(data) // size or 1)
        near = int.from_bytes(data[at : at + size], "little") + self._pick((-8, -1, 1, 8))
        number = self._pick((self.number(), self.number(), near, self._random.randrange(-1, 25)))
        word = (number % 256**size).to_bytes(size, "little")
        return (data[:at] + word + data[at + size :])[: len(data)]

    def _section(self, data: bytes) -> Section:
        """A .npy array with another element, dtype or header, or a stream with another word."""
        if data.startswith(b"\x93NUMPY"):
            changes = (self._with_element, self._converted, self._widened, self._with_header)
            for change in self._random.sample(changes, self._pick((1, 1, 2))):
                with suppress(Exception):  # not every change fits every array
                    data = change(data)
            return Section(data)
        if self._chance(0.3):  # in the metadata for pandas
            name = f'"{self._pick(DTYPE_NAMES)}"'.encode()
            data = re.sub(rb'"datetime64\[\w+\]"', lambda old: name.ljust(len(old[0])), data)
        start = self._pick((0, len(data) // 2, max(len(data) - 64, 0))) // 8 * 8  # buffers are last
        return Section(data[:start] + self._with_word(data[start:]))

    def _with_element(self, npy: bytes) -> bytes:
        header, end, elements = npy.partition(b"\n")
        size = re.search(rb"'descr': '.[iufmM]([1248])", header)
        return header + end + self._with_word(elements, int(size[1]) if size else 0)

    def _converted(self, npy: bytes) -> bytes:
        """The same numbers in another dtype."""
        return _npy(_numbers_in(npy).astype(self._pick(DTYPES)))

    def _widened(self, npy: bytes) -> bytes:
        """In 64 bits, with an element that is the same as before once it is cut to fewer."""
        wide = _numbers_in(npy).astype("i8")
        step = self._pick((1, -1)) * 2 ** self._pick((8, 16, 32))
        wide.flat[self._random.randrange(wide.size)] += step
        return _npy(wide)

    def _with_header(self, npy: bytes) -> bytes:
        """Other sizes in its shape and its dtype. Their sum or product may wrap around."""
        header, _, elements = npy[10:].partition(b"\n")
        numbers = [*re.finditer(rb"\d+", header)]
        for digits in reversed(numbers):
            if self._chance(1 / len(numbers)):
                size = self._pick((0, abs(self.number()) % 2**65, self._pick(EDGES) % 2**32 // 4))
                header = b"%b%d%b" % (header[: digits.start()], size, header[digits.end() :])
        if self._chance(0.2):
            fields = b"".join(b"('p%d', '|V%d'), " % (at, 2**29) for at in range(8))
            header = header.replace(b"[(", b"[%b(" % fields, 1)
        header += b" " * (-(len(header) + 11) % sections.ALIGNMENT) + b"\n"
        elements = b"" if re.search(rb"'shape': .*\b0\b", header) else elements
        return npy[:8] + len(header).to_bytes(2, "little") + header + elements

    def _filled(self, tree: Any, fill: Callable[[], Any]) -> Any:
        return rewritten(tree, lambda one: fill() if one == HOLE else one)

    def container(self, depth: int) -> Any:
        return self._filled(self._pick(_trees(_containers)), lambda: self.value(depth))

    def columns(self, depth: int) -> Any:
        tree = self._pick([subtree for subtree in _trees(_long_lists) if type(subtree) is Tag])
        parts = self._filled(tree.item, self.leaf)
        if self._chance(0.4):
            parts[self._random.randrange(1, len(parts))] = self.value(depth)
        return self._varied(Tag(NAMED, parts), 0.01)

    def instance(self, depth: int) -> Any:
        """An object of the application, often with attributes that its class lacks."""
        name, *parts = self._pick(_trees(_objects)).item
        if self._chance(0.5):
            fields = parts.pop() if len(parts) % 2 else " ".join(parts[::2])
            extra = self._random.choices(self._pick(_attributes()), k=self._pick((1, 3, 10)))
            added = [member for key, tree in extra for member in (key, self._varied(tree, 0.2))]
            if "__pydantic_extra__" in parts and self._chance(0.5):
                parts[parts.index("__pydantic_extra__") + 1], added = Map(added), []
            parts += [*self._filled(added, self.leaf), fields]
        return self._filled(named(name, *parts), lambda: self.value(depth))

    def keys(self, depth: int) -> list[Any]:
        """Any values, mostly beside numbers that have the same hash."""
        rule = self._pick((self.value, self.instance, self.container))
        for _ in range(4):
            first = rule(self._random.randint(0, max(depth, 0)))
            if twins := self._twins(first):
                break
        found = [first, *twins, *(self.value(0) for _ in range(self._pick((0, 0, 2))))]
        if self._chance(0.3):  # the same wrapping keeps equal hashes equal
            wrapping = self._wrapping()
            found = [wrapping(leaf) for leaf in found]
        self._random.shuffle(found)
        return found

    def _twins(self, tree: Any) -> list[Any]:
        try:
            (key,) = CBOR.decode(*stored(named("set", tree)))
        except SerializationError:
            return []
        self._hashed.append(key)
        number = hash(key)
        if hash(number) != number:  # too large for any number to have
            return []
        other = number + hash_info.modulus * (-1 if number < 0 else 1)
        twins = (numpy.int64(number), numpy.int64(other % 2**63), numpy.float64(number), other)
        twins += (Decimal(other), Fraction(other), numpy.timedelta64(number))
        return [tree_of(twin) for twin in self._random.sample(twins, 2)]

    def _wrapping(self) -> Callable[[Any], Any]:
        samples = (*_trees(_objects), named("tuple", HOLE), named("frozenset", HOLE), [HOLE])
        tree = self._pick(samples)
        return lambda inner: self._filled(tree, lambda: inner)

    def keyed(self, depth: int) -> Any:
        return self._collection(self.keys(depth))

    def _collection(self, keys: list[Any]) -> Any:
        items = [member for key in keys for member in (key, None)]
        of_keys = (Tag(SET, keys), named("set", *keys), named("frozenset", *keys))
        of_items = (Map(items), named("dict", *items), named("defaultdict", "int", *items))
        return self._pick((*of_keys, *of_items, named("OrderedDict", *items)))

    def labelled(self, depth: int) -> Any:
        keys = self.keys(depth)

        def change(item: Any) -> Any:
            is_label = type(item) is str and item.startswith(HOLE) and item != HOLE
            return keys[int(item.removeprefix(HOLE))] if is_label else item

        tree = self._pick(_trees(_labelled, len(keys)))
        tree = self._filled(tree, lambda: self.value(depth) if self._chance(0.2) else None)
        return rewritten(tree, change)

    def table(self, depth: int) -> Any:
        return self._varied(self._pick(_trees(_tables)), self._pick((0.01, 0.05, 0.3)))

    def of_library(self, library: str) -> Any:
        """A sample with a few changes. Most values with many would be refused, and not used."""
        tree = self._pick(_trees(LIBRARY_SAMPLES[library]))
        for _ in range(self._pick((1, 1, 1, 2, 3))):
            tree = self._with_change(tree, _spare_items(library))
        return tree

    def _with_change(self, tree: Any, spare: dict[type, list[Any]]) -> Any:
        """One item varied, or replaced by one of the ``spare`` items."""
        items, places = items_of(tree), itertools.count()
        weights = [1 if _is_name(item) else WEIGHTS.get(type(item), 1) for item in items]
        (chosen,) = self._random.choices(range(len(items)), weights)
        item = items[chosen]
        if type(item) in (Section, int, bool, float, bytes) and self._chance(0.9):
            other = self._varied(item, 1)
        elif type(item) in spare and self._chance(0.8):
            other = self._varied(self._pick(spare[type(item)]), 0.1)
        else:
            other = self.leaf()
        return rewritten(tree, lambda one: other if next(places) == chosen else one)

    def arrow(self, depth: int) -> Any:
        """A stream of any Arrow type, with no batch, or with batches of few cells."""
        column, sink = self._arrow_array(self._random.randrange(4)), pyarrow.BufferOutputStream()
        batch = pyarrow.record_batch([column], ["a"])
        with pyarrow.ipc.new_stream(sink, batch.schema) as writer:
            for _ in range(self._pick((0, 1, 1, 2))):
                writer.write_batch(batch)
        stream = Section(sink.getvalue().to_pybytes())
        holder = self._pick(_trees(_arrow_holders))
        return rewritten(holder, lambda one: stream if type(one) is Section else one)

    def _arrow_array(self, depth: int) -> Any:
        """Mostly empty, so that its type can declare sizes that no bytes pay for."""
        size, none = self._pick((0, 1, 10**8, 2**31 - 1)), pyarrow.array([], "int32")
        if not depth:
            flat = (pyarrow.null(), pyarrow.large_string(), pyarrow.binary(min(size, 2 * 10**8)))
            no_fields = pyarrow.UnionArray.from_sparse(none.cast("int8"), [])
            empty = (pyarrow.array([], kind) for kind in (*flat, pyarrow.struct([])))
            return self._pick((*empty, no_fields, pyarrow.array([1, None])))
        inner = self._arrow_array(depth - 1)
        empty, fixed = inner.slice(0, 0), pyarrow.list_(inner.type, size)
        makers = (
            lambda: pyarrow.StructArray.from_arrays([inner], ["a"]),
            lambda: pyarrow.LargeListArray.from_arrays([0, len(inner)], inner),
            lambda: pyarrow.ListViewArray.from_arrays([0, 0], [len(inner)] * 2, inner),
            lambda: pyarrow.Array.from_buffers(fixed, 0, [None], children=[empty]),
            lambda: pyarrow.UnionArray.from_dense(none.cast("int8"), none, [inner]),
            lambda: pyarrow.RunEndEncodedArray.from_arrays(none, empty),
            lambda: pyarrow.DictionaryArray.from_arrays(
                pyarrow.nulls(2, "int8"), self._arrow_array(0)
            ),
        )
        return self._pick(makers)()

    def tagged(self, depth: int) -> Any:
        pair = [self._pick((self.number, self.scalar))() for _ in range(2)]
        return Tag(self._pick(TAGS), self._pick((pair, self.text(), self.value(depth))))

    def class_of_any_name(self, depth: int) -> Any:
        module = self._pick((app, app, numpy, pandas, pydantic, cbor2))
        path = self._pick(sorted(vars(module))) + self._pick(("", "", ".item"))
        parts = self._pick(([], ["item"]))
        return named(f"{module.__name__}:{path}", *parts, self.value(depth))

    def deep(self, depth: int) -> Any:
        tree, name = self.value(0), self._pick(("tuple", "frozenset"))
        for _ in range(self._pick((50, 190))):
            tree = named(name, tree)
        return self._collection([tree])

    def wide(self, depth: int) -> Any:
        """Many keys with the same hash, in one set or in sets of sets."""
        count, levels = self._pick(((100, 1), (10_000, 1), (100, 2), (8, 4), (2, 12)))
        numbers = (hash_info.modulus * at for at in range(1, count**levels + 1))
        keys = [*map(self._pick((self._wrapping(), lambda one: one)), numbers)]
        for _ in range(levels - 1):
            keys = [named("frozenset", *keys[at : at + count]) for at in range(0, len(keys), count)]
        return self._collection(keys)
