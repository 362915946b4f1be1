"""Runs consecutive commands of a pipeline together, and keeps their order for each key.

A *group* runs in two steps:

1. The plain SETs that come first at their keys are stored in bulk, with one call for each expiry.
2. The other commands of each key, its *chain*, run one after the other. All chains run at once.

A group only takes the easy way. If a bulk write fails, or memory is short, the commands concerned
get no reply here, and neither do the later ones at their keys. The connection then runs these one
at a time, so that each gets its own reply or error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from tiercluster.errors import TierclusterError

from .arguments import seconds_left
from .commands import execute, has_one_key
from .memory import NoRoom
from .resp import CommandError, Reply
from .session import Session

MAX_CALLS = 32  # at once, in either step
MAX_CHAIN_COMMANDS = 4  # each takes a round trip, during which the client gets no reply


class _Expiry(NamedTuple):
    """The expiry of a SET, as the client has sent it: EX or PX, and a number."""

    unit: bytes
    time: bytes


class Group:
    """Consecutive requests of one connection, each of which concerns a single key.

    Attributes:
        requests: The requests, in the order in which they arrived.
        replies: The replies that are known, by the index of their request.
    """

    def __init__(self) -> None:
        self.requests: list[list[bytes]] = []
        self.replies: dict[int, Reply] = {}
        self._values_by_expiry: dict[_Expiry | None, dict[bytes, bytes]] = {}
        self._set_indexes: dict[bytes, int] = {}  # by key, for the SETs that are stored in bulk
        self._chains: dict[bytes, list[int]] = {}  # by key, the indexes of the other requests

    def add(self, request: list[bytes]) -> bool:
        """Add the next request, or return False if it has to wait until this group is done."""
        if not (self._add_to_bulk_write(request) or self._add_to_chain(request)):
            return False
        self.requests.append(request)
        return True

    def add_answered(self, request: list[bytes], reply: Reply) -> None:
        """Add a request that has run already, so that its reply is sent in its turn."""
        self.replies[len(self.requests)] = reply
        self.requests.append(request)

    def _add_to_bulk_write(self, request: list[bytes]) -> bool:
        plain_set = _parse_plain_set(request)
        if plain_set is None:
            return False

        key, value, expiry = plain_set
        if key in self._set_indexes or key in self._chains:
            return False
        if expiry not in self._values_by_expiry:
            if len(self._values_by_expiry) == MAX_CALLS:
                return False
            self._values_by_expiry[expiry] = {}

        self._values_by_expiry[expiry][key] = value
        self._set_indexes[key] = len(self.requests)
        return True

    def _add_to_chain(self, request: list[bytes]) -> bool:
        if not has_one_key(request):
            return False

        key = request[1]
        if key not in self._chains and len(self._chains) == MAX_CALLS:
            return False
        chain = self._chains.setdefault(key, [])
        if len(chain) == MAX_CHAIN_COMMANDS:
            return False

        chain.append(len(self.requests))
        return True

    async def run(self, session: Session, is_client_waiting: Callable[[], bool]) -> None:
        """Run as many of the commands as possible. None starts once the client may have left."""
        if not is_client_waiting():
            return

        async with asyncio.TaskGroup() as tasks:
            for expiry, values in self._values_by_expiry.items():
                tasks.create_task(self._store(session, values, expiry))

        async with asyncio.TaskGroup() as tasks:
            for key, chain in self._chains.items():
                has_failed_set = key in self._set_indexes and not self._is_stored(key)
                if not has_failed_set:
                    tasks.create_task(self._run_chain(session, chain, is_client_waiting))

    def _is_stored(self, key: bytes) -> bool:
        return self._set_indexes[key] in self.replies

    async def _store(
        self, session: Session, values: dict[bytes, bytes], expiry: _Expiry | None
    ) -> None:
        """Store the values of several SETs with one call, and reply to those that succeed."""
        try:
            ttl_s = None if expiry is None else seconds_left(expiry.unit, expiry.time, "set")
            failed_keys = await session.gateway.key_queues.run(
                values, lambda: session.cache.set_many(values, ttl_s)
            )
        except CommandError, TierclusterError:
            return  # The cause may concern only some of the keys, and a SET can be repeated.

        for key in values.keys() - failed_keys:
            self.replies[self._set_indexes[key]] = "OK"

    async def _run_chain(
        self, session: Session, chain: list[int], is_client_waiting: Callable[[], bool]
    ) -> None:
        for index in chain:
            if not is_client_waiting():
                return
            reply = await execute(session, self.requests[index])
            if isinstance(reply, NoRoom):
                return
            self.replies[index] = reply


def _parse_plain_set(request: list[bytes]) -> tuple[bytes, bytes, _Expiry | None] | None:
    """Return the key, value and expiry of a SET that has no condition; None for other requests."""
    match request[0].upper(), request:
        case b"SET", [_, key, value]:
            return key, value, None
        case b"SET", [_, key, value, unit, time] if unit.upper() in (b"EX", b"PX"):
            return key, value, _Expiry(unit.upper(), time)
        case b"SETEX", [_, key, time, value]:
            return key, value, _Expiry(b"EX", time)
        case b"PSETEX", [_, key, time, value]:
            return key, value, _Expiry(b"PX", time)
        case _:
            return None
