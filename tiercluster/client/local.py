"""`tiercluster.local` and `async_local`: the clients of a cache in a directory."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Unpack

from tiercluster.embedded.embedded_store import EmbeddedStore

from .client import Client
from .setup import LocalOptions, api_of, runner_of

if TYPE_CHECKING:
    from .async_client import AsyncClient

TIMEOUT_S = 10.0  # a call may wait for other processes, on a machine that is busy computing


def local(
    directory: str | os.PathLike[str] | None = None,
    *,
    size: float | str | None = None,
    **options: Unpack[LocalOptions],
) -> Client:
    """Return a client for a cache in a directory of this machine.

    It needs no server and opens no port. All of the current user's processes that name the same
    directory share the cache; other users cannot access it. `Client.tiers`, `Client.explain` and
    `Client.on_event` raise `NeedsCluster`.

    The input files of cached functions are hashed by short-lived helper processes, which keep the
    hashes in the user's cache directory.

    Args:
        directory: Where to keep the cache; by default the user's cache directory, such as
            ``~/.cache``. The cache is kept in its subdirectory ``tiercluster-UID``.
        size: The most that the cache may take on disk, in bytes or as a string such as ``"20GiB"``.
            None keeps the last size; initially a quarter of the free space, at most 16 GiB.
        **options: ``namespace``, ``default_ttl``, ``serializer``, ``timeout``, ``on_error``,
            ``persist`` and ``hmac_key``, as for `Client`. ``timeout`` defaults to 10 s, and the
            secret to one in ``~/.local/state/tiercluster``.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
        TierclusterError: Only with ``on_error="raise"``: the directory cannot be used. Otherwise
            it is opened by the first call. If that fails, cached functions run without the cache
            and a warning says why, and other calls fail as they do when a cluster is down.
    """
    store = EmbeddedStore.of(directory, size)
    client = Client(**_arguments(store, options))
    if not api_of(client).options.computes_on_error:
        runner_of(client)(store.open())
    return client


def async_local(
    directory: str | os.PathLike[str] | None = None,
    *,
    size: float | str | None = None,
    **options: Unpack[LocalOptions],
) -> AsyncClient:
    """Return an `AsyncClient` for a cache on this machine. See `local` for the arguments.

    The directory is opened by the first call, whatever ``on_error`` is.
    """
    from .async_client import AsyncClient  # noqa: PLC0415 - asyncio imports sockets

    return AsyncClient(**_arguments(EmbeddedStore.of(directory, size), options))


def _arguments(store: EmbeddedStore, options: LocalOptions) -> dict[str, Any]:
    if unknown := options.keys() - LocalOptions.__annotations__.keys():
        raise TypeError(f"a local client takes no argument {min(unknown)!r}")
    return {"nodes": store, "timeout": TIMEOUT_S, **options}
