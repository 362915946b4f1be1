"""Commands that Redis and our port answer alike, and a connection to either."""

from __future__ import annotations

import shlex
import socket
from typing import Any

import hiredis

# A command and its answer: (text) an error, + a status, * any positive number.
EXAMPLES = """
SET a 1 -> OK
GET a -> '1'
SET a 2 NX -> None
SET a 2 XX GET -> '1'
SET b 2 XX -> None
SET b 2 XX GET -> None
SET b 1 NX GET -> None
SET b 2 NX GET -> '1'
GET b -> '1'
SET a x EX 100 KEEPTTL -> (ERR syntax error)
SET a x EX -> (ERR syntax error)
SET a x EX 0 -> (ERR invalid expire time in 'set' command)
SET a x EX y -> (ERR value is not an integer or out of range)
SET a x NX XX -> (ERR syntax error)
SET a x PX 100000 -> OK
TTL a -> 100
SET a 5 KEEPTTL -> OK
TTL a -> 100
INCR a -> 6
TTL a -> 100
SET a 5 EXAT 4102444800 -> OK
EXPIRETIME a -> 4102444800
PEXPIRETIME a -> 4102444800000
SET a 5 EXAT 1 -> OK
GET a -> None
TTL a -> -2
EXPIRETIME a -> -2
SETNX a 07 -> 1
SETNX a 8 -> 0
INCR a -> (ERR value is not an integer or out of range)
APPEND a 1 -> 3
GET a -> '071'
STRLEN a -> 3
STRLEN none -> 0
SETEX a 100 -5 -> OK
SETEX a 0 5 -> (ERR invalid expire time in 'setex' command)
PSETEX a -1 5 -> (ERR invalid expire time in 'psetex' command)
DECRBY a 10 -> -15
INCRBY a 20 -> 5
DECR a -> 4
SET a 9223372036854775807 -> OK
INCR a -> (ERR increment or decrement would overflow)
SET a "" -> OK
GET a -> ''
APPEND a 1 -> 1
INCR a -> 2
SET f 10.50 -> OK
INCRBYFLOAT f 0.1 -> '10.6'
INCRBYFLOAT f -5 -> '5.6'
SET f 5.0e3 -> OK
INCRBYFLOAT f 2.0e2 -> '5200'
INCRBYFLOAT f x -> (ERR value is not a valid float)
GETSET f new -> '5200'
GETSET none2 1 -> None
GETDEL f -> 'new'
GETDEL f -> None
RENAME {r}a {r}b -> (ERR no such key)
SET {r}a 7 EX 100 -> OK
SET {r}b old EX 900 -> OK
RENAME {r}a {r}a -> OK
RENAME {r}a {r}b -> OK
MGET {r}a {r}b -> [None, '7']
TTL {r}b -> 100
MULTI -> OK
RENAME {r}b {r}a -> QUEUED
INCR {r}a -> QUEUED
DEL {r}a {r}b -> QUEUED
EXEC -> ['OK', 8, 1]
GETEX a EX 100 -> '2'
TTL a -> 100
GETEX a PERSIST -> '2'
TTL a -> -1
PERSIST a -> 0
GETEX none -> None
EXPIRE a 100 GT -> 0
EXPIRE a 100 LT -> 1
EXPIRE a 50 GT -> 0
EXPIRE a 200 NX -> 0
EXPIRE a 200 XX GT -> 1
EXPIRE a 200 NX GT -> (ERR NX and XX, GT or LT options at the same time are not compatible)
EXPIRE a 200 GT LT -> (ERR GT and LT options at the same time are not compatible)
EXPIRE a 200 QQ -> (ERR Unsupported option QQ)
EXPIRE a x -> (ERR value is not an integer or out of range)
TTL a -> 200
PERSIST a -> 1
EXPIRE none 5 -> 0
PEXPIRE a 100000 -> 1
EXPIRE a -1 -> 1
EXISTS a -> 0
MSET a 1 b 2 a 3 -> OK
MSET a 1 b -> (ERR wrong number of arguments for 'mset' command)
MGET a none b -> ['3', None, '2']
EXISTS a a none -> 2
TOUCH a b none -> 2
DEL a a none -> 1
UNLINK b -> 1
TYPE b -> none
SET r "Hello World" -> OK
TYPE r -> string
SETRANGE r 6 Redis -> 11
GETRANGE r 0 -1 -> 'Hello Redis'
GETRANGE r -5 -3 -> 'Red'
GETRANGE r 5 2 -> ''
SETRANGE r2 3 x -> 4
GET r2 -> '\\x00\\x00\\x00x'
SETRANGE none 3 "" -> 0
EXISTS none -> 0
PING -> PONG
PING hi -> 'hi'
ECHO hi -> 'hi'
SELECT 0 -> OK
GET -> (ERR wrong number of arguments for 'get' command)
FOO a b -> (ERR unknown command 'FOO', with args beginning with: 'a' 'b' )
CLIENT FOO -> (ERR unknown subcommand 'FOO'. Try CLIENT HELP.)
CLIENT NO-EVICT On -> OK
CLIENT NO-EVICT oFF -> OK
CLIENT NO-EVICT x -> (ERR syntax error)
CLIENT ID 1 -> (ERR wrong number of arguments for 'client|id' command)
CLIENT SetName -> (ERR wrong number of arguments for 'client|setname' command)
CLIENT TRACKING -> (ERR wrong number of arguments for 'client|tracking' command)
CLIENT LIST TYPE PubSub -> ''
CLIENT LIST TYPE x -> (ERR Unknown client type 'x')
CLIENT LIST ID 99999999 -> ''
CLIENT LIST ID x -> (ERR Invalid client ID)
CLIENT LIST x -> (ERR syntax error)
CLIENT TRACKINGINFO -> ['flags', ['off'], 'redirect', -1, 'prefixes', []]
MEMORY USAGE none -> None
MEMORY USAGE none SAMPLES 0 -> None
MEMORY USAGE none SAMPLES -> (ERR syntax error)
MEMORY USAGE -> (ERR wrong number of arguments for 'memory|usage' command)
MEMORY FOO -> (ERR unknown subcommand 'FOO'. Try MEMORY HELP.)
INFO nothing -> ''
CLIENT CACHING YES -> (ERR CLIENT CACHING can be called only when the client is in tracking mode \
with OPTIN or OPTOUT mode enabled)
AUTH x -> (ERR AUTH <password> called without any password configured for the default user. \
Are you sure your configuration is correct?)
MULTI -> OK
SET m 1 -> QUEUED
INCR m -> QUEUED
EXEC -> ['OK', 2]
MULTI -> OK
MULTI -> (ERR MULTI calls can not be nested)
GET -> (ERR wrong number of arguments for 'get' command)
EXEC -> (EXECABORT Transaction discarded because of previous errors.)
EXEC -> (ERR EXEC without MULTI)
MULTI -> OK
SET m 5 -> QUEUED
DISCARD -> OK
DISCARD -> (ERR DISCARD without MULTI)
GET m -> '2'
MULTI -> OK
MULTI -> (ERR MULTI calls can not be nested)
WATCH m -> (ERR WATCH inside MULTI is not allowed)
APPEND m x -> QUEUED
INCR m -> QUEUED
GETDEL m -> QUEUED
EXEC -> [2, (ERR value is not an integer or out of range), '2x']
MULTI -> OK
EXEC x -> (EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command)
EXEC -> (ERR EXEC without MULTI)
MULTI -> OK
MSET m 1 n 2 m 3 -> QUEUED
MSET m 1 n -> QUEUED
EXPIRE n 100 -> QUEUED
SELECT 3 -> QUEUED
SETNX m 4 -> QUEUED
DBSIZE -> QUEUED
GETDEL m -> QUEUED
SELECT 0 -> QUEUED
MGET m none n -> QUEUED
TTL n -> QUEUED
EXISTS m n n none -> QUEUED
DEL n n none -> QUEUED
EXEC -> ['OK', (ERR wrong number of arguments for 'mset' command), 1, 'OK', 1, 1, '4', 'OK', \
['3', None, '2'], 100, 3, 1]
WATCH m {m}absent -> OK
DEL {m}absent -> 0
MULTI -> OK
INCR m -> QUEUED
EXEC -> [4]
WATCH {m}absent -> OK
SET {m}absent 1 -> OK
DEL {m}absent -> 1
MULTI -> OK
SELECT 3 -> QUEUED
EXEC -> None
WATCH m -> OK
INCR m -> 5
UNWATCH -> OK
MULTI -> OK
EXEC -> []
SET m 1 EX 1 EX 100 -> OK
SET m 1 KEEPTTL KEEPTTL -> OK
TTL m -> 100
SET m 1 EX 1 PX 100 -> (ERR syntax error)
SET m 1 EX x QQ -> (ERR syntax error)
SET m 1 EX 9223372036854775807 -> (ERR invalid expire time in 'set' command)
GETEX m PERSIST PERSIST -> '1'
GETEX m EX 0 -> (ERR invalid expire time in 'getex' command)
GETEX none EX 0 -> None
GETEX none QQ -> (ERR syntax error)
PEXPIREAT m 9223372036854775807 -> 1
PEXPIRE m 9223372036854775807 -> (ERR invalid expire time in 'pexpire' command)
EXPIRE m x qq -> (ERR Unsupported option qq)
PEXPIREAT m 4102444800123 -> 1
PEXPIREAT m 4102444800123 GT -> 0
PEXPIREAT m 4102444800123 LT -> 0
INCRBYFLOAT m 0x10 -> '17'
INCRBYFLOAT m 1e-300 -> '17'
INCRBYFLOAT m inf -> (ERR increment would produce NaN or Infinity)
INCRBYFLOAT m 1e5000 -> (ERR value is not a valid float)
SET m 1e300 -> OK
INCRBYFLOAT m -1e300 -> '0'
GETEX m PXAT 1 -> '0'
SETRANGE m 999999999 "" -> 0
EVAL "return {KEYS[1], KEYS[2], ARGV[1], #ARGV}" 2 {s}a {s}b x -> ['{s}a', '{s}b', 'x', 1]
EVAL "return {1, 2.9, -2.9, 'a', true, false, {{}}, nil, 3}" 0 -> [1, 2, -2, 'a', 1, None, [[]]]
EVAL "return" 0 -> None
EVAL "return 2^53" 0 -> 9007199254740992
EVAL "return redis.call('set', KEYS[1], 5, 'px', 100000)" 1 s -> OK
EVAL "return redis.call('set', KEYS[1], 6, 'nx') == false" 1 s -> 1
EVAL "return redis.call('set', KEYS[1], 6, 'xx', 'keepttl').ok" 1 s -> 'OK'
EVAL "return {redis.call('incrby', KEYS[1], 1e15), redis.call('ttl', KEYS[1])}" 1 s -> \
[1000000000000006, 100]
EVAL "return redis.call('mget', unpack(KEYS))" 2 {s}a s -> [None, '1000000000000006']
EVAL "redis.call('set', KEYS[1], 0.1) return redis.call('get', KEYS[1])" 1 s -> \
'0.10000000000000001'
EVAL "return redis.pcall('incr', KEYS[1])" 1 s -> (ERR value is not an integer or out of range)
EVAL "return redis.pcall('incr', KEYS[1]).err" 1 s -> 'ERR value is not an integer or out of range'
EVAL "return {pcall(redis.call, 'incr', KEYS[1])}" 1 s -> [None, 'ERR value is not an integer or \
out of range']
EVAL "return redis.call('incr', KEYS[1])" 1 s -> (ERR value is not an integer or out of range \
script: 2bab3b661081db58bd2341920e0ba7cf5dc77b25, on @user_script:1.)
EVAL "redis.call('del', KEYS[1]) return redis.error_reply('NO thanks')" 1 s -> (NO thanks)
EXISTS s -> 0
EVAL "redis.setresp(3) return redis.call('get', KEYS[1]) == nil" 1 s -> 1
EVAL "return {redis.call('ping'), redis.call('echo', 7), #redis.call('time')}" 0 -> ['PONG', '7', 2]
EVAL "return redis.call()" 0 -> (ERR Please specify at least one argument for this redis lib call \
script: 0a907e1429221a4d85516cab7fd219a82a9439d8, on @user_script:1.)
EVAL "return redis.pcall('get', {})" 0 -> (ERR Lua redis lib command arguments must be strings or \
integers)
EVAL "return redis.error_reply('plain')" 0 -> (ERR plain)
EVAL "return redis.error_reply('a' .. string.char(10) .. 'b')" 0 -> (ERR a b)
EVAL "return redis.error_reply()" 0 -> (ERR wrong number or type of arguments)
EVAL "return redis.status_reply('FINE')" 0 -> FINE
EVAL "return redis.sha1hex('')" 0 -> 'da39a3ee5e6b4b0d3255bfef95601890afd80709'
EVAL "redis.log(redis.LOG_DEBUG, 'x') return redis.replicate_commands()" 0 -> 1
EVAL "redis.setresp('3.9') return redis.call('get', 'none') == nil" 1 none -> 1
EVAL "redis.setresp(4)" 0 -> (ERR RESP version must be 2 or 3. script: \
68e72e4d8a428b9f599dce492315f2455a425a82, on @user_script:1.)
EVAL "error('boom')" 0 -> (ERR user_script:1: boom script: \
82903a0434f1503e152f89c03c9acd881a0e8150, on @user_script:1.)
EVAL "error({err = 'MY own'})" 0 -> (MY own script: d9985da68482da8fa8612170a35e52c2402bcd19, on \
@user_script:1.)
EVAL "local t = {} return t.a.b" 0 -> (ERR user_script:1: attempt to index field 'a' (a nil \
value) script: 42326c67aad50f3282f524d2107872e4a105501a, on @user_script:1.)
EVAL "return 1 < '2'" 0 -> (ERR user_script:1: attempt to compare number with string script: \
be147ad3dd95fcccaaf9bc5db5472274d14aa511, on @user_script:1.)
EVAL "return nothing" 0 -> (ERR user_script:1: Script attempted to access nonexistent global \
variable 'nothing' script: e155794c2cea354dcea668762f18501f7cbc7689, on @user_script:1.)
EVAL "x = 1" 0 -> (ERR user_script:1: Attempt to modify a readonly table script: \
34bce5f775de97f557a34088509c8bfe1ea17e52, on @user_script:1.)
EVAL "redis.call = nil" 0 -> (ERR user_script:1: Attempt to modify a readonly table script: \
2786c35ed73d3860851cf52e0b5dfbbc0bdb4803, on @user_script:1.)
EVAL "return (" 0 -> (ERR Error compiling script (new function): user_script:1: unexpected symbol \
near '<eof>')
EVAL "return string.rep()" 0 -> (ERR user_script:1: bad argument #1 to 'rep' (string expected, \
got no value) script: 312a592c4be4cbcb6748209b815c8eb090f3ca71, on @user_script:1.)
EVAL "return {xpcall(error, function() return 'handled' end)}" 0 -> [None, 'handled']
EVAL "return {('%5.1f %s'):format(2, 'a'), ('abc'):upper():sub(-2), ('a.b'):find('.', 1, true)}" \
0 -> ['  2.0 a', 'BC', 2, 2]
EVAL "local t = {3, 1} table.insert(t, 1, 2) table.sort(t) return table.concat(t, '-')" 0 -> '1-2-3'
EVAL "return {math.floor(2.5), math.max(1, '7'), tonumber('ff', 16), select('#', 1, nil)}" 0 -> \
[2, 7, 255, 2]
EVAL "local n = 0 for i = 1, 1000 do n = n + i % 3 end return tostring(n / 8)" 0 -> '125'
EVAL "return 1" 2 s -> (ERR Number of keys can't be greater than number of args)
EVAL "return 1" -1 -> (ERR Number of keys can't be negative)
EVAL "return 1" x -> (ERR value is not an integer or out of range)
EVAL "return 1" -> (ERR wrong number of arguments for 'eval' command)
EVAL_RO "return redis.call('get', KEYS[1])" 1 s -> None
EVAL_RO "return redis.pcall('del', KEYS[1])" 1 s -> (ERR Write commands are not allowed from \
read-only scripts.)
SCRIPT FLUSH -> OK
EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0 -> (NOSCRIPT No matching script. Please use \
EVAL.)
SCRIPT LOAD "return 1" -> 'e0e1f9fabfc9d4800c877a703b823ac0578ff8db'
SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db none -> [1, 0]
EVALSHA E0E1F9FABFC9D4800C877A703B823AC0578FF8DB 0 -> 1
EVALSHA_RO e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 s -> 1
SCRIPT FLUSH ASYNC -> OK
SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db -> [0]
MULTI -> OK
SCRIPT LOAD "return 1" -> QUEUED
EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 s -> QUEUED
EVALSHA 0000000000000000000000000000000000000000 1 s -> QUEUED
SET s 1 -> QUEUED
EVAL "return redis.call('incr', KEYS[1])" 1 s -> QUEUED
EVAL "return 2" 0 -> QUEUED
EXEC -> ['e0e1f9fabfc9d4800c877a703b823ac0578ff8db', 1, (NOSCRIPT No matching script. Please use \
EVAL.), 'OK', 2, 2]
MULTI -> OK
EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0 -> QUEUED
EXEC -> [1]
MULTI -> OK
SCRIPT LOAD -> (ERR wrong number of arguments for 'script|load' command)
CLIENT FOO -> (ERR unknown subcommand 'FOO'. Try CLIENT HELP.)
EXEC -> (EXECABORT Transaction discarded because of previous errors.)
SCRIPT FLUSH NOW -> (ERR SCRIPT FLUSH only support SYNC|ASYNC option)
SCRIPT LOAD -> (ERR wrong number of arguments for 'script|load' command)
SCRIPT KILL -> (NOTBUSY No scripts in execution right now.)
SCRIPT FOO -> (ERR unknown subcommand 'FOO'. Try SCRIPT HELP.)
COMMAND GETKEYS EVAL x 2 a b c -> ['a', 'b']
COMMAND GETKEYS EVAL x 2 a -> []
COMMAND GETKEYS SET a -> (ERR Invalid number of arguments specified for command)
COMMAND GETKEYS FOO a -> (ERR Invalid command specified)
CONFIG GET Databases -> ['Databases', '16']
MEMORY USAGE none SAMPLES 1 SAMPLES 2 -> None
HELLO x -> (ERR Protocol version is not an integer or out of range)
SCAN x -> (ERR invalid cursor)
FLUSHDB -> OK
DBSIZE -> 0
SCAN 0 -> ['0', []]
SET {k}1 1 -> OK
KEYS {k}[0-9] -> ['{k}1']
KEYS {k}[^1] -> []
KEYS {k}[01 -> ['{k}1']
KEYS {k}[^ -> ['{k}1']
KEYS {k}1[ -> []
KEYS {k}[0-]x -> ['{k}1']
KEYS *k?1 -> ['{k}1']
DBSIZE -> 1
SELECT 16 -> (ERR DB index is out of range)
SELECT -1 -> (ERR DB index is out of range)
SELECT 00 -> (ERR value is not an integer or out of range)
SELECT x -> (ERR value is not an integer or out of range)
SELECT 1 -> OK
GET {k}1 -> None
MSET {k}1 one -> OK
KEYS * -> ['{k}1']
SELECT 15 -> OK
SCAN 0 MATCH {k}* -> ['0', []]
INCRBY {k}1 15 -> 15
MULTI -> OK
GET {k}1 -> QUEUED
SELECT 0 -> QUEUED
GET {k}1 -> QUEUED
SELECT 1 -> QUEUED
APPEND {k}1 ! -> QUEUED
EXEC -> ['15', 'OK', '1', 'OK', 4]
MULTI -> OK
SELECT 2 -> QUEUED
DISCARD -> OK
MGET {k}1 -> ['one!']
FLUSHDB -> OK
DBSIZE -> 0
SELECT 15 -> OK
DBSIZE -> 1
RESET -> RESET
GET {k}1 -> '1'
FLUSHALL -> OK
DBSIZE -> 0
SELECT 15 -> OK
EXISTS {k}1 -> 0
SELECT 0 -> OK
"""

