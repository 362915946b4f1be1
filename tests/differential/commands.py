"""Single commands with ordinary and with odd arguments.

In a form, `[a|b]` is one of these or nothing, `(a|b)` is one of these, and a word in lower case is
drawn from WORDS, or is a `key`, a `tagged` key (all are of one slot) or a `lifetime`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import cycle
from random import Random

Request = tuple[bytes, ...]

_EXPIRY = "EX lifetime|PX lifetime|EXAT at|PXAT at_ms"
_CONDITION = "[NX|XX|GT|LT|XX GT|XX LT]"
READS = (
    "GET key",
    "MGET key [key] [key key]",
    "STRLEN key",
    "(GETRANGE|SUBSTR) key index index",
    "(EXISTS|TOUCH) key [key] [key key]",
    "TYPE key",
    "(TTL|PTTL) key",
    "(EXPIRETIME|PEXPIRETIME) key",
    "MEMORY USAGE key [SAMPLES index]",
)
WRITES = (
    "SET key value",
    "SET key number",
    f"SET key (value|number) ({_EXPIRY})",
    f"SET key value [NX|XX] [GET] [{_EXPIRY}|KEEPTTL]",
    "SET key number [KEEPTTL|EX lifetime] [GET] [NX|XX] [KEEPTTL|EX lifetime|XX]",
    "MSET key value [key number] [key value key number]",
    "(SETNX|GETSET) key (value|number)",
    "(SETEX|PSETEX) key lifetime (value|number)",
    f"GETEX key [{_EXPIRY}|PERSIST]",
    "GETDEL key",
    "APPEND key (value|number)",
    "SETRANGE key index value",
    "(INCR|DECR) key",
    "(INCRBY|DECRBY) key number",
    "INCRBYFLOAT key float",
    "(DEL|UNLINK) key [key|key key]",
    f"(EXPIRE|PEXPIRE) key lifetime {_CONDITION}",
    f"(EXPIREAT key at|PEXPIREAT key at_ms) {_CONDITION}",
    "PERSIST key",
    "RENAME tagged tagged",
)
ON_KEYS = (*READS, *WRITES)
ON_ALL_KEYS = (
    "KEYS pattern",
    "SCAN 0 [MATCH pattern] [COUNT count] [TYPE type]",
    "DBSIZE",
    "(DBSIZE|FLUSHDB [SYNC|ASYNC]|FLUSHALL [SYNC|ASYNC])",
)
SELECT = ("SELECT database",)
TRIFLES = ("PING [value]", "ECHO value", "TIME", "NOSUCH [value] [value]")
OTHERS = (
    *TRIFLES,
    "HELLO",
    "AUTH [user] value",
    "(RESET|UNWATCH|EXEC|DISCARD)",
    "CLIENT (ID|GETNAME|INFO|SETNAME name|NO-EVICT switch)",
    "CLIENT LIST [TYPE NORMAL|TYPE PUBSUB|ID 99999999]",
    "INFO [section]",
    "CONFIG (GET setting [setting]|RESETSTAT|SET NOSUCH value)",
    "COMMAND (COUNT|LIST|INFO command [command]|DOCS command)",
    "COMMAND GETKEYS (GET|MSET|DEL|SET|WATCH|PING|NOSUCH) [key] [value] [key] [value]",
    "SCRIPT (KILL|FLUSH [SYNC|ASYNC]|EXISTS value [value])",
)
HELLO = ("HELLO protocol [AUTH user value] [SETNAME name]",)
TRACKING = (
    "CLIENT TRACKING (ON|switch) [OPTIN|OPTOUT] [NOLOOP]",
    "CLIENT (TRACKINGINFO|GETREDIR|CACHING (YES|NO))",
)
ASIDE = (
    "CLIENT (NO-TOUCH switch|SETINFO LIB-NAME name)",
    "CLUSTER KEYSLOT (key|value|pattern)",
    "CLUSTER (SLOTS|SHARDS|NODES|INFO|MYID)",
    "(READONLY|READWRITE)",
)

TAGGED = (b"{t}a", b"{t}b", b"t")  # of one slot
KEYS = (*TAGGED, b"a", b"b", b"{u}a", b"{}{t}", b"a \0\xff\r\n[*]", b"k" * 1024)
DATABASES = (0, 1, 15)
YEAR_2100 = 4_102_444_800
LARGEST = 2**63 - 1


def _words(*given: object) -> list[bytes]:
    return [word if isinstance(word, bytes) else str(word).encode() for word in given]


WORDS = {
    "value": _words("", "x", "Hello World", "grüße", b"\0\xff\r\n$1", "007", "1.5", "ab" * 150),
    "number": _words(0, 1, -1, 7, 41, -300, 2**31, 2**53 + 1, LARGEST, LARGEST - 1, -LARGEST - 1),
    "float": _words(1, -2, 0.5, -0.25, "1.", ".125", "+3", "2.5e2", "1E3", "0x1p2", "-0.0"),
    "index": _words(0, 0, 1, 2, 5, 299, 5000, -1, -1, -2, -5, -5000),
    "at": _words(1, YEAR_2100, YEAR_2100, YEAR_2100 + 1, YEAR_2100 + 1000),
    "at_ms": _words(1, *[1000 * YEAR_2100 + ms for ms in (0, 1, 499, 500, 1000)]),
    "pattern": _words(
        *("*", "?", "{t}*", "*a", "*a*", "[ab]", "[^a]", "[b-a]*", "{?}[a-", "k*k*k", "", "a"),
        *(r"*\[\*\]", r"*[\]]", "*\\", "[]*", "[^]*", b"*\xff??[[]*", "{t}[^", "**?"),
    ),
    "count": _words(1, 3, 1000),
    "type": _words("string", "STRING", "hash"),
    "database": _words(*DATABASES),
    "protocol": _words(2, 3),
    "user": _words("default", "default", "nobody"),
    "name": _words("me", "", "two words", "grüße"),
    "switch": _words("ON", "OFF"),
    "section": _words("server", "keyspace", "everything", "nosuch"),
    "setting": _words("databases", "Databases", "appendonly", "timeou?", "nosuch"),
    "command": _words("get", "MSET", "del", "set", "ping", "eval", "watch", "nosuch"),
}
# None is a short time to live: whether the key is still there would be a matter of luck.
ODD = _words(
    *("", " ", "x", "0", "-1", "-0", "+1", "01", " 1", "1 ", "1.5", "0.1", "1e3", "0x10", "1_0"),
    *("nan", "inf", "-inf", "1e5000", "\u0661", b"\xff", b"a\r\nb", "x" * 200),
    *(LARGEST, LARGEST + 1, -LARGEST - 1, -LARGEST - 2, 2**64),
    *("NX", "XX", "GT", "LT", "GET", "EX", "PX", "KEEPTTL", "PERSIST", "COUNT"),
)

_CHOICE = re.compile(r"\[([^][()]*)\]|\(([^][()]*)\)")


def without_expired(request: Request) -> list[Request]:
    """Redis counts and measures an expired key until a command asks for it. So one does."""
    keys = {b"DBSIZE": KEYS, b"MEMORY": request[2:3]}.get(request[0].upper())
    return [(b"EXISTS", *keys), request] if keys and keys[0] in KEYS else [request]


class Commands:
    """``oddness``: the share of commands that are changed at random."""

    def __init__(self, random: Random, oddness: float) -> None:
        self.random = random
        self._oddness = oddness
        # At least 1,000 s apart and never equal, so no GT or LT depends on when it runs.
        self._lifetimes = cycle(random.sample(range(1, 1000), 999))

    def one_of(self, forms: Sequence[str], keys: Sequence[bytes] = KEYS) -> Request:
        form = self.random.choice(forms)
        while _CHOICE.search(form):
            form = _CHOICE.sub(self._chosen, form)
        return self.perhaps_odd([self._word(word, keys) for word in form.split()], keys)

    def perhaps_odd(self, words: list[bytes], kept: Sequence[bytes]) -> Request:
        """A command as it is, or changed; the words in ``kept`` are not replaced."""
        random = self.random
        if random.random() >= self._oddness:
            return tuple(words)
        places = [at for at in range(1, len(words)) if words[at] not in kept]
        match random.randrange(8):
            case 0 if len(words) > 1:
                words.pop()
            case 1:
                words.append(random.choice(ODD))
            case 2 if len(words) > 3:
                words += words[-2:]
            case 3:
                words = [word if word in kept else word.title() for word in words]
            case _ if places:
                words[random.choice(places)] = random.choice(ODD)
        return tuple(words)

    def _chosen(self, choice: re.Match[str]) -> str:
        if choice[1] is not None and self.random.random() < 0.5:
            return ""
        return self.random.choice(choice[0][1:-1].split("|"))

    def _word(self, word: str, keys: Sequence[bytes]) -> bytes:
        if word == "key":
            return self.random.choice(keys)
        if word == "tagged":
            return self.random.choice([key for key in keys if key in TAGGED] or keys[:1])
        if word == "lifetime":
            return b"%d000000" % next(self._lifetimes)
        return self.random.choice(WORDS[word]) if word.islower() else word.encode()
