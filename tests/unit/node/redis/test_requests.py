"""From the bytes of a client to its requests."""

from __future__ import annotations

import random
from itertools import chain

import pytest

from tiercluster.node.redis import resp
from tiercluster.node.redis.resp import MalformedRequest, Request, RequestReader

VALUES = [
    b"",
    b"a",
    b"\r\n",
    b"\n*5",
    b"*1\r\n$4\r\nPING\r\n",
    b"\n*123456\r\n%9\r\n" * 9,
    b"$5\r\n",
]


def packed(request: Request) -> bytes:
    words = [b"$%d\r\n%b\r\n" % (len(word), word) for word in request]
    return b"*%d\r\n" % len(request) + b"".join(words)


@pytest.mark.parametrize("seed", range(20))
def test_requests_are_the_same_however_they_are_cut(seed: int) -> None:
    rng = random.Random(seed)
    sent = [[b"SET", *rng.choices(VALUES, k=rng.randrange(4))] for _ in range(9)]
    data = b"".join(map(packed, sent))
    reader, found = RequestReader(), list[Request]()
    while data:
        size = rng.randrange(1, 40)
        found += reader.feed(data[:size])
        data = data[size:]
    assert found == sent
    assert [*reader.feed(b"get  a\r\n\r\npi"), *reader.feed(b"ng\n")] == [[b"get", b"a"], [b"ping"]]
    assert reader.held_bytes == 0


@pytest.mark.parametrize(
    "data",
    [
        b"*200002\r\n",
        b"*-1\r\n",
        b"*a\r\n",
        b"*99999999999\r\n",
        b"*1\r\n*1\r\n",
        b"*2\r\n$1\r\na\r\n*1\r\n",
        b"*1\r\n%1\r\n",
        b"*1\r\n:5\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$x\r\n",
        b"*1\r\nabc\r\n",
        b"*2\r\n$1\r\na..*4294967295\r\n",
        b"*2\r\n$0\r\n..%1\r\n$0\r\n..*0\r\n",
        b"*1\r\n$1\r\nabc",
        b"*1\r\n$99999999\r\n",
    ],
)
@pytest.mark.parametrize("size", [1, 3, 100])
def test_only_a_flat_array_of_strings_is_a_request(data: bytes, size: int) -> None:
    reader = RequestReader()
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    with pytest.raises(MalformedRequest):
        list(chain.from_iterable(map(reader.feed, pieces)))


def test_a_request_is_refused_once_its_header_announces_too_much(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resp, "MAX_REQUEST_BYTES", 1000)
    reader = RequestReader()
    assert list(reader.feed(b"*2\r\n$900\r\n")) == []
    assert list(reader.feed(b"x" * 900 + b"\r\n")) == []
    with pytest.raises(MalformedRequest):
        list(reader.feed(b"$100\r\n"))


def test_an_unauthenticated_client_may_send_only_small_requests() -> None:
    reader = RequestReader(is_authenticated=False)
    assert list(reader.feed(packed([b"AUTH", b"x"]))) == [[b"AUTH", b"x"]]
    with pytest.raises(MalformedRequest):
        list(reader.feed(packed([b"x"] * 11)))
    reader = RequestReader(is_authenticated=False)
    with pytest.raises(MalformedRequest):
        list(reader.feed(packed([b"x" * 17_000])))
    with pytest.raises(MalformedRequest):
        list(RequestReader(is_authenticated=False).feed(b"x" * 17_000))


@pytest.mark.parametrize("value", VALUES)
def test_a_request_of_many_arguments_may_contain_any_bytes(value: bytes) -> None:
    sent = [[b"MGET", *[b"k"] * 20, value], [b"MGET", value, *[b"k"] * 20]] * 2
    assert list(RequestReader().feed(b"".join(map(packed, sent)))) == sent


def test_a_zero_byte_ends_a_connection_that_sends_lines() -> None:
    with pytest.raises(MalformedRequest, match="zero byte"):
        list(RequestReader().feed(b"SET a b\0c\r\n"))