UNBALANCED = "ERR Protocol error: unbalanced quotes in request"

# An inline command and its answer; a text is an error.
LINES: list[tuple[bytes, bytes | str]] = [
    (b'ECHO "two words"', b"two words"),
    (b" \t'ECHO' \t 'two words' ", b"two words"),
    (b'ECHO ""', b""),
    (b"ECHO ''", b""),
    (rb'ECHO "\n\r\t\b\a\\\"\q\0"', b'\n\r\t\b\a\\"q0'),
    (rb'ECHO "\x00\xfF\x4\xzz\X41\\x41"', b"\0\xffx4xzzX41\\x41"),
    (rb"""ECHO '\n\x41\'"\\a'""", rb"""\n\x41'"\\a"""),
    (rb"ECHO a\n\x41", rb"a\n\x41"),
    (b'ECHO a"b \'c"', b"ab 'c"),
    (b"ECHO \va\vb\f", b"a\vb\f"),
    (b'ECHO\r"a\rb\xff"\v', b"a\rb\xff"),
    (b"ECHO " + b"x" * 60_000, b"x" * 60_000),
    (b" *1", "ERR unknown command '*1', with args beginning with: "),
    (b'ECHO "a', UNBALANCED),
    (b"ECHO it's", UNBALANCED),
    (b'ECHO "a"b', UNBALANCED),
    (b"ECHO 'a''b'", UNBALANCED),
    (rb'ECHO "a\"', UNBALANCED),
    (rb"ECHO 'a\\'", UNBALANCED),
]

