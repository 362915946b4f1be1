"""Parses and validates a client's options, from arguments, a URL or environment variables."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl, unquote

from tiercluster.common.credentials import credentials_in
from tiercluster.common.setting_text import FLAG_WORDS, read_variable
from tiercluster.common.units import Duration, duration_argument, parse_seconds, size_argument
from tiercluster.common.urls import refuse_url
from tiercluster.values.envelopes import checked_persist
from tiercluster.values.keys import encode_namespace
from tiercluster.values.serialization import TTL, ValueCodec, seconds
from tiercluster.values.serializers import Serializer
from tiercluster.values.signed import Secret

from .interface import Store

DEFAULT_NODES = "127.0.0.1:7701"
DEFAULT_PORT = 7701
DEFAULT_DISK_CACHE_SIZE = "16GiB"
MAX_TIMEOUT_S = 3600.0
SCHEME = "tier"
_WORDS_FOR_OFF = {word for word, is_on in FLAG_WORDS.items() if not is_on}
_WORDS_FOR_OFF |= {"none", "null", "never", "disable", "disabled"}
_ARGUMENT_BY_VARIABLE = {
    "TIERCLUSTER_CLUSTER": "nodes",
    "TIERCLUSTER_PROXY": "proxy",
    "TIERCLUSTER_NAMESPACE": "namespace",
    "TIERCLUSTER_DEFAULT_TTL": "default_ttl",
    "TIERCLUSTER_SERIALIZER": "serializer",
    "TIERCLUSTER_TIMEOUT": "timeout",
    "TIERCLUSTER_ON_ERROR": "on_error",
    "TIERCLUSTER_DISK_CACHE": "disk_cache",
    "TIERCLUSTER_DISK_CACHE_SIZE": "disk_cache_size",
    "TIERCLUSTER_PERSIST": "persist",
}


OnErrorName = Literal["compute", "raise", "miss"]


class OnError(StrEnum):
    """What calls do when the cluster fails; `Client` describes it."""

    COMPUTE = "compute"
    RAISE = "raise"
    MISS = "miss"


class DiskCacheOptions(NamedTuple):
    """The location and size of a client's local copies of large values.

    Attributes:
        directory: The directory that the user has named. None stands for that of `local`.
        given: The directory with its ``~`` unexpanded, since an unpickled client may have another
            home.
    """

    directory: Path | None
    size_bytes: int
    given: str | None


@dataclass(frozen=True, slots=True)
class Options:
    """Checked arguments of a client; times in seconds."""

    store: Store
    namespace: bytes
    default_ttl: float | None
    values: ValueCodec
    timeout: float
    on_error: OnError
    serializer: str | Serializer = field(default="cbor", repr=False)  # as it was given
    disk_cache: DiskCacheOptions | None = None
    persist: bool | None = None
    secret: Secret | None = None  # for the pickles of cached functions
    untracked: tuple[str, ...] = ()
    hash_by: Mapping[type, Callable[[Any], Any]] = field(default_factory=dict, hash=False)

    @property
    def misses_on_error(self) -> bool:
        """Whether plain reads and writes hide a failure of the cluster."""
        return self.on_error is OnError.MISS

    @property
    def computes_on_error(self) -> bool:
        """Whether cached functions compute their result instead of raising a cluster failure."""
        return self.on_error is not OnError.RAISE


def make_options(
    store: Store,
    namespace: str,
    default_ttl: TTL,
    serializer: str | Serializer,
    timeout: Duration,
    on_error: str,
    disk_cache: DiskCacheOptions | None = None,
    persist: bool | None = None,
) -> Options:
    """Validate the arguments of a client, and convert them to their internal form.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument has the wrong type.
    """
    if on_error not in list(OnError):
        raise ValueError(f"on_error must be 'compute', 'raise' or 'miss', not {on_error!r}")

    return Options(
        store=store,
        namespace=encode_namespace(namespace),
        default_ttl=seconds(default_ttl),
        values=serializer if isinstance(serializer, ValueCodec) else ValueCodec(serializer),
        timeout=check_timeout(timeout),
        on_error=OnError(on_error),
        serializer=serializer,
        disk_cache=disk_cache,
        persist=checked_persist(persist),
    )


def disk_cache_options(
    directory: str | os.PathLike[str] | Literal[False] | None, size: int | str
) -> DiskCacheOptions | None:
    """Validate the arguments ``disk_cache`` and ``disk_cache_size`` of a client.

    Copies are off if either the argument or ``TIERCLUSTER_DISK_CACHE`` says so.

    Returns:
        The settings of the local copies, or None if they are turned off.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument has the wrong type.
    """
    size_bytes = size_argument("disk_cache_size", size)
    if isinstance(directory, str):
        directory = _parse_option("disk_cache", directory)
    variable = read_variable(os.environ, "TIERCLUSTER_DISK_CACHE") or ""
    if directory is False or variable.lower() in _WORDS_FOR_OFF:
        return None
    if directory is None:
        return DiskCacheOptions(directory=None, size_bytes=size_bytes, given=None)

    if not isinstance(directory, str | os.PathLike):
        raise TypeError(f"disk_cache must be the path of a directory or False, not {directory!r}")
    path = os.fsdecode(directory)
    if not path or "\0" in path:
        raise ValueError(f"disk_cache must be the path of a directory, not {path!r}")
    refuse_url(path, "disk_cache must be a directory on this machine")

    # A pickled copy of the client may run in another working directory, or as another user.
    portable_path = path if path.startswith("~") else os.path.abspath(path)
    real_path = Path(os.path.realpath(os.path.expanduser(portable_path)))
    return DiskCacheOptions(directory=real_path, size_bytes=size_bytes, given=portable_path)


def check_timeout(timeout: Duration) -> float:
    """Return a timeout in seconds, after checking that it is above 0 and at most an hour."""
    timeout_s = duration_argument("timeout", timeout)
    if not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise ValueError(
            f"timeout must be above 0 and at most {MAX_TIMEOUT_S:g} s, not {timeout!r}"
        )
    return float(timeout_s)


def _parse_ttl(text: str) -> float | None:
    return None if text.lower() in ("", "none") else parse_seconds(text)


def _parse_disk_cache(text: str) -> str | Literal[False]:
    """Return the directory that the text names, or False for a word such as "off"."""
    word = text.strip().lower()
    if word in _WORDS_FOR_OFF:
        return False
    if word in FLAG_WORDS:
        raise ValueError(text)  # Nobody means a directory by "on" or "1".
    return text


_PERSIST: dict[str, bool | None] = {**FLAG_WORDS, "none": None, "": None}
_PARSERS: dict[str, Callable[[str], Any]] = {
    "default_ttl": _parse_ttl,
    "serializer": str,
    "timeout": parse_seconds,
    "on_error": str,
    "disk_cache": _parse_disk_cache,
    "disk_cache_size": str,
    "persist": lambda text: _PERSIST[text.lower()],
    "credentials": str,
    "proxy": str,
}


def _parse_option(name: str, text: str) -> Any:
    """Convert the text of an option from a URL or an environment variable to the option's type."""
    parse = _PARSERS.get(name, str)
    try:
        return parse(text)
    except ValueError, KeyError:
        raise ValueError(f"{name} cannot be {text!r}") from None


