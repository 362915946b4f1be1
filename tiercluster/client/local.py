"""`tiercluster.local` and `async_local`: clients for a cache in a local directory."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Unpack

from tiercluster.embedded.embedded_store import EmbeddedStore
from tiercluster.operations.options import OnError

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
    """Return a client for a cache in a directory on this machine.

    It needs no server and opens no port. All of the current user's processes that name the same
    directory share the cache; other users cannot access it. `Client.tiers`, `Client.explain` and
    `Client.on_event` raise `NeedsCluster`.

    The input files of cached functions are hashed by short-lived helper processes, which keep the
    hashes in the user's cache directory.

    Examples:
        >>> with tiercluster.local(".cache", size="2GiB") as cache:
        ...     cache.set("city", "Oslo")
        True
        >>> with tiercluster.local(".cache") as cache:
        ...     cache.get("city")
        'Oslo'

    Args:
        directory: Where to keep the cache; by default the user's cache directory, such as
            ``~/.cache``. The cache is kept in its subdirectory ``tiercluster-UID``.
        size: The maximum size of the cache on disk, in bytes or as a string such as ``"20GiB"``.
            None keeps the size that was last set. A new cache gets a quarter of the free space, up
            to 16 GiB.
        **options: ``namespace``, ``default_ttl``, ``serializer``, ``timeout``, ``on_error``,
            ``persist``, ``hmac_key``, ``untracked`` and ``hash_by``, as for `Client`. ``timeout``
            defaults to 10 s, and ``hmac_key`` to a secret that is kept in
            ``~/.local/state/tiercluster``.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
        TierclusterError: The directory cannot be used, and ``on_error`` is ``"raise"``. With other
            settings, the first call opens the directory. If that fails, cached functions run
            without the cache and log a warning, and other calls fail as if a cluster were down.
    """
    store = EmbeddedStore.of(directory, size)
    client = Client(**_client_arguments(store, options))

    # With on_error="raise", report an unusable directory now rather than on the first call.
    if api_of(client).options.on_error is OnError.RAISE:
        run = runner_of(client)
        run(store.open())
    return client


def async_local(
    directory: str | os.PathLike[str] | None = None,
    *,
    size: float | str | None = None,
    **options: Unpack[LocalOptions],
) -> AsyncClient:
    """Return an `AsyncClient` for a cache on this machine. See `local` for the arguments.

    The directory is opened by the first call, regardless of ``on_error``.
    """
    from .async_client import AsyncClient  # noqa: PLC0415 - asyncio imports sockets

    store = EmbeddedStore.of(directory, size)
    return AsyncClient(**_client_arguments(store, options))


def _client_arguments(store: EmbeddedStore, options: LocalOptions) -> dict[str, Any]:
    """Return the constructor arguments of a local client, rejecting those that need a cluster."""
    unknown_names = [name for name in options if name not in LocalOptions.__annotations__]
    if unknown_names:
        raise TypeError(f"a local client takes no argument {min(unknown_names)!r}")
    return {"nodes": store, "timeout": TIMEOUT_S, **options}
