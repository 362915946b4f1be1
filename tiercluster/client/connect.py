"""`tiercluster.connect` and `async_connect`: the environment's cluster, or else the local cache."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Unpack

from tiercluster.operations.options import with_environment

from .client import Client
from .local import TIMEOUT_S, async_local, local
from .setup import ClientOptions, LocalOptions

if TYPE_CHECKING:
    from .async_client import AsyncClient


def connect(
    *,
    directory: str | os.PathLike[str] | None = None,
    size: float | str | None = None,
    **defaults: Unpack[ClientOptions],
) -> Client:
    """Return a client for the cluster in ``TIERCLUSTER_CLUSTER``, or else for the local cache.

    The same script then works on a laptop and with a team's server. The local cache is used only if
    no cluster is named, and never in place of a cluster that is down.

    Options that do not apply to the chosen cache are ignored: ``directory`` and ``size`` for a
    cluster, and ``credentials``, ``proxy``, ``disk_cache`` and ``disk_cache_size`` for the local
    cache.

    Examples:
        >>> cache = tiercluster.connect(namespace="reports")
        >>> @cache.cached
        ... def square(number):
        ...     return number**2
        >>> square(3)
        9

    Args:
        directory: Where to keep the local cache, as for `local`.
        size: The maximum size of the local cache, as for `local`.
        **defaults: Arguments of `Client`. The environment variables that `Client.from_env` lists
            override them, for both kinds of cache. ``timeout`` defaults to 10 s. ``nodes`` names a
            cluster to use if ``TIERCLUSTER_CLUSTER`` is not set.

    Raises:
        ValueError: An argument or an environment variable has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
        TierclusterError: The local cache cannot be opened, and ``on_error`` is ``"raise"``.
    """
    arguments = _apply_environment(defaults)
    if "nodes" in arguments:
        return Client(**arguments)
    return local(directory, size=size, **_select_local_options(arguments))


def async_connect(
    *,
    directory: str | os.PathLike[str] | None = None,
    size: float | str | None = None,
    **defaults: Unpack[ClientOptions],
) -> AsyncClient:
    """Return an `AsyncClient` for the cache that `connect` would choose, with the same arguments.

    Do not await this function. The client connects on its first call.
    """
    from .async_client import AsyncClient  # noqa: PLC0415 - asyncio imports sockets

    arguments = _apply_environment(defaults)
    if "nodes" in arguments:
        return AsyncClient(**arguments)
    return async_local(directory, size=size, **_select_local_options(arguments))


def _apply_environment(defaults: ClientOptions) -> dict[str, Any]:
    """Return the arguments for a client, with environment variables overriding the defaults."""
    # Check the names here, or a misspelled option would be dropped along with those for a cluster.
    unknown_names = defaults.keys() - ClientOptions.__annotations__.keys()
    if unknown_names:
        raise TypeError(f"a client takes no argument {min(unknown_names)!r}")

    return {"timeout": TIMEOUT_S, **with_environment(defaults)}


def _select_local_options(arguments: dict[str, Any]) -> dict[str, Any]:
    local_names = LocalOptions.__annotations__
    return {name: value for name, value in arguments.items() if name in local_names}
