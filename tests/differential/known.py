"""The known differences from Redis 7.0. Any other is a fault."""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from typing import NamedTuple

from .commands import Request
from .play import Answer

FAR_MS = 10**15  # a time in 30,000 years
_ABOUT_THE_SERVER = re.compile(
    rb"INFO|TIME|MEMORY USAGE|CLIENT (ID|INFO|LIST)|CLUSTER (?!KEYSLOT)"
    rb"|COMMAND($| INFO$| COUNT| LIST| DOCS)"
)
_IN_SCRIPTS = {
    b"ERR Unknown Redis command called from script": b"ERR unknown ",
    b"ERR Wrong number of args calling Redis command": b"ERR wrong number of arguments for ",
    b"ERR This Redis command is not allowed from script": b" is not allowed in a script",
}


class Pair(NamedTuple):
    """Two answers that differ, or such parts of them. ``name``: the command, in capitals."""

    name: bytes
    request: Request
    redis: Answer
    ours: Answer


class Known(NamedTuple):
    """``documented``: words of docs/redis.md. ``ends_case``: from here on the servers may have
    different keys or states, so nothing more is compared."""

    documented: str
    explains: Callable[[Pair], bool]
    ends_case: bool = True


def _we_say(*texts: bytes) -> Callable[[Pair], bool]:
    return lambda pair: any(text in pair.ours.text for text in texts)


def _is_about_the_server(pair: Pair) -> bool:
    """Such answers need only be of the same type."""
    is_about = _ABOUT_THE_SERVER.match(b" ".join(pair.request).upper()) is not None
    return is_about and pair.redis.mark == pair.ours.mark != "-"


def _is_newer(pair: Pair) -> bool:
    return pair.redis.text.upper().startswith(
        (b"ERR UNKNOWN SUBCOMMAND 'SETINFO'", b"ERR UNKNOWN SUBCOMMAND 'NO-TOUCH'")
    )


def _is_worded_differently(pair: Pair) -> bool:
    """A script may have turned the error into a string."""
    redis, ours = pair.redis.text, pair.ours.text
    return pair.redis.mark == pair.ours.mark and (
        (redis.startswith(b"ERR ") and "\N{REPLACEMENT CHARACTER}".encode() in ours)
        or any(theirs in redis and mine in ours for theirs, mine in _IN_SCRIPTS.items())
    )


def _is_rounded(pair: Pair) -> bool:
    if not (pair.name.startswith((b"INCRBYFLOAT", b"EVAL")) and pair.redis.mark == "$"):
        return False
    try:
        redis, ours = (Decimal(one.text.decode("latin-1")) for one in (pair.redis, pair.ours))
        return pair.ours.mark == "$" and 0 < abs(redis - ours) <= max(abs(redis), 100) / 10**17
    except InvalidOperation:
        return False


def _has_more_flags(pair: Pair) -> bool:
    more = {flag.text for flag in pair.redis.items} ^ {flag.text for flag in pair.ours.items}
    return bool(more) and more <= {b"noloop", b"caching-yes", b"caching-no"}


def _never(pair: Pair) -> bool:
    return False


def _is_far(pair: Pair) -> bool:
    if not (pair.name.endswith((b"TTL", b"EXPIRETIME")) and pair.redis.mark == pair.ours.mark):
        return False
    least = FAR_MS if pair.name.startswith(b"P") else FAR_MS // 1000
    return pair.redis.mark == ":" and min(int(pair.redis.text), int(pair.ours.text)) > least


KNOWN = (
    Known("describe this server", _is_about_the_server, ends_case=False),
    Known("A time to live above 30 million", _is_far, ends_case=False),
    Known("An error may be worded differently", _is_worded_differently, ends_case=False),
    Known("the last digits may differ", _is_rounded),
    Known("Keys are 1 to 1024 bytes long", _we_say(b"a key is 1 to 1024 bytes long")),
    Known("atomic only within a slot", _we_say(b"CROSSSLOT", b"WATCH guards only")),
    Known(
        "may use only the keys in `KEYS`", _we_say(b"only its declared keys", b"use only its keys")
    ),
    Known("`CLIENT TRACKING ON`, in RESP3", _we_say(b"TRACKING needs", b"TRACKING supports only")),
    Known("`CONFIG SET` is refused", _we_say(b"use the node's configuration"), ends_case=False),
    Known("are those of Redis 7.2", _is_newer, ends_case=False),
    Known("A cursor is below 2^53", _we_say(b"ERR invalid cursor"), ends_case=False),
    Known("`TRACKINGINFO` does not list them", _has_more_flags, ends_case=False),
    # These never show: `cases` sets the keys of such a script anew, asks for an expired key before
    # it counts, runs no script at one node that only the other knows, and changes the protocol
    # only between batches.
    Known("Redis keeps the writes before the error", _never),
    Known("Commands without keys run after", _never),
    Known("never count a key that has expired", _never),
    Known("`EVAL` makes it known only to the node that is asked", _never),
)
