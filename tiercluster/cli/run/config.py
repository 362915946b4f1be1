"""A node's settings from a TOML file, the environment and flags; later sources win.

The names follow from ``NodeSettings``: a nested field is a TOML table (``[hot] size``) and an
environment variable joined with underscores (``TIERCLUSTER_HOT_SIZE``). Unknown names are rejected
everywhere, so a typo never leaves a default in place unnoticed.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, get_type_hints

import click

from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, json_flag
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.cli.suggestions import correction
from tiercluster.cluster.net.curve_keys import check_directory
from tiercluster.common import addresses
from tiercluster.common.credentials import credentials_in
from tiercluster.common.units import (
    exact_size,
    parse_seconds,
    parse_size,
)
from tiercluster.common.urls import refuse_url
from tiercluster.node.settings import NOT_CONFIGURABLE, NodeSettings
from tiercluster.node.workers.etcd_gateway import EtcdLocation, load_secrets
from tiercluster.tiermap import MAX_VOTERS, check_domain_name

from . import disk_size, layout

ENV_PREFIX = "TIERCLUSTER_"
DEFAULT_ORIGIN = "default"
MAX_FILE_BYTES = 2**20
MACHINE_NAME_CHARS = 64  # as in Linux
# Variables of the client and of other commands, not settings of a node.
OTHER_ENV = frozenset(
    ENV_PREFIX + name
    for name in (
        "CACHED",
        "CLUSTER",
        "CONFIG",
        "DEBUG",
        "DEFAULT_TTL",
        "HMAC_KEY",
        "NAMESPACE",
        "DISK_CACHE",
        "DISK_CACHE_SIZE",
        "PERSIST",
        "ON_ERROR",
        "SERIALIZER",
        "TIMEOUT",
    )
)
# Kubernetes sets these in every pod if there is a service called "tiercluster".
_FOREIGN_ENV = re.compile(ENV_PREFIX + r"(SERVICE_\w+|PORT(_\w+)?)")

# Setting names that users understand better than the field's name.
_RENAMED = {"cluster": "cluster_name", "capacity_bytes": "size", "cold_dirs": "cold_dir"}
_SIZES = ("hot", "warm", "cold")
# The settings in tables are for tests, and the others for operators, with these exceptions.
_FOR_OPERATORS = frozenset(
    (
        *(f"{tier}.size" for tier in _SIZES),
        "cold.deadline_s",
        "detector.lease_s",
        "detector.down_after_s",
        "slowness.eject",
    )
)
_FOR_TESTS = frozenset(("stop_grace_s", "stop_together_s", "discovery_wait_s"))


class ConfigError(ValueError):
    """Invalid settings; ``problems`` has one line for each reason."""

    def __init__(self, problems: Iterable[str]) -> None:
        self.problems = tuple(problems)
        super().__init__("; ".join(self.problems))


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting of a node.

    Attributes:
        name: The name that users write, such as ``hot.size``.
        path: The attribute names that lead to the setting in `NodeSettings`.
        read: Parses a given value, and raises ValueError if that is invalid.
    """

    name: str
    path: tuple[str, ...]
    read: Callable[[Any], Any]

    @property
    def env(self) -> str:
        return ENV_PREFIX + self.name.replace(".", "_").upper()

    @property
    def is_for_tests(self) -> bool:
        """Whether the setting is meant for tests, so that the docs list it without explanation."""
        is_in_table = len(self.path) > 1
        return self.name not in _FOR_OPERATORS if is_in_table else self.name in _FOR_TESTS


@dataclass(frozen=True, slots=True)
class Given:
    """A setting's unparsed value, and the file, environment variable or flag that supplied it."""

    value: Any
    origin: str


@dataclass(frozen=True, slots=True)
class Effective:
    """A node's settings after merging all sources, and the source of each setting by name."""

    settings: NodeSettings
    origins: Mapping[str, str]

    def rows(self) -> list[tuple[str, Any, str]]:
        """Return the name, printable value and origin of each setting.

        Settings that are meant for tests are included only if the user has set them.
        """
        return [
            (s.name, _written(s, _field(self.settings, s.path)), self.origins[s.name])
            for s in SETTINGS.values()
            if not s.is_for_tests or self.origins[s.name] != DEFAULT_ORIGIN
        ]


# --- Reading one value, from any source; ValueError if it is invalid ------------------------------


def read_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"expected a string, got {value!r}")
    return value


def read_number(value: Any) -> float:
    if isinstance(value, str):
        try:
            value = float(value)
        except ValueError:
            raise ValueError(f"{value!r} is not a number") from None
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"expected a number, got {value!r}")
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
        raise ValueError(f"expected true or false, got {value!r}")
    return words[value.lower()]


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
    """Check a comma-separated list of ``HOST:PORT`` addresses, which may be empty."""
    return ",".join(map(read_address, read_text(value).split(","))) if value != "" else ""


