"""Writes answers in RESP, in the version that the client has chosen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Simple:
    """A short text such as OK."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Encoded:
    """An answer that is already encoded as RESP, in pieces."""

    pieces: Sequence[bytes]


class CommandError(Exception):
    """A command that failed; its text begins with the kind of error, in capitals."""


@dataclass(frozen=True, slots=True)
class Push:
    """An out-of-band message. Only RESP3 has them."""

    items: Sequence[Answer]


Answer: TypeAlias = (
    "bytes | int | float | Simple | Encoded | CommandError | Push | Sequence[Answer]"
    " | Mapping[bytes, Answer] | None"
)

OK = Simple(b"OK")


def encode(answer: Answer, protocol: int = 2) -> bytes:
    """The bytes of an answer; ``protocol``: 2 or 3."""
    if type(answer) is bytes:
        return b"$%d\r\n%b\r\n" % (len(answer), answer)
    if answer is OK:
        return b"+OK\r\n"
    if answer is None:
        return b"$-1\r\n" if protocol == 2 else b"_\r\n"
    if type(answer) is int:
        return b":%d\r\n" % answer
    return _encode_other(answer, protocol)


def pieces_of(answer: Answer, protocol: int) -> Sequence[bytes]:
    """Like `encode`, but a long answer is not copied into one string."""
    return answer.pieces if type(answer) is Encoded else (encode(answer, protocol),)


def _encode_other(answer: Answer, protocol: int) -> bytes:
    match answer:
        case Simple(text):
            return b"+%b\r\n" % text
        case Encoded(pieces):
            return b"".join(pieces)
        case CommandError():
            return b"-%b\r\n" % _one_line(str(answer))
        case Push(items):
            return _many(b">" if protocol == 3 else b"*", items, protocol)
        case float():
            text = repr(answer).encode()
            return b",%b\r\n" % text if protocol == 3 else encode(text)
        case Mapping():
            items = [part for pair in answer.items() for part in pair]
            if protocol == 2:
                return _many(b"*", items, protocol)
            return b"%%%d\r\n" % len(answer) + encode_each(items, protocol)
        case _:
            assert isinstance(answer, Sequence)
            return _many(b"*", answer, protocol)


def _many(mark: bytes, items: Sequence[Answer], protocol: int) -> bytes:
    return b"%b%d\r\n" % (mark, len(items)) + encode_each(items, protocol)


def encode_each(items: Sequence[Answer], protocol: int) -> bytes:
    return b"".join([
        b"$%d\r\n%b\r\n" % (len(item), item) if type(item) is bytes else encode(item, protocol)
        for item in items
    ])  # fmt: skip


def _one_line(text: str) -> bytes:
    return text.replace("\r", " ").replace("\n", " ").encode("utf-8", "replace")
