"""Parse, format and resolve network addresses: ``HOST:PORT`` or ``[::1]:PORT``."""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from functools import lru_cache
from typing import Any

from .credentials import is_line

_ADDRESS = re.compile(
    r"(\[(?P<literal>[^\[\]]+)\]|(?P<name>[A-Za-z0-9._-]+|\*))(:(?P<port>[0-9]{1,5}))?"
)

LOOPBACK_NAMES = ("localhost", "ip6-localhost", "ip6-loopback")


def split(text: str, default_port: int = 0) -> tuple[str, int]:
    """Parse an address into its host, without brackets, and its port.

    Args:
        text: ``HOST:PORT`` or ``[IPV6]:PORT``.
        default_port: The port if the text has none. With 0, the text must have a port.

    Raises:
        ValueError: The address is malformed. The message says how.
    """
    if is_line(text):
        raise ValueError("this is a client's token, not an address: expected HOST:PORT")
    if "@" in text:
        raise ValueError("an address cannot contain a user or password: expected HOST:PORT")
    if _is_ipv6(text) or _is_ipv6(text.rpartition(":")[0]):
        raise ValueError(f"{text!r}: an IPv6 address needs brackets: expected [HOST]:PORT")

    match = _ADDRESS.fullmatch(text)
    if match is None or not (match["port"] or default_port):
        raise ValueError(f"{text!r} is not an address: expected HOST:PORT")

    port = int(match["port"] or default_port)
    if not 0 < port < 65536:
        raise ValueError(f"{text!r}: the port must be 1 to 65535: expected HOST:PORT")

    bracketed_host = match["literal"]
    if bracketed_host is None:
        return match["name"], port
    if not _is_ipv6(bracketed_host):
        raise ValueError(f"{text!r}: brackets are for IPv6 addresses: expected HOST:PORT")
    return bracketed_host, port


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach the host. Unknown names count as public."""
    if host in LOOPBACK_NAMES:
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


@lru_cache(maxsize=256)
def is_of_this_machine(address: str) -> bool:
    """Return whether ``HOST:PORT`` names one of this machine's interfaces. Nothing is sent to it.

    This may wait for the lookup of a name. An unknown name counts as another machine's.
    """
    try:
        family, (host, _port, *rest) = resolve(address)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0, *rest))  # Only a machine's own addresses can be bound.
    except OSError, ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Return whether the host means "all interfaces", and so cannot be connected to."""
    return host.strip("[]") in ("0.0.0.0", "::", "*")


def join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_ipv6(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).version == 6
    except ValueError:
        return False


def versions(address: str) -> tuple[int, ...]:
    """Return the IP versions (4, 6 or both) to try for this address.

    A host name may have addresses of both versions, and ZeroMQ looks up only one at a time.
    """
    if address.startswith("["):
        return (6,)

    host, _, _port = address.rpartition(":")
    is_ipv4 = host == "*" or host.replace(".", "").isdigit()
    return (4,) if is_ipv4 else (4, 6)


def is_name(address: str) -> bool:
    """Return whether the address has a host name other than loopback, whose IP may change."""
    return len(versions(address)) > 1 and address.rpartition(":")[0] not in LOOPBACK_NAMES


def resolve(address: str) -> tuple[socket.AddressFamily, tuple[Any, ...]]:
    """Return the family and socket address to listen on, preferring IPv4.

    Raises:
        OSError: The name has no address.
    """
    host, _, port = address.rpartition(":")
    name = None if host == "*" else host.strip("[]")
    candidates = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)

    for family, *_, socket_address in candidates:
        if family == socket.AF_INET:
            return family, socket_address

    family, *_, socket_address = candidates[0]
    return family, socket_address


def port_problem(address: str) -> str:
    """Return why this address cannot be bound now, or an empty string if it is free."""
    try:
        family, socket_address = resolve(address)
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
    except OSError as error:
        problem = (error.strerror or str(error)).lower()
        if error.errno == errno.EADDRINUSE:
            problem += "; is another node running?"
        return problem
    return ""
