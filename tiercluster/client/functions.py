"""The objects that `Client.cached` and `AsyncClient.cached` put in place of a function.

They make a cached function behave like an ordinary one: it can be a method, be decorated again, and
be pickled for a worker process. The caching itself is in `memoize/calls/cached_calls.py`.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from types import MethodType
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Generic,
    Never,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
    overload,
)

from tiercluster.common.units import Duration
from tiercluster.memoize import bugs
from tiercluster.memoize.calls import autoreload
from tiercluster.memoize.calls.batches import calls_of
from tiercluster.memoize.calls.cached_calls import Caching, UncachedCalls
from tiercluster.memoize.catalog.reports import CachedResult, Explanation, summary_html
from tiercluster.memoize.code.origins import (
    adopt_package,
    home_of,
    label_script_class,
    label_script_classes,
    script_of,
    signature_of,
)
from tiercluster.memoize.keys.arguments import is_generator, require_class
from tiercluster.memoize.reach.tracking import Tracked, Tracking
from tiercluster.operations.steps import Compute
from tiercluster.values.classes import SCRIPT, derives_from, module_of
from tiercluster.values.keys import Key

from .runners import Runner
from .setup import Handle, api_of, for_event_loops, hits_of

S = TypeVar("S")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
P = ParamSpec("P")
Q = ParamSpec("Q")

_SET_BY_INIT = (*functools.WRAPPER_ASSIGNMENTS, "__wrapped__", "__made_of__")
_BUG = "its decoration has met a bug in tiercluster"
_SHOWN_OPTIONS = ("key", "version", "tags", "lock", "ignore", "untracked")


class Decorator(Protocol):
    """What `Client.cached` and `Client.batched` return when they are given options."""

    # A result of an unknown type matches every overload, so the first must not be the coroutine's.
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[P, Never], /
    ) -> CachedFunction[P, Any]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> CachedFunction[P, T]: ...


class _Unrelated:
    """For type checkers: a class that fits only a parameter that accepts everything."""


class _ClassMethod(Protocol[P, T_co]):
    """For type checkers: a cached class method, whose helpers take the class since Python 3.13."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co: ...
    def __getattr__(self, name: str) -> Any: ...


def decorated(usual: type[_Cached], client: Handle[Any], caching: Caching, function: Any) -> Any:
    """Wrap a function in an object that caches its results with the options ``caching``.

    A coroutine function becomes an `AsyncCachedFunction`, and a generator function a
    `CachedFunction`. Any other function gets the wrapper class ``usual``.
    """
    if isinstance(function, staticmethod | classmethod):
        return type(function)(decorated(usual, client, caching, function.__func__))
    if is_generator(function):
        return CachedFunction(client, function, caching)
    is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
    return (AsyncCachedFunction if is_async else usual)(client, function, caching)


class _Signature:
    """The ``__signature__`` of a cached function, which leaves out the instance of a method.

    With a property in its place, `inspect.signature` would fail for the class.
    """

    def __get__(self, cached: _Cached | None, owner: type) -> Any:
        if cached is None:
            return None
        if cached._bound_args:
            unbound: Any = cached._view((), "call")
            return inspect.signature(MethodType(unbound, *cached._bound_args))
        if inspect.ismethod(cached.__wrapped__):
            return inspect.signature(cached.__wrapped__)
        if "__signature__" not in vars(cached):
            raise AttributeError("__signature__")
        return vars(cached)["__signature__"]

    def __set__(self, cached: _Cached, signature: object) -> None:
        vars(cached)["__signature__"] = signature


def _of_original(name: str) -> Any:
    """Return a property that forwards an attribute such as ``__code__`` to the wrapped function."""

    def get(cached: _Cached) -> Any:
        has_code = inspect.isfunction(cached.__wrapped__) or inspect.ismethod(cached.__wrapped__)
        if not has_code or autoreload.is_patching(sys._getframe(1)):
            raise AttributeError(name)
        return getattr(cached.__wrapped__, name)

    return property(get)


