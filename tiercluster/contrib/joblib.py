"""`joblib.Memory` on the cluster, also for scikit-learn's ``Pipeline(memory=)``.

A call has two entries: its output, and then its metadata, for which the other callers wait.

The output is stored in a tuple of one item, with the client's pickle serializer, which does not
copy large arrays. An output that is stored as bytes is in joblib's own format. That is used with
``compress``, and with a custom serializer.
"""

# Why this is more than a store backend: docs/design/values.md#adapters.

from __future__ import annotations

import hashlib
import inspect
import io
import json
import math
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import joblib
from joblib import hashing, memory
from joblib._store_backends import CacheWarning, StoreBackendBase

from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of, with_codec
from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.calls.outcomes import Outcome, Status
from tiercluster.memoize.calls.single_flight import LockState, load_missing, single_flight_lock
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.operations.steps import Just, Procedure
from tiercluster.procedures.api import Api
from tiercluster.values import digests

from .settings import Location, client_for_bytes, is_directory, without
from .signing import SignedCodec

ROOT = "joblib/"  # of all keys, so that a client can be shared
MAX_NAME = 200  # characters of a function's name in a key; a longer one is hashed
MAX_FUNCTIONS = 1024  # for which the hash of the code is remembered
OUTPUT = "output"
METADATA = "metadata"
_WHY_RUN = (
    "no usable result is stored for this code and these arguments, or the function was run with "
    "call()"
)

CallId = Sequence[str]  # the function, and the hash of its code and arguments


