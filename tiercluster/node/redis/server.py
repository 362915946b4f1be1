"""The commands that touch no key: about the connection, this server, and the cluster."""

from __future__ import annotations

import hashlib
import hmac
from binascii import crc_hqx
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby

from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.common.addresses import join, split
from tiercluster.store.key_slots import NEIGHBOURS
from tiercluster.tiermap import Member, NodeState
from tiercluster.values.keys import DATABASES
from tiercluster.values.limits import MAX_VALUE_BYTES

from .arguments import MAX_PATTERN_BYTES, SYNTAX, integer, matcher
from .long_work import SLICE_KEYS
from .resp import OK, Answer, CommandError, Encoded, Simple, Verbatim, encode_each
from .state import ClientState, Command, CommandSteps, ServerState
from .values import checked_key, integer_in

# --- the connection -------------------------------------------------------------------------------

REDIS_VERSION = b"7.4.0"  # the version we emulate: clients select features by it
USER = b"default"
MAX_NAME_BYTES = 256
PONG = Simple(b"PONG")
CACHING = {b"YES": b"optin", b"NO": b"optout"}  # CLIENT CACHING argument -> required mode

WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."
NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
NOT_AUTHENTICATED = "NOAUTH Authentication required."


def ping(client: ClientState, args: list[bytes]) -> Answer:
    if len(args) > 1:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    return args[0] if args else PONG


def echo(client: ClientState, args: list[bytes]) -> Answer:
    return args[0]


def select(client: ClientState, args: list[bytes]) -> Answer:
    number = integer(args[0])
    if not -(2**31) <= number < 2**31:
        raise CommandError(
            f"ERR value is out of range, value must between {-(2**31)} and {2**31 - 1}"
        )
    if not 0 <= number < len(DATABASES):
        raise CommandError("ERR DB index is out of range")
    client.prefix = DATABASES[number]
    return OK


def quit_(client: ClientState, args: list[bytes]) -> Answer:
    client.is_closing = True
    return OK


def reset(client: ClientState, args: list[bytes]) -> Answer:
    client.end_batch()
    client.protocol = 2
    client.name = b""
    client.prefix = DATABASES[0]
    client.is_cluster_client = client.is_tracking = False
    client.is_authenticated = not client.server.password
    return Simple(b"RESET")


# --- authentication -----------------------------------------------------------------------------


def auth(client: ClientState, args: list[bytes]) -> Answer:
    if len(args) > 2:
        raise CommandError(SYNTAX)
    if not client.server.password and len(args) == 1:
        raise CommandError(NO_PASSWORD)
    _authenticate(client, args[0] if len(args) == 2 else USER, args[-1])
    return OK


def _authenticate(client: ClientState, user: bytes, password: bytes) -> None:
    wanted = client.server.password
    # Without a configured password, the default user may give any, as in Redis.
    is_right = not wanted or hmac.compare_digest(password, wanted)
    if user != USER or not is_right:
        raise CommandError(WRONG_PASSWORD)
    client.is_authenticated = True


def hello(client: ClientState, args: list[bytes]) -> Answer:
    if args and integer_in(args[0]) is None:
        raise CommandError("ERR Protocol version is not an integer or out of range")
    if args and args[0] not in (b"2", b"3"):
        raise CommandError("NOPROTO unsupported protocol version")
    name = _hello_options(client, args[1:])
    if not client.is_authenticated:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the "
            "HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and "
            "select the RESP protocol version at the same time"
        )
    client.protocol = int(args[0]) if args else client.protocol
    client.name = client.name if name is None else name
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION,
        b"proto": client.protocol,
        b"id": client.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


def _hello_options(client: ClientState, given: Sequence[bytes]) -> bytes | None:
    """Parse the options of HELLO, and authenticate the client if they include AUTH.

    Return the connection name given with SETNAME, or None.
    """
    name = None
    at = 0
    while at < len(given):
        match given[at].upper(), len(given) - at:
            case b"AUTH", left if left > 2:
                _authenticate(client, given[at + 1], given[at + 2])
                at += 3
            case b"SETNAME", left if left > 1:
                name = _name(given[at + 1])
                at += 2
            case _:
                text = given[at].decode(errors="replace")
                raise CommandError(f"ERR Syntax error in HELLO option '{text}'")
    return name


