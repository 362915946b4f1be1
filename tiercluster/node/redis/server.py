"""The commands about this server: INFO, CONFIG, TIME."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from tiercluster.cluster.wire import MAX_VALUE_BYTES

from .clients import REDIS_VERSION, unknown_part
from .glob import MAX_PATTERN_BYTES, matcher
from .resp import OK, Answer, CommandError
from .talk import Here, Script, Talk

# Fixed answers to the settings that clients query at startup; not the node's real configuration.
SETTINGS = {
    b"appendonly": b"no",
    b"databases": b"1",
    b"maxmemory": b"0",
    b"maxmemory-policy": b"allkeys-lru",
    b"proto-max-bulk-len": b"%d" % MAX_VALUE_BYTES,
    b"save": b"",
    b"timeout": b"0",
}


def config(talk: Talk, args: list[bytes]) -> Answer | Script:
    match args[0].upper():
        case b"GET" if len(args) > 1:
            if max(map(len, args)) > MAX_PATTERN_BYTES:
                raise CommandError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
            return _settings_like(args[1:])
        case b"RESETSTAT" if len(args) == 1:
            talk.here.commands = talk.here.hits = talk.here.misses = 0
            return OK
        case b"SET":
            raise CommandError("ERR CONFIG SET failed: use the node's configuration")
        case _:
            raise unknown_part("CONFIG", args[0])


def _settings_like(patterns: list[bytes]) -> Script:
    names: set[bytes] = set()
    for pattern in patterns:
        yield None
        names.update(filter(matcher(pattern.lower()).fullmatch, SETTINGS))
    return {name: value for name, value in SETTINGS.items() if name in names}


def time(talk: Talk, args: list[bytes]) -> Answer:
    seconds, rest = divmod(talk.here.wall, 1)
    return [b"%d" % seconds, b"%d" % (rest * 1e6)]


def info(talk: Talk, args: list[bytes]) -> Answer:
    asked = {word.lower() for word in args}
    is_all = not asked or not asked.isdisjoint((b"all", b"default", b"everything"))
    wanted = [name for name in SECTIONS if is_all or name.lower().encode() in asked]
    return "\r\n".join(_section(name, SECTIONS[name](talk.here)) for name in wanted).encode()


def _section(name: str, figures: Mapping[str, object]) -> str:
    return f"# {name}\r\n" + "".join(f"{key}:{value}\r\n" for key, value in figures.items())


def _server(here: Here) -> Mapping[str, object]:
    return {
        "redis_version": REDIS_VERSION.decode(),
        "redis_mode": "standalone",
        "server_name": "tiercluster",
        "tiercluster_node": here.node,
        "tiercluster_map_version": here.router.version,
        "arch_bits": 64,
        "uptime_in_seconds": int(here.wall - here.started),
    }


def _clients(here: Here) -> Mapping[str, object]:
    return {"connected_clients": len(here.talks)}


def _stats(here: Here) -> Mapping[str, object]:
    return {
        "total_commands_processed": here.commands,
        "keyspace_hits": here.hits,
        "keyspace_misses": here.misses,
    }


def _replication(here: Here) -> Mapping[str, object]:
    return {"role": "master", "connected_slaves": 0}


def _cluster(here: Here) -> Mapping[str, object]:
    return {"cluster_enabled": 0}


SECTIONS: dict[str, Callable[[Here], Mapping[str, object]]] = {
    "Server": _server,
    "Clients": _clients,
    "Stats": _stats,
    "Replication": _replication,
    "Cluster": _cluster,
}