def arguments_of_url(url: str) -> dict[str, Any]:
    """Parse ``tier://host:port,host:port/namespace?timeout=0.2`` into the arguments of a client.

    Raises:
        ValueError: The URL has another scheme, or an unknown or invalid option.
    """
    scheme, _, rest = url.strip().partition("://")
    if scheme != SCHEME:
        # The message omits the URL: if it is another service's, it may contain a password.
        raise ValueError(f"not a cluster URL: expected {SCHEME}://HOST:PORT/NAMESPACE")

    # We cannot use urlsplit, which accepts one IPv6 address but not a list of them.
    location, _, query = rest.partition("?")
    nodes, _, namespace = location.partition("/")
    arguments: dict[str, Any] = {"nodes": nodes or DEFAULT_NODES, "namespace": unquote(namespace)}

    for name, text in parse_qsl(query, keep_blank_values=True, strict_parsing=False):
        if name not in _PARSERS:
            valid_names = ", ".join(sorted(_PARSERS))
            raise ValueError(f"unknown option {name!r} in a URL; valid options: {valid_names}")
        arguments[name] = _parse_option(name, text)
    return arguments


def arguments_of_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    """Read the arguments of a client from the ``TIERCLUSTER_*`` variables that are not empty."""
    arguments = {}
    for variable, name in _ARGUMENT_BY_VARIABLE.items():
        text = read_variable(environment, variable)
        if text:
            arguments[name] = _parse_option(name, text)

    credentials = credentials_in(environment)
    if credentials:
        arguments["credentials"] = credentials
    return arguments


def with_environment(defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a client, with the environment's variables overriding the defaults.

    No variable turns on the local copies that the program has turned off.
    """
    arguments = {**defaults, **arguments_of_environment(os.environ)}
    disk_cache = defaults.get("disk_cache")
    is_word_for_off = isinstance(disk_cache, str) and disk_cache.strip().lower() in _WORDS_FOR_OFF
    if disk_cache is False or is_word_for_off:
        arguments["disk_cache"] = False
    return arguments
