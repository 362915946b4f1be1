"""The base of both clients: checked options, a namespace and a shared connection."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from importlib import import_module
from types import ModuleType
from typing import Any, Generic, Self, TypeVar

from tiercluster.cluster.client.calls.fingerprints import StandsFor
from tiercluster.cluster.client.calls.on_error import Swallowed
from tiercluster.cluster.client.calls.scripts import Api
from tiercluster.cluster.client.near_cache.near_cache import Near
from tiercluster.cluster.net.curve_keys import CurveKeys, load_client_keys
from tiercluster.cluster.protocol.keys import Space, encode_namespace
from tiercluster.cluster.protocol.serialization import TTL, Serializer

from .background import Background, Connection, LockKeeper, Retrying
from .options import (
    DEFAULT_NODES,
    Options,
    arguments_of_environment,
    arguments_of_url,
    make_options,
)

C = TypeVar("C", bound=Connection)
H = TypeVar("H", bound="Handle[Any]")


class Handle(StandsFor, Generic[C]):
    """The common part of `Client` and `AsyncClient`. `Client` describes the arguments."""

    _connection: C

    def __init__(
        self,
        nodes: str | Iterable[str] = DEFAULT_NODES,
        *,
        namespace: str = "",
        default_ttl: TTL = None,
        serializer: str | Serializer = "cbor",
        timeout: float = 1.0,
        on_error: str = "raise",
        near_cache: int = 0,
        keys: str | os.PathLike[str] | None = None,
    ) -> None:
        path = None if keys is None else os.fspath(keys)
        options = make_options(
            nodes, namespace, default_ttl, serializer, timeout, on_error, near_cache
        )
        curve = load_client_keys(path) if path is not None else None
        near = (
            Near(options.near_cache, options.seeds, curve, options.values) if near_cache else None
        )
        self._connection = self._connect(options, curve)
        self._background = Background(options.seeds, self._connection)
        self._keeper = LockKeeper(self._background)
        self._retrying = Retrying(options, self._background, near)
        for leave in (self._keeper.leave, self._retrying.leave):  # if it is never closed
            weakref.finalize(self._connection, leave).atexit = False
        self._setup(options, Swallowed(self._retrying), options.namespace, near)
        self._owns_connection = True

    def _connect(self, options: Options, curve: CurveKeys | None) -> C:
        raise NotImplementedError

    def _setup(
        self, options: Options, swallowed: Swallowed, name: bytes, near: Near | None
    ) -> None:
        self._options = options
        self._swallowed = swallowed
        self._debts = swallowed.unconfirmed.debts  # every call looks whether it is empty
        self._near = near
        self._api = Api(options, Space(name), swallowed, near, self._keeper.holds)
        self._owns_connection = False

    def __reduce__(self) -> tuple[Any, ...]:
        """A client is pickled as its settings, with the directory of its keys but no key. The copy
        is a new client."""
        options, keys = self._options, self._connection.keys
        serializer = options.serializer
        arguments = {
            "nodes": options.seeds,
            "namespace": self.namespace,
            "default_ttl": options.default_ttl,
            "serializer": _Module(serializer) if isinstance(serializer, ModuleType) else serializer,
            "timeout": options.timeout,
            "on_error": "miss" if options.swallows else "raise",
            "near_cache": options.near_cache,
            "keys": keys and os.path.abspath(keys.directory),
        }
        return _unpickled, (type(self), arguments)

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create a client from ``tier://h:p,h:p/namespace?timeout=0.2&on_error=miss``.

        ValueError says what is wrong with the URL."""
        return cls(**arguments_of_url(url))

    @classmethod
    def from_env(cls) -> Self:
        """Create a client from environment variables.

        They are ``TIERCLUSTER_CLUSTER``, ``_NAMESPACE``, ``_TIMEOUT``, ``_ON_ERROR``,
        ``_DEFAULT_TTL``, ``_SERIALIZER``, ``_NEAR_CACHE`` and ``_KEYS``, all optional."""
        return cls(**arguments_of_environment(os.environ))

    def __repr__(self) -> str:
        nodes = ",".join(self._options.seeds)
        return f"{type(self).__name__}({nodes!r}, namespace={self.namespace!r})"

    def _stands_for(self) -> object:
        """In the key of a cached function that takes a client, or closes over one."""
        return set(self._options.seeds), self.namespace

    @property
    def namespace(self) -> str:
        return self._api.space.name.decode()

    def namespaced(self, name: str) -> Self:
        """Return a client for another namespace that shares the connections of this one.

        Closing the new client leaves the connections open; closing this one closes them."""
        other = object.__new__(type(self))
        other._background, other._keeper = self._background, self._keeper
        other._setup(self._options, self._swallowed, encode_namespace(name), self._near)
        other._connection, other._retrying = self._connection, self._retrying
        return other

    def _twin_as(self, kind: type[H]) -> H:
        """A client that shares all but its connections with this one."""
        twin = object.__new__(kind)
        # What they share ends with our connections, so the twin keeps those alive.
        vars(twin).update(vars(self), _twin=self)
        twin._connection = twin._connect(self._options, self._connection.keys)
        twin._background.follow(twin._connection)
        return twin


class _Module:
    """Stands in a pickle for a serializer that is a module, such as ``msgpack``."""

    def __init__(self, module: ModuleType) -> None:
        self.name = module.__name__


def _unpickled(kind: type[Handle[C]], arguments: dict[str, Any]) -> Handle[C]:
    if isinstance(serializer := arguments["serializer"], _Module):
        return kind(**{**arguments, "serializer": import_module(serializer.name)})
    return kind(**arguments)
