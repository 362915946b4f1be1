"""What `Client` and `AsyncClient` share: checked options, a namespace, a connection and threads.

Pickled clients name this module, `_unpickled` and `_Module`.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any, Generic, Self, TypedDict, TypeVar, Unpack

from tiercluster.calls.api import Api, Swallowed
from tiercluster.calls.local_secret import LocalSecret
from tiercluster.calls.public_names import shown_as
from tiercluster.calls.results import Stats
from tiercluster.common.credentials import credentials_in, hmac_key_in
from tiercluster.common.units import Duration
from tiercluster.errors import NeedsCluster
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.memoize.catalog.reports import (
    FUNCTION_HEADINGS,
    FunctionStats,
    Table,
    summary_html,
)
from tiercluster.memoize.hashing.fingerprints import StandsFor
from tiercluster.operations.interface import AsyncConnection, Connection, Counts, Store
from tiercluster.operations.operations import Patience
from tiercluster.operations.options import (
    DEFAULT_DISK_CACHE_SIZE,
    DEFAULT_NODES,
    FromEnvironment,
    OnError,
    OnErrorName,
    Options,
    arguments_of_environment,
    arguments_of_url,
    disk_cache_options,
    make_options,
)
from tiercluster.operations.steps import Procedure, Resume
from tiercluster.values.keys import Space, encode_namespace
from tiercluster.values.serialization import TTL, Serializer, SerializerName, ValueCodec
from tiercluster.values.signed import HmacKey, find_secret

from .background import DeleteRetrier, HitReporter, LockKeeper, Prober
from .sharing import Share, is_in_streamlit

if TYPE_CHECKING:
    from .cluster import ClusterCalls

C = TypeVar("C", bound=Connection | AsyncConnection)
H = TypeVar("H", bound="Handle[Any]")

# In a local cache, a larger value is always a file; for smaller ones see `Store.prefers_file`.
MAX_LOCAL_ENTRY_BYTES = 2**20

# Whether plain calls wait for unreachable or busy nodes. An error may end a job, so it is raised
# only after the timeout that the user has allowed.
_PATIENCE = {
    OnError.MISS: Patience.HURRIED,
    OnError.COMPUTE: Patience.ONCE,
    OnError.RAISE: Patience.ALWAYS,
}


class LocalOptions(TypedDict, total=False):
    """The arguments of `Client` that a local client has, too."""

    namespace: str
    default_ttl: TTL
    serializer: SerializerName | Serializer
    timeout: Duration
    on_error: OnErrorName
    persist: bool | None
    hmac_key: HmacKey | None


class ClientOptions(LocalOptions, total=False):
    """All arguments of `Client`."""

    nodes: str | Iterable[str]
    disk_cache: str | os.PathLike[str] | None
    disk_cache_size: int | str
    credentials: str | os.PathLike[str] | None
    proxy: str | None


@shown_as("Client")
class Handle(StandsFor, Generic[C]):
    """The common part of `Client` and `AsyncClient`. `Client` describes the arguments."""

    _store: Store
    _connection: C
    _share: Share | None = None

    def __init__(
        self,
        nodes: str | Iterable[str] = DEFAULT_NODES,
        *,
        namespace: str = "",
        default_ttl: TTL = None,
        serializer: SerializerName | Serializer = "cbor",
        timeout: Duration = 1.0,
        on_error: OnErrorName = "compute",
        disk_cache: str | os.PathLike[str] | None = None,
        disk_cache_size: int | str = DEFAULT_DISK_CACHE_SIZE,
        persist: bool | None = None,
        credentials: str | os.PathLike[str] | None = None,
        hmac_key: HmacKey | None = None,
        proxy: str | None = None,
    ) -> None:
        on_disk = disk_cache_options(disk_cache, disk_cache_size)
        given = "" if credentials is None else os.fsdecode(credentials)
        cluster = None
        if isinstance(nodes, Store):
            self._store = nodes
        else:
            from .cluster import cluster_store  # noqa: PLC0415 - `local` needs no sockets

            self._store = cluster = cluster_store(nodes, proxy, given, timeout, on_disk)
        options = make_options(
            self._store,
            namespace=namespace,
            default_ttl=default_ttl,
            serializer=serializer,
            timeout=timeout,
            on_error=on_error,
            disk_cache=on_disk,
            persist=persist,
        )
        secret = find_secret(hmac_key, os.environ, hmac_key_in(given))
        values = options.values
        if (directory := self._store.directory) is not None:
            secret = secret or LocalSecret(directory)
            values = values.with_limit(MAX_LOCAL_ENTRY_BYTES)
        options = replace(options, values=values, secret=secret)
        self._connection = self._connect()
        self._loop_connections: list[AsyncConnection] = []  # see `Client._for_event_loops`
        self._retrier = DeleteRetrier(options)
        self._prober = Prober(options)
        swallowed = Swallowed(self._retrier, self._prober)
        self._keeper = LockKeeper(self._store, swallowed.circuit_breaker)
        self._hits = HitReporter(self._store, self._prober, options.timeout)
        # Stop the threads even if the client is dropped without being closed.
        for thread in (self._keeper, self._retrier, self._prober, self._hits):
            weakref.finalize(self._connection, thread.stop_soon).atexit = False
        if cluster is not None and on_disk is not None:
            cluster.on_disk_error = partial(swallowed.note, consequence="read from the cluster")
        self._setup(options, swallowed, options.namespace)
        self._owns_connection = True
        if is_in_streamlit():
            self._share_connections()

    def _share_connections(self) -> None:
        """Adopt the connections and threads of equal clients in this process.

        A new client has opened nothing yet, so its own are simply dropped.
        """
        if self._share is not None:
            return
        options = self._options
        settings = type(self), self._store, options.timeout, options.on_error, options.disk_cache
        share = Share(settings, self.namespaced(""))
        options = replace(options, store=share.lender._store)
        self._borrow(share.lender, options, options.namespace)
        self._share = share
        self._owns_connection = True

    def _connect(self) -> C:
        raise NotImplementedError

    def _setup(self, options: Options, swallowed: Swallowed, name: bytes) -> None:
        self._options = options
        self._patience = _PATIENCE[options.on_error]
        self._swallowed = swallowed
        # A shortcut, because every call checks whether this dict is empty.
        self._pending_invalidations = swallowed.unconfirmed.pending
        self._api = Api(options, Space(name), swallowed, self._keeper.locks)
        self._owns_connection = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client as its settings, without the secret that signs pickles.

        The unpickled copies in one process share their connections.
        """
        options = self._options
        serializer = options.serializer
        arguments = {
            **self._store.arguments(),
            "namespace": self.namespace,
            "default_ttl": options.default_ttl,
            "serializer": _Module(serializer) if isinstance(serializer, ModuleType) else serializer,
            "timeout": options.timeout,
            "on_error": options.on_error.value,
            "persist": options.persist,
        }
        if on_disk := options.disk_cache:
            arguments |= {"disk_cache": on_disk.given, "disk_cache_size": on_disk.size_bytes}
        return _unpickled, (type(self), arguments)

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create a client from a URL.

        Args:
            url: For example ``tier://a:7701,b:7701/shop?timeout=0.2&on_error=miss``. The path is
                the namespace, and the query holds any other arguments of `Client`.

        Raises:
            ValueError: The URL is malformed, or has an unknown or invalid option.
        """
        return cls(**arguments_of_url(url))

    @classmethod
    def from_env(cls, **defaults: Unpack[ClientOptions]) -> Self:
        """Create a client from environment variables.

        ``TIERCLUSTER_CLUSTER`` sets ``nodes``. ``TIERCLUSTER_NAMESPACE``,
        ``TIERCLUSTER_DEFAULT_TTL``, ``TIERCLUSTER_SERIALIZER``, ``TIERCLUSTER_TIMEOUT``,
        ``TIERCLUSTER_ON_ERROR``, ``TIERCLUSTER_DISK_CACHE``, ``TIERCLUSTER_DISK_CACHE_SIZE``,
        ``TIERCLUSTER_PERSIST``, ``TIERCLUSTER_CREDENTIALS`` and ``TIERCLUSTER_PROXY`` set the
        arguments of the same names. All are optional.

        Args:
            **defaults: Arguments of `Client`, for those that no variable sets.

        Raises:
            ValueError: A variable has an invalid value.
        """
        arguments: dict[str, Any] = {**defaults, **arguments_of_environment(os.environ)}
        return cls(**arguments)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._store.location!r}, namespace={self.namespace!r})"

    def _repr_html_(self) -> str:
        """Return a summary for notebooks. This does no I/O, so it can neither wait nor fail."""
        options = self._options
        stats = self._stats()
        facts = {
            "namespace": repr(self.namespace),
            "serializer": options.values.name,
            "default_ttl": options.default_ttl,
            "timeout": options.timeout,
            "on_error": options.on_error.value,
            "hits": f"{stats.hits:,}",
            "misses": f"{stats.misses:,}",
            "errors": f"{stats.errors:,}",
        }
        return summary_html(type(self).__name__, self._store.location, facts)

    def _stands_for(self) -> object:
        """Return what to hash when a cached function receives this client, or closes over it."""
        return self._store.identity_for_keys(), self.namespace

    @property
    def namespace(self) -> str:
        """The namespace that this client reads and writes."""
        return self._api.space.name.decode()

    def namespaced(self, name: str) -> Self:
        """Return a client for another namespace that shares this client's connections.

        Closing the new client leaves the connections open. Closing the original closes them for
        both.

        Args:
            name: The namespace. It replaces this client's namespace; namespaces do not nest.
        """
        other = object.__new__(type(self))
        other._borrow(self, self._options, encode_namespace(name))
        return other

    def _borrow(self, lender: Self, options: Options, namespace: bytes) -> None:
        self._store = lender._store
        self._keeper = lender._keeper
        self._hits = lender._hits
        self._loop_connections = lender._loop_connections
        self._share = lender._share
        self._setup(options, lender._swallowed, namespace)
        self._connection = lender._connection
        self._retrier = lender._retrier
        self._prober = lender._prober

    def _run(self, procedure: Procedure[Any]) -> Any:
        raise NotImplementedError

    def _resume(self, procedure: Procedure[Any], resume: Resume) -> Any:
        raise NotImplementedError

    def _for_event_loops(self) -> Handle[AsyncConnection]:
        """Return the client on which this one's cached coroutine functions run."""
        raise NotImplementedError

    def _cluster_calls(self, feature: str) -> ClusterCalls:
        """Return the calls that only a cluster has, or raise NeedsCluster for ``feature``."""
        if self._store.directory is not None:
            raise NeedsCluster(
                f"{feature} needs a cluster, and this is a local cache: run `tiercluster start`, "
                "and use tiercluster.Client"
            )
        from .cluster import ClusterCalls  # noqa: PLC0415 - `local` needs no sockets

        return ClusterCalls(self._api)

    def _close(self) -> Procedure[None]:
        if not self._owns_connection:
            return
        if self._share is None or self._share.release():
            yield from self._close_all()
        else:
            yield from self._leave_open(self._share.lender._connection)

    def _leave_open(self, shared: C) -> Procedure[None]:
        """Close this client, but leave open the connection ``shared``, which other clients use."""
        self._owns_connection = False
        try:
            yield from self._hits.report_all(self._hits.last_report_s)
        finally:
            if self._connection is shared:  # a twin has its own
                self._connection = self._connect()
            self._connection.close()
        yield from self._retrier.settle()

    def _close_all(self) -> Procedure[None]:
        try:
            yield from self._prober.settle()
            yield from self._hits.report_all(self._hits.last_report_s)
        finally:
            self._prober.stop_soon()
            self._hits.close()
            self._keeper.close()
            self._store.close_idle()
            for connection in self._loop_connections:
                connection.close()
            self._connection.close()
        yield from self._retrier.close()

    def _functions(self) -> Procedure[list[FunctionStats]]:
        yield from self._hits.report_all(self._options.timeout)
        return Table(FUNCTION_HEADINGS, (yield from Listing(self._api).stats()))

    def _stats(self) -> Stats:
        each = [self._connection.counts(), *(other.counts() for other in self._loop_connections)]
        counts = sum(each, Counts())
        errors = self._swallowed.counts()
        return Stats(
            calls=counts.calls,
            hits=counts.hits,
            misses=counts.misses,
            errors=sum(errors.values()),
            swallowed=errors,
            retries=counts.retries,
            rerouted=counts.rerouted,
            retries_denied=counts.retries_denied,
            stale_maps=counts.stale_maps,
            late_answers=counts.late_answers,
            bad_answers=counts.bad_answers,
            connections=counts.connections,
            map_version=max(own.map_version for own in each),
            unconfirmed=len(self._pending_invalidations),
        )


