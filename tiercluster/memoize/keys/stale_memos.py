"""Detects that a result may be computed from an outdated value that the program keeps in memory.

Such a value sits in a *memo*: a function under `functools.cache`, or a variable or attribute that
is loaded on first use. Its loader is the code that fills it.

The outdated value would be stored in the new result, and so outlive the process. So the result is
not stored. Clearing the memo could break the program, since it may hold a singleton.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.hashing.fingerprints import LRU_CACHE_WRAPPER
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs.files import MAX_FILES
from tiercluster.memoize.inputs.traces import InputId, Kind
from tiercluster.memoize.symbols import SymbolKind

from .call import Call
from .key_settings import KeySettings

# Besides files, these are the inputs of a call that any loader may have read.
_SHARED_INPUT_KINDS = (SymbolKind.ENVIRONMENT_VARIABLE, SymbolKind.URL)

# For each memo, the first hash that was seen of each input since the memo was last empty.
_inputs_by_memo: WeakKeyDictionary[Any, Recent[Hashable, bytes]] = WeakKeyDictionary()


def check_memos(
    settings: KeySettings,
    call: Call,
    guessed: Mapping[InputId, bytes],
    seen: Mapping[InputId, bytes],
) -> Iterator[HiddenInput]:
    """Yield a hidden input for each in-memory cache (*memo*) whose inputs have changed.

    For example, a `functools.cache` helper has read a file, and the file was then edited. The
    helper still returns the old contents, so a result that is computed from them must not be
    stored.

    Args:
        settings: The cached function's options.
        call: The call. It is checked both before and after its run.
        guessed: The hashes of the inputs that the run was not seen to read, but may depend on.
        seen: The hashes of the inputs that the run has read itself.
    """
    for memo, code_digest in _memos_of(call):
        # The hashes that the inputs had when we first saw them together with this memo.
        # A new or cleared memo starts afresh.
        baseline = _inputs_by_memo.get(memo)
        is_function = type(memo) is LRU_CACHE_WRAPPER
        if baseline is None or (is_function and memo.cache_info().currsize == 0):
            baseline = Recent(MAX_FILES)
            _inputs_by_memo[memo] = baseline

        # A file that the run has read itself was not taken from the memo, so it is not outdated.
        # Its current hash becomes the new baseline.
        for input_id, digest in seen.items():
            baseline.put(input_id, digest)

        # Remember the hashes of new inputs, and compare those of known ones.
        current_inputs = [*_possible_inputs(settings, call, code_digest), *guessed.items()]
        has_changed_input = False
        for name, digest in current_inputs:
            first_digest = baseline.get(name)
            if first_digest is None:
                baseline.put(name, digest)
            elif first_digest != digest:
                has_changed_input = True
        if has_changed_input:
            yield _describe_stale_memo(memo)


def note_empty_memos(memos: Iterable[Any]) -> None:
    """Tell `check_memos` that these memoized functions were empty when the latest run began."""
    for memo in memos:
        _inputs_by_memo[memo] = Recent(MAX_FILES)


def _memos_of(call: Call) -> Iterator[tuple[Any, bytes | None]]:
    """Yield each in-memory cache that a call may use, with the hash of the code that fills it.

    Such a cache is a `functools.cache` helper, or a variable or attribute that is loaded on first
    use. The hash is None if that code is unknown.
    """
    # The helpers and variables that the analysis of the code has found before the run.
    for code in call.reachable_code:
        yield from code.memo_digests.items()

    # Variables that this run has filled, as by ``if model is None: model = load()``, show up only
    # in the analysis from after the run.
    for code in call.reachable_code_after:
        has_lazy_variables = bool(code.writes.loads)
        if has_lazy_variables:
            yield from code.memo_digests.items()

    # The lazily loaded attributes of the arguments, which their classes' methods fill.
    argument_classes = [code for code in call.reachable_code if code.origin.is_argument]
    for attribute in call.lazily_loaded_attributes:
        method_digests: set[bytes] = set()
        for class_code in argument_classes:
            method_digests.update(class_code.hash_loaders_of(attribute.name))
        if method_digests:
            yield attribute, digest_of(sorted(method_digests))


def _possible_inputs(
    settings: KeySettings, call: Call, code_digest: bytes | None
) -> Iterator[tuple[Hashable, bytes]]:
    """Yield what a value in an in-memory cache may depend on, as pairs of an id and a hash.

    That is the code which has loaded the value, and the call's files, environment variables and
    URLs. ``code_digest`` is the hash of that code, or None if the code is unknown.
    """
    if code_digest is None:  # the code is unknown, so take all of the cached function's code
        function_code = call.reachable_code[0]
        yield settings.prefix, function_code.digest
    else:
        # Two cached functions may share a memo. If their options differ, so do their hashes of its
        # code, which would look like an edit. Only hashes with the same id are compared between
        # calls, so the options serve as the id.
        options = (settings.tracking.untracked, *settings.tracking.hash_by)
        yield options, code_digest

    for path, digest in call.files.items():
        yield InputId(Kind.FILE, path), digest
    for symbol, digest in call.inputs.items():
        if symbol.kind in _SHARED_INPUT_KINDS:  # an environment variable or a URL
            yield symbol, digest


def _describe_stale_memo(memo: Any) -> HiddenInput:
    """Describe an outdated in-memory cache, with advice on how to reset it."""
    if type(memo) is LRU_CACHE_WRAPPER:
        name = getattr(memo, "__name__", "the helper")
        remedy = f"Call {name}.cache_clear()"
    else:
        name = memo.name
        remedy = f"Reset {name}, or restart Python"
    return HiddenInput(f"{name} still holds values from before its code or inputs changed", remedy)
