"""Addresses as people write them."""

from __future__ import annotations

import pytest

from tiercluster.cli.addresses import split_list
from tiercluster.common import addresses


@pytest.mark.parametrize(
    ("text", "parts"),
    [("h:1", ("h", 1)), ("127.0.0.1:7701", ("127.0.0.1", 7701)), ("[::1]:80", ("::1", 80))],
)
def test_an_address_is_split_and_joined_again(text: str, parts: tuple[str, int]) -> None:
    assert addresses.split(text) == parts
    assert addresses.join(*parts) == text


@pytest.mark.parametrize("text", ["", "h", "h:", ":1", "h:0", "h:65536", "h:x", "h:-1"])
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"HOST:PORT|65535"):
        addresses.split(text)


def test_a_list_of_addresses_fills_in_the_port() -> None:
    assert split_list("a:1, b,") == ("a:1", "b:7701")
