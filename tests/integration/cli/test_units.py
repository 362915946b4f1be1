"""Sizes and durations as people write them."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiercluster.common.units import exact_size, parse_seconds, parse_size, short_size, short_time


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("1KB", 1000),
        ("1MB", 10**6),
        ("1GB", 10**9),
        ("1KiB", 1024),
        ("64MiB", 2**26),
        ("1GiB", 2**30),
        ("1.5 GiB", 3 * 2**29),
        ("2G", 2**31),
        ("2Gi", 2**31),
        ("512m", 2**29),
        ("4096", 4096),
        ("0.5kib", 512),
    ],
)
def test_sizes_are_parsed(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "MiB", "-1MiB", "1i", "1 2MiB", "1e3", "\u0661MiB", "nan"])
def test_an_invalid_size_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="KiB, MiB or GiB"):
        parse_size(text)


@given(st.integers(min_value=0, max_value=2**60))
def test_an_exact_size_is_read_back_as_itself(size: int) -> None:
    assert parse_size(exact_size(size)) == size


@pytest.mark.parametrize(
    ("size", "text"), [(0, "0 B"), (999, "999 B"), (2048, "2.0 KiB"), (150 * 2**20, "150 MiB")]
)
def test_sizes_are_printed_short(size: int, text: str) -> None:
    assert short_size(size) == text


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("-1", -1),
        ("500ms", 0.5),
        ("10m", 600),
        ("1.5 h", 5400),
        ("1h30m", 5400),
        ("1min 500ms", 60.5),
        ("7d", 604_800),
        ("1e3", 1000),
        ("inf", math.inf),
    ],
)
def test_times_are_parsed(text: str, seconds: float) -> None:
    assert parse_seconds(text) == seconds


@pytest.mark.parametrize("text", ["", "m", "10 weeks", "1h30", "-1h30m", "1M", "1,5h"])
def test_an_invalid_time_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="expected a number of seconds"):
        parse_seconds(text)


@pytest.mark.parametrize(("seconds", "text"), [(0.25, "0.2 s"), (600, "10 min"), (9000, "2.5 h")])
def test_times_are_printed_short(seconds: float, text: str) -> None:
    assert short_time(seconds) == text
