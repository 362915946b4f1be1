"""The names of unsupported Redis commands, under which a node counts attempts to use them.

Only these names are counted apart. Any other word may be a password that was typed in the wrong
place, or one of endlessly many.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

COUNTER = "redis_unknown:"  # and the name: among the counters of a node
OTHER = "(other)"
TOOLS = "administration"  # only tools miss these

_NAMES = {
    "hashes": """HDEL HEXISTS HEXPIRE HEXPIREAT HEXPIRETIME HGET HGETALL HGETDEL HGETEX HINCRBY
        HINCRBYFLOAT HKEYS HLEN HMGET HMSET HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL
        HRANDFIELD HSCAN HSET HSETEX HSETNX HSTRLEN HTTL HVALS""",
    "sets": """SADD SCARD SDIFF SDIFFSTORE SINTER SINTERCARD SINTERSTORE SISMEMBER SMEMBERS
        SMISMEMBER SMOVE SPOP SRANDMEMBER SREM SSCAN SUNION SUNIONSTORE""",
    "lists": """BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH LINDEX LINSERT LLEN LMOVE LMPOP LPOP LPOS LPUSH
        LPUSHX LRANGE LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX""",
    "sorted sets": """BZMPOP BZPOPMAX BZPOPMIN ZADD ZCARD ZCOUNT ZDIFF ZDIFFSTORE ZINCRBY ZINTER
        ZINTERCARD ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE
        ZRANGEBYLEX ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK
        ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION
        ZUNIONSTORE""",
    "streams": """XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD
        XREADGROUP XREVRANGE XSETID XTRIM""",
    "pub/sub": """PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE
        UNSUBSCRIBE""",
    "bitmaps": "BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS GETBIT SETBIT",
    "HyperLogLogs": "PFADD PFCOUNT PFMERGE",
    "geospatial indexes": """GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER GEOSEARCH
        GEOSEARCHSTORE""",
    "functions": "FCALL FCALL_RO FUNCTION",
    "modules": """BF.ADD BF.EXISTS BF.RESERVE CL.THROTTLE FT._LIST FT.CREATE FT.INFO FT.SEARCH
        JSON.DEL JSON.GET JSON.SET TS.ADD TS.RANGE VADD VSIM""",
    "rarer commands": """COPY DELEX DELIFEQ DIGEST DUMP LCS MIGRATE MOVE MSETEX MSETNX RANDOMKEY
        RENAMENX RESTORE SORT SORT_RO SWAPDB WAIT WAITAOF""",
    TOOLS: """ACL ASKING BGREWRITEAOF BGSAVE COMMANDLOG DEBUG FAILOVER LASTSAVE LATENCY LOLWUT
        MODULE MONITOR OBJECT PSYNC REPLCONF REPLICAOF ROLE SAVE SENTINEL SHUTDOWN SLAVEOF SLOWLOG
        SYNC""",
}
FEATURES = {name: feature for feature, names in _NAMES.items() for name in names.split()}
_MAX_NAME_BYTES = max(map(len, FEATURES))


def counter_for(name: bytes) -> str:
    """Return the name of the counter for an unsupported command, whose name may be any bytes."""
    text = name[: _MAX_NAME_BYTES + 1].upper().decode("latin-1")
    return COUNTER + (text if text in FEATURES else OTHER)


def tried(counters: Iterable[Mapping[str, int]]) -> Counter[str]:
    """Count the calls of each unsupported command, summed over the counters of several nodes."""
    calls = Counter[str]()
    for counter, count in (pair for of_node in counters for pair in of_node.items()):
        if counter.startswith(COUNTER):
            calls[counter.removeprefix(COUNTER)] += count
    return calls


def by_feature(calls: Counter[str]) -> dict[str, str]:
    """Format the call counts for each feature, such as ``{"hashes": "HGET 12, HSET 3"}``.

    The most frequent command comes first. Names that Redis does not know either count as TOOLS.
    """
    words: dict[str, list[str]] = {}
    for name, count in calls.most_common():
        words.setdefault(FEATURES.get(name, TOOLS), []).append(f"{name} {count:,}")
    return {feature: ", ".join(texts) for feature, texts in words.items()}
