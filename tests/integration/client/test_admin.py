"""Admin against in-memory nodes: its results and its errors."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from functools import partial

import pytest

from tests.harness.memory_cluster import Answer, MemoryNode, failed
from tests.harness.served_cluster import ServedCluster
from tiercluster import errors
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import Decided, Kind, Refusal, Request, Status
from tiercluster.tiermap import Health, Tier, decode_command

COMMAND = failed("n1/cold")


@pytest.fixture
def admin(triple: ServedCluster) -> Iterator[Admin]:
    with Admin(triple.address) as admin:
        yield admin


def answer_all(triple: ServedCluster, kind: Kind, answer: Answer) -> None:
    for node in triple.nodes.values():
        node.script(kind, lambda _: answer)


def test_hello_is_the_newest_map_of_any_member(triple: ServedCluster, admin: Admin) -> None:
    assert admin.hello() == triple.map
    triple.kill("n1")
    triple.down("n1")
    assert admin.hello() == triple.map


def test_no_member_is_unavailable() -> None:
    with Admin("127.0.0.1:9") as admin, pytest.raises(errors.Unavailable):
        admin.hello()


@pytest.mark.slow
def test_a_command_arrives_unchanged(triple: ServedCluster, admin: Admin) -> None:
    decided = admin.propose(COMMAND)
    assert (decided.code, decided.version) == ("done", triple.map.version)
    assert triple.member("n1").tier(Tier.COLD).health is Health.DOWN
    (asked,) = [request for node in triple.nodes.values() for request in node.asked(Kind.PROPOSE)]
    assert decode_command(asked.fields.command) == COMMAND


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("status", "error"),
    [
        (Status.NO_QUORUM, errors.NoQuorum),
        (Status.REFUSED, errors.Refused),
        (Status.UNKNOWN_REF, errors.UnknownRef),
        (Status.FORBIDDEN, errors.Unauthorized),
    ],
)
def test_each_refusal_of_a_command_is_an_error_of_its_own(
    triple: ServedCluster, admin: Admin, status: Status, error: type[Exception]
) -> None:
    answer_all(triple, Kind.PROPOSE, (status, Refusal("because"), b""))
    with pytest.raises(error, match="because"):
        admin.propose(COMMAND)


@pytest.mark.parametrize(
    ("code", "error"), [("refused", errors.Refused), ("unknown", errors.UnknownRef)]
)
def test_a_decision_against_the_command_is_an_error(
    triple: ServedCluster, admin: Admin, code: str, error: type[Exception]
) -> None:
    answer_all(triple, Kind.PROPOSE, (Status.OK, Decided(code, "the guard", 10), b""))
    with pytest.raises(error, match="the guard"):
        admin.propose(COMMAND)


def test_a_member_that_sheds_is_passed_over(triple: ServedCluster, admin: Admin) -> None:
    asked: list[MemoryNode] = []

    def shed_if_first(node: MemoryNode, request: Request) -> Answer:
        asked.append(node)
        return (Status.SHED, Refusal("full"), b"") if node is asked[0] else node.answer(request)

    for node in triple.nodes.values():
        node.script(Kind.PROPOSE, partial(shed_if_first, node))
    assert admin.propose(COMMAND).code == "done"


@pytest.mark.slow
def test_status_of_an_unreachable_member_is_none(triple: ServedCluster, admin: Admin) -> None:
    status = admin.status_of(triple["n2"].address)
    assert status is not None
    assert status.id == "n2"
    assert admin.status_of("127.0.0.1:9") is None
    triple.kill("n2")
    assert admin.status_of(triple["n2"].address) is None


def test_events_returns_those_after_a_version(triple: ServedCluster, admin: Admin) -> None:
    events = list(triple.state.events)
    assert [event.version for event in events] == [1, 2, 3]
    assert admin.events(1) == events[1:]


def test_faults_and_probes_go_to_their_node(triple: ServedCluster, admin: Admin) -> None:
    admin.fault("n2", "cold", "eio", 0, 0.5)
    assert triple["n2"].asked(Kind.FAULT)[0].fields.rate == 0.5
    assert admin.probe("n3", "hot")["ok"] is True
    assert len(triple["n3"].asked(Kind.PROBE)) == 1
    for call in (lambda: admin.fault("n9", "cold", "eio", 0, 1), lambda: admin.probe("n9", "hot")):
        with pytest.raises(errors.UnknownRef):
            call()
    triple["n2"].script(Kind.FAULT, lambda _: (Status.REFUSED, Refusal("--allow-faults"), b""))
    with pytest.raises(errors.Refused, match="allow-faults"):
        admin.fault("n2", "cold", "eio", 0, 1)


@pytest.mark.alone
def test_watch_waits_for_a_newer_map(triple: ServedCluster, admin: Admin) -> None:
    version = triple.map.version
    assert admin.watch(version - 1, 5).version == version
    start = time.monotonic()
    assert admin.watch(version, 0.1).version == version
    assert 0.09 < time.monotonic() - start < 1
    timer = threading.Timer(0.1, lambda: triple.down("n3"))
    timer.start()
    assert admin.watch(version, 5) == triple.map
    timer.join()
    assert time.monotonic() - start < 3
