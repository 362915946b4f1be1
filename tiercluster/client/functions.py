"""The wrapper objects that `Client.cached` and `AsyncClient.cached` put in place of a function.

They make a cached function behave like an ordinary one: it can be a method, be decorated again, and
be pickled for a worker process. The caching itself is in `memoize/calls/cached_calls.py`.
"""

from __future__ import annotations

import functools
import inspect
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable, Coroutine
from dataclasses import replace
from types import MethodType
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Never,
    Protocol,
    Self,
    cast,
    overload,
)

from tiercluster.common.units import Duration
from tiercluster.memoize import bugs
from tiercluster.memoize.calls import autoreload
from tiercluster.memoize.calls.cached_calls import Caching, UncachedCalls
from tiercluster.memoize.calls.decoration import calls_of
from tiercluster.memoize.catalog.reports import CachedResult, Explanation, summary_html
from tiercluster.memoize.code.origins import (
    adopt_package,
    home_of,
    label_script_class,
    label_script_classes,
    name_after_module,
    script_of,
    signature_of,
)
from tiercluster.memoize.keys.arguments import is_generator, require_class
from tiercluster.memoize.reach.tracking import Tracked, Tracking
from tiercluster.operations.steps import Compute
from tiercluster.values.classes import derives_from, is_from_script
from tiercluster.values.keys import Key
from tiercluster.values.serialization import DEFAULT, seconds

from .runners import Runner
from .setup import BaseClient, api_of, async_client_of, hit_reporter_of

_ATTRIBUTES_SET_BY_INIT = (*functools.WRAPPER_ASSIGNMENTS, "__wrapped__", "__made_of__")
_DECORATION_FAILED = "a bug in tiercluster caused an error while the function was being decorated"
_OPTIONS_IN_SUMMARY = ("key", "version", "tags", "lock", "ignore", "untracked")