class _Cached(Tracked):
    """The base of both kinds of cached function: wrapping, method binding and pickling.

    Attributes:
        _run: Runs a procedure on the client.
        _bound_args: The instance, if this is a bound method; it precedes each call's arguments.
        _verb: What a call does: ``call``, or ``refresh``.
        __made_of__: Returns the client, function and options from which this object can be rebuilt.
    """

    # Slots keep these out of ``__dict__``, which `functools.wraps` copies into the wrapper of an
    # outer decorator. That wrapper may be pickled by value, with all its attributes.
    __slots__ = ("_bound_args", "_run", "_verb")
    __wrapped__: Callable[..., Any]
    __name__: str
    __qualname__: str
    __made_of__: Callable[[], tuple[Any, Any, Caching]]  # fingerprints skip dunder attributes

    def __init__(self, client: Handle[Any], function: Callable[..., Any], caching: Caching) -> None:
        # This comes first: if ``function`` is itself cached, its attributes would overwrite ours.
        functools.update_wrapper(self, function)  # type: ignore[arg-type]
        runs_on = for_event_loops(client) if isinstance(self, AsyncCachedFunction) else client
        self._run = Runner(runs_on, function, UncachedCalls(function, _BUG), {})
        self._bound_args: tuple[Any, ...] = ()
        self._verb = "call"
        self.__made_of__ = lambda: (client, function, caching)
        self.__made_of__.__module__ = self.__module__
        self.__made_of__.__qualname__ = f"{getattr(self, '__qualname__', '')}.__made_of__"
        with bugs.tolerating_bugs(self._run.calls.caveats):
            adopt_package(function)
            autoreload.add_rules()
            caching = replace(caching, home=caching.home or home_of(function))
            calls = calls_of(api_of(client), function, caching, hits_of(client))
            if module_of(self) == SCRIPT:  # its classes may be pickled before this function
                label_script_classes()
            self._run = Runner(runs_on, function, calls, script_of(function))

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        # Celery checks a task's arguments against those of ``__call__``, and would demand ``self``.
        if call := vars(cls).get("__call__"):
            call.__signature__ = inspect.signature(lambda *args, **kwargs: None)

    def __set_name__(self, owner: type, name: str) -> None:
        """Prepare the class in whose body this cached method is defined."""
        path = f"{owner.__qualname__}.{name}"
        if getattr(self, "__qualname__", "") != path:
            return
        # pydantic takes all but plain functions for data. It would refuse a public method, and
        # remove a private one from the class, so that the method of a base class runs instead.
        if derives_from(owner, "pydantic.main:BaseModel"):
            setattr(owner, name, self)  # older versions have removed it already
            with suppress(NameError):  # since Python 3.14, this evaluates forward references
                owner.__annotations__.setdefault(name, ClassVar)
        # Workers get a script's class pickled by value, and need its label to derive the same keys.
        # `__getstate__` would be too late: a class is pickled before its methods.
        if module_of(owner) == SCRIPT and "<locals>" not in path:
            with bugs.tolerating_bugs(self._run.calls.caveats):
                label_script_class(owner)

    __signature__ = _Signature()
    __code__ = _of_original("__code__")
    __closure__ = _of_original("__closure__")
    __defaults__ = _of_original("__defaults__")
    __kwdefaults__ = _of_original("__kwdefaults__")

    @property
    def __globals__(self) -> dict[str, Any]:
        """The original function's globals, in which frameworks resolve string annotations."""
        return getattr(inspect.unwrap(self.__wrapped__), "__globals__", {})

    def _heading(self) -> str:
        """Return ``name(parameters)``, without the defaults, which may be large or secret."""
        names = signature_of(self.__wrapped__, follow_wrapped=True).parameters
        name = getattr(self, "__qualname__", type(self.__wrapped__).__name__)
        return f"{name}({', '.join(names)})"

    def __eq__(self, other: object) -> bool:
        """Compare like bound methods: by the function, and by the identity of the instance."""
        if type(other) is not type(self):
            return NotImplemented
        instances = [list(map(id, view._bound_args)) for view in (self, other)]
        return vars(self) is vars(other) and instances[0] == instances[1]

    def __hash__(self) -> int:
        # Pickle may hash this object before restoring its state. Only the dict's id is stable.
        return id(vars(self))

    def __repr__(self) -> str:
        return f"<cached function {self._heading()}>"

    def _repr_html_(self) -> str:
        """Return a summary for notebooks. This does no I/O, so it can neither wait nor fail."""
        client, _, caching = self.__made_of__()
        facts = {"client": client, "ttl": api_of(client).ttl_of(caching.ttl)}
        facts |= {name: value for name in _SHOWN_OPTIONS if (value := getattr(caching, name))}
        facts["see also"] = ".results(), .explain(...), .invalidate(...), .clear()"
        return summary_html("Cached function", self._heading(), facts)

    def _bound(self, instance: object) -> Self:
        """Return a copy that passes ``instance`` as the first argument.

        Return ``self`` on access through the class, or if the method is bound already.
        """
        if instance is None or self._bound_args:
            return self
        return self._view((instance,), self._verb)

    def _all_args(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return ``args`` preceded by the instance, if this is a bound method.

        Methods such as `invalidate` need these arguments to identify a cached call.
        """
        if not self._bound_args:
            require_class(self, args)
        return self._bound_args + args

    def _view(self, bound_args: tuple[Any, ...], verb: str) -> Self:
        """Return a copy with other bound arguments, whose calls do ``verb`` (call or refresh).

        The copy shares all other state, so it is updated too when the function is reloaded.
        """
        view = object.__new__(type(self))
        view.__dict__ = self.__dict__
        view._run = self._run
        view._bound_args = bound_args
        view._verb = verb
        return view

    def _stands_for(self) -> object:
        """Return what to hash when another cached function calls this one, or receives it.

        That is the original function, the bound instance, and the options that affect its keys.
        """
        caching = self.__made_of__()[2]
        return self.__wrapped__, self._bound_args, caching.key, caching.version

    def _tracking(self) -> Tracking:
        return self._run.calls.tracking

    def _become(self, new: Any) -> None:
        vars(self).update(vars(new))
        vars(self._run).update(vars(new._run))

    def _has_custom_key(self) -> bool:
        return self.__made_of__()[2].key is not None

    def __getstate__(self) -> tuple[Any, ...]:
        """Return the state to pickle.

        The client, the function and the options are pickled by reference if the function can be
        found by its module and name, and otherwise by value.
        """
        label_script_classes()
        # Pickle stores a function by name, but the original function's name now leads to this
        # object, so pickle would refuse it. `__made_of__` has a name of its own that does resolve.
        # If the other process could not import that name, as with a script and joblib's workers,
        # cloudpickle stores `__made_of__` by value, with its closure.
        found: Any = sys.modules.get(self.__made_of__.__module__)
        for name in self.__made_of__.__qualname__.split("."):
            found = getattr(found, name, None)
        # The instance comes first. Otherwise, if the method names its class, the loader would meet
        # the class's own copy of the method inside `__made_of__`, while that is still incomplete.
        if found is not self.__made_of__:
            return self._bound_args, self.__made_of__(), self._added_attributes()
        found.__dict__ = self._added_attributes()  # as with any function, sent only by value
        return self._bound_args, found, {}

    def _added_attributes(self) -> dict[str, Any]:
        copied = getattr(self.__wrapped__, "__dict__", {})
        return {
            name: value
            for name, value in vars(self).items()
            if name not in _SET_BY_INIT and (name not in copied or copied[name] is not value)
        }

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        bound_args, origin, added = state
        _Cached.__init__(self, *(origin() if callable(origin) else origin))
        self._bound_args = bound_args
        if callable(origin):
            self.__made_of__ = origin
            added = vars(origin)
        vars(self).update(added)


class CachedFunction(_Cached, Generic[P, T]):
    """A function decorated with `Client.cached`.

    Call it like the original function, which is available as ``__wrapped__``. It works as a method,
    and can be pickled. If no cache key can be derived from the arguments, a call runs uncached and
    warns; pass ``hash_by`` or ``ignore`` to the decorator in that case.
    """

    # Type checkers ignore `classmethod` and `staticmethod` here, so the first parameter tells the
    # kind of method: it takes anything (unknown), the class, the instance, or neither (static).
    @overload
    def __get__(  # type: ignore[misc]
        self: Callable[Concatenate[_Unrelated, Q], Any], instance: object, owner: type
    ) -> CachedFunction[..., T]: ...
    @overload
    def __get__(  # type: ignore[misc]
        self: Callable[Concatenate[type[S], Q], Any], instance: object, owner: type[S]
    ) -> _ClassMethod[Q, T]: ...
    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(
        self: Callable[Concatenate[S, Q], Any], instance: S, owner: type
    ) -> CachedFunction[Q, T]: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Self: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind as a method: the instance becomes the first argument of every call."""
        return self._bound(instance)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result for these arguments, or call the function and cache it."""
        # The function is called right here: a helper would add a frame to each level of recursion.
        runner = self._run
        procedure: Any = runner.begin(self._verb, self._bound_args + args, kwargs)
        if procedure is None:
            return cast(T, self.__wrapped__(*self._bound_args, *args, **kwargs))
        try:
            step = runner.advance(procedure)
            while type(step) is Compute:
                call: Any = step.function
                step = runner.advance(procedure, call.func(*call.args, **call.keywords))
        except BaseException as error:
            if procedure.gi_suspended:
                runner.abandon(procedure, error)
            raise
        return cast(T, step)

    def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function now, cache the result, and return it.

        The result replaces that of any call that started earlier, even one that is still
        running.
        """
        return self._view((), "refresh")(*self._all_args(args), **kwargs)

    def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments, even if it is still being computed.

        This includes the results of other versions of the code, its globals and its files.

        Returns:
            True if a result was cached or being computed. With ``on_error="miss"``, also False if
            the cluster has failed; the deletion is then retried in the background.
        """
        return bool(self._run(self._run.calls.invalidate(self._all_args(args), kwargs)))

    def clear(self) -> None:
        """Invalidate the results for all arguments, and of all versions of the code.

        Cluster failures are raised even with ``on_error="miss"``.
        """
        self._run(self._run.calls.clear())

    def prune(self, *, older_than: Duration = 0, dry_run: bool = False) -> int:
        """Delete the results of earlier code.

        Earlier code has other code, globals or closure variables than the function has now. A hit
        on any of its results keeps all of them. Results with a custom ``key`` stay.

        Args:
            older_than: For how long the code must have been unused. Pass ``"30d"`` or so to keep
                the results of other branches.
            dry_run: Only count the results.

        Returns:
            The number of results deleted.

        Raises:
            Unavailable: An outage hides some results, so it is not known which code is in use.
        """
        return int(self._run(self._run.calls.prune(older_than, is_dry=dry_run)))

    def explain(self, /, *args: P.args, **kwargs: P.kwargs) -> Explanation:
        """Tell whether this call would hit, and why not, without running the function."""
        told: Explanation = self._run(self._run.calls.explain(self._all_args(args), kwargs))
        return told

    def results(self) -> list[CachedResult]:
        """List the stored results, newest first. The list prints as a table."""
        found: list[CachedResult] = self._run(self._run.calls.results())
        return found

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the cache key for these arguments, without contacting the cluster.

        To remove a result, use `invalidate`: without ``key=``, a call may have several keys.
        """
        return self._run.at_once(self._run.calls.key_for, self._all_args(args), kwargs)


class AsyncCachedFunction(_Cached, Generic[P, T]):
    """A coroutine function decorated with the ``cached`` of any client. See `CachedFunction`."""

    @overload
    def __get__(  # type: ignore[misc]
        self: Callable[Concatenate[_Unrelated, Q], Any], instance: object, owner: type
    ) -> AsyncCachedFunction[..., T]: ...
    @overload
    def __get__(  # type: ignore[misc]
        self: Callable[Concatenate[type[S], Q], Any], instance: object, owner: type[S]
    ) -> _ClassMethod[Q, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(
        self: Callable[Concatenate[S, Q], Any], instance: S, owner: type
    ) -> AsyncCachedFunction[Q, T]: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Self: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind as a method: the instance becomes the first argument of every call."""
        return self._bound(instance)

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result for these arguments, or call the function and cache it."""
        runner = self._run
        procedure: Any = runner.begin(self._verb, self._bound_args + args, kwargs)
        if procedure is None:
            value = self.__wrapped__(*self._bound_args, *args, **kwargs)
            return cast(T, await value if inspect.isawaitable(value) else value)
        try:
            step = await runner.advance(procedure)
            while type(step) is Compute:
                value = step.function()
                if inspect.isawaitable(value):
                    value = await value
                step = await runner.advance(procedure, value)
        except GeneratorExit:  # the task was dropped, and can await nothing more
            procedure.close()
            raise
        except BaseException as error:
            if procedure.gi_suspended:
                await runner.abandon(procedure, error)
            raise
        return cast(T, step)

    async def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function now, cache the result, and return it.

        The result replaces that of any call that started earlier, even one that is still
        running.
        """
        return await self._view((), "refresh")(*self._all_args(args), **kwargs)

    async def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments, even if it is still being computed.

        This includes the results of other versions of the code, its globals and its files.

        Returns:
            True if a result was cached or being computed. With ``on_error="miss"``, also False if
            the cluster has failed; the deletion is then retried in the background.
        """
        return bool(await self._run(self._run.calls.invalidate(self._all_args(args), kwargs)))

    async def clear(self) -> None:
        """Invalidate the results for all arguments, and of all versions of the code.

        Cluster failures are raised even with ``on_error="miss"``.
        """
        await self._run(self._run.calls.clear())

    async def prune(self, *, older_than: Duration = 0, dry_run: bool = False) -> int:
        """Delete the results of earlier code.

        Earlier code has other code, globals or closure variables than the function has now. A hit
        on any of its results keeps all of them. Results with a custom ``key`` stay.

        Args:
            older_than: For how long the code must have been unused. Pass ``"30d"`` or so to keep
                the results of other branches.
            dry_run: Only count the results.

        Returns:
            The number of results deleted.

        Raises:
            Unavailable: An outage hides some results, so it is not known which code is in use.
        """
        return int(await self._run(self._run.calls.prune(older_than, is_dry=dry_run)))

    async def explain(self, /, *args: P.args, **kwargs: P.kwargs) -> Explanation:
        """Tell whether this call would hit, and why not, without running the function."""
        told: Explanation = await self._run(self._run.calls.explain(self._all_args(args), kwargs))
        return told

    async def results(self) -> list[CachedResult]:
        """List the stored results, newest first. The list prints as a table."""
        found: list[CachedResult] = await self._run(self._run.calls.results())
        return found

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the cache key for these arguments, without contacting the cluster."""
        return self._run.at_once(self._run.calls.key_for, self._all_args(args), kwargs)