class TierclusterMemory(joblib.Memory):
    """A ``joblib.Memory`` in a local cache or a cluster. It takes joblib's arguments, and more.

    Args:
        location: A directory, node addresses, a ``tier://`` URL, or a `Client`. As in joblib, a
            word without a port is a directory, and None turns caching off.
        backend: Must be ``"local"``, which is joblib's default.
        mmap_mode: Has no effect.
        compress: As for ``joblib.Memory``.
        verbose: As for ``joblib.Memory``.
        backend_options: Has no effect.
        lock: The same as for `Client.get_or_set`. By default one caller computes a result
            while the others wait.
        **options: Any argument of `Client`, ``url`` and ``hmac_key``. ``timeout`` defaults to 10 s.
            In a cluster, all results are persistent, unless the client has ``persist=False``.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
    """

    def __init__(
        self,
        location: Location | Sequence[str] | Client | None = None,
        backend: str = "local",
        mmap_mode: str | None = None,
        compress: bool | int | str | tuple[str, int] = False,
        verbose: int = 1,
        backend_options: dict[str, Any] | None = None,
        *,
        lock: bool | Duration | None = True,
        **options: Any,
    ) -> None:
        single_flight_lock(lock)  # Raises if the option is invalid.
        if backend != "local":
            raise ValueError(f"tiercluster replaces joblib's backend: remove backend={backend!r}")

        has_location = location is not None or options.get("nodes") or options.get("url")
        if not has_location:  # As in joblib, nothing is cached then.
            switches.check_run_allowed(
                "TierclusterMemory", "it was created without a location, so it caches nothing"
            )
            super().__init__(None, compress=compress, verbose=verbose)
            return

        nodes = location
        if isinstance(nodes, str) and ":" not in nodes and "," not in nodes:
            nodes = Path(nodes)  # It is not an address or a URL, so it names a directory.

        client = client_for_bytes(nodes, options, "joblib", unpickles=True)
        store = ResultStore(client, lock, compress)
        super().__init__(store, "tiercluster", compress=compress, verbose=verbose)
        self.location = location if is_directory(nodes) else store.location

    def cache(self, func: Callable[..., Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        """Like ``joblib.Memory.cache``, except that ``mmap_mode`` has no effect."""
        cached = super().cache(func, *args, **kwargs)
        if isinstance(cached, memory.MemorizedFunc):
            is_async = isinstance(cached, memory.AsyncMemorizedFunc)
            cached.__class__ = AsyncMemorizedFunc if is_async else MemorizedFunc
            cached.mmap_mode = None
        return cached

    def reduce_size(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing: the cluster evicts entries automatically."""

    def __deepcopy__(self, memo: object) -> Self:
        """Return this same object, so that scikit-learn's clones share one connection."""
        return self


@lru_cache(MAX_FUNCTIONS)
def _hash_code(*codes: object) -> str:
    return fingerprint(list(codes))


def _hash_arguments(arguments: dict[str, Any]) -> str:
    """Return ``joblib.hash(arguments)``, but quickly if the process has hashed these bytes before.

    That is common, as when a grid search passes the same arrays to each candidate. joblib's MD5
    takes twenty times as long as recognizing them.
    """
    # Let joblib traverse the arguments, and collect what it would feed into its hash.
    buffers: list[Any] = []
    hasher = hashing.NumpyHasher() if "numpy" in sys.modules else hashing.Hasher()
    hasher._hash = SimpleNamespace(update=buffers.append)
    hasher.hash(arguments, return_digest=False)

    def compute_md5() -> bytes:
        md5 = hashlib.new("md5", usedforsecurity=False)
        for buffer in buffers:
            md5.update(buffer)
        return md5.digest()

    size_bytes = sum(memoryview(buffer).nbytes for buffer in buffers)
    return digests.remembered(lambda: [b"joblib", *buffers], compute_md5, size_bytes).hex()


class _KeyedByCode(memory.MemorizedFunc):
    """A cached joblib function whose cache keys include a hash of its code.

    joblib itself stores the code beside the results instead.
    """

    def _get_args_id(self, /, *args: Any, **kwargs: Any) -> str:
        # joblib reads the source from its file at the first call, so it is not enough:
        # 1. A worker imports the function, and a deployment then replaces the file.
        # 2. The worker runs the old code, and stores the result under the new source.
        # 3. All new workers take that for the result of the new code.
        codes = [getattr(func, "__code__", None) for func in (self.func, inspect.unwrap(self.func))]
        arguments = _hash_arguments(memory.filter_args(self.func, self.ignore, args, kwargs))
        return joblib.hash((self.func_code_info[0], _hash_code(*codes), arguments))

    def _before_call(self, args: Any, kwargs: Any) -> None:
        switches.check_run_allowed(self.func_id, _WHY_RUN)
        super()._before_call(args, kwargs)

    def _after_call(
        self, call_id: CallId, args: Any, kwargs: Any, shelving: bool, output: Any, started: float
    ) -> Any:
        """Store a result as joblib does, but tell the store how long it took to compute."""
        cost_s = time.time() - started
        self.store_backend.dump_item(call_id, output, cost_s=cost_s)
        if self._verbose > 0:
            self._print_duration(cost_s)

        metadata = self._persist_input(cost_s, call_id, args, kwargs)
        if shelving:
            return self._get_memorized_result(call_id, metadata), metadata
        return output, metadata

    def _write_func_code(self, func_code: str, first_line: int) -> None:
        pass

    def _is_in_cache_and_valid(self, call_id: CallId) -> bool:
        metadata = self.store_backend.find(call_id)
        is_valid = self.cache_validation_callback
        if metadata and is_valid is not None and not is_valid(metadata):
            self.store_backend.clear_item(call_id)
            return False
        return bool(metadata)


class AsyncMemorizedFunc(_KeyedByCode, memory.AsyncMemorizedFunc):
    """A cached ``async def`` function, whose concurrent callers may each compute the result.

    Waiting for a lock would block the event loop, and perhaps the task that holds the lock.
    """


class MemorizedFunc(_KeyedByCode):
    """A cached function for which one caller computes a missing result while the others wait."""

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        """Run the function even if its result is cached; return its output and metadata."""
        return super()._call((self.func_id, self._get_args_id(*args, **kwargs)), args, kwargs)

    def _call(self, call_id: CallId, args: Any, kwargs: Any, shelving: bool = False) -> Any:
        """Handle a cache miss so that only one caller computes; return the output and metadata."""
        switches.check_run_allowed(self.func_id, _WHY_RUN)  # Refuse before waiting for the lock.
        compute_and_store = super()._call
        own_result = None

        def compute() -> None:
            nonlocal own_result
            own_result = compute_and_store(call_id, args, kwargs, shelving)

        self.store_backend.once(call_id, compute)
        if own_result is not None:
            return own_result

        # Another caller has computed the result. As in joblib, recompute it if it cannot be loaded.
        with suppress(Exception):
            if not shelving:
                return self._load_item(call_id), {}
            if self.store_backend.find(call_id):
                return self._get_memorized_result(call_id), {}
        return compute_and_store(call_id, args, kwargs, shelving)


class _MetadataLoader:
    """The `Loader` of a single flight, for a function that stores its own output and metadata."""

    owns_claim = False

    def __init__(self, api: Api, key: str, compute_and_store: Callable[[], None]) -> None:
        self.api = api
        self.encoded_key = api.space.encode_key(key)
        self._compute_and_store = compute_and_store

    def read(self) -> Procedure[Just | None]:
        return self.api.cached(self.encoded_key)

    def compute_and_store(self, lock_state: LockState) -> Procedure[Outcome]:
        yield from lock_state.compute_timed(self._compute_and_store)
        if not lock_state.is_exclusive:  # Nobody waits for us.
            return Outcome(None, Status.NOT_STORED)

        stored = yield from self.api.errors.best_effort(
            self.api.lookup(self.encoded_key), fallback=None
        )
        return Outcome(None, Status.NOT_STORED if stored is None else Status.STORED)

    def can_prepare(self) -> Procedure[bool]:
        yield from ()  # Nothing is claimed before the function runs.
        return True


@StoreBackendBase.register
class ResultStore:
    """A joblib store backend that keeps results in the cache.

    It does not inherit from joblib's base class, which assumes files.
    """

    def __init__(self, client: Client, lock: bool | Duration | None, compress: object) -> None:
        self._client = client
        self._lock = lock
        self._compress = compress
        self.location = f"tiercluster:{client.namespace}"

    def __getstate__(self) -> dict[str, Any]:
        return without(vars(self), "_pickling_client")

    @cached_property
    def _pickling_client(self) -> Client | None:
        """The client with the pickle serializer; None if it has a custom one, which must stay."""
        codec = api_of(self._client).values
        is_signed_built_in = isinstance(codec, SignedCodec) and codec.has_built_in_serializer
        if not codec.is_built_in and not is_signed_built_in:
            return None
        return with_codec(self._client, codec.with_serializer("pickle"))

    def _persists(self, cost_s: float) -> bool:
        """Return whether a result that took this long to compute is stored as persistent.

        Users of joblib expect every result to outlast a restart, so in a cluster each counts as
        costly. A local cache keeps all results on disk, and persisting one only adds an fsync.
        """
        api = api_of(self._client)
        is_cluster = api.store.directory is None
        return api.persists(None, cost_s=math.inf if is_cluster else cost_s)

    def _why_unusable(self) -> str:
        """Return why this process lacks the signing secret; empty if nothing is missing.

        Without the secret, the process must change nothing: the results that it cannot read are
        still valid for all other processes.
        """
        codec = api_of(self._client).values
        return codec.why_unusable() if isinstance(codec, SignedCodec) else ""

    def once(self, call_id: CallId, compute_and_store: Callable[[], None]) -> None:
        """Compute a result, unless another caller is computing it; then wait for that caller."""
        lock = single_flight_lock(self._lock)
        if lock is None or self._why_unusable():
            compute_and_store()
            return

        api = api_of(self._client)
        loader = _MetadataLoader(api, _key(call_id, METADATA), compute_and_store)
        load = load_missing(loader, lock, monotonic(), api.first_read_deadline())
        runner_of(self._client)(api.circuit_breaker.guard(load))

    def find(self, call_id: CallId) -> dict[str, Any]:
        """Return the metadata of a cached result, or {} if the result is absent.

        Metadata whose output is gone is deleted, or `once` would mistake it for a cached result.
        """
        item = None
        with suppress(SerializationError):  # not signed with our secret; a new run replaces it
            item = self._client.gets(_key(call_id, METADATA))
        if item is None:
            return {}

        metadata = _parsed(item.value)
        if metadata and self._client.exists(_key(call_id, OUTPUT)):
            return metadata

        self._client.delete(_key(call_id, METADATA), version=item.version)
        return {}

    def load_item(self, call_id: CallId, **_: object) -> Any:
        client = self._pickling_client or self._client
        stored = client.get(_key(call_id, OUTPUT))
        if isinstance(stored, tuple):
            (output,) = stored
            return output
        if not isinstance(stored, bytes):
            raise KeyError(f"the result {_key(call_id)} was cleared or evicted, or has expired")
        return joblib.load(io.BytesIO(stored))

    def dump_item(self, call_id: CallId, item: object, cost_s: float = 0.0, **_: object) -> None:
        """Pickle and store a function's output. A failure causes a warning, not an exception."""
        obstacle = self._why_unusable()
        if obstacle:
            warnings.warn(f"the result was not cached: {obstacle}", CacheWarning, stacklevel=2)
            return

        try:
            if not self._store_output(_key(call_id, OUTPUT), item, self._persists(cost_s)):
                warnings.warn("the cluster did not store the result", CacheWarning, stacklevel=2)
        except Exception as error:  # noqa: BLE001 - pickle raises anything; the result is returned
            # Remove any older output, which would otherwise be paired with the new metadata.
            with suppress(TierclusterError):
                self.clear_item(call_id)
            warnings.warn(f"the result was not cached: {error!r}", CacheWarning, stacklevel=2)

    def _store_output(self, key: str, output: object, persist: bool) -> bool:
        if self._pickling_client is not None and not self._compress:
            return self._pickling_client.set(key, (output,), persist=persist)

        pickled = io.BytesIO()
        joblib.dump(output, pickled, compress=self._compress)
        return self._client.set(key, pickled.getvalue(), persist=persist)

    def get_metadata(self, call_id: CallId) -> dict[str, Any]:
        with suppress(SerializationError):
            return _parsed(self._client.get(_key(call_id, METADATA)))
        return {}

    def store_metadata(self, call_id: CallId, metadata: dict[str, Any]) -> None:
        persist = self._persists(metadata["duration"])
        with suppress(TierclusterError):  # the caller must get its result
            self._client.set(
                _key(call_id, METADATA), json.dumps(metadata).encode(), persist=persist
            )

    def clear_item(self, call_id: CallId) -> None:
        self._client.delete_many([_key(call_id, METADATA), _key(call_id, OUTPUT)])

    def clear_path(self, call_id: CallId) -> None:
        self._client.delete_prefix(_key(call_id, ""))

    def clear(self) -> None:
        self._client.delete_prefix(ROOT)

    def store_cached_func_code(self, call_id: CallId) -> None:
        pass

    def get_cached_func_info(self, call_id: CallId) -> dict[str, str]:
        return {"location": f"{self.location}/{_key(call_id)}"}


def _key(call_id: CallId, *more: str) -> str:
    name, *rest = call_id
    return ROOT + "/".join([name if len(name) <= MAX_NAME else joblib.hash(name), *rest, *more])


def _parsed(stored: object) -> dict[str, Any]:
    """Parse a result's JSON metadata; return {} for anything that joblib has not written."""
    try:
        metadata = json.loads(stored) if isinstance(stored, bytes) else None
    except ValueError, RecursionError:
        return {}
    if isinstance(metadata, dict) and isinstance(metadata.get("time"), float):
        return metadata
    return {}
