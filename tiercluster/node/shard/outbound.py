"""Sends the messages that the shard's state machine returns for each event."""

from __future__ import annotations

from typing import Protocol

from tiercluster.cluster.protocol.messages import (
    Fields,
    Kind,
    Reply,
)
from tiercluster.node.common.cold_messages import (
    ColdCommand,
)
from tiercluster.node.common.effects import (
    LinkPeers,
    ToClient,
    ToCold,
    ToControl,
    ToPeer,
)
from tiercluster.node.common.messages import (
    ShardReport,
)
from tiercluster.tiermap import TierMap

from .core import ShardCore
from .events import Event, NotSent


class Outbound(Protocol):
    """The connections over which the shard sends to clients, peers and this node's other workers.

    No method blocks. A result of False means that the message could not be queued.
    """

    def reply(self, identity: bytes, reply: Reply) -> bool: ...

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool: ...

    def link_peers(self, tier_map: TierMap) -> None: ...

    def tell_cold(self, command: ColdCommand) -> bool: ...

    def tell_control(self, report: ShardReport) -> object: ...


def drive(core: ShardCore, outbound: Outbound, event: Event, now: float) -> None:
    """Give the core an event, and send the resulting messages in order.

    If a message cannot be queued, the core gets a `NotSent` event. Whatever that causes is sent
    after the other messages.
    """
    effects = core.step(event, now)
    for effect in effects:
        # Hot path: comparing exact types is faster than `match`.
        is_queued = True
        if type(effect) is ToClient:
            is_queued = outbound.reply(effect.identity, effect.reply)
        elif type(effect) is ToPeer:
            is_queued = outbound.send_peer(
                effect.node,
                effect.kind,
                effect.request_id,
                core.view.version,
                effect.fields,
                effect.body,
            )
        elif type(effect) is ToCold:
            is_queued = outbound.tell_cold(effect.command)
        elif type(effect) is ToControl:
            is_queued = outbound.tell_control(effect.report) is not False  # None is success too
        elif type(effect) is LinkPeers:
            outbound.link_peers(effect.tier_map)

        if not is_queued:
            effects += core.step(NotSent(effect), now)  # this extends the running loop
