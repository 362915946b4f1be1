"""Users of a full cache: a steady flow of cheap values, and a few costly or much-read ones.

They run the client's own scripts, and all their values are judged alike. None may be stale. A miss
needs one of these excuses:

| what happened | excuses |
| --- | --- |
| the value ranks low (`ranks`) | any miss |
| a write of its key was refused, or its outcome is unknown | any miss, until the next write |
| faults took all its copies (`excuses`); never in a world with ordeals | any miss |
| a holder was out, and the network or a process was disturbed | a miss meanwhile, but no audit |
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from random import Random

from tests.harness.options import cluster_options
from tests.simulation.checkers.excuses import Excuses
from tests.simulation.checkers.part_checkers import watch_size
from tests.simulation.checkers.promises import UNKNOWN_S, Violation
from tests.simulation.checkers.ranks import MAX_READS, Ranks
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.network import Network
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Pause, Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.keys import Space

from .large_users import STALE, WHOLE
from .plan import COSTLY, POPULAR, PRECIOUS, Plan

STAYS = "a value of high rank stays"
HOUR_S = 3600.0
CHEAP_COSTS_S = (0.0, 0.0, 0.2)  # one for each world; much-read values cost the same
PRECIOUS_BYTES = (100, 900, 2000)
CHEAP_BYTES = (2500, 3000, 3500, 3900)
LARGE_BYTES = 4500
LARGE_SHARES = (0.0, 0.03, 0.1)  # of the cheap values; one for each world
VOLATILE_SHARES = (0.0, 0.0, 0.3)  # likewise
CHEAP_KEYS = 100  # written by turns, so most have been evicted when they are written again
FILLS = 1.25  # times the room of all disks, before anything else happens
FILL_EVERY_S = 0.02
WRITE_EVERY_S = 0.14
WRITES_A_READ = 6  # cheap writes between two reads of each much-read value
CHANGE_EVERY_S = 0.7
AUDIT_S = 4.0  # for which an audit tries to read a value
LOOK_S = 0.05


@dataclass(slots=True, eq=False)
class _Write:
    """One write of a value.

    Attributes:
        latest: The last moment at which the write can have taken effect.
        is_stored: The answer that the client got; None if it got none.
    """

    data: bytes = field(repr=False)
    began: float
    latest: float = inf
    is_stored: bool | None = None


class PreciousUsers:
    """They work from `fill` until `stop`."""

    def __init__(
        self, network: Network, plan: Plan, clients: list[SimClient], excuses: Excuses
    ) -> None:
        self._loop = network.loop
        self._plan = plan
        self._excuses = excuses
        self._scripts = Scripts(network)
        self._writer = clients[0]
        self._reader = clients[-1]
        self._random = random = Random(f"precious users {plan.seed}")
        self._cheap_cost_s = random.choice(CHEAP_COSTS_S)
        self._large_share = random.choice(LARGE_SHARES)
        self._volatile_share = random.choice(VOLATILE_SHARES)
        options = cluster_options("", None, "cbor", CALL_S, "raise")
        self._api = Api(options, Space(PRECIOUS), Traced(self._loop))
        self._ranks = Ranks(plan.cold_bytes)
        self._writes = defaultdict[str, list[_Write]](list)
        self._numbers = count()
        self._write_every_s = FILL_EVERY_S
        self._is_on = True
        self.audited: set[str] = set()  # the keys that an audit has demanded, and found

    def fill(self) -> None:
        """Fill the disks, writing half of the costly values before and half afterwards."""
        for node in self._excuses.nodes:
            watch_size(self._loop, node)
        for key in (*COSTLY[::2], *POPULAR):
            self._scripts.start(self._writer, self._introduce(key))
        self._scripts.wait()
        self._scripts.start(self._writer, self._flow())
        self._run_until_written(1.0)
        for key in COSTLY[1::2]:
            self._scripts.start(self._writer, self._introduce(key))
        self._run_until_written(FILLS)
        self._write_every_s = WRITE_EVERY_S
        self._scripts.start(self._writer, self._change())

    def _run_until_written(self, fills: float) -> None:
        tier_map = self._excuses.map
        room_bytes = self._plan.cold_bytes * len(tier_map.members) / tier_map.copies
        while self._ranks.written_bytes < fills * room_bytes:
            self._loop.run(self._loop.now + LOOK_S)

    def stop(self) -> None:
        self._is_on = False

    def finish(self) -> None:
        self._scripts.wait()
        self.audit("all was healed")

    def audit(self, after: str) -> None:
        """Check that each value of high rank can be read now, or within AUDIT_S."""
        self._loop.note("-", f"audit after {after}")
        waiting = {*COSTLY, *POPULAR}
        until = self._loop.now + AUDIT_S

        def demand(key: str) -> Procedure[None]:
            while self._is_owed(key, self._loop.now):
                if (yield from self._get(key)):
                    self.audited.add(key)
                    break
                if self._loop.now > until:
                    raise Violation(STAYS, f"{key} cannot be read after {after}")
                yield Pause(2 * LOOK_S)
            waiting.remove(key)

        for key in sorted(waiting):
            self._scripts.start(self._reader, demand(key))
        while waiting:
            self._loop.run(self._loop.now + LOOK_S)

    # --- what clients do ------------------------------------------------------------------------

    def _introduce(self, key: str) -> Procedure[None]:
        yield from self._set_precious(key)
        for _ in range(MAX_READS if key in POPULAR else 0):
            yield from self._get(key)

    def _flow(self) -> Procedure[None]:
        """Start calls at a steady rate, without waiting for those that a failing node holds up."""
        for number in count():
            if not self._is_on:
                return
            self._scripts.start(self._writer, self._set_cheap(f"cheap{number % CHEAP_KEYS}"))
            if number % WRITES_A_READ < len(POPULAR):
                self._scripts.start(self._reader, self._read(POPULAR[number % WRITES_A_READ]))
            yield Pause(self._write_every_s)

    def _read(self, key: str) -> Procedure[None]:
        yield from self._get(key)

    def _change(self) -> Procedure[None]:
        """Keep rewriting half of the costly values. Rewriting all would hide losses."""
        while self._is_on:
            yield Pause(CHANGE_EVERY_S)
            yield from self._set_precious(self._random.choice(COSTLY[:3] * 2 + COSTLY[-1:]))
            yield from self._get(self._random.choice([*self._writes]))

    def _set_precious(self, key: str) -> Procedure[None]:
        size_bytes = LARGE_BYTES if key.endswith("large") else self._random.choice(PRECIOUS_BYTES)
        cost_s = HOUR_S if key in COSTLY else self._cheap_cost_s
        return self._set(key, size_bytes, cost_s, persists=True)

    def _set_cheap(self, key: str) -> Procedure[None]:
        random = self._random
        is_large = random.random() < self._large_share
        persists = is_large or random.random() >= self._volatile_share
        size_bytes = LARGE_BYTES if is_large else random.choice(CHEAP_BYTES)
        return self._set(key, size_bytes, self._cheap_cost_s, persists)

    def _set(self, key: str, size_bytes: int, cost_s: float, persists: bool) -> Procedure[None]:
        data = (b"%d;" % next(self._numbers) + self._random.randbytes(size_bytes))[:size_bytes]
        write = _Write(data, self._loop.now)
        self._writes[key].append(write)
        self._ranks.written(key, size_bytes, cost_s)
        try:
            write.is_stored = yield from self._api.set(
                key, data, None, (), cost_s or None, persists
            )
            write.latest = self._loop.now
        except TierclusterError:
            write.latest = self._loop.now + CALL_S + UNKNOWN_S
        self._loop.note("-", f"{key} of {size_bytes} bytes: {write}")

    def _get(self, key: str) -> Procedure[bool]:
        """Read a key, check the result, and return whether it was a hit."""
        began = self._loop.now
        with suppress(TierclusterError):
            found = yield from self._api.get(key, None)
            self._loop.note("-", f"{key} reads {found and found[:8]!r}")
            if found is None:
                self._judge_miss(key, began)
            else:
                self._judge_value(key, found, began)
            if self._ranks.is_high(key) or found is not None:
                self._ranks.read(key, found == self._writes[key][-1].data)
            return found is not None
        return False

    # --- the checker ----------------------------------------------------------------------------

    def _judge_value(self, key: str, found: bytes, began: float) -> None:
        write = next((write for write in self._writes[key] if write.data == found), None)
        if write is None:
            raise Violation(WHOLE, f"nobody wrote these {len(found)} bytes to {key}: {found[:8]!r}")
        for other in self._writes[key]:
            if other.is_stored is not None and write.latest < other.began <= other.latest < began:
                raise Violation(STALE, f"{key}: {write} is read at {began:.4f}, after {other}")

    def _judge_miss(self, key: str, began: float) -> None:
        if not self._is_owed(key, began):
            return
        encoded = self._api.space.encode_key(key)
        is_large = key.endswith("large")
        if not self._excuses.may_be_out_of_reach(encoded, is_large, began):
            text = f"{key} is absent in [{began:.4f}, {self._loop.now:.4f}]"
            raise Violation(STAYS, f"{text}\n  after  {self._writes[key][-1]}")

    def _is_owed(self, key: str, began: float) -> bool:
        """Return whether the key must have had a value since then."""
        writes = self._writes[key]
        known = [write.began for write in writes if write.is_stored and write.latest < began]
        seen = [write for write in writes if known and write.latest >= max(known)]
        if not (seen and all(write.is_stored for write in seen) and self._ranks.is_high(key)):
            return False
        self._excuses.look()
        since = seen[0].began
        stored_at = max(write.latest for write in seen)
        encoded = self._api.space.encode_key(key)
        is_large = key.endswith("large")
        is_destroyed = self._excuses.may_be_destroyed(encoded, is_large, since, stored_at, began)
        return bool(self._plan.ordeals) or not is_destroyed
