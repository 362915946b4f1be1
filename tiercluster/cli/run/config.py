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
from typing import Any, NamedTuple, get_type_hints

import click

from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, json_flag
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.cli.suggestions import correction
from tiercluster.cluster.net.curve_keys import check_directory
from tiercluster.common import addresses
from tiercluster.common.credentials import credentials_in
from tiercluster.common.setting_text import FLAG_WORDS, VARIABLE_PREFIX, split_items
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

DEFAULT_ORIGIN = "default"
MAX_FILE_BYTES = 2**20
MACHINE_NAME_CHARS = 64  # as in Linux
RAFT_PORT_OFFSET = 100  # from the --listen port to the default Raft port
MAX_PORT = 65535
# Variables of the client and of other commands, not settings of a node.
OTHER_ENV = frozenset(
    VARIABLE_PREFIX + name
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
        "PROXY",
        "ON_ERROR",
        "SERIALIZER",
        "TIMEOUT",
    )
)
# Kubernetes sets these in every pod if there is a service called "tiercluster".
_FOREIGN_ENV = re.compile(VARIABLE_PREFIX + r"(SERVICE_\w+|PORT(_\w+)?)")

# Setting names that users understand better than the field's name.
_RENAMED = {"cluster": "cluster_name", "capacity_bytes": "size", "cold_dirs": "cold_dir"}
_TIER_NAMES = ("hot", "warm", "cold")
# The settings in tables are for tests, and the others for operators, with these exceptions.
_FOR_OPERATORS = frozenset(
    (
        *(f"{tier}.size" for tier in _TIER_NAMES),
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
        return VARIABLE_PREFIX + self.name.replace(".", "_").upper()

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


class SettingRow(NamedTuple):
    """A line in the output of `config check`."""

    name: str
    value: Any
    origin: str


@dataclass(frozen=True, slots=True)
class Effective:
    """A node's settings after merging all sources, and the source of each setting by name."""

    settings: NodeSettings
    origins: Mapping[str, str]

    def rows(self) -> list[SettingRow]:
        """Return the name, printable value and origin of each setting.

        Settings that are meant for tests are included only if the user has set them.
        """
        rows = []
        for setting in SETTINGS.values():
            origin = self.origins[setting.name]
            if setting.is_for_tests and origin == DEFAULT_ORIGIN:
                continue

            value = _get_nested_field(self.settings, setting.path)
            rows.append(SettingRow(setting.name, _to_config_value(setting, value), origin))
        return rows


# --- Reading one value, from any source; ValueError if it is invalid ------------------------------


def _trimmed(value: Any) -> Any:
    """Remove the white space around a string, or around each string of a list or a table."""
    match value:
        case str():
            return value.strip()
        case list() | tuple():
            return [_trimmed(item) for item in value]
        case dict():
            return {name.strip(): _trimmed(item) for name, item in value.items()}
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


def _list_settings(cls: Any, prefix: tuple[str, ...] = ()) -> Iterable[Setting]:
    """Yield a `Setting` for each configurable field of a dataclass, including nested ones.

    ``prefix`` holds the attribute names that lead from `NodeSettings` to ``cls``.
    """
    field_types = get_type_hints(cls)
    for field in fields(cls):
        if field.metadata == NOT_CONFIGURABLE:
            continue

        path = (*prefix, field.name)
        field_type = field_types[field.name]
        if is_dataclass(field_type):
            yield from _list_settings(field_type, path)
        else:
            public_name = _RENAMED.get(field.name, field.name)
            name = ".".join((*prefix, public_name))
            yield Setting(name, path, _choose_reader(name, field.name, field_type))


def _choose_reader(setting_name: str, field_name: str, field_type: Any) -> Callable[[Any], Any]:
    """Choose the function that parses a setting: by its name, or else its unit, or its type."""
    if setting_name in _READ_BY_NAME:
        return _READ_BY_NAME[setting_name]

    _, _, unit = field_name.rpartition("_")  # such as "bytes" in "capacity_bytes"
    if unit in _READ_BY_UNIT:
        return _READ_BY_UNIT[unit]
    return _READERS[field_type]


SETTINGS: dict[str, Setting] = {setting.name: setting for setting in _list_settings(NodeSettings)}
_BY_ENV = {setting.env: setting for setting in SETTINGS.values()} | {
    f"{VARIABLE_PREFIX}{tier.upper()}": SETTINGS[f"{tier}.size"] for tier in _TIER_NAMES
}
_TABLES = {setting.path[0] for setting in SETTINGS.values() if len(setting.path) > 1}


# --- The sources ----------------------------------------------------------------------------------


def from_toml(text: str, origin: str) -> dict[str, Given]:
    """Return the unparsed settings in the TOML ``text``, which came from the file ``origin``.

    Raises:
        ConfigError: The text is not valid TOML, or contains unknown setting names.
    """
    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # Includes huge numbers and very deep nesting.
        raise ConfigError([f"{origin} is not valid TOML: {error}"]) from error

    given: dict[str, Given] = {}
    problems: list[str] = []
    for name, value in _flatten_tables(document):
        if name in SETTINGS:
            given[name] = Given(value, origin)
        else:
            problems.append(f"{origin}: {_describe_unknown_name('setting', name, SETTINGS)}")

    if problems:
        raise ConfigError(problems)
    return given


def _flatten_tables(document: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    """Yield each value in a TOML document with its dotted name, such as ``hot.size``."""
    for key, value in document.items():
        is_known_table = isinstance(value, dict) and key in _TABLES
        is_unknown_table = isinstance(value, dict) and bool(value) and key not in SETTINGS

        if is_known_table or is_unknown_table:
            for inner_key, inner_value in value.items():
                yield f"{key}.{inner_key}", inner_value
        elif key in _TIER_NAMES:
            yield f"{key}.size", value  # `hot = "1GiB"` is short for `hot.size = "1GiB"`.
        else:
            yield key, value


def from_env(environ: Mapping[str, str]) -> dict[str, Given]:
    """Return the unparsed settings in the environment, by setting name.

    Raises:
        ConfigError: A variable starts with TIERCLUSTER_, but is unknown.
    """
    given: dict[str, Given] = {}
    problems: list[str] = []
    for variable, value in sorted(environ.items()):
        has_other_purpose = variable in OTHER_ENV or _FOREIGN_ENV.fullmatch(variable)
        if not variable.startswith(VARIABLE_PREFIX) or has_other_purpose:
            continue

        if variable in _BY_ENV:
            setting = _BY_ENV[variable]
            is_unset = setting.name == "credentials" and not credentials_in(
                environ
            )  # as in clients
            if not is_unset:
                given[setting.name] = Given(value, origin=variable)
        else:
            known_variables = (*_BY_ENV, *OTHER_ENV)
            problems.append(
                _describe_unknown_name("environment variable", variable, known_variables)
            )

    if problems:
        raise ConfigError(problems)
    return given


def _describe_unknown_name(kind: str, name: str, known_names: Iterable[str]) -> str:
    """Return the error message for an unknown name, and suggest a similar name if there is one."""
    candidates = list(known_names)
    suggestion = correction(name, candidates)
    if not suggestion:
        # The name may be spelled correctly, but be in the wrong TOML table.
        bare_name = name.split(".")[-1]
        matches = (known for known in candidates if known.split(".")[-1] == bare_name)
        suggestion = next(matches, None)

    hint = f"did you mean {suggestion}?" if suggestion else "`tiercluster config check` lists them"
    return f"unknown {kind} {name}: {hint}"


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
        given |= from_toml(_read_config_file(file), str(file))
    given |= from_env(environ)
    if flags is not None:
        given |= {name: Given(value, _flag_name(name)) for name, value in flags.items()}
    return combine(given)


def _read_config_file(file: Path) -> str:
    """Read a UTF-8 file, up to MAX_FILE_BYTES because the path could be an endless device."""
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ConfigError([f"{file} exceeds the limit of {MAX_FILE_BYTES} bytes"])
        return content.decode("utf-8-sig")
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
    """Parse the given values into a node's settings; raise ConfigError if they are invalid."""
    values = _parse_values(given)
    origins = {name: given[name].origin if name in given else DEFAULT_ORIGIN for name in SETTINGS}

    # Fill in the defaults that depend on this machine or on other settings.
    values.setdefault("host", machine_name())
    uses_etcd = bool(values.get("map"))
    if uses_etcd:
        if values.get("raft"):
            problem = (
                f"raft ({given['raft'].origin}): Raft is not used with --map: remove this setting"
            )
            raise ConfigError([problem])
        values["raft"] = ""
    elif "listen" in values and "raft" not in values:
        values["raft"] = _default_raft_address(values["listen"])
        origins["raft"] = "listen + 100"

    settings = _build_settings(values)
    problems = list(_find_conflicts(settings))
    if not problems:
        problems = list(layout.problems(settings))
    if problems:
        raise ConfigError(problems)

    # All voters may share one list of peers, so the list may include this node.
    peers = tuple((node, address) for node, address in settings.peers if node != settings.id)
    return Effective(replace(settings, peers=peers), origins)


def _parse_values(given: Mapping[str, Given]) -> dict[str, Any]:
    """Parse each setting's value, or raise a ConfigError that lists all invalid values."""
    values: dict[str, Any] = {}
    problems: list[str] = []
    for name, unparsed in given.items():
        try:
            values[name] = SETTINGS[name].read(_trimmed(unparsed.value))
        except ValueError as error:
            problems.append(f"{name} ({unparsed.origin}): {error}")

    if problems:
        raise ConfigError(problems)
    return values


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


def _default_raft_address(listen: str) -> str:
    """Return the address 100 ports above ``listen``, or 100 below if that is out of range."""
    host, port = addresses.split(listen)
    if port + RAFT_PORT_OFFSET <= MAX_PORT:
        return addresses.join(host, port + RAFT_PORT_OFFSET)
    return addresses.join(host, port - RAFT_PORT_OFFSET)


def _build_settings(values: Mapping[str, Any]) -> NodeSettings:
    """Build `NodeSettings` from parsed values by setting name, or raise ConfigError."""
    top_level_fields: dict[str, Any] = {}
    fields_by_table: dict[str, dict[str, Any]] = {table: {} for table in sorted(_TABLES)}
    for name, value in values.items():
        match SETTINGS[name].path:
            case (field_name,):
                top_level_fields[field_name] = value
            case (table, field_name, *_):
                fields_by_table[table][field_name] = value

    # Each table is a nested dataclass, which validates its own fields.
    settings = NodeSettings()
    problems: list[str] = []
    for table, table_fields in fields_by_table.items():
        try:
            top_level_fields[table] = replace(getattr(settings, table), **table_fields)
        except ValueError as error:
            problems.append(f"{table}: {error}")

    try:
        settings = replace(settings, **top_level_fields)
    except ValueError as error:
        problems.append(str(error))

    if problems:
        raise ConfigError(problems)
    return settings


def _find_conflicts(settings: NodeSettings) -> Iterable[str]:
    """Yield an error message for each way in which the settings contradict each other."""
    ports = {
        "listen": settings.listen,
        "direct": settings.direct,
        "raft": settings.raft,
        "http": settings.http,
    }
    setting_by_address: dict[str, str] = {}
    for name, address in ports.items():
        if address and address in setting_by_address:
            yield f"the settings {name} and {setting_by_address[address]} are both {address}"
        setting_by_address[address] = name

    if addresses.is_wildcard(_host_of(settings.address)):
        yield (
            f"{settings.address} is a wildcard address, which others cannot connect to: add "
            "--advertise HOST:PORT, the name or address at which they reach this node"
        )
    if settings.direct and not _shares_listen_host(settings.direct, settings):
        yield (
            f"--direct {settings.direct} and --listen {settings.listen} must use the same host, "
            "because clients look for the direct port on the --listen host"
        )
    if not settings.raft and settings.has_vote:
        yield "raft: expected an address: HOST:PORT"

    peer_ids = [node for node, _ in settings.peers]
    if len(set(peer_ids)) < len(peer_ids):
        yield "the same node is listed twice in --peer (the peers setting)"
    if len({settings.id, *peer_ids}) > MAX_VOTERS:
        yield f"at most {MAX_VOTERS} nodes can vote: start the others with --join"


def _shares_listen_host(direct: str, settings: NodeSettings) -> bool:
    """Return whether the address for direct client connections has the same host as --listen.

    A wildcard host, such as 0.0.0.0, matches any host.
    """
    direct_host = _host_of(direct)
    listen_host = _host_of(settings.listen)
    has_wildcard = addresses.is_wildcard(direct_host) or addresses.is_wildcard(listen_host)
    return direct_host == listen_host or has_wildcard


def _host_of(address: str) -> str:
    host, _ = addresses.split(address)
    return host


def exposed_addresses(settings: NodeSettings) -> list[str]:
    """Return the node's addresses that other machines can reach without authentication."""
    if settings.insecure or settings.credentials is not None:
        return []

    ports = {"listen": settings.listen, "direct": settings.direct, "raft": settings.raft}
    return [
        f"{name} {address}"
        for name, address in ports.items()
        if address and not addresses.is_loopback(_host_of(address))
    ]


def unencrypted_etcd_endpoints(settings: NodeSettings) -> list[str]:
    """Return the etcd endpoints that the node would reach over a network without TLS."""
    if not settings.map or settings.insecure:
        return []
    if settings.map_secrets is not None and load_secrets(settings.map_secrets).tls is not None:
        return []
    endpoints = EtcdLocation.parse(settings.map).endpoints
    return [address for address in endpoints if not addresses.is_loopback(_host_of(address))]


def _get_nested_field(value: Any, path: tuple[str, ...]) -> Any:
    for name in path:
        value = getattr(value, name)
    return value


def _to_config_value(setting: Setting, value: Any) -> Any:
    """Convert a parsed value back to the form in which a user would write it."""
    if setting.read is read_size:
        return exact_size(value)
    if setting.read is read_paths:
        return [str(path) for path in value]
    if setting.read is read_peers:
        return [f"{node}={address}" for node, address in value]
    return str(value) if isinstance(value, Path) else value


# --- `tiercluster config` -------------------------------------------------------------------------


@click.group(cls=CommandGroup)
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

    Settings that are meant only for testing are printed only if they are set. Exits with code 2 if
    a name is unknown or a value is invalid.

    \b
    Example:
      tiercluster config check node.toml
      TIERCLUSTER_HOT_SIZE=1GiB tiercluster config check node.toml --json
    """
    credentials = invocation_of(ctx).credentials
    env_value = credentials_in(os.environ)
    env_credentials = read_path(env_value) if env_value else None
    # Credentials that differ from those in the environment must have come from the flag.
    flags = {"credentials": credentials} if credentials != env_credentials else {}
    effective = load_or_stop(file, flags)
    rows = with_disk_size(effective).rows()
    if as_json:
        print_json({name: {"value": value, "origin": origin} for name, value, origin in rows})
    else:
        cells = [(row.name, _format_cell(row.value), row.origin) for row in rows]
        print_table(("setting", "value", "origin"), cells)

    for address in exposed_addresses(effective.settings):
        print_note(
            f"note: {address} is open to the network, so `tiercluster start` will "
            "require --credentials"
        )


def load_or_stop(file: Path | None, flags: Mapping[str, object]) -> Effective:
    """Load the effective settings; invalid ones end the command with exit code 2."""
    try:
        return load(file, os.environ, flags)
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def machine_name() -> str:
    """Return this machine's hostname, with ``-`` for each character that --host forbids."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:MACHINE_NAME_CHARS]


def _format_cell(value: object) -> str:
    """Format a setting's value for the table of `config check`."""
    if isinstance(value, list):
        return ", ".join(value)
    if isinstance(value, bool):
        return str(value).lower()
    return "-" if value in ("", None) else str(value)
