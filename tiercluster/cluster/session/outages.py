"""Outages of members, as seen by all calls of one client. Pure; times are monotonic seconds.

    answers --a call waited for it in vain--> suspected --still so after PATIENCE_S--> away
       ^                                                                                |
       +------------------- it answers a call, or it has reconnected -------------------+

A call that needs a member that is away fails at once. Reconnecting continues meanwhile, and every
LOOK_EVERY_S one call waits for the member, up to LOOK_S. So clients that call rarely also notice
its return.
"""

from __future__ import annotations

LOOK_EVERY_S = 1.0
LOOK_S = 0.6  # a little longer than the pause between two attempts to connect
ANYBODY = ""  # instead of a node: the whole cluster
PATIENCE_S = 5.0  # for one node: the others may need this long to take over its keys


class _Outage:
    __slots__ = ("began", "look_at", "looker")

    def __init__(self, now: float) -> None:
        self.began = now
        self.look_at = now + LOOK_EVERY_S
        self.looker = 0


class Outages:
    """Shared by the threads of a client without a lock: each step is atomic."""

    def __init__(self) -> None:
        self._found: dict[str, _Outage] = {}

    def __bool__(self) -> bool:
        return bool(self._found)

    def note(self, who: str, now: float) -> None:
        """Record that a call has waited for ``who`` in vain."""
        outage = self._found.setdefault(who, _Outage(now))
        outage.look_at, outage.looker = now + LOOK_EVERY_S, 0

    def over(self, who: str) -> None:
        self._found.pop(who, None)

    def is_over_for(self, who: str, call: int, began: float, now: float) -> bool:
        """Whether a call that needs ``who`` should fail now; ``call``: a number unique to it."""
        outage = self._found.get(who)
        patience_s = 0.0 if who == ANYBODY else PATIENCE_S
        if outage is None or began < outage.began + patience_s:
            return False
        if outage.looker == call:
            return now >= began + LOOK_S
        if now < outage.look_at:
            return True
        outage.looker, outage.look_at = call, now + LOOK_S + LOOK_EVERY_S
        return False
