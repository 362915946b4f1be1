"""INFO: figures of this node under the names that Redis has for them, and the cluster's keys.

A figure that is not measured here is left out, rather than made up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from tiercluster import __version__
from tiercluster.cluster.protocol.messages import Kind, StatusQuery, UsageQuery
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.cluster.session.operations import NodeOp
from tiercluster.errors import TierclusterError
from tiercluster.values.keys import DATABASES, namespace_of

from .resp import Verbatim
from .server import EVICTION_POLICY, REDIS_VERSION, hex_id
from .state import ClientState, CommandSteps, ServerState, Steps

# Clients send INFO whenever they connect, so it must stay cheap, and end although members are dead.
MAX_ASKED = 16  # members, by one INFO; the others count with their last answers
ASKING_S = 0.5  # for all of them

_NUMBERS = {namespace_of(prefix): number for number, prefix in enumerate(DATABASES)}

Figures = Mapping[str, object]


def info(client: ClientState, args: list[bytes]) -> CommandSteps:
    names = {word.lower() for word in args}
    server = client.server
    is_all = not names or not names.isdisjoint((b"all", b"default", b"everything"))
    wanted = [name for name in SECTIONS if is_all or name.lower().encode() in names]
    if "Census" in wanted or "Keyspace" in wanted:
        yield from _ask_for_usage(server)
    query = NodeOp(Kind.STATUS, server.node, StatusQuery())
    yield query
    status = decode_status(query.result)
    sections = [_section(name, SECTIONS[name](server, status)) for name in wanted]
    return Verbatim("\r\n".join(sections).encode())


def _section(name: str, figures: Figures) -> str:
    return f"# {name}\r\n" + "".join(f"{key}:{value}\r\n" for key, value in figures.items())


# --- this node ------------------------------------------------------------------------------------


def _server(server: ServerState, status: NodeStatus) -> Figures:
    return {
        "redis_version": REDIS_VERSION.decode(),
        "redis_mode": "standalone",
        "server_name": "tiercluster",
        "tiercluster_version": __version__,
        "tiercluster_node": server.node,
        "tiercluster_map_version": server.router.version,
        "arch_bits": 64,
        "process_id": status.pid,
        "run_id": hex_id(status.incarnation).decode(),
        "tcp_port": server.settings.redis_port,
        "server_time_usec": int(server.wall * 1e6),
        "uptime_in_seconds": int(status.uptime_s),
        "uptime_in_days": int(status.uptime_s // 86_400),
    }


def _clients(server: ServerState, status: NodeStatus) -> Figures:
    return {
        "connected_clients": len(server.clients),
        "maxclients": server.max_clients,
        "blocked_clients": 0,
        "tracking_clients": sum([client.is_tracking for client in server.clients.values()]),
    }


def _memory(server: ServerState, status: NodeStatus) -> Figures:
    used = status.tier("hot").bytes + status.tier("warm").bytes + status.count("index_bytes")
    resident = server.process().resident_bytes
    return {
        **_size("used_memory", used),
        **(_size("used_memory_rss", resident) if resident else {}),
        **_size("maxmemory", server.memory_bytes),
        "maxmemory_policy": EVICTION_POLICY.decode(),
        **_size("tiercluster_used_disk", status.tier("cold").bytes),
        **_size("tiercluster_maxdisk", status.tier("cold").capacity_bytes),
    }


def _size(name: str, size_bytes: int) -> Figures:
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, 5)
    human = f"{size_bytes / 1024**power:.2f}{'BKMGTP'[power]}" if power else f"{size_bytes}B"
    return {name: size_bytes, f"{name}_human": human}


def _persistence(server: ServerState, status: NodeStatus) -> Figures:
    return {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_enabled": 0}


def _stats(server: ServerState, status: NodeStatus) -> Figures:
    return {
        "total_connections_received": server.connections,
        "total_commands_processed": server.commands,
        "rejected_connections": status.count("redis_clients_refused"),
        "evicted_keys": status.count("evicted"),
        "keyspace_hits": server.hits,
        "keyspace_misses": server.misses,
        "pubsub_channels": 0,
        "pubsub_patterns": 0,
    }


def _replication(server: ServerState, status: NodeStatus) -> Figures:
    return {"role": "master", "connected_slaves": 0}


def _cpu(server: ServerState, status: NodeStatus) -> Figures:
    process = server.process()
    return {"used_cpu_sys": f"{process.system_s:.6f}", "used_cpu_user": f"{process.user_s:.6f}"}


# --- the cluster ----------------------------------------------------------------------------------


def _ask_for_usage(server: ServerState) -> Steps[None]:
    """Ask the members that were asked longest ago for their key counts, for the INFO command.

    The answers go into ``server.usages``. A member that does not answer keeps its old figures, and
    also moves to the end of the queue.
    """
    serving = dict.fromkeys(member.id for member in server.router.tier_map.serving)
    known = {node: usage for node, usage in server.usages.items() if node in serving}
    server.usages = {node: NodeUsage() for node in serving if node not in known} | known
    until = server.clock() + ASKING_S
    for node in list(server.usages)[:MAX_ASKED]:
        query = NodeOp(Kind.USAGE, node, UsageQuery(if_quick=True))
        query.until = until
        try:
            yield query
            usage = decode_usage(query.result)
        except TierclusterError:
            server.usages[node] = server.usages.pop(node, NodeUsage())
            if server.clock() >= until:
                return
        else:
            held = tuple(figures for figures in usage.held if figures.namespace in _NUMBERS)
            server.usages.pop(node, None)
            server.usages[node] = NodeUsage(usage.ring_version, usage.age_s, held=held)


def _counted(server: ServerState) -> list[NodeUsage]:
    """Return the members' key counts that were taken since keys last changed owner.

    A count from another assignment of keys may include keys that other members have counted too.
    """
    ring = server.router.tier_map.ring_version
    usages = server.usages.values()
    return [usage for usage in usages if usage.ring_version == ring and usage.age_s is not None]


def _cluster(server: ServerState, status: NodeStatus) -> Figures:
    return {"cluster_enabled": int(server.settings.redis_cluster_enabled)}


def _keyspace(server: ServerState, status: NodeStatus) -> Figures:
    keys = Counter[int]()
    expiring = Counter[int]()
    may_read = server.credential.rights.allows_reading
    for figures in (figures for usage in _counted(server) for figures in usage.only(may_read).held):
        keys[_NUMBERS[figures.namespace or b""]] += figures.entries
        expiring[_NUMBERS[figures.namespace or b""]] += figures.expiring
    return {f"db{n}": f"keys={keys[n]},expires={expiring[n]}" for n in sorted(+keys)}


def _census(server: ServerState, status: NodeStatus) -> Figures:
    """Report how many members are missing from the key counts.

    This is a separate section, because parsers take every line of Keyspace for a database.
    """
    uncounted = len(server.router.tier_map.serving) - len(_counted(server))
    return {"tiercluster_uncounted_members": uncounted}


SECTIONS: dict[str, Callable[[ServerState, NodeStatus], Figures]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": _replication,
    "CPU": _cpu,
    "Cluster": _cluster,
    "Census": _census,
    "Keyspace": _keyspace,
}
