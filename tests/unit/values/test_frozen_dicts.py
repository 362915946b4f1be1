"""The ``frozendict`` of Python 3.15 is a value like any other, which older Pythons cannot read."""

from __future__ import annotations

import builtins
import sys
from typing import Any

import cbor2
import pytest

from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.values.converter import NAMED
from tiercluster.values.encodings import Encoding
from tiercluster.values.identities import find_repeated_objects
from tiercluster.values.serialization import ValueCodec

CODEC = ValueCodec("cbor")
STORED = cbor2.dumps(cbor2.CBORTag(NAMED, ["frozendict", "rate", 2]))

if sys.version_info >= (3, 15):
    frozendict = builtins.frozendict

    def test_the_stored_form_is_stable() -> None:
        assert CODEC.encode(frozendict(rate=2)) == (STORED, Encoding.CBOR)

    @pytest.mark.parametrize(
        "value",
        [
            frozendict(),
            frozendict(b=[1], a=frozendict({(1, 2): None})),
            frozendict({number: str(number) for number in range(600)}),
            [frozendict(id=number) for number in range(200)],
            {frozendict(a=1): "as a key"},
            {frozendict(a=(1, 2))},
        ],
        ids=["empty", "nested", "long", "rows", "key", "member"],
    )
    def test_it_comes_back_with_its_type_and_order(value: Any) -> None:
        data, flags = CODEC.encode(value)
        assert isinstance(data, bytes)
        assert repr(CODEC.decode(data, flags)) == repr(value)

    def test_within_a_key_its_values_must_be_safe_to_hash() -> None:
        with pytest.raises(CannotWrite, match="a range is not allowed"):
            CODEC.encode({frozendict(a=range(3)): 1})

    def test_a_list_that_it_holds_twice_is_found() -> None:
        shared = [1]
        assert find_repeated_objects(frozendict(a=shared, b=shared)) == {id(shared)}

else:

    def test_an_older_python_says_why_it_cannot_read_one() -> None:
        with pytest.raises(SerializationError, match=r"needs Python 3\.15"):
            CODEC.decode(STORED, Encoding.CBOR)
