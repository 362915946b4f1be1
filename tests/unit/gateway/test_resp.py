"""The parser of requests."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.gateways import encoded
from tiercluster.gateway.resp import BadRequest, CommandError, Parser, encode

MAX_BYTES = 1000


def parsed(data: bytes, step: int = 1) -> list[list[bytes]]:
    parser = Parser()
    requests = []
    for start in range(0, len(data), step):
        parser.feed(data[start : start + step])
        requests += iter(lambda: parser.next_request(MAX_BYTES), None)
    return requests


@given(st.lists(st.lists(st.binary(max_size=40), min_size=1, max_size=5)), st.integers(1, 99))
def test_requests_are_the_same_however_they_are_cut(requests: list[list[bytes]], step: int) -> None:
    assert parsed(b"".join(encoded(*words) for words in requests), step) == requests


@given(st.lists(st.sampled_from([b"*1\r\n", b"$1\r\n", b"\r\n", b"*", b"$", b"-", b"9", b"\n"])))
def test_noise_is_parsed_or_refused(pieces: list[bytes]) -> None:
    with suppress(BadRequest):
        assert all(parsed(b"".join(pieces)))


def test_empty_requests_are_skipped_and_a_ping_may_be_plain_text() -> None:
    assert parsed(b"\r\n*0\r\nping\n") == [[b"PING"]]


def test_the_limit_is_on_all_words_together() -> None:
    word = bytes(MAX_BYTES // 2)
    assert parsed(3 * encoded(word)) == 3 * [[word]]
    with pytest.raises(BadRequest, match="too large"):
        parsed(encoded(word, word))


def test_an_error_cannot_forge_a_further_reply() -> None:
    assert list(encode(CommandError("ERR a\r\n+OK"), 2)) == [b"-ERR a  +OK\r\n"]