# A script, and its result in RESP2 and in RESP3, with | for the end of a line.
RESULTS = [
    ("return {true, false}", "*2|:1|$-1|", "*2|:1|_|"),
    ("redis.setresp(3) return {true, false}", "*2|:1|:0|", "*2|#t|#f|"),
    ("return {double = 1.5}", "$3|1.5|", ",1.5|"),
    ("return {map = {a = 1}}", "*2|$1|a|:1|", "%1|$1|a|:1|"),
    ("return {set = {a = true}}", "*1|$1|a|", "~1|$1|a|"),
    ("return {big_number = '123'}", "$3|123|", "(123|"),
    ("return {verbatim_string = {format = 'txt', string = 'hi'}}", "$2|hi|", "=6|txt:hi|"),
    ("return {ok = 'a\\r\\n+b'}", *["+a  +b|"] * 2),
    ("return type", "$-1|", "_|"),
    ("#!lua flags=allow-oom\nreturn 1", ":1|", ":1|"),
    (
        "#!lua flags=no-writes\nreturn redis.pcall('del', 'k')",
        *["-ERR Write commands are not allowed from read-only scripts.|"] * 2,
    ),
    ("#!lua", *["-ERR Invalid script shebang|"] * 2),
    ("#!js\n", *["-ERR Unexpected engine in script shebang: #!js|"] * 2),
    ("#!lua x\n", *["-ERR Unknown lua shebang option: x|"] * 2),
    ("#!lua flags=x\n", *["-ERR Unexpected flag in script shebang: x|"] * 2),
]


