"""Error messages name the problem and point to the remedy."""

from __future__ import annotations

import inspect
import logging
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.harness.memory_cluster import MemoryNode
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, errors
from tiercluster import errors as all_errors
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Refusal, Status, Welcome
from tiercluster.cluster.session import session
from tiercluster.common.clock import monotonic
from tiercluster.tiermap import TierMap, encode_map


def what_get_raises(address: str, timeout: float = 0.3) -> str:
    with Client(address, timeout=timeout) as client:
        with pytest.raises(errors.TierclusterError) as caught:
            client.get("k")
        return str(caught.value)


def time_out_once_answered(node: MemoryNode, kind: Kind, monkeypatch: pytest.MonkeyPatch) -> None:
    """Move the client's clock past any deadline, once the node has answered a request."""

    def clock() -> float:
        has_answered = len(node.asked(kind)) > 1
        return monotonic() + (10 * WAIT_TIMEOUT_S if has_answered else 0)

    monkeypatch.setattr(session, "monotonic", clock)


@pytest.fixture
def with_keys() -> Iterator[str]:
    """The address of a member that accepts only clients with keys."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as member:
        member.curve_server = True
        _, member.curve_secretkey = zmq.curve_keypair()
        yield f"127.0.0.1:{member.bind_to_random_port('tcp://127.0.0.1')}"


def test_a_member_that_wants_keys_is_not_taken_for_one_that_is_down(with_keys: str) -> None:
    """An operator who reads only "no member reachable" would restart healthy nodes."""
    text = what_get_raises(with_keys, timeout=10)
    assert text == (
        f"the node at {with_keys} responds, but requires credentials, and this client was given "
        "none (set TIERCLUSTER_CREDENTIALS to the token from `tiercluster keygen --client NAME "
        "--token`). A tunnel with nothing listening at its far end gives the same error"
    )


def test_a_client_with_one_dead_address_is_told_to_list_several() -> None:
    assert what_get_raises("127.0.0.1:9", timeout=10) == (
        "no member reachable at 127.0.0.1:9 (list several addresses, in case one node is down)"
    )
    assert "list several" not in what_get_raises("127.0.0.1:9,127.0.0.1:10", timeout=10)


def test_a_member_without_keys_is_not_taken_for_one_that_is_down(
    single: ServedCluster, tmp_path: Path
) -> None:
    for name in ("cluster", "client"):
        make_keys(tmp_path, name)
    with (
        Client(single.address, credentials=tmp_path, timeout=WAIT_TIMEOUT_S) as client,
        pytest.raises(errors.Unavailable, match="responds, but rejects these credentials"),
    ):
        client.get("k")


def test_a_member_that_is_too_busy_to_greet_is_waited_for() -> None:
    """On a busy host a handshake may take longer than ZeroMQ waits for it; the next may not."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert what_get_raises(address, timeout=1) == (
            f"no response in time from {address}: the node may be busy or unreachable, or this "
            "may be its HTTP port instead of its client port"
        )


def test_an_address_that_no_name_server_knows_is_named() -> None:
    assert "nowhere.invalid:7701" in what_get_raises("nowhere.invalid:7701")


def test_a_cluster_that_has_not_formed_says_so(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    nothing = encode_map(TierMap())
    node = single["n1"]
    node.script(Kind.HELLO, lambda _: (Status.OK, Welcome("n1", "n1-1", nothing), b""))
    node.script(Kind.SUBSCRIBE, lambda _: (Status.OK, MapUpdate(0, nothing), b""))
    time_out_once_answered(node, Kind.SUBSCRIBE, monkeypatch)
    text = what_get_raises(single.address, WAIT_TIMEOUT_S)
    assert text.startswith(f"reached {single.address}, but the cluster has not formed yet")
    assert "etcd" not in text


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (
            Status.DEADLINE,
            "n1 got the request after its deadline (overloaded node or slow network)",
        ),
        (Status.RETRY, f"timed out after {WAIT_TIMEOUT_S:g} s: lease handoff"),
    ],
)
def test_a_timeout_says_why_the_node_did_not_answer(
    single: ServedCluster, status: Status, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy host would look like a slow link, which lengthens the timeout.
    monkeypatch.setattr("tiercluster.cluster.protocol.round_trip.LAN_S", 3600.0)
    single["n1"].script(Kind.GET, lambda _: (status, Refusal("lease handoff"), b""))
    time_out_once_answered(single["n1"], Kind.GET, monkeypatch)
    assert text in what_get_raises(single.address, WAIT_TIMEOUT_S)


def test_a_swallowed_error_says_where_the_others_are_counted(
    single: ServedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    single.close()
    with caplog.at_level(logging.WARNING), Client(single.address, on_error="miss") as client:
        assert client.get("k") is None
    assert "(returned as a miss; further errors are only counted in client.stats()" in caplog.text


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_call_with_wrong_arguments_names_no_internal_class(kind: Any) -> None:
    client = kind()
    for instance in (client, client.cached()(len)):
        for name in [name for name in dir(instance) if name[0] != "_"]:
            if inspect.ismethod(method := getattr(instance, name)):
                owner = method.__qualname__.removeprefix("Async").partition(".")[0]
                assert owner == type(instance).__name__.removeprefix("Async"), name
    with pytest.raises(TypeError, match=r"^Client\.__init__\(\) got an unexpected keyword"):
        kind(timout=1)


def test_every_error_can_be_imported_from_errors() -> None:
    defined = inspect.getmembers(all_errors, inspect.isclass)
    ours = [name for name, kind in defined if issubclass(kind, errors.TierclusterError)]
    assert ours == errors.__all__