# --- CLIENT -------------------------------------------------------------------------------------


CLIENT_TYPES = (b"normal", b"master", b"replica", b"slave", b"pubsub")


def client_(client: ClientState, args: list[bytes]) -> Answer:
    match [args[0].upper(), *args[1:]]:
        case [b"ID"]:
            return client.id
        case [b"GETNAME"]:
            return client.name or None
        case [b"SETNAME", name]:
            client.name = _name(name)
        case [b"SETINFO", attribute, value]:
            _set_info(client, attribute.upper(), _name(value))
        case [b"INFO"]:
            return Verbatim(_client_line(client))
        case [b"LIST", *given]:
            return Verbatim(b"".join(map(_client_line, _listed_clients(client.server, given))))
        case [b"TRACKING", switch, *given]:
            _client_tracking(client, switch.upper(), [word.upper() for word in given])
        case [b"TRACKINGINFO"]:
            return _tracking_info(client)
        case [b"CACHING", word]:
            _client_caching(client, word.upper())
        case [b"GETREDIR"]:
            return 0 if client.is_tracking else -1
        case [b"NO-EVICT" | b"NO-TOUCH", switch]:  # accepted, but without effect here
            if switch.upper() not in (b"ON", b"OFF"):
                raise CommandError(SYNTAX)
    return OK


def _listed_clients(server: ServerState, given: list[bytes]) -> list[ClientState]:
    """Select the connections that match the options of CLIENT LIST. All have the type "normal"."""
    match [given[0].upper(), *given[1:]] if given else []:
        case []:
            return list(server.clients.values())
        case [b"TYPE", kind] if kind.lower() in CLIENT_TYPES:
            return list(server.clients.values()) if kind.lower() == b"normal" else []
        case [b"TYPE", kind]:
            raise CommandError(f"ERR Unknown client type '{kind.decode(errors='replace')}'")
        case [b"ID", *words] if words:
            ids = list(map(integer_in, words))
            if None in ids:
                raise CommandError("ERR Invalid client ID")
            return [server.clients[client_id] for client_id in ids if client_id in server.clients]
        case _:
            raise CommandError(SYNTAX)


def _tracking_info(client: ClientState) -> Answer:
    flags = [b"on", *client.tracking_mode] if client.is_tracking else [b"off"]
    head = b"%b%d\r\n" % (b"~" if client.protocol == 3 else b"*", len(flags))  # RESP3: a set
    encoded = Encoded((head, encode_each(flags, client.protocol)))
    return {b"flags": encoded, b"redirect": 0 if client.is_tracking else -1, b"prefixes": []}


def _client_tracking(client: ClientState, switch: bytes, given: list[bytes]) -> None:
    if switch not in (b"ON", b"OFF"):
        raise CommandError(SYNTAX)
    options = {word.lower() for word in given} - {b"noloop"}  # writers are notified anyway
    if options - set(CACHING.values()):
        raise CommandError("ERR CLIENT TRACKING supports only the options OPTIN, OPTOUT and NOLOOP")
    if switch == b"OFF":
        client.is_tracking = False
        return
    if len(options) > 1:
        raise CommandError("ERR You can't specify both OPTIN mode and OPTOUT mode")
    if client.is_tracking and len({*options, *client.tracking_mode}) > 1:
        raise CommandError(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and "
            "then re-enabling it with a different mode."
        )
    if client.protocol != 3:
        raise CommandError("ERR CLIENT TRACKING needs RESP3: send HELLO 3 first")
    client.is_tracking = True
    client.tracking_mode = tuple(options)


def _client_caching(client: ClientState, word: bytes) -> None:
    """Validate CLIENT CACHING, by which a client says whether it will cache its next read.

    The command has no effect. The client gets invalidations either way, which is harmless.
    """
    if not client.is_tracking:
        raise CommandError(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN "
            "or OPTOUT mode enabled"
        )
    if word not in CACHING:
        raise CommandError(SYNTAX)
    if CACHING[word] not in client.tracking_mode:
        mode = CACHING[word].decode().upper()
        raise CommandError(
            f"ERR CLIENT CACHING {word.decode()} is only valid when tracking is "
            f"enabled in {mode} mode."
        )


