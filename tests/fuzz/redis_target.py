"""The Redis port as a fuzz target: any bytes, cut anywhere, against a shard core."""

from __future__ import annotations

import hiredis

from tests.unit.node.redis_world import RedisWorld
from tiercluster.node.redis.resp import NoRequest, RequestReader

SEEDS = tuple(
    b"\x09"
    + b"".join(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)
        for words in (line.split() for line in lines)
    )
    for lines in (
        (b"SET k 1 EX 10 NX GET", b"GET k", b"INCR k", b"APPEND k x", b"SETRANGE k 2 y"),
        (b"MSET a 1 b 2", b"MGET a b c", b"DEL a b", b"GETEX c PERSIST", b"INCRBYFLOAT c 1e3"),
        (b"HELLO 3 AUTH default x SETNAME n", b"CLIENT LIST", b"CONFIG GET *", b"INFO", b"COMMAND"),
        (b"MULTI", b"EXPIRE k 10 GT", b"PEXPIREAT k 99999999999999", b"EXEC", b"TTL k"),
        (b"SCAN 0 MATCH [a-z]*?\\x COUNT 5 TYPE string", b"KEYS *", b"FLUSHDB", b"DBSIZE"),
        (b"CLUSTER SLOTS", b"CLUSTER SHARDS", b"CLUSTER NODES", b"GET k", b"AUTH x", b"QUIT"),
    )
)


def redis_port(data: bytes) -> None:
    """As many answers as requests, all of them RESP."""
    world, reader = RedisWorld(), RequestReader()
    size, asked, answers = max(data[0], 1) if data else 1, 0, b""
    rest = data[1:]
    try:
        while rest:
            for request in reader.feed(rest[:size]):
                asked += not world.talk.is_closing
                world.lane.take(request)
                while output := world.lane.take_output():
                    answers += output
            rest = rest[size:]
    except NoRequest as error:
        asked += not world.talk.is_closing
        world.lane.end(f"ERR {error}")
        answers += world.lane.take_output()
    check = hiredis.Reader()
    check.feed(answers)
    found = 0
    while check.gets() is not False:
        found += 1
    assert not check.has_data()
    assert found == asked, f"{found} answers to {asked} requests"
