"""Near copies: when they are kept, served and dropped."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import cbor2
import pytest

from tiercluster.cluster.near_cache import copies
from tiercluster.cluster.near_cache.copies import (
    FOREVER,
    MAX_COPY_BYTES,
    MAX_DECODED_BYTES,
    Copies,
    Read,
)
from tiercluster.store.interface import ABSENT
from tiercluster.values.serialization import INT, RAW, Encoding, ValueCodec

K, L = b"\0k", b"\0l"
CBOR = int(Encoding.CBOR)
NOW = 10.0
UNTIL = 10.4


def cache(limit: int = 10) -> Copies:
    """With a lease of n1 under subscription 7, after message 3."""
    made = Copies(limit, ValueCodec("cbor"))
    assert made.granted("n1", 7, 3, UNTIL)
    return made


def read(key: bytes = K, data: bytes = b"1", flags: int = RAW, **more: Any) -> Read:
    fields = {
        "node": "n1",
        "subscription": 7,
        "seq": 3,
        "version": 1,
        "expires": FOREVER,
        "ticket": 0,
    }
    return Read(key=key, data=data, flags=flags, **{**fields, **more})


def test_a_copy_is_served_until_its_lease_ends() -> None:
    near = cache()
    assert near.keep(read())
    assert near.find(K, NOW) == b"1"
    assert near.find(K, UNTIL) is ABSENT
    assert near.granted("n1", 7, 3, UNTIL + 1)  # no invalidation came meanwhile
    assert near.find(K, UNTIL) == b"1"
    assert near.hits == 2


def test_a_copy_is_served_until_the_entry_expires() -> None:
    near = cache()
    near.keep(read(expires=10.1))
    assert near.find(K, 10.09) == b"1"
    assert near.find(K, 10.1) is ABSENT


def test_an_earlier_grant_that_comes_later_shortens_nothing() -> None:
    near = cache()
    near.keep(read())
    near.granted("n1", 7, 3, 9.0)
    assert near.find(K, NOW) == b"1"


def test_an_invalidation_by_a_new_owner_drops_the_copy_of_the_earlier_one() -> None:
    near = cache()
    near.keep(read())
    near.granted("n2", 9, 0, UNTIL)
    assert near.invalidated("n2", 9, 1, [K], False)
    assert near.find(K, NOW) is ABSENT


def test_an_invalidation_drops_the_copy() -> None:
    near = cache()
    near.keep(read())
    near.keep(read(L))
    assert near.invalidated("n1", 7, 4, [K], False)
    assert near.find(K, NOW) is ABSENT
    assert near.find(L, NOW) == b"1"
    assert near.invalidations == 1


def test_an_answer_that_was_overtaken_by_an_invalidation_is_not_kept() -> None:
    near = cache()
    near.invalidated("n1", 7, 4, [K], False)
    assert not near.keep(read(seq=3))
    assert near.keep(read(L, seq=3))  # which was not invalidated
    assert near.keep(read(seq=4))


def test_an_invalidation_older_than_the_copy_leaves_it() -> None:
    near = cache()
    near.keep(read(seq=4, version=2))
    near.invalidated("n1", 7, 4, [K], False)
    assert near.find(K, NOW) == b"1"


def test_of_two_answers_the_newer_version_stays() -> None:
    near = cache()
    near.keep(read(data=b"new", version=2, seq=4))
    assert not near.keep(read(data=b"old", version=1, seq=3))
    assert near.find(K, NOW) == b"new"


def test_old_answers_are_not_kept_after_too_many_invalidations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(copies, "RECENT_KEYS", 2)
    near = cache()
    for seq in range(4, 8):
        near.invalidated("n1", 7, seq, [b"\0other%d" % seq], False)
    assert not near.keep(read(seq=4))
    assert near.keep(read(seq=5))


@pytest.mark.parametrize("seq", [3, 5])
def test_a_gap_in_the_invalidations_drops_the_nodes_copies(seq: int) -> None:
    near = cache()
    near.keep(read())
    assert not near.invalidated("n1", 7, seq, [L], False)
    assert near.find(K, NOW) is ABSENT
    assert near.subscription("n1") == 0
    assert near.resets == 1


def test_a_gap_that_shows_in_the_lease_drops_the_nodes_copies() -> None:
    near = cache()
    near.keep(read())
    assert not near.granted("n1", 7, 4, UNTIL)
    assert near.find(K, NOW) is ABSENT


def test_another_subscription_drops_the_nodes_copies() -> None:
    near = cache()
    near.keep(read())
    assert near.granted("n1", 8, 0, UNTIL)
    assert near.find(K, NOW) is ABSENT
    assert not near.keep(read())  # an answer of before
    assert near.keep(read(subscription=8, seq=0))
    assert near.invalidated("n1", 7, 4, [K], False)  # news of before
    assert near.find(K, NOW) == b"1"


def test_a_grant_without_a_subscription_ends_the_copies() -> None:
    near = cache()
    near.keep(read())
    assert near.granted("n1", 0, 0, NOW)
    assert near.find(K, NOW) is ABSENT
    assert not near.keep(read())


def test_one_message_can_invalidate_everything() -> None:
    near = cache()
    near.keep(read())
    assert near.invalidated("n1", 7, 4, [], True)
    assert near.find(K, NOW) is ABSENT
    assert not near.keep(read(seq=3))
    assert near.keep(read(seq=4))
    assert near.find(K, NOW) == b"1"


def test_a_lost_connection_ends_the_copies_of_its_node_alone() -> None:
    near = cache()
    near.granted("n2", 1, 0, UNTIL)
    near.keep(read())
    near.keep(read(L, node="n2", subscription=1, seq=0))
    near.lost("n1")
    assert near.find(K, NOW) is ABSENT
    assert near.find(L, NOW) == b"1"
    near.lost_all()
    assert near.find(L, NOW) is ABSENT


# --- our own writes -----------------------------------------------------------------------------


def test_a_write_of_ours_drops_the_copy_before_and_after() -> None:
    near = cache()
    near.keep(read())
    near.begin_write([K])
    assert near.find(K, NOW) is ABSENT
    near.keep(read())  # read by another thread while the write is on its way
    near.wrote([K])
    assert near.find(K, NOW) is ABSENT


def test_a_read_sent_before_our_write_ended_is_not_kept() -> None:
    near = cache()
    before = near.begin_read()
    near.begin_write([K])
    during = near.begin_read()
    near.wrote([K])
    assert not near.keep(read(ticket=before))
    assert not near.keep(read(ticket=during))
    assert near.keep(read(L, ticket=before))
    assert near.keep(read(ticket=near.begin_read()))


def test_old_answers_are_not_kept_after_too_many_own_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(copies, "RECENT_KEYS", 2)
    near = cache()
    before = near.begin_read()
    near.wrote([b"\0a", b"\0b", b"\0c"])
    assert not near.keep(read(ticket=before))
    assert near.keep(read(ticket=near.begin_read()))


def test_a_write_of_unknown_keys_drops_all() -> None:
    near = cache()
    near.keep(read())
    before = near.begin_read()
    near.wrote_all()
    assert near.find(K, NOW) is ABSENT
    assert not near.keep(read(L, ticket=before))


def test_a_copy_of_another_version_than_a_node_has_answered_is_dropped() -> None:
    near = cache()
    near.keep(read(version=5))
    near.saw(K, 5)
    assert near.find(K, NOW) == b"1"
    near.saw(K, 6)
    assert near.find(K, NOW) is ABSENT


# --- values -------------------------------------------------------------------------------------


def test_callers_never_share_a_mutable_value() -> None:
    near = cache()
    near.keep(read(data=cbor2.dumps({"a": [1]}), flags=CBOR))
    first = near.find(K, NOW)
    first["a"].append(2)
    assert near.find(K, NOW) == {"a": [1]}


def test_an_immutable_value_is_decoded_once() -> None:
    near = cache()
    near.keep(read(data=cbor2.dumps("text"), flags=CBOR))
    assert near.find(K, NOW) is near.find(K, NOW)
    near.keep(read(L, data=b"12", flags=INT))
    assert near.find(L, NOW) == 12


def test_none_is_a_value() -> None:
    near = cache()
    near.keep(read(data=cbor2.dumps(None), flags=CBOR))
    assert near.find(K, NOW) is None


@pytest.mark.parametrize("size", [10, MAX_DECODED_BYTES + 1])
def test_an_undecodable_copy_is_not_served(size: int) -> None:
    near = cache()
    near.keep(read(data=b"\xff" * size, flags=CBOR))
    assert near.find(K, NOW) is ABSENT
    assert near.hits == 0


def test_a_large_value_is_not_kept() -> None:
    near = cache()
    assert near.keep(read(data=bytes(MAX_COPY_BYTES)))
    assert not near.keep(read(data=bytes(MAX_COPY_BYTES + 1)))


# --- room ---------------------------------------------------------------------------------------


def test_the_oldest_copy_that_was_not_used_makes_room() -> None:
    near = cache(limit=2)
    near.keep(read(K))
    near.keep(read(L))
    near.find(K, NOW)
    near.keep(read(b"\0m"))
    assert len(near) == 2
    assert near.find(K, NOW) == b"1"
    assert near.find(L, NOW) is ABSENT


def test_room_is_made_in_bounded_time_when_all_were_used() -> None:
    near = cache(limit=50)
    keys = [b"\0%d" % i for i in range(50)]
    for key in keys:
        near.keep(read(key))
        near.find(key, NOW)
    near.keep(read(K))
    assert len(near) == 50
    assert near.find(K, NOW) == b"1"


def test_the_copies_that_may_be_served_are_shown_with_their_versions() -> None:
    near = cache()
    near.keep(read(version=5))
    near.keep(read(L, expires=NOW))
    assert list(near.copies(NOW)) == [(K, 5, "n1")]
    assert list(near.copies(UNTIL)) == []


def test_the_serializer_of_the_application_does_not_run_while_a_copy_is_made() -> None:
    """That happens within the timeout of a read, which may have tags to check afterwards."""
    decoded: list[bytes] = []
    near = Copies(10, ValueCodec(SimpleNamespace(dumps=bytes, loads=decoded.append)))
    assert near.granted("n1", 7, 3, UNTIL)
    assert near.keep(read(flags=int(Encoding.CUSTOM)))
    assert not decoded
    assert (near.find(K, NOW), decoded) == (None, [b"1"])
