"""Runs the procedures of a cached function, and stops them where the function is to be called.

The decorator's object makes that call itself. So the function has one frame of ours above it, and
its exception passes through no generator. See docs/design/calls.md#doing-no-harm.

    begin --> advance --a result--> return it
                ^  '--a `Compute`--> the caller runs the function --it raises--> abandon
                '-------------------------------'
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, reduce
from operator import methodcaller
from typing import Any, Final, TypeVar

from tiercluster.memoize import switches
from tiercluster.memoize.bugs import NEAR_RECURSION_LIMIT, FunctionFailed
from tiercluster.memoize.calls.cached_calls import CachedCalls, UncachedCalls
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.origins import signature_of
from tiercluster.memoize.keys.arguments import fits
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.values.classes import Scope, current_scope

from .setup import Handle, resumer_of, runner_of

T = TypeVar("T")

MIN_FREE_FRAMES: Final = 60  # for the cache's own work; with fewer, a call runs uncached

_NESTED: Any = reduce(lambda inner, _: (inner,), range(MIN_FREE_FRAMES), tuple[Any, ...]())
_FALSE_SIGNATURE = Caveat(
    "runs without the cache: its arguments do not fit its signature",
    remedy="Put the decorator below the one that changes the arguments",
)


class _Interrupted(BaseException):
    """Thrown into a procedure in place of a cancellation or a KeyboardInterrupt."""


class Runner:
    """Drives the cache lookups and writes of one cached function on a client.

    ``calls`` builds that work as procedures: generators that yield their I/O. Each runs in a new
    `Scope`, the context in which classes of the user's script are looked up.

    On an `AsyncClient`, the methods that carry out steps return coroutines.
    """

    def __init__(
        self,
        client: Handle[Any],
        function: Callable[..., Any],
        calls: CachedCalls | UncachedCalls,
        script: Mapping[str, Any],
    ) -> None:
        self.calls = calls
        self._function = function
        self._run = runner_of(client)
        self._resume = resumer_of(client)
        self._script = script
        self._copies: dict[str, type] = {}

    def __call__(self, procedure: Procedure[Any]) -> Any:
        """Run cache work that never calls the user's function, such as an invalidation."""
        return self._run(self._scoped(procedure))

    def at_once(self, function: Callable[..., T], *args: Any) -> T:
        """Call a helper that needs no cache I/O, and then log the cached function's warnings.

        The helper runs in a new `Scope`, so that it can find the classes of the user's script.
        """
        token = current_scope.set(Scope.of_new_call(self._script, self._copies))
        try:
            return function(*args)
        finally:
            current_scope.reset(token)
            self.calls.caveats.log()

    def begin(self, verb: str, args: Any, kwargs: dict[str, Any]) -> Procedure[Any] | None:
        """Return the generator that performs a cached ``call`` or ``refresh``, not yet started.

        None means that the caller must run the function uncached, as when the stack is nearly full.

        Raises:
            NotCached: The function would run whatever is cached, and runs are forbidden.
        """
        if isinstance(self.calls, UncachedCalls):
            self._check_run(self.calls.reason)
            return None
        if verb == "refresh":
            self._check_run("refresh() was called")
        try:
            _check_stack()
        except RecursionError:
            with suppress(RecursionError):
                self._check_run("it was called near the recursion limit")
                self.calls.caveats.add(NEAR_RECURSION_LIMIT)
                self.calls.caveats.log()
            return None
        return self._scoped(self._fitted(verb, args, kwargs))

    def advance(self, procedure: Procedure[Any], computed: Any = None) -> Any:
        """Continue a cached call until it ends, or needs the user's function to be run.

        ``computed`` is what the function has returned, if it was just run. Return the call's
        result, or a `Compute` step that asks the caller to run the function.
        """
        return self._resume(procedure, methodcaller("send", computed))

    def abandon(self, procedure: Procedure[Any], error: BaseException) -> Any:
        """Let a cached call release its reserved keys and its locks after its function raised.

        A substitute exception is thrown into the call's generator, so that ``error`` stays
        untouched.
        """
        stand_in = FunctionFailed if isinstance(error, Exception) else _Interrupted
        return self._resume(procedure, methodcaller("throw", stand_in))

    def _fitted(self, verb: str, args: Any, kwargs: dict[str, Any]) -> Procedure[Any]:
        """Run the cached call. If the arguments do not fit the signature, call the original.

        Python then raises its usual TypeError.
        """
        try:
            return (yield from getattr(self.calls, verb)(args, kwargs))
        except TypeError:
            if fits(signature_of(self._function, follow_wrapped=False), args, kwargs):
                raise
        self._check_run("its arguments do not fit its signature")
        result = yield Compute(partial(self._function, *args, **kwargs))
        self.calls.caveats.add(_FALSE_SIGNATURE)
        return result

    def _check_run(self, why: str) -> None:
        switches.check_run_allowed(self.calls.caveats.function, why)

    def _scoped(self, procedure: Procedure[Any]) -> Procedure[Any]:
        token = current_scope.set(Scope.of_new_call(self._script, self._copies))
        try:
            return (yield from procedure)
        except (FunctionFailed, _Interrupted):  # the caller of `abandon` raises the real error
            return None
        finally:
            try:  # noqa: SIM105 - `suppress` would cost each hit three calls
                current_scope.reset(token)
            except ValueError:  # an abandoned task is collected in another context
                pass
            self.calls.caveats.log()


def _check_stack() -> None:
    """Raise RecursionError unless there is room for `MIN_FREE_FRAMES` more calls."""
    isinstance(None, _NESTED)  # recurses in C, and such calls count although they have no frames
    try:
        sys._getframe(sys.getrecursionlimit() - MIN_FREE_FRAMES)
    except ValueError:  # the stack is not that deep
        return
    raise RecursionError
