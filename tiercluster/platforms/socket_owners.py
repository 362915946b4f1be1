"""Tells whether the other end of a loopback TCP connection belongs to this process's user.

The kernel knows who owns each socket, so a client needs no secret and no cooperation. Root counts
as the user: it can read the user's files and memory anyway.

Linux is asked through sock_diag(7), or through /proc/net where a sandbox lacks that. Other systems
are asked through psutil, which lists the connections of the user's own processes.

In a user namespace, Linux reports all users that the namespace does not map under one "overflow"
id, usually that of `nobody`. That id proves nothing, even if it is this process's own.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from .proc import OWN_PROCESS

if TYPE_CHECKING:
    import psutil

_ROOT = 0

# See user_namespaces(7).
_UID_MAP = OWN_PROCESS / "uid_map"
_OVERFLOW_UID = Path("/proc/sys/kernel/overflowuid")
_DEFAULT_OVERFLOW_UID = 65534
_ALL_USER_IDS = 2**32 - 1

# From <sys/socket.h>, <linux/netlink.h>, <linux/sock_diag.h> and <linux/inet_diag.h>.
_AF_NETLINK = 16
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFFFFFF
_NO_COOKIE = b"\xff" * 8
_TCP_LISTEN = 10
_MESSAGE_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port id
_DIAG_REQUEST = struct.Struct("=BBxxI")  # family, protocol, states
_SOCKET_ID = struct.Struct("!HH16s16s4x8s")  # both ports, both addresses, cookie
_DIAG_ANSWER = struct.Struct("=xB62xII")  # state, user id, inode
_MAX_ANSWER_BYTES = 8192


class Endpoint(NamedTuple):
    """One end of a TCP connection."""

    ip: IPv4Address | IPv6Address
    port: int

    @classmethod
    def of(cls, address: tuple[Any, ...]) -> Endpoint:
        """Convert a socket address. An IPv4 address that is written as IPv6 becomes IPv4."""
        host, port, *_ = address
        ip = ip_address(host)
        if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped
        return cls(ip, port)


# Given the client's and the server's end, returns whether this user has the client's socket open.
Method = Callable[[Endpoint, Endpoint], bool]


def is_from_own_user(connection: socket.socket) -> bool | None:
    """Return whether an accepted connection comes from a program of this user, or of root.

    The answer is False once the client has closed its socket, and None if the system cannot be
    asked now, for example because this process is out of descriptors.
    """
    try:
        method = _working_method()
    except OSError:
        return None
    return None if method is None else _ask(method, connection)


def why_users_look_alike() -> str | None:
    """Return why this process cannot tell who has opened a connection; None if it can."""
    with suppress(OSError):
        if _working_method() is not None:
            return None
        if sys.platform == "linux" and os.geteuid() == id_of_unmapped_users():
            return (
                f"this process runs as user {os.geteuid()} in a user namespace, where users from "
                "outside the namespace have that id too"
            )
    return "this system does not reveal which user connects"


def _ask(method: Method, connection: socket.socket) -> bool | None:
    try:
        client = Endpoint.of(connection.getpeername())
        server = Endpoint.of(connection.getsockname())
        return method(client, server)
    except OSError:
        return None


@cache
def _working_method() -> Method | None:
    """Return the first of this system's methods that recognizes a connection of our own."""
    methods = (ask_sock_diag, ask_proc) if sys.platform == "linux" else (ask_psutil,)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as connection,
    ):
        return next((method for method in methods if _ask(method, connection)), None)


# --- Linux ----------------------------------------------------------------------------------------