# --- for cached functions and adapters ------------------------------------------------------------
# Functions rather than methods, because they are no part of a client's public interface.


def api_of(client: Handle[Any]) -> Api:
    return client._api


def hits_of(client: Handle[Any]) -> HitReporter:
    return client._hits


def runner_of(client: Handle[Any]) -> Callable[[Procedure[Any]], Any]:
    """Return the function that runs a generator of cache I/O steps to its end on this client.

    For an `AsyncClient`, that function is async.
    """
    return client._run


def resumer_of(client: Handle[Any]) -> Callable[[Procedure[Any], Resume], Any]:
    """Return the function that continues a generator of cache I/O steps on this client.

    It runs until the generator ends or asks for the user's function to be called (`Compute`), and
    returns the result or that request.
    """
    return client._resume


def for_event_loops(client: Handle[Any]) -> Handle[AsyncConnection]:
    return client._for_event_loops()


def connection_of(client: Handle[C]) -> C:
    return client._connection


def twin_of(client: Handle[Any], kind: type[H], connection: object = None) -> H:
    """Return a client of the class ``kind`` that shares all but its connection with ``client``.

    The twin opens a new connection unless one is given.
    """
    twin = object.__new__(kind)
    # The shared threads stop when the original's connection is collected, so keep it alive.
    vars(twin).update(vars(client), _twin=client)
    twin._connection = connection or twin._connect()
    return twin


def with_codec(client: H, codec: ValueCodec) -> H:
    """Return a client with another codec, which shares the connections as `namespaced` does."""
    values = codec.with_limit(client._options.values.max_entry_bytes)
    serializer: Any = codec
    options = replace(client._options, values=values, serializer=serializer)
    other = client.namespaced(client.namespace)
    other._setup(options, client._swallowed, client._api.space.name)
    return other


# --- pickles --------------------------------------------------------------------------------------


class _Module:
    """The pickled form of a serializer that is a module, such as ``msgpack``."""

    def __init__(self, module: ModuleType) -> None:
        self.name = module.__name__


def _unpickled(kind: type[Handle[C]], arguments: dict[str, Any]) -> Handle[C]:
    if isinstance(serializer := arguments["serializer"], _Module):
        arguments = {**arguments, "serializer": import_module(serializer.name)}
    if isinstance(arguments["credentials"], FromEnvironment):
        arguments = {**arguments, "credentials": credentials_in(os.environ)}
    client = kind(**arguments)
    client._share_connections()
    return client
