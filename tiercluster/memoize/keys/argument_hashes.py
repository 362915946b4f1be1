"""Hashes the arguments of a call for its cache key, and checks that its run leaves them alone.

A key begins with a *prefix* (``call.group_prefix``), which depends only on the function's name and
arguments.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from inspect import Parameter
from pathlib import Path, PurePath
from typing import Any, Final, NamedTuple

from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import innermost, portable_path
from tiercluster.memoize.hashing.changes import (
    Fingerprint,
    StreamPosition,
    advice_for_change,
    is_mutated,
    lazy_loads_in,
    remember_fills,
)
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.uses import log_parameters
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import module_of

from .arguments import Argument, ClassOf
from .call import Call
from .errors import ChangedArgument, NoKey, listed
from .key_settings import KeySettings

MAX_ARGUMENT_SYMBOLS: Final = 4096  # that a process keeps for reuse

_CHANGED = (
    "modified its argument {}. A cache hit would skip that change, so the result is not stored"
)
_STREAM_MOVE = struct.Struct(">Iq")  # the number of a stream in the arguments, and its position
_PASS_CONTENTS = "Pass the contents of the stream instead, as in stream.getvalue()"
_NO_FINGERPRINT = Fingerprint(b"", b"")


@lru_cache(MAX_ARGUMENT_SYMBOLS)  # each hit needs one for each argument
def argument_symbol(name: str) -> Symbol:
    return Symbol(SymbolKind.ARGUMENT, name)


class _RehashedArgument(NamedTuple):
    """An argument's fingerprints from before and after a run."""

    name: str
    before: Fingerprint
    after: Fingerprint


