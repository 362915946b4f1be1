"""What the cases cover, and that the comparison notices a difference. No server is needed."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from tiercluster.node.redis.table import SUBCOMMANDS, TABLE

from .cases import FIRST, Step, case_of
from .commands import TAGGED, YEAR_2100, Commands
from .compare import first_difference
from .known import KNOWN
from .lua import Scripts
from .play import Answer, Record

OK, NIL = Answer("+", b"OK"), Answer("nil$", b"-1")


def test_every_command_and_subcommand_of_the_table_is_generated() -> None:
    requests = [one for seed in range(150) for step in case_of(seed) for one in step.requests]
    sent = {request[:length] for request in requests for length in (1, 2)}
    wanted: set[tuple[bytes, ...]] = {(name,) for name in TABLE}
    wanted |= {(name.upper().encode(), sub) for name, subs in SUBCOMMANDS.items() for sub in subs}
    assert wanted - sent == set()


def test_scripts_call_every_command_that_they_may() -> None:
    scripts = Scripts(Commands(Random(0), oddness=0))
    called = {request[0] for _ in range(1000) for request in scripts.one(TAGGED).calls}
    allowed = {name for name, one in TABLE.items() if one.first and "noscript" not in one.flags}
    assert allowed - called == set()


def test_a_seed_always_gives_the_same_case() -> None:
    assert case_of(7) == case_of(7) != case_of(8)


def test_every_known_difference_is_documented() -> None:
    page = " ".join((Path(__file__).parents[2] / "docs" / "redis.md").read_text().split())
    assert [known.documented for known in KNOWN if known.documented not in page] == []


def number(value: int) -> Answer:
    return Answer(":", b"%d" % value)


def differs(command: str, redis: Answer, ours: Answer) -> bool:
    """Also as one answer of a batch."""
    request, queued = tuple(command.encode().split()), Answer("+", b"QUEUED")
    alone = [Step(FIRST, [request])], *[Record([one], {}) for one in (redis, ours)]
    records = [Record([OK, queued, Answer("*", b"1", [one])], {}) for one in (redis, ours)]
    in_batch = [Step(FIRST, [(b"MULTI",), request, (b"EXEC",)])], *records
    (found,) = {first_difference(*one, 2.0, Counter()) is not None for one in (alone, in_batch)}
    return found


@pytest.mark.parametrize(
    ("command", "redis", "ours"),
    [
        ("SET k v", OK, Answer("$", b"OK")),
        ("GET k", NIL, Answer("_", b"")),
        ("GET", Answer("-", b"ERR one"), Answer("-", b"ERR other")),
        ("INCR k", number(5), number(6)),
        ("INCRBYFLOAT k 1", Answer("$", b"1.5"), Answer("$", b"1.50")),
        ("TTL k", number(1000), number(990)),
        ("TTL k", number(-1), number(-2)),
        ("EXPIRETIME k", number(YEAR_2100), number(YEAR_2100 + 1)),
        ("INFO", Answer("=", b"txt:a"), Answer("$", b"a")),
        ("CLUSTER KEYSLOT k", number(1), number(2)),
    ],
)
def test_a_small_difference_is_noticed(command: str, redis: Answer, ours: Answer) -> None:
    assert differs(command, redis, ours)
    assert not differs(command, redis, redis)


def test_a_time_to_live_may_differ_by_the_time_that_has_passed() -> None:
    assert not differs("PTTL k", number(9000), number(7500))


@pytest.mark.parametrize("ours", [{}, {(1, b"k"): [Answer("$", b"v"), number(-1)]}])
def test_a_key_or_an_expiry_that_is_missing_at_the_end_is_noticed(
    ours: dict[tuple[int, bytes], list[Answer]],
) -> None:
    redis = {(1, b"k"): [Answer("$", b"v"), number(10**12)]}
    assert first_difference([], Record([], redis), Record([], ours), 2.0, Counter())
