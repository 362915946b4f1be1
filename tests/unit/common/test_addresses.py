"""Addresses as people write them, and by which version of IP they are reached."""

from __future__ import annotations

import socket

import pytest

from tiercluster.common.addresses import join, resolve, split, versions


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("h:1", ("h", 1)),
        ("127.0.0.1:7701", ("127.0.0.1", 7701)),
        ("[::1]:80", ("::1", 80)),
        ("[fe80::1%eth0]:7701", ("fe80::1%eth0", 7701)),
        ("*:1", ("*", 1)),
    ],
)
def test_an_address_is_split_and_joined_again(text: str, parts: tuple[str, int]) -> None:
    assert split(text) == parts
    assert join(*parts) == text


def test_a_port_that_is_left_out_is_the_default() -> None:
    assert [split(text, 7701) for text in ("h", "[::1]", "h:1")] == [
        ("h", 7701),
        ("::1", 7701),
        ("h", 1),
    ]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("::1", "needs brackets"),
        ("fe80::1:7701", "needs brackets"),
        ("[::1]", "is not an address"),
        ("[h]:1", "brackets are for IPv6"),
        ("[::1:80", "not an address"),
        ("[1.2.3.4]:1", "brackets are for IPv6"),
        ("u:p@h:1", "a user or password"),
        ("h:0", "1 to 65535"),
        ("h:70000", "1 to 65535"),
        ("", "not an address"),
        (":1", "not an address"),
    ],
)
def test_an_invalid_address_is_an_error_that_says_why(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=rf"{why}.*PORT"):
        split(text)


def test_a_name_may_resolve_to_ipv4_and_ipv6() -> None:
    assert versions("localhost:1") == (4, 6)
    assert versions("10.0.0.1:1") == versions("*:1") == (4,)
    assert versions("[::1]:1") == (6,)


def test_listening_on_a_name_prefers_its_ipv4_address() -> None:
    assert resolve("localhost:0") == (socket.AF_INET, ("127.0.0.1", 0))
    assert resolve("[::1]:0")[0] is socket.AF_INET6
