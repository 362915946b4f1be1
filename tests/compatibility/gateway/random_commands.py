"""Random Redis commands, with ordinary and with odd arguments.

In a form, `[a|b]` is one of these or nothing, and `(a|b)` is one of these. A word in lower case is
drawn from WORDS, or is a `lifetime`.
"""

from __future__ import annotations

import re
from itertools import cycle
from random import Random

ODD_SHARE = 0.25

_EXPIRY = "EX lifetime|PX lifetime|EXAT at|PXAT at_ms"
_CONDITION = "[NX|XX|GT|LT|XX GT|XX LT]"
FORMS = (
    "GET key",
    "MGET key [key] [key key]",
    "STRLEN key",
    "GETRANGE key index index",
    "EXISTS key [key] [key key]",
    "TYPE key",
    "(TTL|PTTL) key",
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
    "SCAN 0 [MATCH pattern] [COUNT count] [TYPE type]",
    "(PING [value]|ECHO value|SELECT database|AUTH [user] value|CLIENT (GETNAME|SETNAME name))",
    "HELLO protocol [AUTH user value] [SETNAME name]",
)
KEYS = (b"{t}a", b"{t}b", b"a", b"b", b"a \0\xff\r\n[*]", b"k" * 1024)
YEAR_2100 = 4_102_444_800
LARGEST = 2**63 - 1


def _words(*given: object) -> list[bytes]:
    return [word if isinstance(word, bytes) else str(word).encode() for word in given]


WORDS = {
    "key": KEYS,
    "value": _words("", "x", "Hello World", "grüße", b"\0\xff\r\n$1", "007", "1.5", "ab" * 150),
    "number": _words(0, 1, -1, 7, 41, -300, 2**31, 2**53 + 1, LARGEST, LARGEST - 1, -LARGEST - 1),
    "float": _words(1, -2, 0.5, -0.25, "1.", ".125", "+3", "2.5e2", "1E3", "-0.0"),
    "index": _words(0, 0, 1, 2, 5, 299, 5000, -1, -1, -2, -5, -5000),
    "pattern": _words(
        *("*", "?", "{t}*", "*a", "*a*", "[ab]", "[^a]", "[b-a]*", "k*k*k", "", "a"),
        *(r"*\[\*\]", r"*[\]]", "*\\", b"*\xff??[[]*", "**?"),
    ),
    "count": _words(1, 3, 1000),
    "type": _words("string", "STRING", "hash"),
    "database": _words(0, 99),
    "protocol": _words(2, 3),
    "user": _words("default", "default", "nobody"),
    "name": _words("me", "", "two words", "grüße"),
}
# None is a short time to live: whether the key is still there would be a matter of luck.
ODD = _words(
    *("", " ", "x", "0", "-1", "-0", "+1", "01", " 1", "1 ", "1.5", "0.1", "1e3", "1_0"),
    *("nan", "inf", "1e5000", "\u0661", b"\xff", b"a\r\nb", "x" * 200),
    *(LARGEST, LARGEST + 1, -LARGEST - 1, -LARGEST - 2, 2**64),
    *("NX", "XX", "GT", "LT", "GET", "EX", "PX", "KEEPTTL", "PERSIST", "COUNT"),
)

_CHOICE = re.compile(r"\[([^][()]*)\]|\(([^][()]*)\)")


class Commands:
    """An endless source of requests."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        # Expiries are at least 1,000 s apart, so no GT or LT depends on when it runs.
        self._steps = cycle(self._random.sample(range(1, 1000), 999))

    def draw(self) -> list[bytes]:
        form = self._random.choice(FORMS)
        while _CHOICE.search(form):
            form = _CHOICE.sub(self._chosen, form)
        words = list(map(self._word, form.split()))
        return self._odd(words) if self._random.random() < ODD_SHARE else words

    def _odd(self, words: list[bytes]) -> list[bytes]:
        random = self._random
        places = [at for at in range(1, len(words)) if words[at] not in KEYS]
        match random.randrange(8):
            case 0 if len(words) > 1:
                words.pop()
            case 1:
                words.append(random.choice(ODD))
            case 2 if len(words) > 3:
                words += words[-2:]
            case 3:
                words = [word if word in KEYS else word.title() for word in words]
            case _ if places:
                words[random.choice(places)] = random.choice(ODD)
        return words

    def _chosen(self, choice: re.Match[str]) -> str:
        if choice[1] is not None and self._random.random() < 0.5:
            return ""
        return self._random.choice(choice[0][1:-1].split("|"))

    def _word(self, word: str) -> bytes:
        if word == "lifetime":
            return b"%d000000" % next(self._steps)
        if word in ("at", "at_ms"):
            at = 1 if self._random.random() < 0.2 else YEAR_2100 + 1000 * next(self._steps)
            return b"%d" % (at if word == "at" else 1000 * at)
        return self._random.choice(WORDS[word]) if word.islower() else word.encode()
