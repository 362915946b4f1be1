"""The base class of `Client` and `AsyncClient`: options, connections and background threads.

Pickled clients refer to this module, `_unpickled` and `_Module` by name, so do not rename them.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any, Literal, Self, TypedDict, Unpack, cast

from tiercluster.common.credentials import credentials_or_default
from tiercluster.common.units import Duration
from tiercluster.errors import NeedsCluster
from tiercluster.memoize.catalog.reports import (
    FUNCTION_HEADINGS,
    FunctionStats,
    Table,
    summary_html,
)
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.operations.interface import AsyncConnection, Connection, Counts, Store
from tiercluster.operations.operations import Patience
from tiercluster.operations.options import (
    DEFAULT_DISK_CACHE_SIZE,
    DEFAULT_NODES,
    OnError,
    OnErrorName,
    Options,
    arguments_of_url,
    disk_cache_options,
    make_options,
    with_environment,
)
from tiercluster.operations.steps import Procedure, Resume
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.procedures.local_secret import LocalSecret
from tiercluster.procedures.lookups import LookupCounts
from tiercluster.procedures.public_names import shown_as
from tiercluster.procedures.results import Stats
from tiercluster.values.keys import Space, encode_namespace
from tiercluster.values.serialization import TTL, ValueCodec
from tiercluster.values.serializers import Serializer, SerializerName
from tiercluster.values.signed import HmacKey, find_secret

from .background import DeleteRetrier, HitReporter, LockKeeper, Prober
from .sharing import GroupMembership, is_in_streamlit

if TYPE_CHECKING:
    from tiercluster.memoize.hashing.fingerprints import HashBy

    from .cluster import ClusterCalls


# A local cache always stores a larger value as a file. For smaller ones, see `Store.prefers_file`.
MAX_LOCAL_ENTRY_BYTES = 2**20

# Whether calls such as `get` and `set` wait for unreachable or busy nodes. A raised error may end
# the user's job, so calls that raise first wait out the timeout that the user has allowed.
_PATIENCE = {
    OnError.MISS: Patience.HURRIED,
    OnError.COMPUTE: Patience.ONCE,
    OnError.RAISE: Patience.ALWAYS,
}


class LocalOptions(TypedDict, total=False):
    """The arguments of `Client` that also apply to a local cache."""

    namespace: str
    default_ttl: TTL
    serializer: SerializerName | Serializer
    timeout: Duration
    on_error: OnErrorName
    persist: bool | None
    hmac_key: HmacKey | None
    untracked: Sequence[str]
    hash_by: HashBy | None


class ClientOptions(LocalOptions, total=False):
    """All arguments of `Client`."""

    nodes: str | Iterable[str]
    disk_cache: str | os.PathLike[str] | Literal[False] | None
    disk_cache_size: int | str
    credentials: str | os.PathLike[str] | None
    proxy: str | None


@shown_as("Client")
class BaseClient[C: Connection | AsyncConnection](StandsFor):
    """The common part of `Client` and `AsyncClient`. `Client` describes the arguments."""

    _store: Store
    _connection: C
    _membership: GroupMembership | None = None  # set if equal clients share its connections

    def __init__(
        self,
        nodes: str | Iterable[str] = DEFAULT_NODES,
        *,
        namespace: str = "",
        default_ttl: TTL = None,
        serializer: SerializerName | Serializer = "cbor",
        timeout: Duration = 1.0,
        on_error: OnErrorName = "compute",
        disk_cache: str | os.PathLike[str] | Literal[False] | None = None,
        disk_cache_size: int | str = DEFAULT_DISK_CACHE_SIZE,
        persist: bool | None = None,
        credentials: str | os.PathLike[str] | None = None,
        hmac_key: HmacKey | None = None,
        proxy: str | None = None,
        untracked: Sequence[str] = (),
        hash_by: HashBy | None = None,
    ) -> None:
        # This only validates the arguments and creates objects. The first call connects.
        disk_options = disk_cache_options(disk_cache, disk_cache_size)

        cluster_store = None
        if isinstance(nodes, Store):  # `tiercluster.local` passes a ready-made store
            self._store = nodes
            credentials_text = ""
        else:
            from .cluster import make_cluster_store  # noqa: PLC0415 - `local` needs no sockets

            credentials_text = credentials_or_default(credentials)
            cluster_store = make_cluster_store(
                nodes, proxy, credentials_text, timeout, disk_options
            )
            self._store = cluster_store

        options = make_options(
            self._store,
            namespace=namespace,
            default_ttl=default_ttl,
            serializer=serializer,
            timeout=timeout,
            on_error=on_error,
            disk_cache=disk_options,
            persist=persist,
        )
        secret = find_secret(hmac_key, os.environ, credentials_text)
        options = _with_project_options(replace(options, secret=secret), untracked, hash_by)

        # A local cache stores large values as files sooner, and has a signing secret by default.
        local_directory = options.store.directory
        if local_directory is not None:
            options = replace(
                options,
                values=options.values.with_limit(MAX_LOCAL_ENTRY_BYTES),
                secret=options.secret or LocalSecret(local_directory),
            )

        # The client gets a connection and background threads of its own, which start lazily.
        self._connection = self._connect()
        self._async_connections: list[AsyncConnection] = []  # see `Client._as_async_client`

        self._delete_retrier = DeleteRetrier(options)
        self._prober = Prober(options)
        swallowed = Swallowed(self._delete_retrier, self._prober)
        self._lock_keeper = LockKeeper(self._store, swallowed.circuit_breaker)
        self._hit_reporter = HitReporter(self._store, self._prober, options.timeout)
        self._lookups = LookupCounts()

        # Stop the threads even if the client is garbage-collected without being closed.
        for thread in (self._lock_keeper, self._delete_retrier, self._prober, self._hit_reporter):
            finalizer = weakref.finalize(self._connection, thread.request_stop)
            finalizer.atexit = False  # the threads have their own exit handlers

        self._configure(options, swallowed, options.namespace)
        self._owns_connection = True

        if cluster_store is not None and disk_options is not None and disk_options.directory:
            cluster_store.on_disk_error = partial(
                self._swallowed.note, consequence="the value is read from the cluster instead"
            )

        # Streamlit reruns its script on every interaction, and never closes the clients.
        if is_in_streamlit():
            self._share_connections()

    def _share_connections(self) -> None:
        """Switch to the connections and threads of the clients that have the same settings.

        The first such client in a process provides them. Call this only on a new client: it has
        opened nothing yet, so its own connection can simply be dropped.
        """
        if self._membership is not None:
            return

        options = self._options
        settings = (type(self), self._store, options.timeout, options.on_error, options.disk_cache)

        # If no client has these settings yet, our connections become the shared ones. The group
        # gets them through a copy of this client, so that it does not keep this one alive.
        copy_of_self = self.namespaced("")
        membership = GroupMembership(settings, connection_owner=copy_of_self)

        owner = membership.connection_owner
        self._use_connections_of(owner, replace(options, store=owner._store), options.namespace)
        self._membership = membership
        self._owns_connection = True  # so that closing this client leaves the group

    def _connect(self) -> C:
        raise NotImplementedError

    def _configure(self, options: Options, swallowed: Swallowed, namespace: bytes) -> None:
        """Set this client's options and namespace, and the attributes that derive from them."""
        self._options = options
        self._patience = _PATIENCE[options.on_error]
        self._swallowed = swallowed
        # A shortcut, because every call checks whether this dict is empty.
        self._pending_invalidations = swallowed.unconfirmed.pending
        self._api = Api(
            options, Space(namespace), swallowed, self._lock_keeper.locks, self._lookups
        )
        self._owns_connection = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client as its constructor arguments, leaving out the secret ``hmac_key``.

        The unpickled copies in one process share their connections.
        """
        options = self._options

        # Pickle cannot store a module such as ``msgpack``, so store its name instead.
        serializer: object = options.serializer
        if isinstance(serializer, ModuleType):
            serializer = _Module(serializer)

        arguments = {
            **self._store.arguments(),
            "namespace": self.namespace,
            "default_ttl": options.default_ttl,
            "serializer": serializer,
            "timeout": options.timeout,
            "on_error": options.on_error.value,
            "persist": options.persist,
        }
        if options.untracked or options.hash_by:
            arguments |= {"untracked": options.untracked, "hash_by": options.hash_by}
        if options.disk_cache is None:
            arguments["disk_cache"] = False
        elif options.disk_cache != disk_cache_options(None, DEFAULT_DISK_CACHE_SIZE):
            arguments["disk_cache"] = options.disk_cache.given
            arguments["disk_cache_size"] = options.disk_cache.size_bytes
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
            **defaults: Arguments of `Client`, which apply unless a variable overrides them.
                Only ``disk_cache=False`` is never overridden.

        Raises:
            ValueError: A variable has an invalid value.
        """
        return cls(**with_environment(defaults))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._store.location!r}, namespace={self.namespace!r})"

    def _repr_html_(self) -> str:
        """Return a summary for notebooks. This does no I/O, so it can neither wait nor fail."""
        options = self._options
        stats = self._collect_stats()
        rows = {
            "namespace": repr(self.namespace),
            "serializer": options.values.name,
            "default_ttl": options.default_ttl,
            "timeout": options.timeout,
            "on_error": options.on_error.value,
            "hits": f"{stats.hits:,}",
            "misses": f"{stats.misses:,}",
            "errors": f"{stats.errors:,}",
        }
        return summary_html(type(self).__name__, self._store.location, rows)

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

        Examples:
            >>> carts = cache.namespaced("carts")
            >>> carts.set("user:1", ["tea"])
            True
            >>> "user:1" in cache
            False

        Args:
            name: The namespace. It replaces this client's namespace; namespaces do not nest.
        """
        client = object.__new__(type(self))
        client._use_connections_of(self, self._options, encode_namespace(name))
        return client

    def _use_connections_of(self, owner: Self, options: Options, namespace: bytes) -> None:
        """Set up this client to use the connections and background threads of ``owner``."""
        self._store = owner._store
        self._connection = owner._connection
        self._async_connections = owner._async_connections
        self._membership = owner._membership

        self._lock_keeper = owner._lock_keeper
        self._hit_reporter = owner._hit_reporter
        self._delete_retrier = owner._delete_retrier
        self._prober = owner._prober
        self._lookups = owner._lookups

        self._configure(options, owner._swallowed, namespace)

    def _run(self, procedure: Procedure[Any]) -> Any:
        raise NotImplementedError

    def _resume(self, procedure: Procedure[Any], resume: Resume) -> Any:
        raise NotImplementedError

    def _as_async_client(self) -> BaseClient[AsyncConnection]:
        """Return the client on which this client's cached coroutine functions run."""
        raise NotImplementedError

    def _require_cluster(self, feature: str) -> ClusterCalls:
        """Return the calls that only a cluster supports.

        Raises:
            NeedsCluster: This is a local cache. The message names ``feature``.
        """
        if self._store.directory is not None:
            raise NeedsCluster(
                f"{feature} needs a cluster, and this is a local cache: run `tiercluster start`, "
                "and connect to it with tiercluster.Client('HOST:PORT')"
            )
        from .cluster import ClusterCalls  # noqa: PLC0415 - `local` needs no sockets

        return ClusterCalls(self._api)

    def _close(self) -> Procedure[None]:
        """Close this client, along with the connections and threads that no other client needs."""
        if not self._owns_connection:  # for example, a client that `namespaced` returned
            return

        if self._membership is None:
            yield from self._close_connections_and_threads()
            return

        was_last_member = self._membership.leave()
        if was_last_member:
            yield from self._close_connections_and_threads()
            return

        # Leave the shared connection open for the other clients that use it.
        shared_connection = self._membership.connection_owner._connection
        self._owns_connection = False
        try:
            yield from self._hit_reporter.flush(self._hit_reporter.final_report_timeout_s)
        finally:
            # Later calls on this client must fail, so give it a private connection to close.
            if self._connection is shared_connection:
                self._connection = self._connect()
            self._connection.close()

        yield from self._delete_retrier.wait_for_pending_deletes()

    def _close_connections_and_threads(self) -> Procedure[None]:
        """Give the background work a moment to finish, then stop the threads and disconnect."""
        try:
            yield from self._prober.wait_for_queued_results()
            yield from self._hit_reporter.flush(self._hit_reporter.final_report_timeout_s)
        finally:
            self._prober.request_stop()
            self._hit_reporter.close()
            self._lock_keeper.close()

            self._store.close_idle()
            for connection in self._async_connections:
                connection.close()
            self._connection.close()

        # Failed deletes are retried on a separate connection, so this can come last.
        yield from self._delete_retrier.close()

    def _list_functions(self) -> Procedure[list[FunctionStats]]:
        """List the cached functions, after reporting our own hits so that they are included."""
        from tiercluster.memoize.catalog.listings import Listing  # noqa: PLC0415 - seldom needed

        yield from self._hit_reporter.flush(self._options.timeout)
        function_stats = yield from Listing(self._api).stats()
        return Table(FUNCTION_HEADINGS, function_stats)

    def _collect_stats(self) -> Stats:
        """Add up the counters of all of this client's connections, blocking and async."""
        connections: list[Connection | AsyncConnection] = [self._connection]
        connections += self._async_connections
        counts_per_connection = [connection.counts() for connection in connections]
        totals = sum(counts_per_connection, start=Counts())
        swallowed_errors = self._swallowed.counts()

        return Stats(
            calls=totals.calls,
            hits=self._lookups.hits,
            misses=self._lookups.misses,
            errors=sum(swallowed_errors.values()),
            swallowed=swallowed_errors,
            retries=totals.retries,
            rerouted=totals.rerouted,
            retries_denied=totals.retries_denied,
            stale_maps=totals.stale_maps,
            late_answers=totals.late_answers,
            bad_answers=totals.bad_answers,
            connections=totals.connections,
            map_version=max(counts.map_version for counts in counts_per_connection),
            unconfirmed=len(self._pending_invalidations),
        )