class Decorator(Protocol):
    """What `Client.cached` and `Client.batched` return when they are given options."""

    # A result of an unknown type matches every overload, so the first must not be the coroutine's.
    @overload
    def __call__[**P](  # type: ignore[overload-overlap]
        self, function: Callable[P, Never], /
    ) -> CachedFunction[P, Any]: ...
    @overload
    def __call__[**P, T](  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def __call__[**P, T](self, function: Callable[P, T], /) -> CachedFunction[P, T]: ...


class _Unrelated:
    """For type checkers: a class that fits only a parameter that accepts everything."""


class _ClassMethod[**P, T](Protocol):
    """For type checkers: a cached class method, whose helpers take the class as an argument."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    def __getattr__(self, name: str) -> Any: ...


def wrap_function(
    default_wrapper: type[_CachedBase], client: BaseClient[Any], caching: Caching, function: Any
) -> Any:
    """Wrap a function in an object that caches its results with the options ``caching``.

    A coroutine function becomes an `AsyncCachedFunction`, and a generator function a
    `CachedFunction`. Any other function is wrapped in ``default_wrapper``.
    """
    if isinstance(function, staticmethod | classmethod):
        # Cache the underlying function, and then apply the same method decorator again.
        method_decorator = type(function)
        return method_decorator(wrap_function(default_wrapper, client, caching, function.__func__))

    if is_generator(function):
        return CachedFunction(client, function, caching)
    if _is_async_callable(function):
        return AsyncCachedFunction(client, function, caching)
    return default_wrapper(client, function, caching)


def _is_async_callable(function: Any) -> bool:
    """Return whether this is an ``async def`` function, or an object with an async ``__call__``."""
    if inspect.iscoroutinefunction(function):
        return True
    return inspect.iscoroutinefunction(type(function).__call__)


class _SignatureDescriptor:
    """The ``__signature__`` of a cached function, which leaves out the instance of a method.

    This is not a property, because `inspect.signature` would then fail for the wrapper's class.
    """

    def __get__(self, cached: _CachedBase | None, owner: type) -> Any:
        """Return the signature that `inspect.signature` should report for a cached function."""
        if cached is None:  # accessed on the class
            return None

        # For a bound method, let `inspect` drop the ``self`` parameter as it normally does.
        if cached._bound_args:
            unbound: Any = cached._make_view(bound_args=())
            method = MethodType(unbound, *cached._bound_args)
            return inspect.signature(method, annotation_format=Format.FORWARDREF)
        if inspect.ismethod(cached.__wrapped__):
            return inspect.signature(cached.__wrapped__, annotation_format=Format.FORWARDREF)

        # Unless a signature was assigned, `inspect` should fall back to ``__wrapped__``.
        if "__signature__" not in vars(cached):
            raise AttributeError("__signature__")
        return vars(cached)["__signature__"]

    def __set__(self, cached: _CachedBase, signature: object) -> None:
        vars(cached)["__signature__"] = signature


class _AnnotationsDescriptor:
    """The ``__annotations__`` of a cached function, unless others were assigned to it.

    `functools.update_wrapper` does not copy them, because they may name classes that are defined
    later. Without this descriptor, Python would find the annotations of the wrapper's class.
    """

    def __get__(self, cached: _CachedBase | None, owner: type) -> Any:
        return {} if cached is None else cached.__wrapped__.__annotations__


def _forwarding_property(name: str) -> Any:
    """Return a property that forwards an attribute such as ``__code__`` to the wrapped function."""

    def get_attribute(cached: _CachedBase) -> Any:
        original = cached.__wrapped__
        if not (inspect.isfunction(original) or inspect.ismethod(original)):
            raise AttributeError(name)

        # IPython's autoreload must not mistake the wrapper for a function that it can patch.
        if autoreload.is_patching(caller=sys._getframe(1)):
            raise AttributeError(name)
        return getattr(original, name)

    return property(get_attribute)


def _is_importable_by_name(function: Callable[..., Any]) -> bool:
    """Return whether a function's module and qualified name lead back to it, as pickle requires."""
    target: Any = sys.modules.get(function.__module__)
    for attribute in function.__qualname__.split("."):
        target = getattr(target, attribute, None)
    return target is function


def _declare_as_class_variable(model: type, name: str, method: object) -> None:
    """Keep a pydantic model from treating a cached method as a data field.

    Pydantic assumes that everything except a plain function is data. It would reject a public
    method, and remove a private one from the class, so that a base class's method runs instead.
    """
    setattr(model, name, method)  # older versions of pydantic have removed it already
    # The model's own name is not defined yet, so pydantic will resolve such references later.
    hints = get_annotations(model, format=Format.FORWARDREF)
    hints.setdefault(name, ClassVar)
    model.__annotations__ = hints


class _CachedBase(Tracked):
    """The base of both kinds of cached function: wrapping, method binding and pickling.

    Attributes:
        _runner: Runs the function's cache operations on the client.
        _bound_args: The instance, if this is a bound method; it precedes each call's arguments.
        _is_refresh: Whether a call recomputes the result even if one is cached.
        __made_of__: Returns the client, function and options from which this object can be rebuilt.
    """

    # Slots keep these out of ``__dict__``, which `functools.wraps` copies into the wrapper of an
    # outer decorator. That wrapper may be pickled by value, with all its attributes.
    __slots__ = ("_bound_args", "_is_refresh", "_runner")
    __wrapped__: Callable[..., Any]
    __name__: str
    __qualname__: str
    __made_of__: Callable[[], tuple[Any, Any, Caching]]  # fingerprints skip dunder attributes

    def __init__(
        self, client: BaseClient[Any], function: Callable[..., Any], caching: Caching
    ) -> None:
        """Wrap ``function``, so that ``client`` caches its results with the options ``caching``."""
        # This comes first: if ``function`` is itself cached, its attributes would overwrite ours.
        functools.update_wrapper(self, function)  # type: ignore[arg-type]
        self._bound_args: tuple[Any, ...] = ()
        self._is_refresh = False

        # Keep the constructor's arguments for pickling. They are in a closure with an importable
        # name, so that pickle can store just that name.
        self.__made_of__ = lambda: (client, function, caching)
        self.__made_of__.__module__ = self.__module__
        self.__made_of__.__qualname__ = f"{getattr(self, '__qualname__', '')}.__made_of__"

        # A bug in our setup must not break the user's function. So start with a runner that
        # bypasses the cache, and replace it only once the setup has succeeded.
        io_client = async_client_of(client) if isinstance(self, AsyncCachedFunction) else client
        uncached_calls = UncachedCalls(function, _DECORATION_FAILED)
        self._runner = Runner(io_client, function, uncached_calls, script_globals={})

        with bugs.tolerating_bugs(uncached_calls.caveats):
            # ``home`` identifies the script that defines the function. An unpickled function
            # already has one, which it keeps.
            home = caching.home or home_of(function)
            caching = replace(caching, home=home)
            name_after_module(function, home)
            adopt_package(function)
            autoreload.add_rules()

            calls = calls_of(api_of(client), function, caching, hit_reporter_of(client))
            if is_from_script(self):  # its classes may be pickled before this function
                label_script_classes()
            self._runner = Runner(io_client, function, calls, script_globals=script_of(function))

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        # Celery checks a task's arguments against those of ``__call__``, and would demand ``self``.
        call_method = vars(cls).get("__call__")
        if call_method is not None:
            call_method.__signature__ = inspect.signature(lambda *args, **kwargs: None)

    def __set_name__(self, owner: type, name: str) -> None:
        """Prepare the class in whose body this cached method is defined."""
        qualified_name = f"{owner.__qualname__}.{name}"
        if getattr(self, "__qualname__", "") != qualified_name:
            return  # the function was defined elsewhere, and is only assigned in this class

        if derives_from(owner, "pydantic.main:BaseModel"):
            _declare_as_class_variable(owner, name, self)

        # A worker process receives a script's class as a copy, which no longer knows its script.
        # Label the class with its origin now, so that the worker derives the same cache keys.
        # `__getstate__` would be too late, because a class is pickled before its methods.
        is_defined_in_function = "<locals>" in qualified_name
        if is_from_script(owner) and not is_defined_in_function:
            with bugs.tolerating_bugs(self._runner.calls.caveats):
                label_script_class(owner)

    __signature__ = _SignatureDescriptor()
    __annotations__ = _AnnotationsDescriptor()
    __code__ = _forwarding_property("__code__")
    __closure__ = _forwarding_property("__closure__")
    __defaults__ = _forwarding_property("__defaults__")
    __kwdefaults__ = _forwarding_property("__kwdefaults__")

    @property
    def __globals__(self) -> dict[str, Any]:
        """The original function's globals, in which frameworks resolve string annotations."""
        return getattr(inspect.unwrap(self.__wrapped__), "__globals__", {})

    def _format_signature(self) -> str:
        """Return ``name(parameters)``, without the defaults, which may be large or secret."""
        parameters = signature_of(self.__wrapped__, follow_wrapped=True).parameters
        name = getattr(self, "__qualname__", type(self.__wrapped__).__name__)
        return f"{name}({', '.join(parameters)})"

    def __eq__(self, other: object) -> bool:
        """Compare like bound methods: by the function, and by the identity of the instance."""
        if type(other) is not type(self):
            return NotImplemented

        is_same_function = vars(self) is vars(other)  # all views of a function share one dict
        our_instances = [id(instance) for instance in self._bound_args]
        their_instances = [id(instance) for instance in other._bound_args]
        return is_same_function and our_instances == their_instances

    def __hash__(self) -> int:
        # Pickle may hash this object before restoring its state. Only the dict's id is stable.
        return id(vars(self))

    def __repr__(self) -> str:
        return f"<cached function {self._format_signature()}>"

    def _repr_html_(self) -> str:
        """Return a summary for notebooks. This does no I/O, so it can neither wait nor fail."""
        client, _function, caching = self.__made_of__()

        rows = {"client": client, "ttl": api_of(client).ttl_of(caching.ttl)}
        for option in _OPTIONS_IN_SUMMARY:
            value = getattr(caching, option)
            if value:
                rows[option] = value
        rows["see also"] = ".results(), .explain(...), .invalidate(...), .clear()"

        return summary_html("Cached function", self._format_signature(), rows)

    def _bind(self, instance: object) -> Self:
        """Return a view that passes ``instance`` as the first argument, like a bound method.

        Return ``self`` on access through the class, or if the method is bound already.
        """
        if instance is None or self._bound_args:
            return self
        return self._make_view((instance,), self._is_refresh)

    def _prepend_instance(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return ``args`` preceded by the instance, if this is a bound method.

        Methods such as `invalidate` need these arguments to identify a cached call.
        """
        if not self._bound_args:
            require_class(self, args)
        return self._bound_args + args

    def _make_view(self, bound_args: tuple[Any, ...], is_refresh: bool = False) -> Self:
        """Return a copy of this wrapper that has other bound arguments, or always recomputes.

        The copy shares all other state, so it is updated too when the function is reloaded.
        """
        view = object.__new__(type(self))
        view.__dict__ = self.__dict__
        view._runner = self._runner
        view._bound_args = bound_args
        view._is_refresh = is_refresh
        return view

    def _stands_for(self) -> object:
        """Return what to hash when another cached function calls this one, or receives it.

        That is the original function, the bound instance, and the options that affect its keys.
        """
        _client, _function, caching = self.__made_of__()
        identity = self.__wrapped__, self._bound_args, caching.key, caching.version

        # A caller's result inherits these when it is stored, so one from before must not match.
        return (*identity, *self._options_for_callers())

    def _options_for_callers(self) -> tuple[object, ...]:
        _client, _function, caching = self.__made_of__()
        ttl_s = None if caching.ttl is DEFAULT else seconds(caching.ttl)
        depends_on = self._tracking().depends_on
        has_varying_dependencies = depends_on is not None and bool(depends_on.arguments)
        inherited = ttl_s, tuple(caching.tags), has_varying_dependencies
        return inherited if any(inherited) else ()

    def _tracking(self) -> Tracking:
        return self._runner.calls.tracking

    def _as_source(self) -> Any:
        return self._runner.calls.source

    def _become(self, new: Any) -> None:
        vars(self).update(vars(new))
        vars(self._runner).update(vars(new._runner))

    def __getstate__(self) -> tuple[Any, ...]:
        """Return the state to pickle: the bound instance, the recipe, and added attributes.

        The recipe is the client, the original function and the options from which `__setstate__`
        rebuilds this wrapper. The instance must come before it. Otherwise, if the method refers to
        its own class, unpickling would reach the method again while its recipe is incomplete.
        """
        label_script_classes()

        # Pickle stores a function by name, but the original function's name now leads to this
        # wrapper, so pickle would refuse it. Instead we pickle `__made_of__`, the closure that
        # returns the recipe, which has a name of its own. If the other process cannot import that
        # name, as with a script, cloudpickle copies the closure along with its attributes.
        get_recipe = self.__made_of__
        if _is_importable_by_name(get_recipe):
            get_recipe.__dict__ = self._added_attributes()
            return self._bound_args, get_recipe, {}

        return self._bound_args, get_recipe(), self._added_attributes()

    def _added_attributes(self) -> dict[str, Any]:
        """Return the attributes that were set on this wrapper after it was created."""
        original_attributes = getattr(self.__wrapped__, "__dict__", {})

        added = {}
        for name, value in vars(self).items():
            is_copied = name in original_attributes and original_attributes[name] is value
            if not is_copied and name not in _ATTRIBUTES_SET_BY_INIT:
                added[name] = value
        return added

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        """Rebuild this wrapper from the state that `__getstate__` has returned."""
        bound_args, recipe, added_attributes = state

        # The recipe is either the constructor's arguments, or a closure that returns them.
        is_closure = callable(recipe)
        client, function, caching = recipe() if is_closure else recipe
        _CachedBase.__init__(self, client, function, caching)

        if is_closure:
            self.__made_of__ = recipe
            added_attributes = vars(recipe)  # `__getstate__` has put them on the closure

        self._bound_args = bound_args
        vars(self).update(added_attributes)


class CachedFunction[**P, T](_CachedBase):
    """A function decorated with `Client.cached`.

    Call it like the original function, which is available as ``__wrapped__``. It works as a method,
    and can be pickled. If an argument cannot be hashed, the call runs uncached and logs a warning;
    pass ``hash_by`` or ``ignore`` to the decorator in that case.
    """

    # Type checkers ignore `classmethod` and `staticmethod` here, so these overloads infer the kind
    # of method from its first parameter, which may accept anything (the kind is unknown), the
    # class, the instance, or neither of them (a static method).
    @overload
    def __get__[**Q](  # type: ignore[misc]
        self: Callable[Concatenate[_Unrelated, Q], Any], instance: object, owner: type
    ) -> CachedFunction[..., T]: ...
    @overload
    def __get__[S, **Q](  # type: ignore[misc]
        self: Callable[Concatenate[type[S], Q], Any], instance: object, owner: type[S]
    ) -> _ClassMethod[Q, T]: ...
    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__[S, **Q](
        self: Callable[Concatenate[S, Q], Any], instance: S, owner: type
    ) -> CachedFunction[Q, T]: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Self: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind as a method: the instance becomes the first argument of every call."""
        return self._bind(instance)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result for these arguments, or call the function and cache it."""
        # Hot path. The function is called directly from here, because a helper would add a stack
        # frame to each level of a recursion.
        runner = self._runner
        cache_work: Any = runner.begin(self._bound_args + args, kwargs, self._is_refresh)
        if cache_work is None:  # this call cannot use the cache
            return cast(T, self.__wrapped__(*self._bound_args, *args, **kwargs))

        try:
            # The outcome is the final result, or on a miss a request to run the function.
            outcome = runner.advance(cache_work)
            while type(outcome) is Compute:
                call: Any = outcome.function  # a partial, unpacked here to save its stack space
                outcome = runner.advance(cache_work, call.func(*call.args, **call.keywords))
        except BaseException as error:
            # If the function raised, the cache is still waiting for its result, and may hold locks.
            if cache_work.gi_suspended:
                runner.abandon(cache_work, error)
            raise
        return cast(T, outcome)

    def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function now, cache the result, and return it.

        The result replaces that of any call that started earlier, even one that is still
        running.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     print("computing")
            ...     return number**2
            >>> square(3)
            computing
            9
            >>> square.refresh(3)
            computing
            9
        """
        recompute = self._make_view(bound_args=(), is_refresh=True)
        return recompute(*self._prepend_instance(args), **kwargs)

    def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments, even if it is still being computed.

        This includes the results of other versions of the code, its globals and its files.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     print("computing")
            ...     return number**2
            >>> square(3)
            computing
            9
            >>> square.invalidate(3)
            True
            >>> square(3)
            computing
            9

        Returns:
            True if a result was cached or being computed. With ``on_error="miss"``, also False if
            the cluster has failed; the deletion is then retried in the background.
        """
        procedure = self._runner.calls.invalidate(self._prepend_instance(args), kwargs)
        return bool(self._runner.run(procedure))

    def clear(self) -> None:
        """Invalidate the results for all arguments, and of all versions of the code.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     print("computing")
            ...     return number**2
            >>> square(3)
            computing
            9
            >>> square.clear()
            >>> square(3)
            computing
            9
        """
        self._runner.run(self._runner.calls.clear())

    def prune(self, *, older_than: Duration = 0, dry_run: bool = False) -> int:
        """Delete the results of earlier versions of the function.

        An earlier version is one whose code, globals or closure variables differ from the current
        ones. A hit on any result of a version counts as a use of that version, and so protects all
        of its results. Results with a custom ``key`` are never deleted.

        Args:
            older_than: How long a version must have been unused. Pass a duration such as ``"30d"``
                to keep the results of other branches that are still in use.
            dry_run: Count the results without deleting them.

        Returns:
            The number of results deleted.

        Raises:
            Unavailable: An outage hides some results, so it is unknown which versions are in use.
        """
        procedure = self._runner.calls.prune(older_than, is_dry=dry_run)
        return int(self._runner.run(procedure))

    def explain(self, /, *args: P.args, **kwargs: P.kwargs) -> Explanation:
        """Report whether this call would be a hit, and if not why, without running the function.

        If the cache cannot be reached, the reason is ``"unavailable"``.

        Examples:
            >>> TAX_RATE = 0.25
            >>> @cache.cached
            ... def tax(price):
            ...     return price * TAX_RATE
            >>> tax(100)
            25.0
            >>> tax.explain(100).reason
            'hit'
            >>> TAX_RATE = 0.5
            >>> tax.explain(100).changed
            ('global __main__.TAX_RATE',)
        """
        procedure = self._runner.calls.explain(self._prepend_instance(args), kwargs)
        explanation: Explanation = self._runner.run(procedure)
        return explanation

    def results(self) -> list[CachedResult]:
        """List the stored results, newest first. The list prints as a table.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     return number**2
            >>> square(3)
            9
            >>> [result.arguments for result in square.results()]
            ['number=3']
        """
        results: list[CachedResult] = self._runner.run(self._runner.calls.results())
        return results

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the cache key for these arguments, without contacting the cluster.

        To remove a result, use `invalidate`: without ``key=``, a call may have several keys.
        """
        return self._runner.key_for(self._prepend_instance(args), kwargs)


class AsyncCachedFunction[**P, T](_CachedBase):
    """A coroutine function decorated with any client's ``cached``. See `CachedFunction`."""

    @overload
    def __get__[**Q](  # type: ignore[misc]
        self: Callable[Concatenate[_Unrelated, Q], Any], instance: object, owner: type
    ) -> AsyncCachedFunction[..., T]: ...
    @overload
    def __get__[S, **Q](  # type: ignore[misc]
        self: Callable[Concatenate[type[S], Q], Any], instance: object, owner: type[S]
    ) -> _ClassMethod[Q, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__[S, **Q](
        self: Callable[Concatenate[S, Q], Any], instance: S, owner: type
    ) -> AsyncCachedFunction[Q, T]: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Self: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind as a method: the instance becomes the first argument of every call."""
        return self._bind(instance)

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result for these arguments, or call the function and cache it."""
        runner = self._runner
        cache_work: Any = runner.begin(self._bound_args + args, kwargs, self._is_refresh)
        if cache_work is None:  # this call cannot use the cache
            result = self.__wrapped__(*self._bound_args, *args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
            return cast(T, result)

        try:
            # The outcome is the final result, or on a miss a request to run the function.
            outcome = await runner.advance(cache_work)
            while type(outcome) is Compute:
                result = outcome.function()
                if inspect.isawaitable(result):
                    result = await result
                outcome = await runner.advance(cache_work, result)
        except GeneratorExit:  # the task is being garbage-collected, and can no longer await
            cache_work.close()
            raise
        except BaseException as error:
            # If the function raised, the cache is still waiting for its result, and may hold locks.
            if cache_work.gi_suspended:
                await runner.abandon(cache_work, error)
            raise
        return cast(T, outcome)

    async def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function now, cache the result, and return it.

        The result replaces that of any call that started earlier, even one that is still
        running.
        """
        recompute = self._make_view(bound_args=(), is_refresh=True)
        return await recompute(*self._prepend_instance(args), **kwargs)

    async def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments, even if it is still being computed.

        This includes the results of other versions of the code, its globals and its files.

        Returns:
            True if a result was cached or being computed. With ``on_error="miss"``, also False if
            the cluster has failed; the deletion is then retried in the background.
        """
        procedure = self._runner.calls.invalidate(self._prepend_instance(args), kwargs)
        return bool(await self._runner.run(procedure))

    async def clear(self) -> None:
        """Invalidate the results for all arguments, and of all versions of the code.

        Cluster failures are raised even with ``on_error="miss"``.
        """
        await self._runner.run(self._runner.calls.clear())

    async def prune(self, *, older_than: Duration = 0, dry_run: bool = False) -> int:
        """Delete the results of earlier versions of the function.

        An earlier version is one whose code, globals or closure variables differ from the current
        ones. A hit on any result of a version counts as a use of that version, and so protects all
        of its results. Results with a custom ``key`` are never deleted.

        Args:
            older_than: How long a version must have been unused. Pass a duration such as ``"30d"``
                to keep the results of other branches that are still in use.
            dry_run: Count the results without deleting them.

        Returns:
            The number of results deleted.

        Raises:
            Unavailable: An outage hides some results, so it is unknown which versions are in use.
        """
        procedure = self._runner.calls.prune(older_than, is_dry=dry_run)
        return int(await self._runner.run(procedure))

    async def explain(self, /, *args: P.args, **kwargs: P.kwargs) -> Explanation:
        """Report whether this call would be a hit, and if not why, without running the function."""
        procedure = self._runner.calls.explain(self._prepend_instance(args), kwargs)
        explanation: Explanation = await self._runner.run(procedure)
        return explanation

    async def results(self) -> list[CachedResult]:
        """List the stored results, newest first. The list prints as a table."""
        results: list[CachedResult] = await self._runner.run(self._runner.calls.results())
        return results

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the cache key for these arguments, without contacting the cluster."""
        return self._runner.key_for(self._prepend_instance(args), kwargs)