class ArgumentHasher:
    """Hashes the arguments of one cached function."""

    def __init__(self, settings: KeySettings) -> None:
        self._settings = settings
        self._tracking = settings.tracking

        undecorated = innermost(settings.function)
        self._log_parameters = log_parameters(undecorated)

    def hash_arguments(
        self, call: Call, function_code: Reach | None
    ) -> tuple[dict[Symbol, bytes], Mapping[Symbol, Any]]:
        """Hash a call's arguments, and record in ``call`` what was found in them.

        This also computes the start of the call's key, ``call.group_prefix``. It depends only on
        the arguments, so `invalidate` can use it to find their results for every version of the
        code.

        Args:
            call: The call, whose attributes are filled in.
            function_code: The function's code and variables. None if only the prefix is wanted.

        Returns:
            The hash of each argument, and the user's classes and functions that the arguments hold.

        Raises:
            NoKey: An argument cannot be hashed exactly.
        """
        call.arguments = self._settings.parameters.arguments(call.args, call.kwargs)
        hasher = self.new_hasher()  # collects the code, paths and tensors in the values
        digests: dict[Symbol, bytes] = {}
        mutable_arguments = []
        prefix_parts = []

        for argument in call.arguments:
            fingerprint = self.fingerprint(argument, hasher, function_code)
            if fingerprint.hashing_error and function_code is not None:
                raise self.no_key_error(argument, fingerprint.hashing_error)
            digests[argument_symbol(argument.name)] = fingerprint.digest

            if type(argument.value) not in PRIMITIVES:  # it is hashed again after the run
                mutable_arguments.append((argument, fingerprint))

            # The prefix must stay the same when the code is edited, or an object is merely used. So
            # it omits default values, and caches such as cached properties.
            has_default = argument.default is not Parameter.empty
            if has_default and self._is_default(argument, fingerprint):
                continue
            prefix_parts.append((argument.position_or_keyword, fingerprint.digest_without_caches))

        call.group_prefix = self.key_prefix(prefix_parts)
        call.hashed_arguments = [mutable_arguments]  # a batch adds one more list for each item

        # Record the paths, libraries and tensors that the hasher has found inside the arguments.
        call.paths = hasher.paths
        call.modules = hasher.modules
        call.has_tensors = hasher.has_tensors
        if mutable_arguments and hasher.modules:
            classes = frozenset(hasher.library_classes)
            call.libraries += (LibraryUse(frozenset(hasher.modules), classes),)
        return digests, hasher.definitions

    def key_prefix(self, parts: Sequence[object]) -> str:
        """Return the function's name and a hash of ``parts``, as in "shop.price:{3f...}"."""
        return f"{self._settings.prefix}{{{digest_of(parts).hex()}}}"

    def new_hasher(self) -> Hasher:
        """Return a new object that hashes values by this function's options."""
        settings = self._settings
        hasher = Hasher(Labels(), settings.tracking.hash_by, settings.checkout)
        hasher.scope = settings.scope
        return hasher

    def fingerprint(
        self, argument: Argument, hasher: Hasher, function_code: Reach | None = None
    ) -> Fingerprint:
        """Hash one argument.

        Args:
            argument: The argument.
            hasher: Does the hashing, and collects the code and file paths that it finds.
            function_code: The function's code and variables. If those already include an unhashable
                default value, that default is skipped here instead of raising an error.

        Raises:
            NoKey: The argument cannot be hashed.
        """
        value = argument.value
        if type(value) is ClassOf:  # with ``ignore=["self"]``, only the object's class is hashed
            class_digest = digest_of(hasher.describe_any_class(value.cls))
            return Fingerprint(class_digest, class_digest)

        # A string argument is data, and is hashed as it is. But a default such as
        # ``expanduser("~/a.csv")`` is a path, which must hash alike for every user.
        if _is_default_string(argument) and portable_path(value, self._settings.checkout) != value:
            value = Path(value)

        path_count_before = len(hasher.paths)
        try:
            return hasher.fingerprint_argument(value)
        except TypeError as error:
            if not self._is_hashed_as_variable(argument, function_code):
                raise self.no_key_error(argument, error) from error
            return _NO_FINGERPRINT  # It is a default value, which the hash of the code covers.
        finally:
            # A log file, which the function only appends to, is not an input. So drop its path.
            if argument.name in self._log_parameters:
                del hasher.paths[path_count_before:]

    def _is_hashed_as_variable(self, argument: Argument, function_code: Reach | None) -> bool:
        """Return whether an argument is a default that the function's own hash covers in full."""
        if argument.value is not argument.default:
            return False
        if function_code is None:  # only the key's prefix is wanted, which omits defaults
            return True
        return argument.name not in function_code.unhashed.defaults

    def _is_default(self, argument: Argument, fingerprint: Fingerprint) -> bool:
        """Return whether an argument is equal to the default of its parameter."""
        if argument.value is argument.default or _is_default_string(argument):
            return True
        if type(argument.value) is not type(argument.default):
            return False

        try:
            default_fingerprint = self.new_hasher().fingerprint_argument(argument.default)
        except TypeError:
            return False
        return default_fingerprint.digest_without_caches == fingerprint.digest_without_caches

    def no_key_error(self, argument: Argument, reason: object) -> NoKey:
        """Return the error for an argument that cannot be hashed, with advice on how to fix it."""
        remedy = _advise_on_unhashable(argument.value)
        first_line = str(reason).partition("\n")[0]
        return NoKey(
            self._settings.name,
            f"its argument {argument.name!r} cannot be hashed",
            f" ({first_line}). {remedy}. Pass ignore=[{argument.name!r}] only if the result does "
            "not depend on the argument",
        )

    def excluded_paths(self, call: Call) -> tuple[str, ...]:
        """Return the path arguments whose files are not inputs, due to ``ignore`` or ``hash_by``.

        Each path is absolute and ends with a slash, so that it can be used as a prefix.
        """
        tracking = self._tracking
        if not tracking.ignored and not tracking.hash_by:
            return ()

        paths = []
        for name, value in self._settings.parameters.by_name(call.args, call.kwargs).items():
            may_be_path = issubclass(type(value), str | PurePath)
            if not may_be_path:
                continue
            is_current_directory = str(value) in ("", ".")
            if is_current_directory:
                continue  # excluding it would hide nearly every file

            has_hash_by_rule = issubclass(type(value), tuple(tracking.hash_by))
            if name in tracking.ignored or has_hash_by_rule:
                paths.append(f"{os_path.abspath(value)}/")
        return tuple(paths)

    # --- after the function has run -------------------------------------------------------------

    def check_unchanged(self, call: Call) -> None:
        """Hash the arguments again after a run, to check that the function has not changed them.

        A hit would not repeat such a change, so the program would continue with different data.

        Raises:
            ChangedArgument: An argument is no longer as the key describes it.
        """
        arguments: list[_RehashedArgument] = []
        for hashed_together in call.hashed_arguments:  # a batch has one list for each item
            hasher = self.new_hasher()
            for hashed, before in hashed_together:
                try:
                    after = self.fingerprint(hashed, hasher)
                except NoKey:
                    after = _NO_FINGERPRINT  # this differs from ``before``, and so is a change

                # Default values are checked together with the function's code and globals instead.
                if hashed.value is not hashed.default:
                    arguments.append(_RehashedArgument(hashed.name, before, after))

            # Record the libraries and API clients that the arguments hold now.
            call.modules = call.modules | hasher.modules
            call.has_client |= hasher.has_client
        if not arguments:
            return

        # Reading a cached property is harmless, but assigning to it is a change.
        code = getattr(innermost(self._settings.function), "__code__", None)
        assigned_attributes = analyze(code).assigned if code else ()

        advice_by_name = {}
        for name, before, after in arguments:
            if is_mutated(before, after, assigned_attributes):
                advice_by_name[name] = advice_for_change(before, after)
        if advice_by_name:
            raise self._report_changed(advice_by_name)

        # The run may have filled caches inside the arguments, such as a `cached_property`. Remember
        # that, so that the next call with the same objects gets the same key.
        for argument in arguments:
            remember_fills(argument.before, argument.after)

        # Keep the attributes that were loaded on first use, since their files may change later.
        call.lazily_loaded_attributes = [
            load for argument in arguments for load in lazy_loads_in(argument.after)
        ]

    def find_streams_read(self, call: Call, *, is_batch: bool) -> tuple[bytes, ...]:
        """Return the number and the new position of each in-memory stream that a run has moved.

        Raises:
            ChangedArgument: There is one in a batch, whose hits do not move streams.
        """
        moved = {
            _STREAM_MOVE.pack(number, position.stream.tell()): argument.name
            for number, (argument, position) in enumerate(_streams_in(call))
            if position.stream.tell() != position.offset
        }
        if moved and is_batch:
            raise self._report_changed(dict.fromkeys(moved.values(), _PASS_CONTENTS))
        return tuple(moved)

    def _report_changed(self, advice_by_name: Mapping[str, str]) -> ChangedArgument:
        """Warn about each argument that the function has changed, and return the error to raise."""
        for name, advice in advice_by_name.items():
            remedy = f"Modify a copy and return the copy. {advice}"
            self._settings.caveats.add(Caveat(_CHANGED, repr(name), remedy))

        quoted_names = [repr(name) for name in advice_by_name]
        return ChangedArgument(f"it modified its argument {listed(quoted_names)}")


