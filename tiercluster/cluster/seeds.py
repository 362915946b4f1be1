"""Parses the addresses (seeds) at which a client looks for its cluster, and its optional proxy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tiercluster.common.addresses import join, split
from tiercluster.common.setting_text import split_items
from tiercluster.operations.options import DEFAULT_PORT

MAX_SEEDS = 64
PROXY_SCHEMES = "socks5", "socks5h"  # the same here: names are always resolved by the proxy
DEFAULT_PROXY_PORT = 1080


@dataclass(frozen=True, slots=True)
class ProxiedSeeds(Iterable[str]):
    """Addresses that are reached through the SOCKS5 proxy at ``proxy``, like all other members."""

    addresses: tuple[str, ...]
    proxy: str

    def __iter__(self) -> Iterator[str]:
        return iter(self.addresses)


def proxy_of(seeds: Iterable[str]) -> str:
    """Return the address of the proxy through which the seeds are reached; empty for none."""
    return seeds.proxy if isinstance(seeds, ProxiedSeeds) else ""


def seeds_of(nodes: str | Iterable[str], proxy: str | None) -> Iterable[str]:
    """Check the arguments ``nodes`` and ``proxy``; ValueError says which one is wrong."""
    addresses = parse_nodes(nodes)
    if proxy in (None, ""):
        return addresses
    return ProxiedSeeds(addresses, parse_proxy(proxy))


def parse_proxy(url: object) -> str:
    """Extract the address from ``socks5://HOST:PORT``.

    Raises:
        ValueError: The URL is invalid. The message does not quote it, as it may contain a password.
    """
    text = url if isinstance(url, str) else ""
    scheme, _, address = text.partition("://")
    if scheme not in PROXY_SCHEMES:
        raise ValueError(
            "proxy must be a SOCKS5 proxy such as `ssh -D`: expected socks5://HOST:PORT"
        )

    try:
        host, port = split(address.removesuffix("/"), DEFAULT_PROXY_PORT)
        return join(host, port)
    except ValueError as error:
        raise ValueError(f"proxy: {error}") from None


def parse_nodes(nodes: str | Iterable[str]) -> tuple[str, ...]:
    """Parse ``h:p,h:p`` or an iterable of ``h:p`` into addresses; the port is optional."""
    texts = split_items(nodes) if isinstance(nodes, str) else list(nodes)
    addresses = tuple(dict.fromkeys(_parse_address(text) for text in texts))  # no duplicates
    if not 0 < len(addresses) <= MAX_SEEDS:
        raise ValueError(f"specify 1 to {MAX_SEEDS} nodes, as HOST:PORT[,HOST:PORT...]")
    return addresses


def _parse_address(text: str) -> str:
    if not isinstance(text, str):
        raise ValueError(f"{text!r} is not an address: expected HOST:PORT")
    host, port = split(text.strip(), DEFAULT_PORT)
    return join(host, port)
