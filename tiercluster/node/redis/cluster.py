"""The commands by which cluster clients find the owner of a key.

Redis has 16,384 hash slots; sixteen adjacent ones form one of our slots. Redis ports are not in the
tier map: every node must use the same offset from its client port.
"""

from __future__ import annotations

import hashlib
from binascii import crc_hqx
from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby

from tiercluster.addresses import join, split
from tiercluster.cluster.routing.ring import NEIGHBOURS, SLOTS
from tiercluster.tiermap import Member, NodeState

from .clients import unknown_part
from .long_work import SLICE_KEYS
from .resp import OK, Answer, CommandError
from .talk import Command, Here, Talk
from .values import wire

HASH_SLOTS = 16_384
EACH = 1 << NEIGHBOURS


def cluster(talk: Talk, args: list[bytes]) -> Answer:
    here = talk.here
    match [args[0].upper(), *args[1:]]:
        case [b"KEYSLOT", key]:
            return hash_slot(key)
        case [b"MYID"]:
            return _id(here.node)
        case [b"INFO"]:
            return _info(here)
        case [b"SLOTS"]:
            answer: Answer = [_range(here, *one) for one in _ranges(here)]
        case [b"SHARDS"]:
            owned = _owned(here)
            answer = [_shard(here, m, owned[m.id]) for m in here.router.tier_map.serving]
        case [b"NODES"]:
            owned, members = _owned(here), here.router.tier_map.members
            answer = "".join(_line(here, m, owned[m.id]) for m in members).encode()
        case _:
            raise unknown_part("CLUSTER", args[0])
    talk.knows_map = True
    return answer


def readonly(talk: Talk, args: list[bytes]) -> Answer:
    """READONLY and READWRITE, which only cluster clients send. Any node answers reads as the owner
    would."""
    talk.knows_map = True
    return OK


def hash_slot(key: bytes) -> int:
    """The slot of Redis Cluster: the CRC16 of the key, or of the text in its first braces."""
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    return crc_hqx(key[start + 1 : end] if 0 <= start < end - 1 else key, 0) % HASH_SLOTS


def check_owner(talk: Talk, command: Command, request: list[bytes]) -> None:
    """Raise MOVED for a cluster client if another node owns the request's keys. Of very many, the
    first decide: any node serves any key."""
    keys = command.keys(request)[:SLICE_KEYS]
    here = talk.here
    owner = here.router.sole_owner([wire(key) for key in keys]) if keys else here.node
    member = here.router.tier_map.member(owner) if owner else None
    if owner != here.node and member is not None:
        host, port = _address(here, member)
        raise CommandError(f"MOVED {hash_slot(keys[0])} {join(host, port)}")


def _ranges(here: Here) -> Iterator[tuple[int, int, Member]]:
    """First and last hash slot of each range, and its owner. Replicas are omitted: each node is
    both a replica and an owner, which clients do not expect."""
    tier_map, first = here.router.tier_map, 0
    for owner, group in groupby(map(here.router.owner, range(SLOTS))):
        count = EACH * len(list(group))
        member = tier_map.member(owner) if owner else None
        if member is not None:
            yield first, first + count - 1, member
        first += count


def _range(here: Here, first: int, last: int, owner: Member) -> Answer:
    host, port = _address(here, owner)
    return [first, last, [host.encode(), port, _id(owner.id), []]]


def _address(here: Here, member: Member) -> tuple[str, int]:
    host, port = split(member.address)
    return host, port + here.port_offset


def _id(node: str) -> bytes:
    """Clients expect 40 hexadecimal digits."""
    return hashlib.sha1(node.encode(), usedforsecurity=False).hexdigest().encode()


def _owned(here: Here) -> defaultdict[str, list[tuple[int, int]]]:
    """The hash slots of each owner, as ranges."""
    owned: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    for first, last, owner in _ranges(here):
        owned[owner.id].append((first, last))
    return owned


def _shard(here: Here, member: Member, owned: list[tuple[int, int]]) -> Answer:
    host, port = _address(here, member)
    return {
        b"slots": [slot for bounds in owned for slot in bounds],
        b"nodes": [
            {
                b"id": _id(member.id),
                b"port": port,
                b"ip": host.encode(),
                b"endpoint": host.encode(),
                b"role": b"master",
                b"replication-offset": 0,
                b"health": b"online",
            }
        ],
    }


def _line(here: Here, member: Member, owned: list[tuple[int, int]]) -> str:
    host, port = _address(here, member)
    is_up = member.state is NodeState.UP
    flags = ("myself," if member.id == here.node else "") + ("master" if is_up else "master,fail")
    slots = " ".join(f"{first}-{last}" for first, last in owned)
    state = "connected" if is_up else "disconnected"
    return (
        f"{_id(member.id).decode()} {join(host, port)}@{port} {flags} - 0 0 "
        f"{here.router.version} {state} {slots}\n"
    )


def _info(here: Here) -> Answer:
    serving = here.router.tier_map.serving
    figures = {
        "cluster_state": "ok" if serving else "fail",
        "cluster_slots_assigned": HASH_SLOTS if serving else 0,
        "cluster_known_nodes": len(here.router.tier_map.members),
        "cluster_size": len(serving),
        "cluster_current_epoch": here.router.version,
    }
    return "".join(f"{name}:{value}\r\n" for name, value in figures.items()).encode()
