"""What an idle member spends, by the size of its cluster: `python benchmarks/heartbeats.py`.

The members are the real cores of the shard, the control worker and the map subscriber, in one
process and on a clock of their own. Messages are encoded and decoded. Sockets, threads and Raft are
left out, so a leader costs what any voter does here; `idle.py` measures real processes.

For each member and second, it counts the messages sent and received, their bytes, and the CPU time.
"""

from __future__ import annotations

import argparse
import gc
import time
from collections import deque
from collections.abc import Callable
from itertools import count
from statistics import mean
from typing import Any

from tiercluster.cluster.protocol.codec import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Fields, Kind, Reply, Request
from tiercluster.node.control.actions import AskBarrier, TellShard
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.map_subscription import MapSubscriber
from tiercluster.node.settings import NodeSettings, RecoverySettings
from tiercluster.node.shard.core import ShardCore, drive
from tiercluster.node.shard.events import PeerReplied, Requested, TurnEnded
from tiercluster.tiermap import MapState, Member, TierMap, encode_map
from tiercluster.tiermap.raft import Applied, BarrierDone, LeaderStatus

STEP_S = 0.05
CALM_S = 6.0  # until members ping at their quiet pace
VOTERS = 3
FEED = b"feed "  # begins the identity of a map subscriber's connection


def tier_map(members: int) -> TierMap:
    """Three zones, with hosts of up to 32 shards."""
    listed = [
        Member(
            f"n{i}",
            f"10.0.{i // 250}.{i % 250}:7701",
            f"10.0.0.{i}:7801" if i < VOTERS else "",
            incarnation=f"{i:016x}#1",
            host=f"host-{i % 3}-{i // 96}",
            zone=f"zone-{i % 3}",
        )
        for i in range(members)
    ]
    ordered = tuple(sorted(listed, key=lambda member: member.id))
    return TierMap("c", 1, 1, ordered, "digest", founded="f", replicas=2, voters_since=1)


class Node:
    """One member: the shell of its cores, and the link of its map subscriber."""

    def __init__(self, cluster: Cluster, member: Member) -> None:
        self.id = member.id
        self.votes = member.votes
        self._cluster = cluster
        self.messages = self.bytes = 0
        self.cpu_s = self._control_at = 0.0
        settings = NodeSettings(
            id=member.id,
            join="" if member.votes else "10.0.0.0:7701",
            recovery=RecoverySettings(routine_probe_s=1e6),  # there is no disk
        )
        self._core = ShardCore(settings, member.process, 0.0)
        self._control = Coordinator(settings, member.process, map(str, count()).__next__, float, 0)
        self._reports: deque[Any] = deque([Applied(cluster.state)])
        self._reports.append(LeaderStatus("n0", False, True, int(member.votes)))
        self._subscriber = MapSubscriber(
            member.id, "", "", cluster.state, self, self._reports.append
        )
        self._upstream = ""

    def turn(self) -> None:
        now = self._cluster.now
        if now >= self._core.due:
            drive(self._core, self, TurnEnded(False), now)
        if not self.votes:
            self._subscriber.tick(now)
            self._subscriber.link_checked(True, False, now)
        if now >= self._control_at:
            while self._reports:
                self._carry_out(self._control.handle(self._reports.popleft(), now, now))
            self._carry_out(self._control.tick(now, now))
            self._control_at = now + self._control.pause_s(now) - STEP_S / 2

    def _carry_out(self, actions: list[Any]) -> None:
        for action in actions:
            if isinstance(action, TellShard):
                drive(self._core, self, action.order, self._cluster.now)
            elif isinstance(action, AskBarrier):
                self._reports.append(BarrierDone(action.token, ok=True))

    def _requested(self, identity: bytes, frames: list[bytes]) -> None:
        drive(self._core, self, Requested(identity, decode_request(frames)), self._cluster.now)
        drive(self._core, self, TurnEnded(False), self._cluster.now)

    def _replied(self, sender: bytes, frames: list[bytes]) -> None:
        reply = decode_reply(frames)
        now = self._cluster.now
        if sender == FEED:
            self._subscriber.replies_received([reply], now)
        else:
            drive(self._core, self, PeerReplied(sender.decode(), reply), now)
            drive(self._core, self, TurnEnded(True), now)

    def _post(self, to: Node, take: Callable[..., None], name: bytes, frames: Any) -> bool:
        for node in self, to:
            node.messages += 1
            node.bytes += sum(map(len, frames))
        self._cluster.mail.append((to, take, name, frames))
        return True

    def _ask(self, node: str, identity: bytes, *request: Any) -> bool:
        kind, rid, version, fields = request
        asked = Request(kind, rid, version, 0, bytes(CLIENT_ID_BYTES), False, fields, b"")
        to = self._cluster.nodes[node]
        return self._post(to, to._requested, identity, encode_request(asked))

    # --- the shard's `Outbound` -------------------------------------------------------------------

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        return self._ask(node, self.id.encode(), kind, rid, version, fields)

    def reply(self, identity: bytes, reply: Reply) -> bool:
        to = self._cluster.nodes[identity.removeprefix(FEED).decode()]
        sender = FEED if identity.startswith(FEED) else self.id.encode()
        return self._post(to, to._replied, sender, encode_reply(reply))

    def link_peers(self, tier_map: TierMap) -> None:
        pass

    def tell_cold(self, command: object) -> bool:
        return True

    def tell_control(self, report: object) -> None:
        self._reports.append(report)

    # --- the map subscriber's `MemberLink` --------------------------------------------------------

    def resolve(self, address: str) -> tuple[str, ...]:
        return (address,)

    def connect(self, address: str | None) -> None:
        self._upstream = next(m.id for m in self._cluster.state.map.members if m.address == address)

    def send(self, kind: Kind, rid: int, fields: Fields) -> bool:
        return self._ask(self._upstream, FEED + self.id.encode(), kind, rid, 0, fields)

    def report_foreign(self, address: str) -> None:
        raise AssertionError(address)

    @property
    def serves(self) -> bool:
        return self._core.serving_state(self._cluster.now) == (True, "lease held")


