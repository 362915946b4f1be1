"""Rate limits: a sliding window built from two expiring counters.

    |---- earlier window ----|---- this window ----|
                   |------ the last ``per`` s -----|now

A counter lives for twice ``per``. It belongs to the current window while it has more than ``per``
left, and to the earlier one after that, so client clocks do not matter. The earlier window is
weighted by its overlap with the last ``per`` seconds, as at Cloudflare:
https://blog.cloudflare.com/counting-things-a-lot-of-different-things/
"""

from __future__ import annotations

from math import ceil
from typing import NamedTuple

from xxhash import xxh3_128_hexdigest

from tiercluster.store.operations import Fetched, GetOp, Incr, IncrOp
from tiercluster.store.steps import Procedure
from tiercluster.values.keys import Key, encode_key
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.numbers import integer, number
from tiercluster.values.serialization import TTL, seconds

from .api import Api
from .results import Allowance

MIN_WINDOW_S = 0.01
MAX_WINDOW_S = MAX_TTL_S / 2  # a counter lives for two windows


class WindowCount(NamedTuple):
    """The counter of one window: its key, its count, and the seconds until it expires."""

    encoded_key: bytes
    calls: int
    left_s: float


def rate_limit(api: Api, name: Key, limit: int, per: TTL, cost: int) -> Procedure[Allowance]:
    """Count a call, and return whether it is within the limit.

    With ``on_error="miss"`` a cluster failure allows the call, as an empty cache would.
    """
    limit = integer("limit", limit, 1)
    cost = integer("cost", cost, 1)
    per_s = number("per", seconds(per) or 0.0, MIN_WINDOW_S, MAX_WINDOW_S)
    # Each window has two counters of its own. A shared hash tag puts both on one node.
    digest = xxh3_128_hexdigest(b"%r:%s" % (float(per_s), encode_key(name)))
    tagged = api.space.rates().prefix + b"{%s}" % digest.encode()
    counting = count_call(api, (tagged + b"0", tagged + b"1"), limit, per_s, cost)
    return (
        yield from api.or_miss(counting, Allowance(is_allowed=True, remaining=limit, retry_after=0))
    )


def count_call(
    api: Api, encoded_keys: tuple[bytes, bytes], limit: int, per_s: float, cost: int
) -> Procedure[Allowance]:
    """Count a call in the two counters at these keys, unless it would exceed the limit."""
    until = api.end_of_call()
    earlier, this = yield from windows(encoded_keys, per_s, until)
    before = _still_counting(earlier, limit, per_s)
    if before + this.calls + cost <= limit:
        incr = IncrOp(Incr(this.encoded_key, cost, 0, 2 * per_s, most=limit - before))
        incr.until = until
        yield incr
        assert incr.counter is not None
        if incr.counter.version:
            remaining = limit - before - incr.counter.value
            return Allowance(is_allowed=True, remaining=remaining, retry_after=0.0)
        this = this._replace(calls=incr.counter.value - cost)  # others were faster
    wait_s = _wait_s(earlier, this, limit, cost, per_s)
    return Allowance(is_allowed=False, remaining=0, retry_after=wait_s)


def windows(
    encoded_keys: tuple[bytes, bytes], per_s: float, until: float
) -> Procedure[tuple[WindowCount, WindowCount]]:
    """Read the counters of the previous window and of the current window, in that order."""
    get = GetOp(encoded_keys, meta=True)
    get.until = until
    yield get
    earlier, this = sorted(
        map(_counter, encoded_keys, map(get.found, range(2))), key=lambda c: c.left_s
    )
    if this.left_s <= per_s:  # its window has ended, and the other counter is gone
        earlier, this = this, WindowCount(earlier.encoded_key, 0, 2 * per_s)
    return earlier, this


def _counter(encoded_key: bytes, found: Fetched | None) -> WindowCount:
    return (
        WindowCount(encoded_key, int(found.data), found.ttl or 0.0)
        if found
        else WindowCount(encoded_key, 0, 0.0)
    )


def _still_counting(earlier: WindowCount, limit: int, per_s: float) -> int:
    """Estimate how many calls of the previous window lie within the last ``per_s`` seconds.

    That window has allowed at most ``limit`` calls, whatever its counter says.
    """
    return max(0, ceil(min(earlier.calls, limit) * earlier.left_s / per_s) - 1)


def _wait_s(earlier: WindowCount, this: WindowCount, limit: int, cost: int, per_s: float) -> float:
    """Return the seconds until a call of this cost would be allowed, if no other calls come."""
    free = limit - cost - this.calls
    full, free = (earlier, free) if free >= 0 else (this, limit - cost)
    share = (free + 1) / max(1, min(full.calls, limit))
    return max(0.0, full.left_s - per_s * min(1.0, share))
