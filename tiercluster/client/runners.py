"""Runs the cache's side of a call to a cached function, pausing when the function itself must run.

The cache's work is a procedure: a generator that yields its I/O steps. When it yields `Compute`,
the decorator's wrapper calls the user's function directly. That way, we add only one frame to the
stack, and the function's exceptions do not pass through our generators. See
docs/design/calls.md#doing-no-harm.

    begin --> advance --a result--> return it
                ^  '--a `Compute`--> the caller runs the function --it raises--> abandon
                '-------------------------------'
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any, Final

from tiercluster.memoize import switches
from tiercluster.memoize.bugs import NEAR_RECURSION_LIMIT, FunctionFailed
from tiercluster.memoize.calls.cached_calls import CachedCalls, UncachedCalls
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.origins import signature_of
from tiercluster.memoize.keys.arguments import fits
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.values.classes import Scope, current_scope
from tiercluster.values.keys import Key

from .setup import BaseClient, resumer_of, runner_of

MIN_FREE_FRAMES: Final = 60  # for the cache's own work; with fewer, a call runs uncached

_MISLEADING_SIGNATURE = Caveat(
    "runs without the cache: its arguments do not match its signature",
    remedy="If another decorator changes the arguments, put @cached below that decorator",
)


class _Interrupted(BaseException):
    """Thrown into a procedure in place of a cancellation or a KeyboardInterrupt."""


class Runner:
    """Drives the cache lookups and writes of one cached function on a client.

    On an `AsyncClient`, the methods that perform I/O return coroutines.

    Args:
        client: The client that performs the I/O.
        function: The original function.
        calls: Builds the procedures for calls, invalidations and so on.
        script_globals: The globals of the script that defines the function; empty for a module.
    """

    def __init__(
        self,
        client: BaseClient[Any],
        function: Callable[..., Any],
        calls: CachedCalls | UncachedCalls,
        script_globals: Mapping[str, Any],
    ) -> None:
        self.calls = calls
        self._function = function
        self._run = runner_of(client)
        self._resume = resumer_of(client)
        self._script_globals = script_globals
        self._class_copies: dict[str, type] = {}

    def run(self, procedure: Procedure[Any]) -> Any:
        """Run cache work that never calls the user's function, such as an invalidation."""
        return self._run(self._run_in_new_scope(procedure))

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        """Derive the cache key of a call without any cache I/O, and log any warnings."""
        # The scope lets the hashing of arguments find the classes that the user's script defines.
        token = current_scope.set(Scope.of_new_call(self._script_globals, self._class_copies))
        try:
            return self.calls.key_for(args, kwargs)
        finally:
            current_scope.reset(token)
            self.calls.caveats.log()

    def begin(self, args: Any, kwargs: dict[str, Any], is_refresh: bool) -> Procedure[Any] | None:
        """Prepare a call of the cached function. With ``is_refresh``, it ignores a cached result.

        Returns:
            A generator to pass to `advance`, or None if the function must run without the cache.

        Raises:
            NotCached: The function would have to run, but the user allows only cached results.
        """
        strategy = self.calls
        if isinstance(strategy, UncachedCalls):  # for example, a generator is never cached
            self._raise_if_cached_only(reason=strategy.reason)
            return None
        if is_refresh:
            self._raise_if_cached_only(reason="refresh() was called")

        # Near Python's recursion limit, skip the cache: its extra frames could crash the program.
        try:
            _check_stack_space()
        except RecursionError:
            with suppress(RecursionError):  # the stack may be too full even for these calls
                self._raise_if_cached_only(reason="it was called near the recursion limit")
                strategy.caveats.add(NEAR_RECURSION_LIMIT)
                strategy.caveats.log()
            return None

        cached_call = strategy.refresh if is_refresh else strategy.call
        return self._run_in_new_scope(self._call_or_bypass_cache(cached_call, args, kwargs))

    def advance(self, procedure: Procedure[Any], function_result: Any = None) -> Any:
        """Continue a cached call until it ends, or needs the user's function to be run.

        Returns:
            The call's result, or a `Compute` step that asks the caller to run the function and to
            pass its result to this method.
        """
        return self._resume(procedure, methodcaller("send", function_result))

    def abandon(self, procedure: Procedure[Any], error: BaseException) -> Any:
        """Let a cached call release its reserved keys and its locks after its function raised.

        A substitute exception is thrown into the call's generator, so that the traceback of
        ``error`` stays untouched.
        """
        substitute = FunctionFailed if isinstance(error, Exception) else _Interrupted
        return self._resume(procedure, methodcaller("throw", substitute))

    def _call_or_bypass_cache(
        self, cached_call: Callable[..., Procedure[Any]], args: Any, kwargs: dict[str, Any]
    ) -> Procedure[Any]:
        """Make a cached call, or call the original function if the arguments do not fit it.

        With wrong arguments, the user then gets Python's usual TypeError instead of ours.
        """
        try:
            return (yield from cached_call(args, kwargs))
        except TypeError:
            signature = signature_of(self._function, follow_wrapped=False)
            if fits(signature, args, kwargs):
                raise  # the error has another cause

        self._raise_if_cached_only(reason="its arguments do not match its signature")
        result = yield Compute(partial(self._function, *args, **kwargs))

        # The call worked after all, so another decorator must be advertising a wrong signature.
        self.calls.caveats.add(_MISLEADING_SIGNATURE)
        return result

    def _raise_if_cached_only(self, reason: str) -> None:
        """Raise `NotCached` if the user forbids running the function. ``reason`` is why it must."""
        switches.check_run_allowed(self.calls.caveats.function, reason)

    def _run_in_new_scope(self, procedure: Procedure[Any]) -> Procedure[Any]:
        """Run a procedure in a new `Scope`, and then log the warnings that it has collected.

        The scope lets hashing and unpickling find the classes that the user's script defines.
        """
        token = current_scope.set(Scope.of_new_call(self._script_globals, self._class_copies))
        try:
            return (yield from procedure)
        except FunctionFailed, _Interrupted:
            # The user's function has failed. `abandon` threw this exception in only to unwind the
            # procedure, and the function's own exception reaches the user separately.
            return None
        finally:
            try:  # noqa: SIM105 - `suppress` would cost each hit three calls
                current_scope.reset(token)
            except ValueError:  # a dropped asyncio task is finalized in another context
                pass
            self.calls.caveats.log()


def _make_nested_tuple(depth: int) -> Any:
    """Return an empty tuple inside ``depth`` others, such as ``(((),),)`` for a depth of 2."""
    nested: tuple[Any, ...] = ()
    for _ in range(depth):
        nested = (nested,)
    return nested


_DEEPLY_NESTED_TUPLE = _make_nested_tuple(MIN_FREE_FRAMES)


def _check_stack_space() -> None:
    """Raise RecursionError unless there is room for `MIN_FREE_FRAMES` more nested calls."""
    # First test the C stack, which has no frames to count. Given nested tuples of classes,
    # `isinstance` recurses once for each level, and raises RecursionError if there is no room.
    isinstance(None, _DEEPLY_NESTED_TUPLE)

    # Then test the Python stack. `_getframe(n)` fails unless the stack is more than n frames deep.
    try:
        sys._getframe(sys.getrecursionlimit() - MIN_FREE_FRAMES)
    except ValueError:  # the stack is shallow enough
        return
    raise RecursionError
