"""Plays a case to a server, and records its answers with their exact types, and then its keys."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

from .cases import FIRST, SECOND, Step
from .commands import DATABASES, Request

WAIT_S = 30  # for one answer


class Answer(NamedTuple):
    """``mark``: the first byte in RESP. Of an aggregate, ``text`` is the length."""

    mark: str
    text: bytes
    items: Sequence[Answer] = ()

    def __str__(self) -> str:
        if self.items:
            return f"{self.mark}[{', '.join(map(str, self.items))}]"
        return self.mark + shown(self.text, 250)


def shown(word: bytes, most: int) -> str:
    if word.isalnum() and len(word) <= most:
        return word.decode()
    return repr(word[:most])[1:] + (f"...({len(word)})" if len(word) > most else "")


class Record(NamedTuple):
    """``answers``: one for each request. ``keys``: the value and the expiry of each key, by its
    database and name."""

    answers: list[Answer]
    keys: dict[tuple[int, bytes], list[Answer]]


class Connection:
    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), WAIT_S)
        self._file = self._socket.makefile("rb")

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def ask(self, *requests: Request) -> list[Answer]:
        """Send all, and then read the answers."""
        self._socket.sendall(b"".join(map(_encoded, requests)))
        return [self._read() for _ in requests]

    def _read(self) -> Answer:
        """Invalidations are skipped: a server may send more than it must."""
        line = self._file.readline()
        if not line:
            raise ConnectionError("the server has hung up")
        mark, text = chr(line[0]), line[1:-2]
        if mark in "$=" and text != b"-1":
            return Answer(mark, self._file.read(int(text) + 2)[:-2])
        if mark not in "*~%>" or text == b"-1":
            return Answer("nil" + mark if mark in "$*" else mark, text)
        items = [self._read() for _ in range(int(text) * (2 if mark == "%" else 1))]
        return self._read() if mark == ">" else Answer(mark, text, items)


def _encoded(request: Request) -> bytes:
    return b"*%d\r\n" % len(request) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in request)


def play(steps: Sequence[Step], ports: Sequence[int]) -> Record:
    """``ports``: one for each connection. It deletes all keys and scripts first."""
    with ExitStack() as stack:
        *connections, reader = [
            stack.enter_context(closing(Connection(port))) for port in (*ports, ports[SECOND])
        ]
        connections[FIRST].ask((b"FLUSHALL",), (b"SCRIPT", b"FLUSH"))
        connections[SECOND].ask((b"SCRIPT", b"FLUSH"))
        answers: list[Answer] = []
        for step in _joined(steps):
            connection = connections[step.connection]
            answers += connection.ask(*step.requests)
            answers[-1] = _scanned_to_the_end(connection, step.requests[-1], answers[-1])
            if step.pause_s:
                time.sleep(step.pause_s)
        return Record(answers, dict(_keys(reader)))


def _joined(steps: Sequence[Step]) -> list[Step]:
    """Each pipeline as one step."""
    joined: list[Step] = []
    for step in steps:
        last = joined[-1] if joined else None
        if step.is_pipelined and last and last.connection == step.connection and not last.pause_s:
            joined.append(step._replace(requests=[*joined.pop().requests, *step.requests]))
        else:
            joined.append(step)
    return joined


def _scanned_to_the_end(connection: Connection, request: Request, answer: Answer) -> Answer:
    """The pages of a SCAN as one; any other answer as it is."""
    while request[0].upper() == b"SCAN" and answer.items and answer.items[0].text != b"0":
        cursor, found = answer.items
        (page,) = connection.ask((b"SCAN", cursor.text, *request[2:]))
        keys = [*found.items, *page.items[1].items]
        answer = answer._replace(items=[page.items[0], Answer("*", b"%d" % len(keys), keys)])
    return answer


def _keys(reader: Connection) -> Iterator[tuple[tuple[int, bytes], list[Answer]]]:
    for database in DATABASES:
        _, listed = reader.ask((b"SELECT", b"%d" % database), (b"KEYS", b"*"))
        for key in listed.items:
            yield (database, key.text), reader.ask((b"GET", key.text), (b"PEXPIRETIME", key.text))
