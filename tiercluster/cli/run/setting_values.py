"""Parses the value of one setting, from any source, and raises ValueError if it is invalid."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tiercluster.cluster.net.curve_keys import check_directory
from tiercluster.common import addresses
from tiercluster.common.setting_text import FLAG_WORDS, split_items
from tiercluster.common.units import (
    parse_seconds,
    parse_size,
)
from tiercluster.common.urls import refuse_url
from tiercluster.node.workers.etcd_gateway import EtcdLocation
from tiercluster.tiermap import check_domain_name

from . import layout


def trimmed(value: Any) -> Any:
    """Remove the white space around a string, or around each string of a list or a table."""
    match value:
        case str():
            return value.strip()
        case list() | tuple():
            return [trimmed(item) for item in value]
        case dict():
            return {name.strip(): trimmed(item) for name, item in value.items()}
        case _:
            return value


def read_list(
    value: Any, expected: str, is_one_item: Callable[[str], bool] = lambda text: False
) -> list[Any]:
    """Return the items of a list, of a comma-separated string, or of a list of such strings."""
    if isinstance(value, str):
        return split_items(value)
    if not isinstance(value, list | tuple):
        raise ValueError(f"expected {expected}, got {value!r}")

    items: list[Any] = []
    for item in value:
        is_list_itself = isinstance(item, str) and "," in item and not is_one_item(item)
        items += split_items(item) if is_list_itself else [item]
    return items


def read_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"expected a string, got {value!r}")
    return value


def read_number(value: Any) -> float:
    """Parse a finite, non-negative number, given as a number or as a string."""
    if isinstance(value, str):
        try:
            value = float(value)
        except ValueError:
            raise ValueError(f"{value!r} is not a number") from None

    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"expected a number, got {value!r}")
    if not 0 <= value <= sys.float_info.max:  # An integer can be too large for a float.
        raise ValueError(f"{value} is out of range: it must be 0 or more")
    return float(value)


def read_count(value: Any) -> int:
    """Parse a non-negative whole number."""
    number = read_number(value)
    if not number.is_integer():
        raise ValueError(f"{value} is not a whole number")
    return int(number)


def read_flag(value: Any) -> bool:
    """Parse a boolean, which may be written as a word such as "yes" or "off"."""
    if isinstance(value, bool):
        return value
    if not isinstance(value, str) or value.lower() not in FLAG_WORDS:
        raise ValueError(f"expected true or false, got {value!r}")
    return FLAG_WORDS[value.lower()]


def read_size(value: Any) -> int:
    return parse_size(str(value)) if isinstance(value, str) else read_count(value)


def read_seconds(value: Any) -> float:
    return read_number(parse_seconds(value) if isinstance(value, str) else value)


def read_path(value: Any) -> Path:
    """Parse a path. An empty path is rejected, because it would mean the current directory."""
    if isinstance(value, Path):
        return value
    if not read_text(value):
        raise ValueError("expected a path, got an empty string")
    refuse_url(value)
    return Path(os.path.expanduser(value))


def read_credentials(value: Any) -> Path:
    """Parse the path of the credentials directory, and reject a key or a token in its place."""
    path = read_path(value)
    check_directory(path)
    return path


def read_address(value: Any) -> str:
    text = read_text(value)
    addresses.split(text)
    return text


def read_address_or_none(value: Any) -> str:
    """Check an optional ``HOST:PORT``, where an empty string means no address."""
    return read_address(value) if value != "" else ""


def read_addresses(value: Any) -> str:
    """Check a list of ``HOST:PORT`` addresses, which may be empty, and join it with commas."""
    return ",".join(read_address(item) for item in read_list(value, "addresses as HOST:PORT"))


def read_shards(value: Any) -> str:
    """Check the number of shards: a number, ``auto``, or empty for a single plain process."""
    text = str(value)
    valid_counts = [str(count) for count in range(1, layout.MAX_SHARDS + 1)]
    if text not in ("", layout.AUTO, *valid_counts):
        raise ValueError(f"expected auto or a number from 1 to {layout.MAX_SHARDS}, got {value!r}")
    return text


def read_paths(value: Any) -> tuple[Path, ...]:
    """Parse ``["/a", "/b"]`` or ``/a,/b`` into absolute paths."""
    paths = read_list(value, "a list of directories", is_one_item=_is_one_path)
    return tuple(Path(os.path.abspath(read_path(path))) for path in paths)


def _is_one_path(text: str) -> bool:
    """Return whether the commas in a list's item belong to a name, as in ``/mnt/a,b``."""
    return not all(item.startswith(("/", "~")) for item in split_items(text)[1:])


def read_domain_name(value: Any) -> str:
    text = read_text(value)
    check_domain_name(text)
    return text


def read_host(value: Any) -> str:
    """Check the name of a machine, and reject a value that looks like a listening address.

    Other servers call that address ``--host``. If "0.0.0.0" were accepted as a name, all nodes
    would appear to be on the same machine.
    """
    text = read_text(value)
    if addresses.is_wildcard(text) or ":" in text:
        raise ValueError(
            f"this setting takes the name of the machine, not an address; pass {text[:80]!r} to "
            "--listen"
        )
    return read_domain_name(text)


def read_map(value: Any) -> str:
    """Check where the tier map is stored: ``etcd://HOST:2379,.../NAME``, or empty for Raft."""
    text = read_text(value)
    if text:
        EtcdLocation.parse(text)
    return text


def read_peers(value: Any) -> tuple[tuple[str, str], ...]:
    """Parse the other Raft voters into pairs of node ID and Raft address.

    The value may be a table (``{n2 = "host:port"}``), a list (``["n2=host:port"]``) or a
    comma-separated string (``n2=host:port,n3=host:port``).
    """
    if isinstance(value, dict):
        return tuple((node_id, read_address(address)) for node_id, address in value.items())

    peers = read_list(value, "peers as ID=HOST:RAFTPORT")
    return tuple(_parse_peer(read_text(peer)) for peer in peers)


def _parse_peer(text: str) -> tuple[str, str]:
    """Split ``ID=HOST:RAFTPORT`` into the node ID and the address."""
    node_id, equals_sign, address = text.partition("=")
    if not node_id or not equals_sign or not address:
        raise ValueError(f"{text!r} is not a valid peer: expected ID=HOST:RAFTPORT")
    return node_id.strip(), read_address(address.strip())


_READERS: dict[Any, Callable[[Any], Any]] = {
    str: read_text,
    int: read_count,
    float: read_number,
    bool: read_flag,
    Path: read_path,
    Path | None: read_path,
}
_READ_BY_UNIT: dict[str, Callable[[Any], Any]] = {"bytes": read_size, "s": read_seconds}
_READ_BY_NAME: dict[str, Callable[[Any], Any]] = {
    "listen": read_address,
    "advertise": read_address_or_none,
    "direct": read_address_or_none,
    "raft": read_address_or_none,
    "http": read_address_or_none,
    "join": read_addresses,
    "shards": read_shards,
    "cold_dir": read_paths,
    "map": read_map,
    "host": read_host,
    "zone": read_domain_name,
    "peers": read_peers,
    "credentials": read_credentials,
}


def choose_reader(setting_name: str, field_name: str, field_type: Any) -> Callable[[Any], Any]:
    """Choose the function that parses a setting: by its name, or else its unit, or its type."""
    if setting_name in _READ_BY_NAME:
        return _READ_BY_NAME[setting_name]

    _, _, unit = field_name.rpartition("_")  # such as "bytes" in "capacity_bytes"
    if unit in _READ_BY_UNIT:
        return _READ_BY_UNIT[unit]
    return _READERS[field_type]