def ask_sock_diag(client: Endpoint, server: Endpoint) -> bool:
    """Look the client's socket up in the kernel, which takes some microseconds."""
    family = socket.AF_INET if client.ip.version == 4 else socket.AF_INET6
    request = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES) + _SOCKET_ID.pack(
        client.port, server.port, client.ip.packed, server.ip.packed, _NO_COOKIE
    )
    length = _MESSAGE_HEADER.size + len(request)
    header = _MESSAGE_HEADER.pack(length, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)

    with socket.socket(_AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        answer = kernel.recv(_MAX_ANSWER_BYTES, socket.MSG_DONTWAIT)

    _, message_type, *_ = _MESSAGE_HEADER.unpack_from(answer)
    if message_type != _SOCK_DIAG_BY_FAMILY:  # an error: there is no such socket
        return False

    # If the connection is gone, the kernel answers with any socket that listens on its port.
    state, user, inode = _DIAG_ANSWER.unpack_from(answer, _MESSAGE_HEADER.size)
    return state != _TCP_LISTEN and _is_open_and_own(user, inode)


def ask_proc(client: Endpoint, server: Endpoint) -> bool:
    """Search the kernel's tables of all TCP sockets, which takes some milliseconds."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(FileNotFoundError), open(table, encoding="ascii") as lines:
            next(lines, None)  # the headings
            for line in lines:
                _, local, remote, _, _, _, _, user, _, inode, *_ = line.split()
                if _parse_endpoint(local) == client and _parse_endpoint(remote) == server:
                    return _is_open_and_own(int(user), int(inode))
    return False


def _parse_endpoint(text: str) -> Endpoint:
    """Parse ``0100007F:1E15``, whose address consists of 32-bit words in the machine's order."""
    address, _, port = text.partition(":")
    words = struct.iter_unpack("!I", bytes.fromhex(address))
    packed_ip = b"".join(struct.pack("=I", *word) for word in words)
    return Endpoint.of((packed_ip, int(port, 16)))


def _is_open_and_own(user: int, inode: int) -> bool:
    # A socket that its program has closed has no inode, and is listed as root's, whoever made it.
    return inode != 0 and user in (os.geteuid(), _ROOT) and user != id_of_unmapped_users()


@cache
def id_of_unmapped_users() -> int | None:
    """Return the id that stands for any user outside our namespace; None if it maps all users."""
    try:
        id_ranges = _UID_MAP.read_text(encoding="ascii").splitlines()
    except FileNotFoundError, PermissionError:
        if OWN_PROCESS.exists() and not _UID_MAP.exists():  # a kernel without user namespaces
            return None
        id_ranges = []  # Without /proc, assume that any user may be unmapped.

    # Each line has the first id inside the namespace, the first id outside, and their number.
    if sum(int(id_range.split()[-1]) for id_range in id_ranges) == _ALL_USER_IDS:
        return None

    try:
        return int(_OVERFLOW_UID.read_text(encoding="ascii"))
    except FileNotFoundError, PermissionError:
        return _DEFAULT_OVERFLOW_UID


# --- macOS and Windows ----------------------------------------------------------------------------


def ask_psutil(client: Endpoint, server: Endpoint) -> bool:
    """Search this user's processes for the client's socket. Those of root are not visible."""
    import psutil  # noqa: PLC0415 - Linux does without it

    for process in _likely_clients_first():
        with suppress(psutil.Error):  # The process has ended, or is protected.
            if _has_connection(process, client, server):
                _recent_clients[:] = [process.pid, *_recent_clients[: _MAX_RECENT_CLIENTS - 1]]
                return True
    return False


_MAX_RECENT_CLIENTS = 16
_recent_clients: list[int] = []  # process ids; only a hint for the order of the search


def _likely_clients_first() -> Iterator[psutil.Process]:
    """Yield this user's processes: first those that have connected lately, then the newest."""
    import psutil  # noqa: PLC0415 - Linux does without it

    user = psutil.Process().username()
    for pid in dict.fromkeys((*_recent_clients, *reversed(psutil.pids()))):
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if process.username() == user:
                yield process


def _has_connection(process: psutil.Process, client: Endpoint, server: Endpoint) -> bool:
    return any(
        Endpoint.of(connection.laddr) == client and Endpoint.of(connection.raddr) == server
        for connection in process.net_connections("tcp")
        if connection.raddr
    )
