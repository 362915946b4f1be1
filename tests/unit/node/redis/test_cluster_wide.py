"""SCAN and INFO, which ask all members, and the count of unknown commands."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import build_request, read_reply
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.monitoring.unknown_commands import FEATURES, OTHER, tried
from tiercluster.node.redis import info
from tiercluster.node.redis.command_queue import Run
from tiercluster.node.redis.table import TABLE
from tiercluster.store.operations import Operation

KEYS = [f"key{number}" for number in range(100)]


class Port(RedisWorld):
    """A connection to one of several members. A ``silent`` one uses up the operation's time."""

    def __init__(self, cluster: MemoryCluster, node: str) -> None:
        super().__init__()
        self.cluster, self.now = cluster, 0.0
        self.silent: set[str] = set()
        self.server.node, self.server.clock = node, lambda: self.now

    def execute(self, operation: Operation, run: Run) -> bool:
        router = operation.router = self.server.router
        node = operation.node or str(router.sole_owner(operation.keys))
        if node in self.silent:
            self.now, run.error = operation.until, DeadlineExceeded("no answer")
        else:
            read_reply(operation, (0,), self.cluster[node].ask(*build_request(operation, (0,))))
        return True

    def play(self, command: str) -> Any:
        self.server.router = Router(self.cluster.map)
        return super().play(command)

    def info(self, sections: str = "") -> dict[str, str]:
        lines = self.play(f"INFO {sections}").splitlines()
        return dict(line.split(":") for line in lines if ":" in line)


@pytest.fixture
def ports() -> list[Port]:
    cluster = MemoryCluster([joined(node) for node in ("n1", "n2", "n3")])
    ports = [Port(cluster, member.id) for member in cluster.map.members]
    for key in KEYS:
        assert ports[0].play(f"SET {key} v") == "OK"
    return ports


@pytest.mark.slow
@pytest.mark.parametrize("loses_a_node", [False, True])
def test_a_cursor_fits_a_float_and_any_node_goes_on_with_it(
    ports: list[Port], loses_a_node: bool
) -> None:
    cursor, found = 0, list[str]()
    for calls, port in enumerate(cycle(ports[:2])):
        if loses_a_node and calls == 12:
            port.cluster.down("n3")
        text, page = port.play(f"SCAN {cursor} COUNT 7")
        cursor = int(text)
        found += page
        assert cursor < 2**53
        if not cursor:
            break
    assert calls > 12
    assert sorted(set(found) if loses_a_node else found) == sorted(KEYS)


class PortThatLosesAMember(Port):
    """n3 dies when it is asked. The session learns of it before the port does."""

    def execute(self, operation: Operation, run: Run) -> bool:
        if operation.node != "n3":
            return super().execute(operation, run)
        if self.cluster.member("n3").serves:
            self.cluster.down("n3")
        else:
            self.server.router = Router(self.cluster.map)
        operation.router, run.error = Router(self.cluster.map), Unavailable("n3 went down")
        return True


@pytest.mark.slow
@pytest.mark.parametrize(("command", "answer"), [("DBSIZE", len(KEYS)), ("KEYS key7", ["key7"])])
def test_a_scan_goes_on_at_the_next_owners_if_the_member_that_it_asks_dies(
    ports: list[Port], command: str, answer: object
) -> None:
    assert PortThatLosesAMember(ports[0].cluster, "n1").play(command) == answer


@pytest.mark.slow
def test_info_counts_the_keys_of_each_database_on_all_members(ports: list[Port]) -> None:
    assert ports[1].info()["db0"] == "keys=100,expires=0"
    for command in ("EXPIRE key1 100", "SELECT 12", "SET a 1 EX 100", "SET b 1"):
        ports[0].play(command)
    assert ports[1].info("keyspace census") == {
        "db0": "keys=100,expires=1",
        "db12": "keys=2,expires=1",
        "tiercluster_uncounted_members": "0",
    }


@pytest.mark.slow
def test_info_waits_only_briefly_for_a_silent_member_and_says_that_it_is_missing(
    ports: list[Port],
) -> None:
    port = ports[0]
    port.silent = {"n2"}
    port.info()
    assert port.now == info.ASKING_S
    assert port.info()["tiercluster_uncounted_members"] == "1"


@pytest.mark.slow
def test_in_a_large_cluster_members_take_turns(
    ports: list[Port], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(info, "MAX_ASKED", 1)
    missing = [ports[0].info()["tiercluster_uncounted_members"] for _ in range(4)]
    assert missing == ["2", "1", "0", "0"]


def test_used_memory_grows_with_the_values_and_the_limit_is_that_of_config_get() -> None:
    port = Port(MemoryCluster([joined("n1")]), "n1")
    before = int(port.info("memory")["used_memory"])
    port.play(f"SET k {'v' * 5000}")
    figures = port.info("memory")
    assert 5000 < int(figures["used_memory"]) - before < 6000
    assert port.play("CONFIG GET maxmemory") == ["maxmemory", figures["maxmemory"]]
    assert figures["maxmemory_human"] == "128.00M"


def test_a_setting_makes_info_deny_the_cluster() -> None:
    port = Port(MemoryCluster([joined("n1")]), "n1")
    assert port.info("cluster") == {"cluster_enabled": "1"}
    port.server.settings = replace(port.server.settings, redis_cluster_enabled=False)
    assert port.info("cluster") == {"cluster_enabled": "0"}


def test_only_commands_of_redis_are_counted_by_name() -> None:
    world = RedisWorld()
    for name in ("hget", "HGET", "hunter2", "HGET" * 1000, "ü", *map(str, range(100))):
        world.play(f"{name} k")
    assert tried([world.server.counters]) == {"HGET": 2, OTHER: 103}
    assert TABLE.keys().isdisjoint(name.encode() for name in FEATURES)


def test_a_command_whose_error_a_script_hides_is_counted_at_the_owner() -> None:
    world = RedisWorld()
    assert world.play("EVAL redis.pcall('sadd',KEYS[1],1) 1 k") is None
    assert tried([world.core.core.reports.counters]) == {"SADD": 1}


def test_commands_before_the_password_are_not_counted() -> None:
    world = RedisWorld()
    world.client.is_authenticated = False
    world.play("HGET k f")
    assert not world.server.counters