def _with_project_options(
    options: Options, untracked: Sequence[str], hash_by: HashBy | None
) -> Options:
    """Validate the arguments that apply to all cached functions, and add them to the options."""
    if untracked == () and hash_by is None:  # Most clients need not load the code that checks them.
        return options

    from tiercluster.memoize.keys.project_options import checked_project_options  # noqa: PLC0415

    project = checked_project_options(untracked, hash_by)
    return replace(options, untracked=tuple(sorted(project.untracked)), hash_by=project.hash_by)


# --- for cached functions and adapters ------------------------------------------------------------
# These are functions rather than methods, to keep them out of a client's public interface.


def api_of(client: BaseClient[Any]) -> Api:
    return client._api


def hit_reporter_of(client: BaseClient[Any]) -> HitReporter:
    return client._hit_reporter


def runner_of(client: BaseClient[Any]) -> Callable[[Procedure[Any]], Any]:
    """Return the function that runs a generator of cache I/O steps to its end on this client.

    For an `AsyncClient`, that function is async.
    """
    return client._run


def resumer_of(client: BaseClient[Any]) -> Callable[[Procedure[Any], Resume], Any]:
    """Return the function that continues a generator of cache I/O steps on this client.

    It runs until the generator ends or asks for the user's function to be called (`Compute`), and
    returns the result or that request.
    """
    return client._resume


