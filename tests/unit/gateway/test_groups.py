"""A group of a pipeline's commands takes only as many as it can run in a few round trips."""

from __future__ import annotations

from tiercluster.gateway.groups import MAX_CALLS, MAX_CHAIN_COMMANDS, Group


def test_a_group_has_a_limited_number_of_commands_for_one_key() -> None:
    group = Group()
    assert all(group.add([b"INCR", b"counter"]) for _ in range(MAX_CHAIN_COMMANDS))

    assert not group.add([b"INCR", b"counter"])
    assert len(group.requests) == MAX_CHAIN_COMMANDS


def test_a_group_has_a_limited_number_of_chains() -> None:
    group = Group()
    assert all(group.add([b"INCR", b"%d" % number]) for number in range(MAX_CALLS))

    assert not group.add([b"INCR", b"another"])
    assert group.add([b"INCR", b"0"])


def test_a_group_has_a_limited_number_of_expiries() -> None:
    group = Group()
    for seconds in range(1, MAX_CALLS + 1):
        assert group.add([b"SETEX", b"key%d" % seconds, b"%d" % seconds, b"value"])
    # Further expiries make chains of their own, until those are at their limit too.
    for seconds in range(MAX_CALLS + 1, 2 * MAX_CALLS + 1):
        assert group.add([b"SETEX", b"key%d" % seconds, b"%d" % seconds, b"value"])

    assert not group.add([b"SETEX", b"another", b"1000", b"value"])
    assert group.add([b"SETEX", b"another", b"1", b"value"])