def read_shards(value: Any) -> str:
    """Check the number of shards: a number, ``auto``, or empty for a single plain process."""
    text = str(value)
    if text not in ("", layout.AUTO, *map(str, range(1, layout.MAX_SHARDS + 1))):
        raise ValueError(f"expected auto or a number from 1 to {layout.MAX_SHARDS}, got {value!r}")
    return text


def read_paths(value: Any) -> tuple[Path, ...]:
    """Parse ``["/a", "/b"]`` or ``/a,/b`` into absolute paths."""
    if isinstance(value, str):
        value = value.split(",") if value else []
    if not isinstance(value, list | tuple):
        raise ValueError(f"expected a list of directories, got {value!r}")
    return tuple(Path(os.path.abspath(read_path(path))) for path in value)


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
            f"this is the name of the machine, not an address; pass {text[:80]!r} to --listen"
        )
    return read_domain_name(text)


def read_map(value: Any) -> str:
    """Check where the tier map is stored: ``etcd://HOST:2379,.../NAME``, or empty for Raft."""
    text = read_text(value)
    if text:
        EtcdLocation.parse(text)
    return text


def read_peers(value: Any) -> tuple[tuple[str, str], ...]:
    """Parse the other voters into pairs of node ID and Raft address.

    The accepted forms are ``{n2 = "h:p"}``, ``["n2=h:p"]`` and ``n2=h:p,n3=h:p``.
    """
    if isinstance(value, str):
        value = [item for item in value.split(",") if item.strip()]
    if isinstance(value, dict):
        return tuple((node, read_address(where)) for node, where in value.items())
    if not isinstance(value, list | tuple):
        raise ValueError(f"expected peers as ID=HOST:RAFTPORT, got {value!r}")
    return tuple(_peer(read_text(item).strip()) for item in value)


def _peer(text: str) -> tuple[str, str]:
    node, equals, where = text.partition("=")
    if not node or not equals or not where:
        raise ValueError(f"{text!r} is not a valid peer: expected ID=HOST:RAFTPORT")
    return node, read_address(where)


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


def _settings_of(cls: Any, prefix: tuple[str, ...] = ()) -> Iterable[Setting]:
    hints = get_type_hints(cls)
    for field in fields(cls):
        path = (*prefix, field.name)
        if field.metadata == NOT_CONFIGURABLE:
            continue
        if is_dataclass(hints[field.name]):
            yield from _settings_of(hints[field.name], path)
            continue
        name = ".".join((*prefix, _RENAMED.get(field.name, field.name)))
        read = _READ_BY_NAME.get(name) or _READ_BY_UNIT.get(field.name.rpartition("_")[2])
        yield Setting(name, path, read or _READERS[hints[field.name]])


SETTINGS: dict[str, Setting] = {s.name: s for s in _settings_of(NodeSettings)}
_BY_ENV = {s.env: s for s in SETTINGS.values()} | {
    f"{ENV_PREFIX}{tier.upper()}": SETTINGS[f"{tier}.size"] for tier in _SIZES
}
_TABLES = {s.path[0] for s in SETTINGS.values() if len(s.path) > 1}


# --- The sources ----------------------------------------------------------------------------------


def from_toml(text: str, origin: str) -> dict[str, Given]:
    """Read the settings in a TOML file; ConfigError if it is invalid or has unknown names."""
    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # also numbers and nesting beyond Python's limits
        raise ConfigError([f"{origin} is not valid TOML: {error}"]) from error
    given: dict[str, Given] = {}
    problems: list[str] = []
    for name, value in _flat(document):
        if name in SETTINGS:
            given[name] = Given(value, origin)
        else:
            problems.append(f"{origin}: {_unknown('setting', name, SETTINGS)}")
    if problems:
        raise ConfigError(problems)
    return given


