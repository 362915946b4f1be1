"""Scripts: some call commands, others return values of all kinds, use the library, or fail."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from .commands import ON_KEYS, TRIFLES, Commands, Request, without_expired

# A name in angle brackets is one of its own expressions. A map or a set has one member, because
# their order is open. No table without `err` is raised: Redis 7.0.15 crashes at that.
EXPRESSIONS = {
    "number": (
        *("0", "1", "2", "3", "-1", "-2", "65", "2.9", "-2.9", "0.1", "1e15", "2^53", "-2^63"),
        *("1e100", "1/0", "#KEYS", "#ARGV"),
    ),
    "small": ("0", "1", "2", "3", "-1", "-2", "10", "1.5", "'2'"),
    "text": (
        *("''", "'a'", "'Hello'", "'12'", "' 0x1F '", "'1e2'", "'MY own'", "'-ERR x'"),
        *(r"'a\r\nb'", r"'\195\188'", "KEYS[1]", "ARGV[1]"),
    ),
    "plain": ("<number>", "<text>", "<number>", "<text>", "nil", "true", "false", r"'\0\255'"),
    "list": ("{}", "{3, 1, 2}", "{'b', 'a'}", "{<plain>, <number>}", "{unpack(ARGV)}"),
    "value": (
        *("<plain>", "<plain>", "<list>", "<reply>", "<reply>", "<computed>", "<computed>"),
        *("{<value>, <value>}", "{<value>, nil, 1}", "{a = 1, <value>}", "type"),
    ),
    "reply": (
        *("{ok = <plain>}", "{err = <plain>}", "{err = <text>, ok = 'both'}"),
        *("{double = <plain>}", "{big_number = <plain>}"),
        *("{map = {[<small>] = <value>}}", "{map = <plain>}", "{set = {[<small>] = <plain>}}"),
        "{verbatim_string = {format = <text>, string = <plain>}}",
        *("redis.error_reply(<plain>)", "redis.status_reply(<plain>)", "redis.error_reply()"),
    ),
    "computed": (
        *("(<plain>) .. (<plain>)", "(<plain>) + (<small>)", "(<number>) % 7", "(<plain>) / 8"),
        *("(<plain>) < (<plain>)", "(<plain>) == (<plain>)", "-(<plain>)", "#(<plain>)"),
        *("tostring(<plain>)", "tonumber(<plain>)", "tonumber(<text>, 16)", "type(<value>)"),
        *("{unpack(<list>)}", "{unpack(<list>, <small>, <small>)}", "{select(<small>, 1, 2)}"),
        *("{next(<list>)}", "rawget(<list>, <plain>)", "rawequal(<plain>, <plain>)"),
        *("string.len(<plain>)", "string.upper(<plain>)", "string.lower(<plain>)"),
        *("string.reverse(<plain>)", "string.rep(<plain>, <small>)", "string.char(<small>, 65)"),
        *("(<text>):sub(<small>, <small>)", "{string.byte(<plain>, <small>, <small>)}"),
        *("{string.find(<text>, <text>, <small>, true)}", "string.format('%q', <plain>)"),
        *("string.format('%d %5.2f', <small>, <plain>)", "string.format('%s|%x', <plain>, 255)"),
        *("table.concat(<list>, <text>)", "table.getn(<list>)", "table.remove(<list>, <small>)"),
        "(function(t) table.insert(t, <plain>) return t end)(<list>)",
        "(function(t) table.sort(t) return t end)(<list>)",
        "(function(n) for i, v in ipairs(<list>) do n = n .. i .. type(v) end return n end)('')",
        *("math.floor(<plain>)", "math.ceil(<number>)", "math.abs(<plain>)", "math.huge"),
        *("math.max(<number>, <plain>)", "math.min(<number>, <small>)", "math.fmod(<small>, 4)"),
        *("redis.sha1hex(<plain>)", "redis.log(<plain>, 'x')", "redis.replicate_commands()"),
        *("redis.pcall('echo', <plain>)", "redis.pcall(<plain>)", "redis.call('echo', <list>)"),
        *("{pcall(function() <failure> end)}", "{xpcall(function() <failure> end, type)}"),
    ),
    "failure": (
        *("error(<plain>)", "error(<text>, 0)", "error({err = tostring(<text>)})"),
        *("assert(<plain>, <text>)", "assert(false)", "local t = {} t.a.b = 1", "local f f()"),
        *("undefined = 1", "local x = undefined", "redis.call = nil", "redis.setresp(<plain>)"),
        *("redis.call()", "redis.call('nosuch')", "redis.call('get')", "redis.call('multi')"),
    ),
    "body": (
        *["return <value>"] * 6,
        *["return <computed>"] * 6,
        *("return <value>, 1", "<failure>", "<failure>", "local x = <value>", "return <text> ("),
    ),
    "protocol": ("", "", "redis.setresp(2)", "redis.setresp(3)"),
    "shebang": (*[""] * 12, "#!lua\n", "#!lua flags=no-writes\n", "#!lua flags=allow-oom,x\n"),
}
_NAME = re.compile(r"<([a-z]+)>")
_NUMBER = re.compile(rb"-?[1-9][0-9]{0,9}|0|-?0\.[0-9]+")
# Their answers depend on the time or on the server: only whether they are positive is returned.
_VAGUE = (b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME", b"MEMORY", b"TIME")
_SIGN = "local function sign(r) return tonumber(r) and math.min(r, 1) or r and r.err or not r end"


class Script(NamedTuple):
    """``calls``: the commands in it. ``may_fail_late``: after it has changed a key."""

    source: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]
    calls: Sequence[Request] = ()
    may_fail_late: bool = False


class Scripts:
    def __init__(self, commands: Commands) -> None:
        self._commands = commands
        self._random = commands.random
        self._count = 0

    def one(self, keys: Sequence[bytes]) -> Script:
        """``keys``: those that it may declare."""
        if self._random.random() < 0.5:
            return self._calling(keys)
        declared = self._random.sample(keys, self._random.randint(0, 1))
        return Script(self._source([self._expanded("<body>")]), declared, [b"one", b"2"])

    def _calling(self, keys: Sequence[bytes]) -> Script:
        random, arguments = self._random, list[bytes]()
        forms = (*ON_KEYS, *ON_KEYS, *TRIFLES)
        chosen = [self._commands.one_of(forms, keys) for _ in range(random.randint(1, 4))]
        calls = [call for request in chosen for call in without_expired(request)]
        may_fail_late = random.random() < 0.3
        lines, results = [], []
        for at, request in enumerate(calls):
            how = "call" if (may_fail_late or not at) and random.random() < 0.7 else "pcall"
            words = ", ".join(self._word(word, keys, arguments) for word in request)
            call = f"redis.{how}({words})"
            if request[0].upper() in _VAGUE:
                lines.append(_SIGN)
                call = f"sign({call})"
            lines.append(f"local r{at} = {call}")
            results += [f"type(r{at})", f"r{at} == nil and 'nil' or r{at}"]
        if may_fail_late and random.random() < 0.3:
            lines.append(self._expanded("<failure>"))
        lines.append("return r0" if len(calls) == 1 else f"return {{{', '.join(results)}}}")
        return Script(self._source(lines), keys, arguments, calls, may_fail_late)

    def _word(self, word: bytes, keys: Sequence[bytes], arguments: list[bytes]) -> str:
        if word in keys:
            return f"KEYS[{keys.index(word) + 1}]"
        if _NUMBER.fullmatch(word) and self._random.random() < 0.5:
            return word.decode()
        if word.isalnum() and len(word) < 20:
            return repr(word.decode())
        arguments.append(word)
        return f"ARGV[{len(arguments)}]"

    def _source(self, lines: list[str]) -> bytes:
        """No two are equal, so that no node knows one from earlier."""
        self._count += 1
        head = self._expanded("<shebang><protocol>")
        return "\n".join([head, *lines, f"--{self._count}"]).encode()

    def _expanded(self, text: str) -> str:
        return _NAME.sub(
            lambda name: self._expanded(self._random.choice(EXPRESSIONS[name[1]])), text
        )
