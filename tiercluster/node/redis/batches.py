"""MULTI, EXEC and DISCARD: a batch of commands that are run one after the other.

Each command is atomic, but the batch is not: other clients' commands may interleave.
"""

from __future__ import annotations

from collections.abc import Generator

from tiercluster.cluster.errors import TierclusterError

from .failures import failed
from .long_work import LongAnswer
from .requests import MAX_REQUEST_BYTES, size_of
from .resp import OK, Answer, CommandError, Simple
from .talk import Command, Script, Talk

MAX_QUEUED = 10_000
QUEUED = Simple(b"QUEUED")
ABORTED = "EXECABORT Transaction discarded because of previous errors."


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
    size_bytes = talk.queued_bytes + size_of(args)
    if len(talk.queued) >= MAX_QUEUED or size_bytes > MAX_REQUEST_BYTES:
        raise CommandError(f"ERR a batch has at most {MAX_QUEUED} commands and "
                           f"{MAX_REQUEST_BYTES} bytes")  # fmt: skip
    talk.queued.append((command, args))
    talk.queued_bytes = size_bytes
    return QUEUED


def exec_(talk: Talk, args: list[bytes]) -> Script:
    queued, talk.queued = talk.queued, None
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")
    if talk.is_spoiled:
        raise CommandError(ABORTED)
    with talk.holding(talk.queued_bytes), LongAnswer(talk) as answers:
        for command, arguments in queued:
            yield None
            answer = yield from _answer(talk, command, arguments)
            try:
                answers.append(answer)
            except CommandError as error:
                answers.append_error(error)
        return answers.whole()


def _answer(talk: Talk, command: Command, args: list[bytes]) -> Script:
    try:
        outcome = command.run(talk, args)
        return (yield from outcome) if isinstance(outcome, Generator) else outcome
    except CommandError as error:
        return error
    except TierclusterError as error:
        return failed(error, is_sure="write" not in command.flags)
