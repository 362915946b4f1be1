"""Remembers the inputs that earlier runs in this process used to set something up.

An API client reads its settings once, during the first call that needs it. Later calls reuse the
client and read nothing, but their results depend on those settings all the same.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.memoize.code.origins import MAX_MODULES, is_user_frame

from .callers import CodeRole, role_of
from .watching import MAX_WATCHED


class _UserCall(NamedTuple):
    """A running function of the user's, and the library that it is calling, if any."""

    user_code: CodeType
    library: str | None


def _find_user_call(frame: FrameType | None) -> _UserCall | None:
    """Walk up the stack to the user's code. The last library on the way is the one it called."""
    library = None
    while frame is not None and not is_user_frame(frame):
        if role_of(frame.f_code.co_filename) is CodeRole.USER_OR_LIBRARY:
            module = str(frame.f_globals.get("__name__"))
            library = module.partition(".")[0]
        frame = frame.f_back
    return None if frame is None else _UserCall(frame.f_code, library)


class InputsByCaller[T]:
    """Maps the user's functions, and the libraries that they call, to inputs that they once used.

    Attributes:
        is_empty: Whether nothing has been remembered yet.
    """

    def __init__(self) -> None:
        self._inputs: Recent[CodeType | str, frozenset[T]] = Recent(MAX_MODULES)
        self.is_empty = True

    def remember(self, frame: FrameType | None, used: T, *, for_library: bool) -> None:
        """Remember which of the user's functions has caused an input to be read.

        For example, an API client reads ``BASE_URL`` only during the first call. Later calls of the
        same function read nothing, but still depend on that variable.

        Args:
            frame: The frame that reads the input. The nearest user's function above it is recorded.
            used: The input.
            for_library: Also record the library that this function is calling. The input then
                applies to every function that uses the library.
        """
        call = _find_user_call(frame)
        if call is None:
            return

        self._add(call.user_code, used)
        if call.library and for_library:
            self._add(call.library, used)

    def recall(self, functions: Iterable[FunctionType], libraries: Iterable[str]) -> set[T]:
        """Return the inputs that were remembered for any of these functions or library names."""
        inputs = set[T]()
        for function in functions:
            inputs.update(self._inputs.get(function.__code__) or ())
        for library in libraries:
            inputs.update(self._inputs.get(library) or ())
        return inputs

    def _add(self, caller: CodeType | str, used: T) -> None:
        with fork_lock():
            earlier = self._inputs.get(caller) or frozenset()
            self._inputs.put(caller, add_bounded(earlier, used))
            self.is_empty = False


def add_bounded[T](items: frozenset[T], new_item: T) -> frozenset[T]:
    """Return a set with the new item and at most `MAX_WATCHED` of the old ones."""
    return frozenset((new_item, *islice(items, MAX_WATCHED)))


# The environment variables that libraries have read and may keep as settings: endpoints, models,
# tokens, and any others that may affect a result.
LIBRARY_VARIABLES: Final = InputsByCaller[str]()
# The functions that have connected to a server. Their later requests may reuse the connection.
CONNECTIONS: Final = InputsByCaller[bool]()


class FirstValues:
    """The hashes that the globals of plugins had after the run that loaded their modules."""

    def __init__(self) -> None:
        self._digests = WeakKeyDictionary[ModuleType, dict[str, bytes]]()

    def remember(self, module: ModuleType, name: str, digest: bytes) -> None:
        """Note the hash of a global, such as "tariff.RATE", unless an earlier one is known."""
        self._digests.setdefault(module, {}).setdefault(name, digest)

    def includes(self, name: str, state: bytes) -> bool:
        """Return whether a hash, which may be truncated, is the first one of a loaded global."""
        return any(
            sys.modules.get(module.__name__) is module and digests[name].startswith(state)
            for module, digests in list(self._digests.items())
            if name in digests
        )


FIRST_VALUES: Final = FirstValues()
