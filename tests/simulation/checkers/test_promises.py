"""The checkers of counts and versions: the histories that they reject and accept."""

from __future__ import annotations

import pytest

from .promises import Call, Promises, Violation


def judged(*counts: tuple[float, float, int]) -> Promises:
    """INCRs by when they began, when they ended and what they counted; versions in that order."""
    promises = Promises()
    calls = [
        Call("c1", "incr", b"k", began=began, ended=ended, version=at, number=number, outcome="ok")
        for at, (began, ended, number) in enumerate(counts, 1)
    ]
    for call in calls:
        promises.began(call)
    for call in calls:
        promises.judge(call)
    promises.judge_counts()
    return promises


def test_counts_follow_each_other_or_restart() -> None:
    judged((0, 1, 1), (1, 2, 2), (3, 4, 1), (4, 5, 2))


@pytest.mark.parametrize(
    "counts",
    [
        pytest.param([(1, 2, 3), (3, 4, 4)], id="a number is skipped"),
        pytest.param([(2, 3, 3), (4, 9, 1)], id="a later call cannot have counted before"),
        pytest.param([(2, 3, 3), (1, 9, 4)], id="an open call cannot have counted twice"),
    ],
)
def test_a_count_that_nobody_made_is_found(counts: list[tuple[float, float, int]]) -> None:
    with pytest.raises(Violation, match="counted once"):
        judged((0, 1, 1), *counts)


def test_an_open_call_may_have_counted_before_the_counter_was_lost() -> None:
    judged((0, 1, 1), (2, 3, 3), (1, 9, 1))


def written_after_a_delete(deleted: int, written: int) -> None:
    """Of that version; then something else was written with this one."""
    promises = Promises()
    delete = Call("c1", "delete_version", b"k", expected=deleted, began=0, ended=1, outcome="ok")
    write = Call("c1", "set", b"k", b"v", began=2, ended=3, version=written, outcome="ok")
    for call in (delete, write):
        promises.began(call)
        promises.judge(call)


def test_the_next_version_may_follow_one_that_was_deleted() -> None:
    written_after_a_delete(7, 8)


def test_the_version_of_a_deleted_entry_must_not_be_used_again() -> None:
    with pytest.raises(Violation, match="versions grow"):
        written_after_a_delete(7, 7)


@pytest.mark.parametrize(("kind", "value"), [("set", b"B"), ("delete", b"")])
def test_a_value_that_was_read_does_not_return_while_its_call_lasts(
    kind: str, value: bytes
) -> None:
    promises = Promises()
    promises.began(Call("c1", "set", b"k", b"A"))
    for call in (
        Call("c2", "get", b"k", read=b"A", began=1, ended=2, outcome="ok"),
        Call("c2", kind, b"k", value, version=len(value), began=3, ended=4, outcome="ok"),
    ):
        promises.began(call)
        promises.judge(call)
    with pytest.raises(Violation, match="stale read"):
        promises.judge(Call("c2", "get", b"k", read=b"A", began=5, ended=6, outcome="ok"))
