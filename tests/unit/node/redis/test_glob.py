"""The patterns of SCAN and KEYS."""

from __future__ import annotations

import pytest

from tests.harness.budgets import assert_within
from tiercluster.node.redis.arguments import matcher, prefix_of


@pytest.mark.parametrize(
    ("pattern", "key", "is_match"),
    [
        ("*", "", True),
        ("a*", "abc", True),
        ("a*", "ba", False),
        ("*c", "abc", True),
        ("*b", "abc", False),
        ("a?c", "abc", True),
        ("a?c", "ac", False),
        ("a[bx]c", "axc", True),
        ("a[^b]c", "abc", False),
        ("a[a-c]c", "abc", True),
        ("a[c-a]c", "abc", True),
        ("a[a-c]c", "adc", False),
        (r"a\*c", "a*c", True),
        (r"a\*c", "abc", False),
        ("a**c", "abbc", True),
        ("*ab*ab", "abab", True),
        ("*ab*ab", "aab", False),
        ("[", "[", False),
        ("a[bc", "ac", True),
        ("a[^", "ax", True),
        ("[a-]b", "b", True),
        ("a[]c", "ac", False),
        (r"[\]]", "]", True),
        ("a.c", "abc", False),
        ("a\n*", "a\nb", True),
        ("*aab", "aaab", True),
        ("*a?b*", "xaab", True),
    ],
)
def test_patterns_match_as_in_redis(pattern: str, key: str, is_match: bool) -> None:
    assert bool(matcher(pattern.encode()).fullmatch(key.encode())) is is_match


@pytest.mark.alone
def test_a_pattern_of_many_stars_does_not_backtrack() -> None:
    match = matcher(b"a*" * 500 + b"b").fullmatch

    def work() -> None:
        assert not match(b"a" * 1023 + b"c")

    assert_within(50, work)


def test_the_literal_prefix_of_a_pattern_is_found() -> None:
    assert [prefix_of(p) for p in (b"ab*", b"*", b"a[b]", b"a?", rb"a\*", b"ab")] == [
        b"ab",
        b"",
        b"a",
        b"a",
        b"a",
        b"ab",
    ]


def test_the_expression_grows_with_the_pattern_not_with_its_ranges() -> None:
    pattern = b"[\x01-\xff]" * 200
    assert len(matcher(pattern).pattern) < 5 * len(pattern)
