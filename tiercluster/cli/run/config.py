"""A node's settings from a TOML file, the environment and flags; later sources win.

The names follow from ``NodeSettings``: a nested field is a TOML table (``[hot] size``) and an
environment variable joined with underscores (``TIERCLUSTER_HOT_SIZE``). Unknown names are rejected
everywhere, so a typo never leaves a default in place unnoticed.
"""

from __future__ import annotations

import os
import re
import socket
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, get_type_hints

from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.suggestions import correction
from tiercluster.common import addresses
from tiercluster.common.credentials import credentials_in
from tiercluster.common.setting_text import VARIABLE_PREFIX, read_settings_file
from tiercluster.common.units import (
    exact_size,
)
from tiercluster.node.settings import NOT_CONFIGURABLE, NodeSettings
from tiercluster.node.workers.etcd_gateway import EtcdLocation, load_secrets
from tiercluster.tiermap import MAX_VOTERS

from . import disk_size, layout
from .setting_values import choose_reader, read_paths, read_peers, read_size, trimmed

DEFAULT_ORIGIN = "default"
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

            value: Any = self.settings
            for field_name in setting.path:
                value = getattr(value, field_name)
            rows.append(SettingRow(setting.name, _to_config_value(setting, value), origin))
        return rows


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
            yield Setting(name, path, choose_reader(name, field.name, field_type))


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
            # Clients also treat blank credentials as not set.
            is_unset = setting.name == "credentials" and not credentials_in(environ)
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
        try:
            text = read_settings_file(file)
        except ValueError as error:
            raise ConfigError([str(error)]) from None
        given |= from_toml(text, str(file))
    given |= from_env(environ)
    if flags is not None:
        given |= {name: Given(value, _flag_name(name)) for name, value in flags.items()}
    return combine(given)


def _flag_name(name: str) -> str:
    """Return the flag for a setting, such as --hot for ``hot.size`` or --peer for ``peers``."""
    if name == "peers":
        return "--peer"
    return "--" + name.removesuffix(".size").replace("_", "-")


def combine(given: Mapping[str, Given]) -> Effective:
    """Parse the given values into a node's settings; raise ConfigError if they are invalid."""
    # Parse each setting's value, and report all invalid values together.
    values: dict[str, Any] = {}
    problems: list[str] = []
    for name, unparsed in given.items():
        try:
            values[name] = SETTINGS[name].read(trimmed(unparsed.value))
        except ValueError as error:
            problems.append(f"{name} ({unparsed.origin}): {error}")
    if problems:
        raise ConfigError(problems)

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


def _to_config_value(setting: Setting, value: Any) -> Any:
    """Convert a parsed value back to the form in which a user would write it."""
    if setting.read is read_size:
        return exact_size(value)
    if setting.read is read_paths:
        return [str(path) for path in value]
    if setting.read is read_peers:
        return [f"{node}={address}" for node, address in value]
    return str(value) if isinstance(value, Path) else value


def load_or_stop(file: Path | None, flags: Mapping[str, object]) -> Effective:
    """Load the effective settings; invalid ones end the command with exit code 2."""
    try:
        return load(file, os.environ, flags)
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def machine_name() -> str:
    """Return this machine's hostname, with ``-`` for each character that --host forbids."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:MACHINE_NAME_CHARS]