def _name(name: bytes) -> bytes:
    if len(name) > MAX_NAME_BYTES or any(not 33 <= byte <= 126 for byte in name):
        raise CommandError(
            "ERR Client names cannot contain spaces, newlines or special characters."
        )
    return name


def _set_info(client: ClientState, attribute: bytes, value: bytes) -> None:
    match attribute:
        case b"LIB-NAME":
            client.library = value
        case b"LIB-VER":
            client.library_version = value
        case _:
            text = attribute.decode(errors="replace")
            raise CommandError(f"ERR Unrecognized option '{text}'")


def _client_line(client: ClientState) -> bytes:
    age = max(0, int(client.server.wall - client.connected_at))
    return (
        f"id={client.id} addr={client.address} name={client.name.decode()} age={age} "
        f"db={client.database} cmd={client.last_command} user=default resp={client.protocol} "
        f"lib-name={client.library.decode()} lib-ver={client.library_version.decode()}\n"
    ).encode()


# --- this server ----------------------------------------------------------------------------------

EVICTION_POLICY = b"allkeys-lru"  # the nearest of Redis's: any key may go, the least used first


def _settings(server: ServerState) -> dict[bytes, bytes]:
    """Describe this node by the Redis settings that clients ask for with CONFIG GET."""
    return {
        b"appendonly": b"no",
        b"cluster-enabled": b"yes" if server.settings.redis_cluster_enabled else b"no",
        b"databases": b"%d" % len(DATABASES),
        b"maxclients": b"%d" % server.max_clients,
        b"maxmemory": b"%d" % server.memory_bytes,
        b"maxmemory-policy": EVICTION_POLICY,
        b"proto-max-bulk-len": b"%d" % MAX_VALUE_BYTES,
        b"save": b"",
        b"timeout": b"0",
    }


def config(client: ClientState, args: list[bytes]) -> Answer | CommandSteps:
    match args[0].upper():
        case b"GET":
            if max(map(len, args)) > MAX_PATTERN_BYTES:
                raise CommandError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
            return _settings_like(_settings(client.server), args[1:])
        case b"RESETSTAT":
            client.server.commands = client.server.hits = client.server.misses = 0
            return OK
        case _:
            raise CommandError("ERR CONFIG SET failed: use the node's configuration")


def _settings_like(settings: dict[bytes, bytes], patterns: list[bytes]) -> CommandSteps:
    spellings: dict[bytes, bytes] = {}  # a name comes back as it was asked for
    for pattern in patterns:
        yield None
        for name in filter(matcher(pattern.lower()).fullmatch, settings):
            spellings.setdefault(name, pattern if pattern.lower() == name else name)
    return {spelling: settings[name] for name, spelling in spellings.items()}


def time(client: ClientState, args: list[bytes]) -> Answer:
    seconds, rest = divmod(client.server.wall, 1)
    return [b"%d" % seconds, b"%d" % (rest * 1e6)]


# --- CLUSTER --------------------------------------------------------------------------------------

# Redis has 16,384 hash slots; sixteen adjacent ones form one of our slots.
HASH_SLOTS = 16_384
HASH_SLOTS_PER_SLOT = 1 << NEIGHBOURS


def cluster(client: ClientState, args: list[bytes]) -> Answer:
    server = client.server
    match [args[0].upper(), *args[1:]]:
        case [b"KEYSLOT", key]:
            return hash_slot(key)
        case [b"MYID"]:
            return hex_id(server.node)
        case [b"INFO"]:
            return _cluster_info(server)
        case [b"SLOTS"]:
            answer: Answer = [_range(*slot_range) for slot_range in _ranges(server)]
        case [b"SHARDS"]:
            owned = _owned(server)
            answer = [_shard(m, owned[m.id]) for m in server.router.tier_map.serving]
        case _:  # NODES
            owned = _owned(server)
            members = server.router.tier_map.members
            answer = Verbatim("".join(_node_line(server, m, owned[m.id]) for m in members).encode())
    client.is_cluster_client = True
    return answer


