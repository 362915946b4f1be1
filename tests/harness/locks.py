"""Takes the lock of a key as single flight does, without running a function."""

from __future__ import annotations

from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls.single_flight import SingleFlightLock

LASTING_LOCK = SingleFlightLock(600.0, is_renewed=False)


def take_lock(client: Client, key: str, lock: SingleFlightLock = LASTING_LOCK) -> bool:
    """Ask for the lock once, and return whether it was granted. It is never released."""
    api = api_of(client)
    hold, _ = lock.new_attempt(api, api.space.encode_key(key))
    return runner_of(client)(hold.acquire())
