"""`tiercluster.local`, and what its clients add to the others: they see to it that a node runs."""

from __future__ import annotations

import os
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, TypedDict, Unpack

from tiercluster.calls.local_secret import LocalSecret
from tiercluster.client.client import Client
from tiercluster.client.setup import Handle
from tiercluster.cluster.large.transfer import Access
from tiercluster.cluster.local_directory import LocalDirectory
from tiercluster.cluster.net.curve_keys import KEY_CHARACTERS, CurveKeys
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.store.operations import Operation
from tiercluster.store.options import Options
from tiercluster.store.steps import FileWork, Procedure, Step, run
from tiercluster.values.serialization import TTL, Serializer
from tiercluster.values.signed import HmacKey

from .node import LINGER_S, LocalNode, Size, sleep

TIMEOUT_S = 10.0  # a call may have to start the node, on a machine that is busy computing
MAX_ENTRY_BYTES = 2**20  # a larger value is always a file; for smaller ones see `large.thresholds`

_NO_KEY = b"0" * KEY_CHARACTERS


class ClientOptions(TypedDict, total=False):
    """The arguments of `Client` that do not say where the cluster is."""

    namespace: str
    default_ttl: TTL
    serializer: str | Serializer
    timeout: float
    on_error: str
    near_cache: int
    persist: bool | None
    hmac_key: HmacKey | None


def local(
    directory: str | os.PathLike[str] | None = None,
    *,
    hot: Size = None,
    warm: Size = None,
    cold: Size = None,
    linger: float = LINGER_S,
    **options: Unpack[ClientOptions],
) -> Client:
    """Return a client for a cache on this machine, starting its node if necessary.

    All of the current user's processes that name the same directory share one node; other users
    cannot access it. The node stops after its last client has gone, and the cache is kept for the
    next start. If the node dies, the next call starts a new one, which has the persistent values
    that were stored more than 2 s before. `Client.close` and the program's exit wait up to 10 s
    until the newer ones are on disk, too.

    Tier sizes are given in bytes, or as a string such as ``"20GiB"``. None keeps the size from the
    last run. If the node already has other clients, it keeps its sizes and a warning is logged.

    Args:
        directory: A directory on a local disk. The default is ``$XDG_CACHE_HOME`` or ``~/.cache``.
            All files are kept in its subdirectory ``tiercluster-UID``.
        hot: The size of the memory tier; initially 128 MiB.
        warm: The size of the compressed memory tier; initially 128 MiB.
        cold: The size of the disk tier; initially a quarter of the free space, at most 16 GiB.
        linger: Seconds that the node waits for a new client before it stops. With 0, the last
            client blocks in `Client.close`, or at exit, until the node has saved the cache and
            stopped. Use 0 before you copy or move the directory.
        **options: ``namespace``, ``default_ttl``, ``serializer``, ``timeout``, ``on_error``,
            ``near_cache``, ``persist`` and ``hmac_key``, as for `Client`. ``timeout`` defaults to
            10 s, ``persist`` to True, and the secret to one in ``~/.local/state/tiercluster``.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
        TierclusterError: Only with ``on_error="raise"``: the directory cannot be used, or the node
            cannot start, or not within 120 s. Otherwise a warning says why, cached functions run
            without the cache, and other calls fail as they do when a cluster is down.
    """
    node = LocalNode.of(directory, linger, hot=hot, warm=warm, cold=cold)
    client = LocalClient(node, **checked(options))
    run(join_first(client), sleep)
    return client


def checked(options: ClientOptions) -> dict[str, Any]:
    if unknown := options.keys() - ClientOptions.__annotations__.keys():
        raise TypeError(f"a local client takes no argument {min(unknown)!r}")
    return {"timeout": TIMEOUT_S, **options}


def join_first(client: LocalHandle) -> Procedure[None]:
    """Join before the first call, for as long as a start may take."""
    node = client._node
    if node.is_joined:  # by a client that shares it
        return
    try:
        yield from node.join()
    except BaseException as error:
        node.leave()  # a notebook keeps the traceback, and with it the client
        if not isinstance(error, TierclusterError) or not client._options.computes:
            raise
        client._prober.shut(error, monotonic())


def _keys_of(directory: LocalDirectory) -> CurveKeys:
    try:
        return directory.client_keys()
    except ValueError as error:
        text = f"corrupt credentials in {directory.keys}: remove that directory"
        raise Unavailable(text) from error


class LocalHandle(Handle[Any]):
    """The common part of both local clients. A copy made by pickling joins at its first call."""

    def __init__(self, nodes: LocalNode, **options: Any) -> None:
        node = copy(nodes)  # a copied client is closed by itself
        options["credentials"] = node.directory.keys
        options.setdefault("persist", True)
        super().__init__(node, **options)
        node.gate = self._api.gate

    def _destination(self) -> object:
        return self._node.settings

    def _adapted(self, options: Options) -> Options:
        assert isinstance(options.seeds, LocalNode)
        secret = options.secret or LocalSecret(options.seeds.directory)
        return replace(options, values=options.values.with_limit(MAX_ENTRY_BYTES), secret=secret)

    def _access_to_parts(self, options: Options) -> Access:
        assert isinstance(options.seeds, LocalNode)
        return Access(options.timeout, options.seeds.directory)

    def _reviver(self, options: Options) -> Callable[[float], Procedure[None]]:
        assert isinstance(options.seeds, LocalNode)
        return options.seeds.revive

    def _load_keys(self, directory: str, options: Options) -> CurveKeys:
        """If the directory is unusable, so that a join fails too, these are keys that only stand in
        for the real ones. Each new session reloads its keys."""
        node = options.seeds
        assert isinstance(node, LocalNode)
        try:
            node.prepare()
            return _keys_of(node.directory)
        except TierclusterError:
            if not options.computes:
                raise
        return CurveKeys(_NO_KEY, _NO_KEY, _NO_KEY, (), directory, node.directory.client_keys)

    @property
    def _node(self) -> LocalNode:
        node = self._options.seeds
        assert isinstance(node, LocalNode)
        return node

    def __reduce__(self) -> tuple[Any, ...]:
        self._node.note_worker()
        return super().__reduce__()

    def _location(self) -> str:
        return str(self._node.directory.parent)

    def _stands_for(self) -> object:
        """What represents this client in the key of a cached function. The node's address is left
        out, because it changes with each start."""
        return self._location(), self.namespace

    def _join_for(self, operation: Operation) -> Procedure[None]:
        """Waiting for a node is part of the operation's time."""
        operation.until = min(operation.until, monotonic() + self._options.timeout)
        yield from self._node.join(operation.until - monotonic())
        for session in self._connection.sessions():
            session.forget_outages()

    def _synced(self, closing: Procedure[None], *, stays_open: bool = False) -> Procedure[None]:
        try:
            if self._node.needs_sync:
                yield FileWork(partial(self._node.sync, stays_open))
        finally:
            yield from closing

    def _leave_open(self, shared: Any) -> Procedure[None]:
        return self._synced(super()._leave_open(shared), stays_open=True)

    def _close_all(self) -> Procedure[None]:
        try:
            yield from self._synced(super()._close_all())
        except BaseException:
            self._node.leave()
            raise
        yield from self._node.close()


class LocalClient(LocalHandle, Client):
    """A `Client` that `local` has made."""

    def _carry_out(self, step: Step) -> Any:
        if isinstance(step, Operation):
            if not (node := self._node).is_joined:
                run(self._join_for(step), sleep)
            if step.is_write:
                node.note_write()
        return super()._carry_out(step)