def examples() -> list[tuple[str, str]]:
    lines = EXAMPLES.strip().splitlines()
    return [(command, answer) for command, _, answer in (line.partition(" -> ") for line in lines)]


class Wire:
    """One raw connection, without a client library's interpretation of answers."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 20)
        self._reader = hiredis.Reader()

    def send(self, *words: bytes) -> None:
        parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(parts))

    def receive(self) -> Any:
        while (answer := self._reader.gets()) is False:
            data = self.socket.recv(65536)
            if not data:
                raise ConnectionError("hung up")
            self._reader.feed(data)
        return answer

    def ask(self, command: str) -> Any:
        self.send(*(word.encode() for word in shlex.split(command)))
        return self.receive()


def written(answer: Any, is_status: bool = False) -> str:
    """As in EXAMPLES."""
    match answer:
        case hiredis.ReplyError():
            return f"({answer})"
        case bytes():
            text = answer.decode("latin-1")
            return text if is_status else repr(text)
        case list():
            return "[" + ", ".join(map(written, answer)) + "]"
        case _:
            return str(answer)


def play(port: int) -> list[tuple[str, str, str]]:
    """The examples whose answers differ."""
    wire, wrong = Wire(port), []
    for command, wanted in examples():
        answer = wire.ask(command)
        is_status = isinstance(answer, bytes) and not wanted.startswith("'")
        said = written(answer, is_status)
        if said != wanted:
            wrong.append((command, wanted, said))
    wire.socket.close()
    return wrong + _play_lines(port)


def _play_lines(port: int) -> list[tuple[str, str, str]]:
    wrong = []
    for line, wanted in LINES:
        wire = Wire(port)
        with wire.socket:
            wire.socket.sendall(line + b"\r\n")
            answer = wire.receive()
        if (answer if isinstance(answer, bytes) else str(answer)) != wanted:
            wrong.append((repr(line), repr(wanted), repr(answer)))
    return wrong


def play_results(port: int) -> list[tuple[str, str, str]]:
    """The RESULTS that differ."""
    wire, wrong = Wire(port), []
    with wire.socket:
        for protocol in (2, 3):
            wire.ask(f"HELLO {protocol}")
            for script, *wanted in RESULTS:
                wire.send(b"EVAL", script.encode(), b"1", b"k")
                said = wire.socket.recv(65536).decode().replace("\r\n", "|")
                if said != wanted[protocol - 2]:
                    wrong.append((script, wanted[protocol - 2], said))
    return wrong