def _flat(document: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    for key, value in document.items():
        if isinstance(value, dict) and (key in _TABLES or (value and key not in SETTINGS)):
            yield from ((f"{key}.{inner}", v) for inner, v in value.items())
        else:
            yield (f"{key}.size" if key in _SIZES else key), value


def from_env(environ: Mapping[str, str]) -> dict[str, Given]:
    """Read the settings in the environment; ConfigError names unknown TIERCLUSTER_ variables."""
    given: dict[str, Given] = {}
    problems: list[str] = []
    for name, value in sorted(environ.items()):
        if not name.startswith(ENV_PREFIX) or name in OTHER_ENV or _FOREIGN_ENV.fullmatch(name):
            continue
        if name in _BY_ENV:
            given[_BY_ENV[name].name] = Given(value, name)
        else:
            problems.append(_unknown("environment variable", name, (*_BY_ENV, *OTHER_ENV)))
    if problems:
        raise ConfigError(problems)
    return given


def _unknown(what: str, name: str, known: Iterable[str]) -> str:
    names = list(known)
    # `trip_failure` in the wrong table, or in none, also counts as a near miss.
    misplaced = (n for n in names if n.rpartition(".")[2] == name.rpartition(".")[2])
    close = correction(name, names) or next(misplaced, None)
    hint = f"did you mean {close}?" if close else "`tiercluster config check` lists them"
    return f"unknown {what} {name}: {hint}"


# --- All sources together -------------------------------------------------------------------------


def load(
    file: Path | None, environ: Mapping[str, str], flags: Mapping[str, Any] | None = None
) -> Effective:
    """Merge a node's settings from a file, the environment and flags. Later sources win.

    Args:
        file: The TOML file, if there is any.
        environ: The environment variables.
        flags: Only the flags that the user has passed, by setting name.

    Raises:
        ConfigError: The settings are invalid. The error lists the problems found.
    """
    given: dict[str, Given] = {}
    if file is not None:
        given |= from_toml(_contents(file), str(file))
    given |= from_env(environ)
    given |= {name: Given(v, _flag_name(name)) for name, v in (flags or {}).items()}
    return combine(given)


def _contents(file: Path) -> str:
    """Read a file of at most MAX_FILE_BYTES: a device may be endless."""
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ConfigError([f"{file} exceeds the limit of {MAX_FILE_BYTES} bytes"])
        return content.decode()
    except OSError as error:
        raise ConfigError([f"cannot read {file}: {error.strerror}"]) from error
    except UnicodeDecodeError as error:
        raise ConfigError([f"{file} is not UTF-8 text"]) from error


def _flag_name(name: str) -> str:
    """Return the flag for a setting, such as --hot for ``hot.size`` or --peer for ``peers``."""
    if name == "peers":
        return "--peer"
    return "--" + name.removesuffix(".size").replace("_", "-")


def combine(given: Mapping[str, Given]) -> Effective:
    """Parse the given values into a node's settings, and check them for conflicts."""
    values: dict[str, Any] = {}
    problems: list[str] = []
    for name, item in given.items():
        try:
            values[name] = SETTINGS[name].read(item.value)
        except ValueError as error:
            problems.append(f"{name} ({item.origin}): {error}")
    if problems:
        raise ConfigError(problems)
    origins = {name: given[name].origin if name in given else DEFAULT_ORIGIN for name in SETTINGS}
    values.setdefault("host", machine_name())
    if values.get("map"):
        if values.get("raft"):
            unused = (
                f"raft ({given['raft'].origin}): Raft is not used with --map: remove this setting"
            )
            raise ConfigError([unused])
        values["raft"] = ""
    elif "listen" in values and "raft" not in values:
        values["raft"] = _raft_beside(values["listen"])
        origins["raft"] = "listen + 100"
    settings = _made(values)
    problems = list(_conflicts(settings)) or list(layout.problems(settings))
    if problems:
        raise ConfigError(problems)
    # All voters may share one list of peers, so it may include this node.
    others = tuple(peer for peer in settings.peers if peer[0] != settings.id)
    return Effective(replace(settings, peers=others), origins)


def with_disk_size(effective: Effective) -> Effective:
    """Fill in the cold tier's size and the node's weight, unless the user has set them.

    The size is that of the last start, or else follows from the free disk space. The weight, which
    determines the node's share of the keys, follows from the size.
    """
    settings = effective.settings
    origins = dict(effective.origins)
    if origins["cold.size"] == DEFAULT_ORIGIN:
        settings, origins["cold.size"] = disk_size.choose(settings)
    if origins["weight"] == DEFAULT_ORIGIN:
        settings = replace(settings, weight=disk_size.default_weight(settings))
        origins["weight"] = "cold.size in GiB"
    return Effective(settings, origins)


def _raft_beside(listen: str) -> str:
    host, port = addresses.split(listen)
    return addresses.join(host, port + 100 if port + 100 < 65536 else port - 100)


def _made(values: Mapping[str, Any]) -> NodeSettings:
    settings = NodeSettings()
    flat = {SETTINGS[n].path[0]: v for n, v in values.items() if len(SETTINGS[n].path) == 1}
    problems: list[str] = []
    for table in sorted(_TABLES):
        inner = {SETTINGS[n].path[1]: v for n, v in values.items() if n.startswith(f"{table}.")}
        try:
            flat[table] = replace(getattr(settings, table), **inner)
        except ValueError as error:
            problems.append(f"{table}: {error}")
    try:
        settings = replace(settings, **flat)
    except ValueError as error:
        problems.append(str(error))
    if problems:
        raise ConfigError(problems)
    return settings


def _conflicts(settings: NodeSettings) -> Iterable[str]:
    ports = {
        "listen": settings.listen,
        "direct": settings.direct,
        "raft": settings.raft,
        "http": settings.http,
    }
    used: dict[str, str] = {}
    for name, where in ports.items():
        if where and where in used:
            yield f"{name} and {used[where]} are both {where}"
        used[where] = name
    if addresses.is_wildcard(addresses.split(settings.address)[0]):
        yield (
            f"{settings.address} is a wildcard address, which others cannot connect to: add "
            "--advertise HOST:PORT, the name or address at which they reach this node"
        )
    if settings.direct and not _is_beside(settings.direct, settings):
        yield (
            f"direct {settings.direct}: clients look for this port on the host of listen "
            f"{settings.listen}: use the same host for both"
        )
    if not settings.raft and settings.has_vote:
        yield "raft: expected an address: HOST:PORT"
    ids = [node for node, _ in settings.peers]
    if len(set(ids)) < len(ids):
        yield "peers lists the same node twice"
    if len({settings.id, *ids}) > MAX_VOTERS:
        yield f"at most {MAX_VOTERS} nodes can vote: start the others with --join"


def _is_beside(direct: str, settings: NodeSettings) -> bool:
    """Return whether the address for direct client connections has the same host as --listen.

    A wildcard host, such as 0.0.0.0, matches any host.
    """
    host = addresses.split(direct)[0]
    listening = addresses.split(settings.listen)[0]
    return host == listening or addresses.is_wildcard(host) or addresses.is_wildcard(listening)


def exposed(settings: NodeSettings) -> list[str]:
    """Return the node's addresses that other machines can reach without authentication."""
    if settings.insecure or settings.credentials is not None:
        return []
    ports = ("listen", settings.listen), ("direct", settings.direct), ("raft", settings.raft)
    return [
        f"{name} {where}"
        for name, where in ports
        if where and not addresses.is_loopback(addresses.split(where)[0])
    ]


def open_to_etcd(settings: NodeSettings) -> list[str]:
    """Return the etcd endpoints that the node would reach over a network without TLS."""
    if not settings.map or settings.insecure:
        return []
    if settings.map_secrets is not None and load_secrets(settings.map_secrets).tls is not None:
        return []
    endpoints = EtcdLocation.parse(settings.map).endpoints
    return [where for where in endpoints if not addresses.is_loopback(addresses.split(where)[0])]


def _field(value: Any, path: tuple[str, ...]) -> Any:
    for name in path:
        value = getattr(value, name)
    return value


def _written(setting: Setting, value: Any) -> Any:
    if setting.read is read_size:
        return exact_size(value)
    if setting.read is read_paths:
        return list(map(str, value))
    if setting.read is read_peers:
        return [f"{node}={where}" for node, where in value]
    return str(value) if isinstance(value, Path) else value


# --- `tiercluster config` -------------------------------------------------------------------------


@click.group()
def config() -> None:
    """Check a configuration file.

    \b
    Example:
      tiercluster config check /etc/tiercluster.toml
    """


@config.command()
@click.argument("file", type=Location())
@json_flag
@click.pass_context
def check(ctx: click.Context, file: Path, as_json: bool) -> None:
    """Validate FILE and the environment, and print each effective setting with its origin.

    The settings that exist for tests are printed only if they are set. Exits with 2 if a name is
    unknown or a value is invalid.

    \b
    Example:
      tiercluster config check node.toml
      TIERCLUSTER_HOT_SIZE=1GiB tiercluster config check node.toml --json
    """
    credentials = invocation_of(ctx).credentials
    variable = credentials_in(os.environ)
    is_flag = credentials != (read_path(variable) if variable else None)
    effective = load_or_stop(file, {"credentials": credentials} if is_flag else {})
    rows = with_disk_size(effective).rows()
    if as_json:
        print_json({name: {"value": value, "origin": origin} for name, value, origin in rows})
    else:
        print_table(("setting", "value", "origin"), [(n, _shown(v), o) for n, v, o in rows])
    for where in exposed(effective.settings):
        print_note(f"note: {where} is open to the network: start will require credentials")


def load_or_stop(file: Path | None, flags: Mapping[str, object]) -> Effective:
    """Load the effective settings; invalid ones end the command with exit code 2."""
    try:
        return load(file, os.environ, flags)
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def machine_name() -> str:
    """Return this machine's hostname, with ``-`` for each character that --host forbids."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:MACHINE_NAME_CHARS]


def _shown(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(value)
    if isinstance(value, bool):
        return str(value).lower()
    return "-" if value in ("", None) else str(value)
