"""Clients that fill keys as a cached function does, while others invalidate them.

Each key stands for a source whose state is a number. A caller that misses reads that number after
its claim, and stores it later with a record. An invalidation raises the number, and then deletes
the key. No read may return a number from before an invalidation that was acknowledged earlier.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

from tests.harness.options import cluster_options
from tests.simulation.checkers.promises import Violation
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.network import Network
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls import claims
from tiercluster.operations.operations import Attachment, DeleteOp
from tiercluster.operations.steps import Pause, Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.encodings import INT, PERSISTENT
from tiercluster.values.keys import Space

from .plan import Plan

NOT_UNDONE = "no invalidation is undone"
KEYS = [f"{{result{number}}}" for number in range(6)]
CALLERS = 2  # for each client
INVALIDATIONS = 0.3  # of the calls
COMPUTING_S = (0.0, 0.02, 0.3, 1.5)


class Claimers:
    """Calls until `stop`."""

    def __init__(self, network: Network, plan: Plan, clients: list[SimClient]) -> None:
        self._random = Random(f"claimers {plan.seed}")
        self._flags = INT | PERSISTENT if plan.has_persistence else INT
        options = cluster_options("", None, "cbor", CALL_S, "raise")
        self._api = Api(options, Space(b"results"), Traced(network.loop))
        self._states = dict.fromkeys(KEYS, 0)
        self._invalidated = dict.fromkeys(KEYS, 0)  # the newest state whose delete is acknowledged
        self._is_on = True
        scripts = Scripts(network)
        for client in clients * CALLERS:
            scripts.start(client, self._work())

    def stop(self) -> None:
        self._is_on = False

    def _work(self) -> Procedure[None]:
        while self._is_on:
            call = self._invalidate if self._random.random() < INVALIDATIONS else self._call
            with suppress(TierclusterError):
                yield from call(self._random.choice(KEYS))
            yield Pause(self._random.uniform(0.0, 0.1))

    def _invalidate(self, key: str) -> Procedure[None]:
        self._states[key] = state = self._states[key] + 1
        yield DeleteOp((self._api.space.encode_key(key),))
        self._invalidated[key] = max(self._invalidated[key], state)

    def _call(self, key: str) -> Procedure[None]:
        claim = claims.Claim(self._api, key)
        least = self._invalidated[key]
        found = yield from self._api.lookup(claim.encoded_key, claim.fetch)
        if found is not None and found.value < least:
            raise Violation(NOT_UNDONE, f"{key} has the state {found.value} after {least}")
        if found is None:
            yield from claims.take(self._api, [claim])
        if claim.is_taken:
            result = b"%d" % self._states[key]
            yield Pause(self._random.choice(COMPUTING_S))
            record = Attachment(claim.encoded_key + b":record", result, None)
            if self._is_on:
                entry = claims.Entry(claim, result, self._flags, record)
                yield from claims.store(self._api, [entry], None)