def async_client_of(client: BaseClient[Any]) -> BaseClient[AsyncConnection]:
    return client._as_async_client()


def connection_of[C: Connection | AsyncConnection](client: BaseClient[C]) -> C:
    return client._connection


def clone_client[ClientT: BaseClient[Any]](
    client: BaseClient[Any], client_class: type[ClientT], connection: object = None
) -> ClientT:
    """Return a ``client_class`` that shares everything with ``client`` except its connection.

    For example, ``clone_client(client, AsyncClient)`` is an async version of a blocking client. The
    clone uses ``connection`` if one is given, and otherwise opens a new one.
    """
    clone = object.__new__(client_class)
    # The shared threads stop when the original's connection is collected, so keep it alive.
    vars(clone).update(vars(client), _cloned_from=client)
    clone._connection = connection or clone._connect()
    return clone


def with_codec[ClientT: BaseClient[Any]](client: ClientT, codec: ValueCodec) -> ClientT:
    """Return a client that encodes values with ``codec``, and shares the original's connections."""
    max_entry_bytes = client._options.values.max_entry_bytes
    options = replace(
        client._options,
        values=codec.with_limit(max_entry_bytes),
        serializer=cast(Any, codec),
    )

    new_client = client.namespaced(client.namespace)
    new_client._configure(options, client._swallowed, client._api.space.name)
    return new_client


# --- pickles --------------------------------------------------------------------------------------


class _Module:
    """The pickled form of a serializer that is a module, such as ``msgpack``."""

    def __init__(self, module: ModuleType) -> None:
        self.name = module.__name__


def _unpickled[C: Connection | AsyncConnection](
    client_class: type[BaseClient[C]], arguments: dict[str, Any]
) -> BaseClient[C]:
    """Recreate a pickled client from its constructor arguments."""
    arguments = dict(arguments)

    if isinstance(arguments["serializer"], _Module):
        arguments["serializer"] = import_module(arguments["serializer"].name)

    # A worker unpickles a client for every task, and must not open new connections each time.
    client = client_class(**arguments)
    client._share_connections()
    return client