class Cluster:
    def __init__(self, members: int) -> None:
        self.now = 0.0
        self.state = MapState(tier_map(members))
        self.mail: deque[tuple[Node, Callable[..., None], bytes, Any]] = deque()
        self.nodes = {member.id: Node(self, member) for member in self.state.map.members}

    def run(self, seconds: float) -> None:
        for node in self.nodes.values():
            node.messages = 0
            node.bytes = 0
            node.cpu_s = 0.0
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S * 1.0001  # so that rounding makes no timer a whole step late
            for node in self.nodes.values():
                _charge(node, node.turn)
            while self.mail:
                _charge(*self.mail.popleft())


def _charge(node: Node, work: Callable[..., None], *arguments: object) -> None:
    began = time.thread_time()
    work(*arguments)
    node.cpu_s += time.thread_time() - began


def measure(members: int, seconds: float) -> None:
    cluster = Cluster(members)
    cluster.run(CALM_S)
    gc.collect()
    cluster.run(seconds)
    assert all(node.serves for node in cluster.nodes.values())
    map_bytes = len(encode_map(cluster.state.map))
    for role, votes in ("non-voter", False), ("voter", True):
        if nodes := [node for node in cluster.nodes.values() if node.votes is votes]:
            messages = mean(node.messages for node in nodes) / seconds
            kilobytes = mean(node.bytes for node in nodes) / seconds / 1000
            cpu_ms = mean(node.cpu_s for node in nodes) / seconds * 1000
            figures = f"{messages:,.0f} | {kilobytes:,.1f} | {cpu_ms:,.1f} | {map_bytes:,}"
            print(f"| {members:,} | {role} | {figures} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("members", type=int, nargs="*", default=[3, 12, 96, 200])
    parser.add_argument("--seconds", type=float, default=4.0, help="of the members' clock")
    arguments = parser.parse_args()
    gc.disable()  # a real member's collections walk only its own objects
    print("| members | role | messages | kB | CPU, ms | the map, bytes |\n" + "| --- " * 6 + "|")
    for size in arguments.members:
        measure(size, arguments.seconds)
