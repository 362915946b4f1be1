"""What a value may contain: the reader refuses anything else, and so does the writer."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import CONFORM, Flag, IntFlag
from functools import cached_property
from ipaddress import IPv4Interface, IPv4Network, ip_address
from itertools import product
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any
from uuid import UUID

import cbor2
import numpy
import pandas
import pydantic
import pytest

from tests.chaos.fuzz import value_classes as app
from tests.chaos.fuzz.value_grammar import CBOR, HOLE, Map, Tag, named, rewritten, stored, tree_of
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.values import allowed, derived_shapes
from tiercluster.values.allowed import MAX_EQUAL_HASHES, MAX_NAME_CHARS, MAX_TEXT_CHARS
from tiercluster.values.converter import NAMED
from tiercluster.values.encodings import Encoding

MODULUS = sys.hash_info.modulus


def there_and_back(value: Any) -> Any:
    return CBOR.decode(*CBOR.encode(value))


def assert_unread(tree: Any, why: str) -> None:
    app.CALLS.clear()
    with pytest.raises(SerializationError, match=why):
        CBOR.decode(*stored(tree))
    assert not app.CALLS


def assert_unwritten(value: Any, why: str) -> None:
    with pytest.raises(CannotWrite, match=why):
        CBOR.encode(value)


def assert_refused_as_keys(keys: list[Any], why: str) -> None:
    members = [*map(tree_of, keys)]
    items = [part for member in members for part in (member, 0)]
    for tree in (Tag(258, members), named("frozenset", *members), named("Counter", *items)):
        assert_unread(tree, why)
    assert_unread(Map(items), "deserialized")
    assert_unwritten(set(keys), why)
    assert_unwritten(dict.fromkeys(keys), why)


# --- attributes -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Order:
    prices: tuple[int, ...]
    CURRENCY = "EUR"

    def __post_init__(self) -> None:
        object.__setattr__(self, "_total", sum(self.prices))

    @cached_property
    def _highest(self) -> int:
        return max(self.prices)

    def describe(self) -> str:
        return f"{self._highest} {self.CURRENCY}"


@dataclass
class Meter:
    readings = 0

    def read(self) -> None:
        self.readings += 1
        self._is_read = True


class Strict(pydantic.BaseModel):
    item: int = 0


def test_an_object_keeps_the_attributes_that_its_own_code_gave_it() -> None:
    order, meter = Order((1, 2)), Meter()
    order.describe()
    meter.read()
    for value in (order, meter):
        assert vars(there_and_back(value)) == vars(value)
    model = app.Model.model_validate({"_id": 1, "first name": "Ada", "copy": 2})
    assert there_and_back(model) == model


@pytest.mark.parametrize("name", ["__array_interface__", "_typ", "describe", "CURRENCY"])
def test_an_object_gets_no_attribute_that_changes_how_it_behaves(name: str) -> None:
    assert_unread(named(f"{__name__}:Order", "prices", 1, name, 2, "prices"), "is not allowed on")
    order = Order(())
    object.__setattr__(order, name, 2)
    assert_unwritten(order, "is not allowed on")


@pytest.mark.parametrize(
    ("kind", "slot", "name"),
    [
        (app.Model, "__pydantic_extra__", "__array_interface__"),
        (app.Model, "__pydantic_private__", "_other"),
        (Strict, "__pydantic_extra__", "other"),
    ],
)
def test_a_model_gets_no_attribute_through_its_dicts(kind: Any, slot: str, name: str) -> None:
    model = kind()
    parts = tree_of(model).item
    parts[parts.index(slot) + 1] = Map([name, 1])
    assert_unread(named(*parts), "is not allowed on")
    object.__setattr__(model, slot, {name: 1})
    assert_unwritten(model, "is not allowed on")


# --- the application's code -----------------------------------------------------------------------


def test_no_object_is_made_whose_finalizer_would_run() -> None:
    assert_unread(named(f"{app.__name__}:Finalized", "item", 1), "__del__")
    assert_unwritten(app.Finalized(1), "__del__")


def test_a_flag_is_not_made_by_the_code_of_its_class() -> None:
    assert_unread(named(f"{app.__name__}:Mode", 6), "_missing_")
    assert there_and_back(app.Mode.FAST) is app.Mode.FAST


Bits = IntFlag("Bits", "A B C")
Options = Flag("Options", "A B C")
Masked = IntFlag("Masked", "A B C", boundary=CONFORM)


def test_integer_flags_do_not_stay_in_the_memory_of_their_reader() -> None:
    before = dict(Bits._value2member_map_)
    for bits in (1, 3, 1025):
        found = CBOR.decode(*stored(named(f"{__name__}:Bits", bits)))
        assert (type(found), found) == (Bits, bits)
    assert Bits._value2member_map_ == before
    assert_unread(named(f"{__name__}:Bits", -2), "has changed")
    assert_unread(named(f"{__name__}:Masked", 11), "has changed")


def test_only_so_many_combinations_of_a_plain_flag_are_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(derived_shapes, "MAX_FLAG_VALUES", 4)
    assert CBOR.decode(*stored(named(f"{__name__}:Options", 3))) is Options(3)
    assert_unread(named(f"{__name__}:Options", 5), "combinations")
    assert there_and_back(Options(3)) is Options(3)


@pytest.mark.parametrize("name", ["range", "timedelta", "bytearray", "CBORTag"])
def test_an_object_is_not_asked_for_a_number(name: str) -> None:
    assert_unread(named(name, tree_of(app.Guarded(1)), 1), "expected")


class Lazy(ModuleType):
    __getattribute__ = app.reported("a lazy module", ModuleType.__getattribute__)


@pytest.mark.parametrize("name", [f"{app.__name__}:proxy", f"{app.__name__}:proxy.x", "lazy:X"])
def test_looking_for_a_class_wakes_no_proxy(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lazy", Lazy("lazy"))
    assert_unread(named(name), "not loaded")


# --- texts and tags -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "start", "limit"),
    [
        (Decimal, "", MAX_TEXT_CHARS),
        (Path, "", MAX_TEXT_CHARS),
        (pydantic.AnyUrl, "https://example.org/", MAX_TEXT_CHARS),
        (ip_address, "fe80::1%", MAX_NAME_CHARS),
    ],
)
def test_a_text_that_is_parsed_has_a_limit(
    make: Callable[[str], Any], start: str, limit: int
) -> None:
    text = start.ljust(limit, "1")
    assert there_and_back(make(text)) == make(text)
    assert_unread(named(tree_of(make(text)).item[0], text + "1"), f"more than {limit}")
    assert_unwritten(make(text + "1"), f"more than {limit}")


def test_a_url_that_could_not_be_read_is_not_written() -> None:
    usual = pydantic.AnyUrl("https://bücher.example/ä")
    assert there_and_back(usual) == usual
    long_in_punycode = "".join(map(chr, range(0x4E00, 0x4E00 + 1000)))
    assert_unwritten(pydantic.AnyUrl(f"https://{long_in_punycode}"), "store it as a string")


class MaskedUrl(pydantic.AnyUrl):
    def __str__(self) -> str:
        return super().__str__().replace("secret", "xxx")


def test_a_url_that_would_come_back_changed_is_not_written() -> None:
    exact = pydantic.TypeAdapter(pydantic.AnyUrl, config={"url_preserve_empty_path": True})
    with_path = exact.validate_python("https://example.org/a")
    assert there_and_back(with_path) == with_path
    assert_unwritten(exact.validate_python("https://example.org"), "store it as a string")
    assert_unwritten(MaskedUrl("https://user:secret@example.org/"), "store it as a string")
    vars(with_path)["label"] = "mine"
    assert_unwritten(with_path, "has attributes")


@pytest.mark.parametrize("kind", [IPv4Network, IPv4Interface])
def test_a_network_may_have_cached_properties_but_no_added_attribute(kind: Any) -> None:
    network = kind("10.0.0.0/32")
    assert network.hostmask
    assert there_and_back(network) == network
    network.label = "mine"
    assert_unwritten(network, "has attributes")


@pytest.mark.parametrize("prefix", [8, 31, 32])
@pytest.mark.parametrize("name", ["label", "hostmask", "hosts"])
@pytest.mark.parametrize("held", [None, list, *(IPv4Network((0, n)).hosts for n in (31, 32))])
def test_a_changed_network_is_not_written(prefix: int, name: str, held: Any) -> None:
    interface = IPv4Interface(("10.0.0.0", prefix))
    assert there_and_back(interface) == interface
    setattr(interface.network, name, held)
    assert_unwritten(interface.network, "has attributes")
    assert_unwritten(interface, "has attributes")


@pytest.mark.parametrize("name", ["zone.tab", "a/" * 99 + "b"])
def test_only_the_name_of_a_zone_is_looked_up(name: str) -> None:
    assert_unread(named("ZoneInfo", name), "IANA")


@pytest.mark.parametrize("tag", [Tag(5, [9, 1]), Tag(100, 1), Tag(55799, 1), Tag(99_999, 1)])
def test_a_tag_that_is_never_written_is_not_read(tag: Tag) -> None:
    assert_unread(tag, "not allowed")


# --- keys -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "keys",
    [
        [None, True, 2, 2**70, 0.5, 1j, "a", b"a", "", 0, Decimal("0.1"), UUID(int=7), range(3)],
        [date(2026, 1, 2), Path("a"), ip_address("::1"), app.Colour.RED, *app.Level],
        [*product((-1, -2), repeat=8)],
        [2**at for at in range(2000)],
        [frozenset({(-1, row), (-2, row)}) for row in range(50)],
        [app.Frozen(-1), app.Frozen(-2), app.Pair(1, ()), app.Slotted(1, [{}]), app.Vector([1])],
        [app.Model(item=-1), app.Model(item=-2)],
        [numpy.int64(-1), numpy.int8(-2), numpy.str_("a"), numpy.True_, (1, 2), range(9)],
        [(numpy.int64(at), "a", app.Colour.RED) for at in (-1, -2)],
        [((numpy.int64(at), (1, 2)), app.Frozen(1)) for at in (-1, -2)],
        [numpy.datetime64("2026"), pandas.Timestamp(0), pandas.Interval(0, 1), pandas.NaT],
    ],
    ids=lambda keys: repr(keys[0]),
)
def test_ordinary_keys_come_back(keys: list[Any]) -> None:
    assert there_and_back(set(keys)) == set(keys)
    found = there_and_back(dict.fromkeys(keys))
    assert [(type(key), key) for key in found] == [(type(key), key) for key in dict.fromkeys(keys)]


@pytest.mark.parametrize("inner", [range(3), numpy.zeros(1), bytearray()], ids=type)
def test_a_key_contains_only_what_is_cheap_to_hash(inner: Any) -> None:
    assert_refused_as_keys([(app.Slotted(1, inner),)], "not allowed within")


@pytest.mark.parametrize("make", [range, app.Frozen, lambda at: (at, at)])
@pytest.mark.parametrize("wrap", [lambda key: key, lambda key: frozenset([key])])
def test_numpy_is_not_led_to_turn_a_key_into_an_array(make: Any, wrap: Any) -> None:
    key = next(value for value in map(make, range(2, 999)) if 0 < hash(value) < MODULUS)
    keys = [tree_of(wrap(member)) for member in (key, numpy.int64(hash(key)))]
    assert_unread(named("set", *keys), "mix scalars of numpy")


def test_a_numpy_scalar_is_not_put_opposite_a_tuple_within_tuples() -> None:
    pair = next((at, at) for at in range(999) if 0 < hash((at, at)) < MODULUS)
    keys = [tree_of((0, (member, ()))) for member in (pair, numpy.int64(hash(pair)))]
    assert_unread(named("set", *keys), "mix scalars of numpy")


def test_only_so_many_keys_have_one_hash() -> None:
    keys = [at * MODULUS for at in range(MAX_EQUAL_HASHES + 1)]
    assert there_and_back(set(keys[1:])) == set(keys[1:])
    assert_refused_as_keys([(key,) for key in keys], "colliding")
    assert_unread(Map([part for key in keys for part in ([key % 2**64], 0)]), "map key")
    assert_unwritten(dict.fromkeys(keys), "colliding")


def test_the_collisions_of_sets_within_sets_multiply() -> None:
    sets = [frozenset((17 * row + at) * MODULUS for at in range(17)) for row in range(17)]
    assert_refused_as_keys(sets, "colliding")


@pytest.mark.slow
def test_fewer_keys_may_have_one_hash_if_they_contain_large_sets() -> None:
    """Each comparison looks up every member, and members can be chosen to probe the same slots."""
    keys = [(frozenset(range(1000)), at * MODULUS) for at in range(33)]
    assert there_and_back(set(keys[1:])) == set(keys[1:])
    assert_refused_as_keys(keys, "colliding")


def test_fewer_decimals_may_have_the_hash_of_an_integer() -> None:
    assert there_and_back({Decimal(-1), -2}) == {-1, -2}
    assert_refused_as_keys([Decimal(0), *(MODULUS << at for at in range(40))], "colliding")


def probing_alike(bits: int) -> list[int]:
    """Different hashes, for a dict with ``2**bits`` slots. The first half of the slots on the
    path that all probing ends on are taken, and the other keys find no free slot before it."""
    mask, random, path = 2**bits - 1, Random(0), [0]
    while len(path) < mask // 2:
        path.append((5 * path[-1] + 1) & mask)
    taken, keys = set(path), list(path)
    while len(keys) < mask * 0.66:
        key = rest = random.getrandbits(bits + 5)
        slot = key & mask
        while slot in taken and rest:
            rest >>= 5
            slot = (5 * slot + rest + 1) & mask
        keys += [key] if slot in taken else []
    return keys


@pytest.mark.slow
def test_keys_that_probe_the_same_slots_are_refused() -> None:
    items = [member for key in probing_alike(17) for member in (key, None)]
    with pytest.raises(SerializationError, match="colliding"):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(NAMED, ["dict", *items])), Encoding.CBOR)


def test_one_long_pause_is_not_taken_for_collisions(monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter([0.0, 0.0])
    monkeypatch.setattr(allowed, "thread_time", lambda: next(times, 60.0))
    assert len(set(allowed.checked_keys(range(5000)))) == 5000


# --- the labels of pandas -------------------------------------------------------------------------

LABELS = pandas.Index([HOLE, "other"], dtype=object)


@pytest.mark.parametrize(
    "sample",
    [
        pandas.Categorical(LABELS, LABELS),
        pandas.MultiIndex([LABELS], [[0]]),
        pandas.Series([1, 2], LABELS).set_flags(allows_duplicate_labels=False),
        pandas.Series([1], name=HOLE),
        pandas.Index([1], name=HOLE),
    ],
    ids=["category", "level", "unique label", "name of a series", "name of an index"],
)
def test_what_pandas_hashes_is_checked_like_a_key(sample: Any) -> None:
    key = tree_of(app.Vector(range(3)))
    assert_unread(rewritten(tree_of(sample), lambda one: key if one == HOLE else one), "a range")


def test_labels_that_could_not_be_read_are_not_written() -> None:
    labels = pandas.Index([app.Vector(range(3))])
    assert_unwritten(pandas.Categorical(labels, labels), "a range")
    assert_unwritten(pandas.Series([1], labels).set_flags(allows_duplicate_labels=False), "a range")


def test_pandas_compares_no_labels_whose_hashes_differ() -> None:
    labels = [app.Vector((at,)) for at in range(50)] + [*map(numpy.int64, range(50))]
    holes = pandas.Index([f"{at}" for at in range(100)], dtype=object)
    trees = dict(zip(holes, map(tree_of, labels), strict=True))
    for sample in (
        pandas.Series(pandas.Categorical(holes, holes)),
        pandas.MultiIndex([holes], [[0]]),
    ):
        tree = rewritten(tree_of(sample), lambda it: trees.get(it, it) if type(it) is str else it)
        app.CALLS.clear()
        CBOR.decode(*stored(tree))
        assert not app.CALLS
