"""The subscribers to map changes, and when they expire."""

from __future__ import annotations

from tiercluster.node.shard.replies import EXPIRY_S, Subscribers


def test_a_client_that_does_not_renew_is_told_no_more() -> None:
    subscribers = Subscribers()
    subscribers.add(b"a", 1.0)
    subscribers.add(b"b", 1.0)
    subscribers.add(b"b", 10.0)
    subscribers.expire(1.5 + EXPIRY_S)
    assert subscribers.identities() == (b"b",)


def test_a_client_that_is_dropped_is_told_nothing_from_then_on() -> None:
    subscribers = Subscribers()
    subscribers.add(b"a", 1.0)
    subscribers.drop(b"a")
    subscribers.drop(b"unknown")
    assert subscribers.identities() == ()


def test_where_too_many_are_told_one_more_must_ask_but_those_renew() -> None:
    subscribers = Subscribers(limit=1)
    assert subscribers.add(b"a", 1.0)
    assert not subscribers.add(b"b", 1.0)
    assert subscribers.add(b"a", 2.0)
