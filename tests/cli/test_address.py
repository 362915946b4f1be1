"""Addresses as people write them."""

from __future__ import annotations

import pytest

from tiercluster.cli import addresses


@pytest.mark.parametrize(
    ("text", "parts"),
    [("h:1", ("h", 1)), ("127.0.0.1:7701", ("127.0.0.1", 7701)), ("[::1]:80", ("::1", 80))],
)
def test_addresses(text: str, parts: tuple[str, int]) -> None:
    assert addresses.split(text) == parts
    assert addresses.join(*parts) == text


@pytest.mark.parametrize("text", ["", "h", "h:", ":1", "h:0", "h:65536", "h:x", "h:-1"])
def test_an_invalid_address(text: str) -> None:
    with pytest.raises(ValueError, match=r"HOST:PORT|65535"):
        addresses.split(text)


def test_a_list_of_addresses_fills_in_the_port() -> None:
    assert addresses.split_list("a:1, b,") == ("a:1", "b:7701")
