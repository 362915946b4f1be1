"""Forms that are derived from annotations: what they accept, and what they refuse."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any

import cbor2
import pytest

from tiercluster.common.codec import (
    Range,
    Size,
    dumps,
    form_of,
    loads,
    nested,
    packed,
    parse,
    record,
    scan,
)


class Colour(StrEnum):
    RED = "red"


def is_even(number: int) -> None:
    if number % 2:
        raise ValueError("odd")


@dataclass(frozen=True)
class Point:
    x: int
    colour: Colour | None = None
    label: str = ""


@pytest.mark.parametrize(
    ("annotation", "accepted", "refused"),
    [
        (bool, [True, False], [0, None]),
        (int, [-(2**63), 2**63 - 1], [True, 1.0, 2**63, -(2**63) - 1, "1"]),
        (float, [1, -1.5], [True, math.nan, math.inf, -math.inf, "1"]),
        (str, ["", "é"], [b"", None]),
        (bytes, [b""], ["", 0]),
        (Colour, [Colour.RED], ["blue", 0, []]),
        (Annotated[int, Range(0, 9), is_even], [0, 8], [-2, 10, 3, False]),
        (Annotated[float, Range(0, 1)], [0, 1.0], [-0.1, 1.1, math.nan, True]),
        (Annotated[str, Size(2, least=1)], ["ab", "é"], ["", "éa", b"a"]),
        (Annotated[tuple[int | None, ...], Size(2)], [(), (1, None)], [[None] * 3, [""], b""]),
        (Annotated[tuple[int, ...], packed("i", 2)], [(), (-1, 2)], [bytes(12), bytes(3), [1]]),
        (tuple[str, int], [("a", 1)], [["a"], [1, "a"], ["a", 1, 1], "ab"]),
        (str | int | None, ["a", 1, None], [1.5, True]),
        (Point, [Point(1, Colour.RED)], [[1], [1, "blue", ""], [1, None, 2]]),
    ],
    ids=lambda _: "",
)
def test_values_within_the_annotation_come_back_and_others_are_refused(
    annotation: Any, accepted: list[Any], refused: list[Any]
) -> None:
    form = form_of(tuple[annotation])
    for value in accepted:
        assert form.unpack(loads(dumps(form.plain((value,))), 100)) == (value,)
    for plain in refused:
        with pytest.raises(ValueError):
            form.unpack([plain])


@pytest.mark.parametrize(
    "annotation",
    [
        list[int],
        object,
        Annotated[str, Range(0, 1)],
        Annotated[int, Size(1)],
        Annotated[Mapping[str, int], Size(1)],
        Point | int,
    ],
    ids=str,
)
def test_a_type_or_limit_that_cannot_be_enforced_is_an_error(annotation: Any) -> None:
    with pytest.raises(TypeError):
        form_of(annotation)


def test_defaults_are_left_out_only_if_all_fields_hold_them() -> None:
    form = record(Point, omits_defaults=True)
    assert form.plain(Point(1)) == [1]
    assert form.plain(Point(1, label="a")) == [1, None, "a"]
    assert form.unpack([1, "red"]) == Point(1, Colour.RED)


def test_a_scan_counts_every_item_and_skips_the_bytes_of_strings() -> None:
    data = cbor2.dumps([b"\x9f" * 300, [2**40, -1.5], None])
    scan(data, 6)
    with pytest.raises(ValueError, match="more than 5 items"):
        scan(data, 5)


def test_no_tag_is_decoded_whichever_cbor2_knows() -> None:
    for tag in (*range(2000), 43000, 55799):
        with pytest.raises(ValueError) as raised:
            parse(cbor2.dumps(cbor2.CBORTag(tag, 0)))
        cause = raised.value.__context__
        assert cause is not None
        assert "not allowed" in f"{cause} {cause.__cause__}", tag


@pytest.mark.parametrize("points", [(), (Point(1), Point(2, Colour.RED))])
def test_nested_items_travel_as_one_string(points: tuple[Point, ...]) -> None:
    form = nested(Point, 100, 20)
    assert type(form.plain(points)) is bytes
    assert form.unpack(form.plain(points)) == points


@pytest.mark.parametrize(
    "plain", [[], b"\xff", cbor2.dumps([1]), cbor2.dumps(["x" * 100]), cbor2.dumps([""] * 21)]
)
def test_nested_items_are_checked_and_limited(plain: object) -> None:
    with pytest.raises((ValueError, TypeError)):
        nested(str, 100, 20).unpack(plain)
