"""The Redis port as a fuzz target: any bytes, cut anywhere, against a shard core."""

from __future__ import annotations

import hiredis

from tests.unit.node.redis_world import RedisWorld
from tiercluster.node.redis.resp import MalformedRequest, RequestReader, encode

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
        (b"WATCH k {k}a", b"MULTI", b"MSET k 1 {k}a 2", b"INCRBYFLOAT k 0x1p3", b"EXEC"),
        (b"MULTI", b"MSET a 1 b 2", b"SELECT 1", b"MGET a b", b"DBSIZE", b"DEL a b", b"EXEC"),
        (b"MULTI", b"EXPIRE k 10 GT", b"PEXPIREAT k 99999999999999", b"EXEC", b"TTL k"),
        (b"SCAN 0 MATCH [a-z]*?\\x COUNT 5 TYPE string", b"KEYS *", b"FLUSHDB", b"DBSIZE"),
        (b"CLUSTER SLOTS", b"CLUSTER SHARDS", b"CLUSTER NODES", b"GET k", b"AUTH x", b"QUIT"),
    )
)


def redis_port(data: bytes) -> None:
    """As many answers as requests, all of them RESP."""
    world, size, answers = RedisWorld(), max(data[0], 1) if data else 1, b""
    queue, rest = world.queue, data[1:]
    for at in range(0, len(rest), size):
        if queue.wants_input:
            queue.data_received(rest[at : at + size])
        while (output := queue.take_output()) or world.deferred:
            answers += output
            if world.deferred:
                queue.continue_run(world.deferred.pop(0))
            queue.resume()
    asked = _requests_in(rest, size)
    check = hiredis.Reader()
    check.feed(answers)
    found = 0
    while check.gets() is not False:
        found += 1
    assert not check.has_data()
    assert found == asked, f"{found} answers to {asked} requests"


def _requests_in(data: bytes, size: int) -> int:
    """Those up to the one that ends the connection; malformed input counts as one."""
    world, reader, count = RedisWorld(), RequestReader(), 0
    try:
        for at in range(0, len(data), size):
            for request in reader.feed(data[at : at + size]):
                count += 1
                world.queue.data_received(encode(request))
                while world.queue.take_output():
                    pass
                if world.client.is_closing:
                    return count
    except MalformedRequest:
        count += 1
    return count
