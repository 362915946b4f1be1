"""Taking apart the default key of a cached function's result."""

from __future__ import annotations

import pytest

from tiercluster.values.limits import MAX_VARIANTS
from tiercluster.values.result_keys import ResultKey, parse_default_key, variant_keys, with_variant

ARGUMENTS = b"a" * 32
VERSION = b"0311" + b"b" * 12
INPUTS = b"c" * 31


def default_key(prefix: bytes = b"shop.report:", variant: int = 0) -> bytes:
    return b"%b{%b}:%b:%b%d" % (prefix, ARGUMENTS, VERSION, INPUTS, variant)


def test_a_default_key_is_split_into_its_parts() -> None:
    key = default_key(variant=2)

    parsed = ResultKey.parse(key)

    assert parsed == ResultKey(b"shop.report:", ARGUMENTS, VERSION, INPUTS, variant=2)
    assert parsed.prefix + parsed.ending == key
    assert parsed.group == b"shop.report:{" + ARGUMENTS + b"}"


@pytest.mark.parametrize(
    "key",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"user:{12}", id="custom"),
        pytest.param(default_key()[:-1], id="too short"),
        pytest.param(default_key() + b"0", id="too long"),
        pytest.param(default_key().replace(b"ccc", b"xyz"), id="not hexadecimal"),
    ],
)
def test_any_other_key_is_not_parsed_and_has_no_variants(key: bytes) -> None:
    assert ResultKey.parse(key) is None
    assert variant_keys(key) == [key]


def test_a_brace_may_be_in_a_namespace_but_not_in_the_name_of_a_function() -> None:
    key = default_key(prefix=b"{team}shop.report:")

    assert ResultKey.parse(key) is not None
    assert parse_default_key(key) is None


def test_the_key_of_any_variant_leads_to_all_the_others() -> None:
    key = default_key(variant=1)

    assert variant_keys(key) == [default_key(variant=number) for number in range(MAX_VARIANTS)]
    assert with_variant(key.decode(), 3) == default_key(variant=3).decode()