def readonly(client: ClientState, args: list[bytes]) -> Answer:
    """Accept READONLY and READWRITE without effect: any node answers reads as the owner would.

    Plain clients send these commands too, so they do not show that MOVED would be understood.
    """
    return OK


def hash_slot(key: bytes) -> int:
    """Compute the Redis Cluster slot: the CRC16 of the key, or of the text in its first braces."""
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    return crc_hqx(key[start + 1 : end] if 0 <= start < end - 1 else key, 0) % HASH_SLOTS


def check_owner(client: ClientState, command: Command, request: list[bytes]) -> None:
    """Raise MOVED for a cluster client if another node owns the request's keys.

    Only the first SLICE_KEYS keys are checked. That is safe, because any node can serve any key.
    """
    keys = command.keys(request)[:SLICE_KEYS]
    server = client.server
    encoded_keys = [checked_key(client.prefix, key) for key in keys]
    owner = server.router.sole_owner(encoded_keys) if keys else server.node
    member = server.router.tier_map.member(owner) if owner else None
    if owner != server.node and member is not None:
        host, port = _address(member)
        client.has_failed_watch |= command.name == "watch"
        raise CommandError(f"MOVED {hash_slot(keys[0])} {join(host, port)}")


def _ranges(server: ServerState) -> Iterator[tuple[int, int, Member]]:
    """Yield the first hash slot, the last hash slot and the owner of each range.

    Replicas are omitted: each node is both a replica and an owner, which clients do not expect.
    """
    tier_map = server.router.tier_map
    first = 0
    for owner, group in groupby(map(server.router.owner, range(SLOTS))):
        count = HASH_SLOTS_PER_SLOT * len(list(group))
        member = tier_map.member(owner) if owner else None
        if member is not None:
            yield first, first + count - 1, member
        first += count


def _range(first: int, last: int, owner: Member) -> Answer:
    host, port = _address(owner)
    return [first, last, [host.encode(), port, hex_id(owner.id), []]]


def _address(member: Member) -> tuple[str, int]:
    return split(member.address)[0], member.redis_port


def hex_id(name: str) -> bytes:
    """Hash a name to the 40 hexadecimal digits that Redis clients expect of an id."""
    return hashlib.sha1(name.encode(), usedforsecurity=False).hexdigest().encode()


def _owned(server: ServerState) -> defaultdict[str, list[tuple[int, int]]]:
    """Return the ranges of hash slots of each owner, by the owner's id."""
    owned: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    for first, last, owner in _ranges(server):
        owned[owner.id].append((first, last))
    return owned


def _shard(member: Member, owned: list[tuple[int, int]]) -> Answer:
    host, port = _address(member)
    return {
        b"slots": [slot for bounds in owned for slot in bounds],
        b"nodes": [
            {
                b"id": hex_id(member.id),
                b"port": port,
                b"ip": host.encode(),
                b"endpoint": host.encode(),
                b"role": b"master",
                b"replication-offset": 0,
                b"health": b"online",
            }
        ],
    }


def _node_line(server: ServerState, member: Member, owned: list[tuple[int, int]]) -> str:
    host, port = _address(member)
    is_up = member.state is NodeState.UP
    flags = ("myself," if member.id == server.node else "") + ("master" if is_up else "master,fail")
    slots = " ".join(f"{first}-{last}" for first, last in owned)
    state = "connected" if is_up else "disconnected"
    return (
        f"{hex_id(member.id).decode()} {join(host, port)}@{port} {flags} - 0 0 "
        f"{server.router.version} {state} {slots}\n"
    )


def _cluster_info(server: ServerState) -> Answer:
    serving = server.router.tier_map.serving
    figures = {
        "cluster_state": "ok" if serving else "fail",
        "cluster_slots_assigned": HASH_SLOTS if serving else 0,
        "cluster_slots_ok": HASH_SLOTS if serving else 0,
        "cluster_known_nodes": len(server.router.tier_map.members),
        "cluster_size": len(serving),
        "cluster_current_epoch": server.router.version,
    }
    return Verbatim("".join(f"{name}:{value}\r\n" for name, value in figures.items()).encode())
