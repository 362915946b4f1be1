"""MULTI, EXEC and DISCARD: a batch of commands that are run one after the other.

Each command is atomic, but the batch is not: other clients' commands may interleave.
"""

from __future__ import annotations

from collections.abc import Generator

from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.wire import MAX_BODY_BYTES

from .failures import failed
from .requests import MAX_REQUEST_BYTES
from .resp import OK, Answer, CommandError, Encoded, Simple, encode
from .talk import Command, Script, Talk

MAX_QUEUED = 10_000
QUEUED = Simple(b"QUEUED")
ABORTED = "EXECABORT Transaction discarded because of previous errors."
TOO_LARGE = CommandError(f"ERR the answers together exceed {MAX_BODY_BYTES} bytes")


def multi(talk: Talk, args: list[bytes]) -> Answer:
    if talk.queued is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    talk.queued, talk.queued_bytes, talk.is_spoiled = [], 0, False
    return OK


def discard(talk: Talk, args: list[bytes]) -> Answer:
    if talk.queued is None:
        raise CommandError("ERR DISCARD without MULTI")
    talk.queued = None
    return OK


def queue(talk: Talk, command: Command, args: list[bytes]) -> Answer:
    """Keep a command for EXEC."""
    assert talk.queued is not None
    talk.queued_bytes += sum(map(len, args))
    if len(talk.queued) >= MAX_QUEUED or talk.queued_bytes > MAX_REQUEST_BYTES:
        raise CommandError(f"ERR a batch has at most {MAX_QUEUED} commands and "
                           f"{MAX_REQUEST_BYTES} bytes")  # fmt: skip
    talk.queued.append((command, args))
    return QUEUED


def exec_(talk: Talk, args: list[bytes]) -> Script:
    queued, talk.queued = talk.queued, None
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")
    if talk.is_spoiled:
        raise CommandError(ABORTED)
    answers: list[Answer] = []
    room = MAX_BODY_BYTES
    for command, arguments in queued:
        answer = encode((yield from _answer(talk, command, arguments)), talk.protocol)
        room -= len(answer)
        answers.append(Encoded(answer) if room > 0 else TOO_LARGE)
    return answers


def _answer(talk: Talk, command: Command, args: list[bytes]) -> Script:
    try:
        outcome = command.run(talk, args)
        return (yield from outcome) if isinstance(outcome, Generator) else outcome
    except CommandError as error:
        return error
    except TierclusterError as error:
        return failed(error, is_sure="write" not in command.flags)
