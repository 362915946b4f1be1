"""The errors that a caller gets when a node refuses, or answers nonsense."""

from __future__ import annotations

import logging
import time

import cbor2
import pytest

from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import Answer
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.samples import too_large
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, errors
from tiercluster.cluster.protocol.messages import (
    UNSTORED,
    Counter,
    Kind,
    Refusal,
    Status,
    Stored,
    Values,
)
from tiercluster.common.codec import PROTOCOL

from .client_world import connect_to_all


def test_a_value_that_no_tier_stores_is_not_reported_as_a_failed_condition(
    single: ServedCluster,
) -> None:
    single["n1"].script(Kind.STORE, lambda _: (Status.OK, Stored((UNSTORED,)), b""))
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        for write in (
            lambda: client.add("k", 1),
            lambda: client.replace("k", 1),
            lambda: client.cas("k", 1, 5),
        ):
            with pytest.raises(errors.Unavailable, match="no tier could store the value"):
                write()


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (Status.BAD_REQUEST, errors.ProtocolError),
        (Status.FORBIDDEN, errors.Unauthorized),
        (Status.NO_QUORUM, errors.NoQuorum),
        (Status.REFUSED, errors.Refused),
    ],
)
def test_each_refusal_is_an_error_of_its_own(
    single: ServedCluster, status: Status, error: type[Exception]
) -> None:
    single["n1"].script(Kind.STORE, lambda _: (status, Refusal("because"), b""))
    with (
        Client(single.address, timeout=WAIT_TIMEOUT_S) as client,
        pytest.raises(error, match="because"),
    ):
        client.set("k", 1)


@pytest.mark.parametrize(
    "answer",
    [
        (Status.OK, Values((), b""), b""),
        (Status.OK, Values((5,), b"\1"), b"more than five"),
        (Status.OK, Values((-7,), b"\1"), b""),
        (Status.OK, Values((1,), b""), b"x"),
    ],
)
def test_an_answer_that_does_not_fit_is_a_protocol_error(
    single: ServedCluster, answer: Answer
) -> None:
    single["n1"].script(Kind.GET, lambda _: answer)
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        for _ in range(2):
            with pytest.raises(errors.ProtocolError):
                client.get("k")
        assert client.set("k", 1) is True


def test_an_undecodable_reply_fails_the_call_but_not_the_client(single: ServedCluster) -> None:
    node = single["n1"]
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        client.set("k", 1)
        node.script(Kind.GET, lambda _: [b"\xff" * 40, b""])
        with pytest.raises(errors.ProtocolError):
            client.get("k")
        node.script(Kind.GET, None)
        assert client.get("k") == 1


@pytest.mark.alone
def test_a_node_of_another_version_is_an_error_that_says_which_side_to_upgrade(
    single: ServedCluster,
) -> None:
    for kind in Kind:
        single["n1"].script(kind, lambda _: [cbor2.dumps([PROTOCOL + 1, "whatever"])])
    with Client(single.address, timeout=2.0) as client:
        began = time.monotonic()
        with pytest.raises(errors.ProtocolError, match="upgrade this client"):
            client.get("k")
        assert time.monotonic() - began < 1.0, "at once, not at the deadline"


def test_unreadable_stored_bytes_are_a_serialization_error(single: ServedCluster) -> None:
    single["n1"].script(Kind.GET, lambda _: (Status.OK, Values((2,), b"\2"), b"\xff\xff"))
    with (
        Client(single.address, timeout=WAIT_TIMEOUT_S) as client,
        pytest.raises(errors.SerializationError),
    ):
        client.get("k")
    with Client(single.address, timeout=WAIT_TIMEOUT_S, on_error="miss") as client:
        assert client.get("k", "default") == "default"
        assert client.stats().swallowed == {"SerializationError": 1}


@pytest.mark.slow
def test_with_on_error_miss_a_failing_cluster_is_a_miss(
    triple: ServedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        Client(triple.address, timeout=30, on_error="miss") as client,
        caplog.at_level(logging.WARNING, "tiercluster"),
    ):
        connect_to_all(triple, client)
        for kind in (Kind.GET, Kind.STORE, Kind.DELETE, Kind.INCR, Kind.TOUCH, Kind.PEEK):
            triple["n2"].script(kind, lambda _: (Status.SHED, Refusal("full"), b""))
        good, bad = triple.key_of("n1"), triple.key_of("n2")
        assert client.get(bad, "default") == "default"
        assert client.gets(bad) is None
        assert client.get_many([good, bad]) == {good: "n1"}
        assert client.set(bad, 1) is False
        assert client.set_many({good: 1, bad: 2}) == [good, bad]
        assert client.delete(bad) is False
        assert client.delete_many([bad]) == 0
        assert client.touch(bad, 5) is False
        assert client.exists(bad) is False
        assert client.ttl(bad) is None
        assert client.get_or_set(bad, lambda: "made") == "made"
        for call in (
            lambda: client.add(bad, 1),
            lambda: client.replace(bad, 1),
            lambda: client.cas(bad, 1, 1),
            lambda: client.incr(bad),
        ):
            with pytest.raises(errors.Unavailable):
                call()
        stats = client.stats()
        assert stats.swallowed == {"Unavailable": 12}
        assert stats.errors == 12
        triple["n2"].script(Kind.DELETE, None)  # else the close logs what it could not delete
        wait_until(lambda: client.stats().unconfirmed == 0, "the deletes are confirmed")
    assert len(caplog.records) == 1


def test_wrong_arguments_are_raised_even_where_errors_are_swallowed(single: ServedCluster) -> None:
    with Client(single.address, timeout=WAIT_TIMEOUT_S, on_error="miss") as client:
        with pytest.raises(errors.InvalidKey):
            client.get("")
        with pytest.raises(errors.ValueTooLarge):
            client.set("k", too_large())


def test_an_invalid_version_is_wrong_usage(single: ServedCluster) -> None:
    with Client(single.address) as client:
        for wrong in (2**63, -(2**63) - 1):
            with pytest.raises(ValueError, match="64-bit"):
                client.cas("k", 1, wrong)
            with pytest.raises(ValueError, match="64-bit"):
                client.delete("k", version=wrong)
        with pytest.raises(TypeError, match="integer"):
            client.cas("k", 1, "7")  # type: ignore[arg-type]


def test_incr_raises_for_an_overflow_and_for_an_absent_key(single: ServedCluster) -> None:
    single["n1"].script(Kind.INCR, lambda _: (Status.BAD_REQUEST, Refusal("past 64 bits"), b""))
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        with pytest.raises(errors.SerializationError, match="64 bits"):
            client.incr("n")
        single["n1"].script(Kind.INCR, lambda _: (Status.OK, Counter(False, True, 0, 0), b""))
        with pytest.raises(KeyError):
            client.incr("n")
