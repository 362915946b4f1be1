"""The entries that a clean stop left in cold: adopted if known to be fresh, else wiped."""

from __future__ import annotations

from tiercluster.node.cold_messages import ColdAnswer, ColdFailed, ColdOpen, ColdOpened
from tiercluster.node.effects import (
    Effect,
    ToCold,
    ToControl,
)
from tiercluster.node.messages import ColdReady
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.tiermap import Tier

from .engine import ShardEngine

OPEN_TOKEN = 0  # of the first ColdOpen; the engine's own tokens begin at 1


class Startup:
    """Opens the cold store and decides whether to keep its entries."""

    def __init__(self, engine: ShardEngine, ownership: SlotOwnership, outbox: list[Effect]) -> None:
        self._view = engine.view
        self._engine = engine
        self._ownership = ownership
        self._outbox = outbox
        self._opened: ColdOpened | None = None

    def ask(self) -> None:
        """Open the cold store, which returns its marker and saved index."""
        self._outbox.append(ToCold(ColdOpen(OPEN_TOKEN, wipe=False)))

    def takes(self, answer: ColdAnswer, now: float) -> bool:
        """Handle the answer to `ask`; False if ``answer`` belongs to another command."""
        if isinstance(answer, ColdOpened) and answer.token == OPEN_TOKEN:
            self._opened = answer
            self._engine.adopt_locks(answer, now)
            incarnation, generation = answer.marker or ("", 0)
            keepable = answer.marker is not None
            self._outbox.append(ToControl(ColdReady(keepable, incarnation, generation, None)))
        elif isinstance(answer, ColdFailed) and answer.token == OPEN_TOKEN:
            self._outbox.append(ToControl(ColdReady(False, "", 0, answer.failure)))
            self._engine.cold_is_missing(answer.failure, now)
        else:
            return False
        return True

    def decide(self, now: float) -> None:
        """Adopt or wipe the entries, once this incarnation is in the map. They are adopted if this
        node's previous process left them and the map still has their generation."""
        opened, me = self._opened, self._view.me
        if opened is None or me is None or me.incarnation != self._ownership.incarnation:
            return
        self._opened = None
        # The generation alone proves nothing: a new cluster starts with the same numbers.
        if opened.marker == (self._view.predecessor, me.tier(Tier.COLD).generation):
            self._engine.adopt_cold(opened, self._ownership.is_mine, now)
        else:
            self._engine.wipe_cold(now)
