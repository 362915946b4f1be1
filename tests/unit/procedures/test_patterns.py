"""Glob patterns, compared with a slow matcher that follows Redis's own character by character."""

from __future__ import annotations

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tests.harness.budgets import assert_within
from tiercluster.errors import InvalidKey
from tiercluster.operations.globs import Pattern


def matches(glob: str, key: str) -> bool:
    """`stringmatchlen` of Redis."""
    if not glob:
        return not key
    if glob[0] == "*":
        return any(matches(glob[1:], key[at:]) for at in range(len(key) + 1))
    if not key:
        return False
    if glob[0] == "[":
        return _in_set(glob, key)
    if glob[0] == "\\" and len(glob) > 1:
        return glob[1] == key[0] and matches(glob[2:], key[1:])
    return glob[0] in ("?", key[0]) and matches(glob[1:], key[1:])


def _in_set(glob: str, key: str) -> bool:
    at, found = 1, False
    is_not = glob[at] == "^"
    at += is_not
    while glob[at] != "]":
        at += glob[at] == "\\"
        first = last = glob[at]
        if glob[at + 1] == "-" and glob[at + 2] != "]":
            at += 2
            last = glob[at]
        found |= min(first, last) <= key[0] <= max(first, last)
        at += 1
    return found != is_not and matches(glob[at + 1 :], key[1:])


PIECES = st.sampled_from(
    ["a", "b", "-", ".", "*", "?", "[ab]", "[^a]", "[a-c]", "[c-a]", "[.a]", "\\*", "\\a", "\n"]
)


@pytest.mark.slow
@given(st.lists(PIECES, min_size=1, max_size=8), st.text("abc-.*\n", min_size=0, max_size=8))
def test_a_pattern_matches_the_same_keys_as_in_redis(pieces: list[str], key: str) -> None:
    glob = "".join(pieces)
    assume(glob)
    pattern = Pattern(glob)
    assert pattern.matches(key) == matches(glob, key)
    if pattern.matches(key):
        assert key.startswith(pattern.prefix)
    if pattern.rest == "*":
        assert pattern.matches(key) == key.startswith(pattern.prefix)


@pytest.mark.parametrize(
    ("glob", "prefix", "is_prefix"),
    [
        ("user:*", "user:", True),
        ("*", "", True),
        ("user:*:name", "user:", False),
        ("a\\*b*", "a*b", True),
        ("a?*", "a", False),
        ("plain", "plain", False),
    ],
)
def test_the_part_before_the_first_wildcard_is_known(
    glob: str, prefix: str, is_prefix: bool
) -> None:
    assert (Pattern(glob).prefix, Pattern(glob).rest == "*") == (prefix, is_prefix)


@pytest.mark.parametrize("glob", ["", "a[b", "x" * 1025])
def test_an_invalid_pattern_is_an_error(glob: str) -> None:
    with pytest.raises(InvalidKey):
        Pattern(glob)


@pytest.mark.alone
def test_no_pattern_backtracks_for_long() -> None:
    """With plain backtracking this takes longer than the universe is old."""

    def work() -> None:
        assert not Pattern("*a" * 400 + "*b").matches("a" * 1024)

    assert_within(1000, work)
