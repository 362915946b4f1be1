"""The limit on a socket's connections, and which one is dropped beyond it."""

from __future__ import annotations

from tiercluster.cluster.net.listener import Places


def test_a_connection_beyond_the_limit_is_dropped() -> None:
    places = Places(3)
    assert [places.accepted(fd) for fd in (7, 8, 9, 10)] == [(), (), (), (10,)]
    places.gone(10)
    assert places.accepted(9) == ()  # the same descriptor, a newer connection
    places.gone(8)
    assert places.accepted(10) == ()
    assert len(places) == 3


def test_a_connection_beyond_the_limit_stays_until_it_is_told_or_has_room() -> None:
    places = Places(2, surplus=2)
    assert [places.accepted(fd) for fd in (1, 2, 3, 4)] == [(), (), (), ()]
    assert places.without_room() == {3, 4}
    assert places.accepted(5) == (3,)
    places.gone(3)
    places.gone(1)
    assert places.without_room() == {5}
    places.gone(99)  # a stranger
    assert places.without_room() == {5}
