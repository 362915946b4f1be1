"""Reads one setting's value from TOML, a variable or a flag; ValueError if it is invalid."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from tiercluster.cluster.session.curve_keys import check_directory
from tiercluster.tiermap.etcd import EtcdPlace
from tiercluster.units import parse_size

from . import address


def read_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"a string is needed, not {value!r}")
    return value


def read_number(value: Any) -> float:
    if isinstance(value, str):
        try:
            value = float(value)
        except ValueError:
            raise ValueError(f"{value!r} is not a number") from None
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"a number is needed, not {value!r}")
    if not 0 <= value <= sys.float_info.max:  # some integers exceed every float
        raise ValueError(f"{value} is out of range: it must be 0 or more")
    return float(value)


def read_count(value: Any) -> int:
    number = read_number(value)
    if not number.is_integer():
        raise ValueError(f"{value} is not a whole number")
    return int(number)


def read_flag(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    words = {"true": True, "1": True, "yes": True, "on": True}
    words |= {"false": False, "0": False, "no": False, "off": False}
    if not isinstance(value, str) or value.lower() not in words:
        raise ValueError(f"true or false is needed, not {value!r}")
    return words[value.lower()]


def read_size(value: Any) -> int:
    return parse_size(str(value)) if isinstance(value, str) else read_count(value)


def read_path(value: Any) -> Path:
    """An empty path is rejected: it would mean the current directory."""
    if isinstance(value, Path):
        return value
    if not read_text(value):
        raise ValueError("a path is needed, not an empty string")
    return Path(value).expanduser()


def read_keys(value: Any) -> Path:
    """Read the path of a key directory; reject a key given in its place."""
    path = read_path(value)
    check_directory(path)
    return path


def read_address(value: Any) -> str:
    text = read_text(value)
    address.split(text)
    return text


def read_address_or_none(value: Any) -> str:
    """An empty value means no address."""
    return read_address(value) if value != "" else ""


def read_map(value: Any) -> str:
    """``etcd://HOST:2379,HOST:2379/NAME``; an empty value means Raft."""
    text = read_text(value)
    if text:
        EtcdPlace.parse(text)
    return text


def read_peers(value: Any) -> tuple[tuple[str, str], ...]:
    """``{n2 = "h:p"}``, ``["n2=h:p"]`` or ``n2=h:p,n3=h:p``."""
    if isinstance(value, str):
        value = [part for part in value.split(",") if part.strip()]
    if isinstance(value, dict):
        return tuple((node, read_address(where)) for node, where in value.items())
    if not isinstance(value, list | tuple):
        raise ValueError(f"peers are written ID=HOST:RAFTPORT, not {value!r}")
    return tuple(_peer(read_text(part).strip()) for part in value)


def _peer(text: str) -> tuple[str, str]:
    node, equals, where = text.partition("=")
    if not node or not equals or not where:
        raise ValueError(f"{text!r} is not a peer: write ID=HOST:RAFTPORT")
    return node, read_address(where)
