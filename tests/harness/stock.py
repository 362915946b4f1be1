"""Values of very different sizes under writes, touches and deletes, each of them accounted for.

stock = Stock(cluster.addresses, 300 * 10**6)
stock.load()
with stock:
    cluster.stop("n2")
stock.verify()
assert stock.oracle.is_kept
"""

from __future__ import annotations

import random
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from tiercluster import Client
from tiercluster.errors import TierclusterError

from .cluster import wait_until
from .crew import Crew
from .options import preferring_entries
from .promise import FOREIGN, Oracle, number_in, value_of

MiB = 2**20
LARGEST = 8 * MiB - 100  # with its key and number, what a value may have
SHARES = {100: 0.005, 2000: 0.045, 30_000: 0.2, 500_000: 0.35, 4_500_000: 0.2, LARGEST: 0.2}
SMALL = 30_000
GROUPS = 200  # of keys that are deleted by their prefix
GROUP_KEYS = 6
GROUP_BYTES = 1000
BATCH_KEYS = 500
BATCH_BYTES = 4 * MiB
TIMEOUT_S = 10.0
PAUSE_S = 0.01
PREFIX_PAUSE_S = 0.2
BYTES_PER_S = 8 * 10**6  # of the values that one thread reads and writes
WRITTEN_TTL_S = 10**5
TOUCHED_TTL_S = 10**6

Step = Callable[[Client, random.Random], float]  # returns the pause after it, in seconds


class Stock(Crew):
    """Threads that work on ``total_bytes`` of values, in the sizes of SHARES.

    Half of the keys are never written again, so that writes do not hide what was lost.

    Attributes:
        failed: The number of calls that raised, by kind and error.
    """

    def __init__(self, addresses: str, total_bytes: int) -> None:
        self.oracle = Oracle()
        self.failed: Counter[str] = Counter()
        self.calls = 0
        self.forgotten_touches: list[str] = []
        self._addresses = addresses
        self._noise = random.Random(1).randbytes(8 * LARGEST)  # warm cannot compress it
        self._touched: set[str] = set()
        self._sizes = {
            f"{size}:{i}": size
            for size, share in SHARES.items()
            for i in range(max(2, round(total_bytes * share / size)))
        }
        small = [key for key, size in self._sizes.items() if size <= SMALL]
        large = [key for key, size in self._sizes.items() if size > SMALL]
        self._sizes |= {key: GROUP_BYTES for group in range(GROUPS) for key in _members(group)}
        self.keys = list(self._sizes)
        random.Random(2).shuffle(self.keys)
        steps = (partial(self._use, small), partial(self._use, large), self._renew_group)
        super().__init__(*[partial(self._run, step, seed) for seed, step in enumerate(steps)])

    def load(self) -> None:
        with self._client() as client:
            for keys in self._batches(self.keys):
                self._insist(partial(self._write, client, keys))

    def verify(self, every: int = 1, first: int = 0) -> None:
        """Read and judge all keys, or one in ``every``."""
        with self._client() as client:
            for keys in self._batches(self.keys[first % every :: every]):
                self._insist(partial(self._read, client, keys))

    def verify_touches(self) -> None:
        """Find the keys that lost the time to live of a touch. The threads must have ended."""
        with self._client() as client:
            left = {key: client.ttl(key) or 0 for key in self._touched}
        self.forgotten_touches = [key for key, ttl in left.items() if ttl <= WRITTEN_TTL_S]

    # --- the threads ----------------------------------------------------------------------------

    def _run(self, step: Step, seed: int) -> None:
        rng = random.Random(seed)
        with self._client() as client:
            while not self.over.wait(step(client, rng)):
                pass

    def _use(self, keys: Sequence[str], client: Client, rng: random.Random) -> float:
        """Read a key, then change it."""
        at = rng.randrange(len(keys))
        key = keys[at]
        changes = [partial(self._touch, client, keys[at])]
        if at % 2:
            write = partial(self._write, client, [key])
            changes += [write, write, write, partial(self._expire, client, key)]
        self._try(partial(self._read, client, [key]))
        self._try(rng.choice(changes))
        return PAUSE_S + 2 * self._sizes[key] / BYTES_PER_S

    def _renew_group(self, client: Client, rng: random.Random) -> float:
        """Delete a group by its prefix, and write half of it again."""
        group = rng.randrange(GROUPS)
        self._try(partial(self._read, client, _members(group)))
        self._try(partial(self._delete_prefix, client, group))
        self._try(partial(self._write, client, rng.sample(_members(group), GROUP_KEYS // 2)))
        self._try(partial(self._read, client, _members(group)))
        return PREFIX_PAUSE_S

    def _try(self, call: partial[None]) -> bool:
        self.calls += 1
        try:
            call()
        except TierclusterError as error:
            self.failed[f"{call.func.__name__.strip('_')}: {error}"] += 1
            return False
        return True

    def _insist(self, call: partial[None]) -> None:
        wait_until(partial(self._try, call), call.func.__name__)

    # --- the calls ------------------------------------------------------------------------------

    def _read(self, client: Client, keys: Sequence[str]) -> None:
        floors = {key: self.oracle.floor(key) for key in keys}
        found = client.get_many(keys)
        for key in keys:
            number = number_in(key, found.get(key))
            is_whole = number is None or found[key] == self._value(key, number)
            self.oracle.judge(key, floors[key], number if is_whole else FOREIGN)

    def _write(self, client: Client, keys: Sequence[str]) -> None:
        self._touched.difference_update(keys)
        numbers = {key: self.oracle.begin(key) for key in keys}
        values = {key: self._value(key, number) for key, number in numbers.items()}
        refused = set(client.set_many(values, ttl=WRITTEN_TTL_S))
        for key in numbers.keys() - refused:
            self.oracle.acknowledge(key, numbers[key])
        if refused:
            raise TierclusterError("not stored")

    def _touch(self, client: Client, key: str) -> None:
        floor = self.oracle.floor(key)
        if client.touch(key, TOUCHED_TTL_S):
            self._touched.add(key)
        else:
            self.oracle.judge(key, floor, None)

    def _expire(self, client: Client, key: str) -> None:
        self._touched.discard(key)
        number = self.oracle.begin(key, deletes=True)
        client.touch(key, 0)
        self.oracle.acknowledge(key, number)

    def _delete_prefix(self, client: Client, group: int) -> None:
        numbers = {key: self.oracle.begin(key, deletes=True) for key in _members(group)}
        client.delete_prefix(f"group{group}:")
        for key, number in numbers.items():
            self.oracle.acknowledge(key, number)

    def _value(self, key: str, number: int) -> list[Any]:
        start = zlib.crc32(f"{key}/{number}".encode()) % (len(self._noise) - LARGEST)
        return value_of(key, number, self._noise[start : start + self._sizes[key]])

    def _batches(self, keys: Sequence[str]) -> Iterator[list[str]]:
        batch = list[str]()
        size = 0
        for key in keys:
            batch.append(key)
            size += self._sizes[key]
            if len(batch) == BATCH_KEYS or size >= BATCH_BYTES:
                yield batch
                batch = []
                size = 0
        if batch:
            yield batch

    def _client(self) -> Client:
        return preferring_entries(Client(self._addresses, timeout=TIMEOUT_S))


def _members(group: int) -> list[str]:
    return [f"group{group}:{i}" for i in range(GROUP_KEYS)]