def _advise_on_unhashable(value: Any) -> str:
    """Return advice on how to cache a function whose argument has this unhashable value."""
    if isinstance(value, Iterator):
        return "Pass a list instead of an iterator, or a path instead of an open file"

    # For a list or dict, the unhashable object is some item inside. We do not know that item's
    # class, so the advice has a placeholder.
    cls = type(value)
    class_to_list = "CLASS" if module_of(cls) == "builtins" else cls.__name__
    return (
        f"Pass hash_by={{{class_to_list}: FUNCTION}}, where FUNCTION returns what "
        "identifies the object, or give its class a __cache_key__ method"
    )


def repeat_stream_reads(call: Call, moves: Collection[bytes | int]) -> None:
    """Leave a call's streams where the run did; see `ArgumentHasher.find_streams_read`."""
    packed_moves = (move for move in moves if isinstance(move, bytes))
    offsets = dict(map(_STREAM_MOVE.unpack, packed_moves))
    for number, (_, position) in enumerate(_streams_in(call)):
        if number in offsets:
            position.stream.seek(max(offsets[number], 0))
        elif number in moves:
            position.stream.seek(0, io.SEEK_END)


def _streams_in(call: Call) -> Iterator[tuple[Argument, StreamPosition]]:
    for hashed_together in call.hashed_arguments:
        for argument, fingerprint in hashed_together:
            yield from ((argument, position) for position in fingerprint.stream_positions)


def _is_default_string(argument: Argument) -> bool:
    are_strings = type(argument.value) is str and type(argument.default) is str
    return are_strings and argument.value == argument.default
