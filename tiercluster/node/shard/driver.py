"""Steps a `ShardCore` and carries out its effects, for the shard thread and the simulation."""

from __future__ import annotations

from typing import Protocol

from tiercluster.cluster.wire import Fields, Kind, Reply
from tiercluster.node.cold_messages import ColdCommand
from tiercluster.node.effects import LinkPeers, ToClient, ToCold, ToControl, ToPeer
from tiercluster.node.events import Event, NotSent
from tiercluster.node.messages import ShardReport
from tiercluster.tiermap import TierMap

from .core import ShardCore


class Outbound(Protocol):
    """The shell's connections. All methods return at once; False: the message was not taken."""

    def reply(self, identity: bytes, reply: Reply) -> bool: ...

    def send_peer(self, node: str, kind: Kind, rid: int, version: int, fields: Fields,
                  body: bytes) -> bool: ...  # fmt: skip

    def link_peers(self, tier_map: TierMap) -> None: ...

    def tell_cold(self, command: ColdCommand) -> bool: ...

    def tell_control(self, report: ShardReport) -> object: ...


def drive(core: ShardCore, outbound: Outbound, event: Event, now: float) -> None:
    """Give the core an event, and carry out the effects in order. A rejected effect is fed back as
    `NotSent`, and any resulting effects are queued last."""
    effects = core.step(event, now)
    for effect in effects:
        is_taken = True
        if type(effect) is ToClient:
            is_taken = outbound.reply(effect.identity, effect.reply)
        elif type(effect) is ToPeer:
            is_taken = outbound.send_peer(
                effect.node,
                effect.kind,
                effect.token,
                core.view.version,
                effect.fields,
                effect.body,
            )
        elif type(effect) is ToCold:
            is_taken = outbound.tell_cold(effect.command)
        elif type(effect) is ToControl:
            is_taken = outbound.tell_control(effect.report) is not False
        elif type(effect) is LinkPeers:
            outbound.link_peers(effect.tier_map)
        if not is_taken:
            effects += core.step(NotSent(effect), now)
