"""Detects that a result may be computed from an outdated value that the program keeps in memory.

Such a value sits in a *memo*: a function under `functools.cache`, or a variable or attribute that
is loaded on first use. Its *loader* is the code that fills it.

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
    """Yield each in-memory cache that was filled before one of its inputs changed.

    An example is a memoized function that has read a file, which was then edited. Call
    this before a run, and again afterwards with the inputs that the run has revealed.

    Args:
        settings: The cached function's options.
        call: The call.
        guessed: The hashes of inputs that the run was not seen to read, perhaps because a loader
            had cached them.
        seen: The hashes of the inputs that the run has read itself.
    """
    for memo, code_digest in _memos_of(call):
        first_digests = _input_digests_of(memo)  # each input's hash when the cache was filled

        # What the run has just read did not come from the memo, so it cannot be outdated.
        for name, digest in seen.items():
            first_digests.put(name, digest)

        inputs = [*_possible_inputs(settings, call, code_digest), *guessed.items()]
        has_changed_input = _record_and_compare(first_digests, inputs)

        if has_changed_input:
            yield _describe_stale_memo(memo)


def _is_filled_function(memo: Any) -> bool:
    """Return whether a memo is a function under `functools.cache` that holds any results."""
    is_function = type(memo) is LRU_CACHE_WRAPPER
    return is_function and memo.cache_info().currsize > 0


def _input_digests_of(memo: Any) -> Recent[Hashable, bytes]:
    """Return the record of a memo's inputs, starting a new one if the memo is new or cleared."""
    digests = _inputs_by_memo.get(memo)
    is_empty_function = type(memo) is LRU_CACHE_WRAPPER and not _is_filled_function(memo)
    if digests is None or is_empty_function:
        digests = _inputs_by_memo[memo] = Recent(MAX_FILES)
    return digests


def note_empty_memos(memos: Iterable[Any]) -> None:
    """Tell `check_memos` that these memoized functions were empty when the latest run began."""
    for memo in memos:
        _inputs_by_memo[memo] = Recent(MAX_FILES)


def _memos_of(call: Call) -> Iterator[tuple[Any, bytes | None]]:
    """Yield each memo that a call may use, with the hash of its loader's code if that is known."""
    # The memos that the code referred to before the run.
    for code in call.reachable_code:
        yield from code.memo_digests.items()

    # Variables that this run has filled, as by ``if model is None: model = load()``, show up only
    # in the analysis from after the run.
    for code in call.reachable_code_after:
        has_lazy_variables = bool(code.writes.loads)
        if has_lazy_variables:
            yield from code.memo_digests.items()

    # The attributes of arguments that are loaded on first use, by methods of their classes.
    argument_classes = [code for code in call.reachable_code if code.origin.is_argument]
    lazy_attributes = call.lazily_loaded_attributes
    for attribute in lazy_attributes:
        method_digests: set[bytes] = set()
        for class_code in argument_classes:
            method_digests.update(class_code.hash_loaders_of(attribute.name))
        if method_digests:
            yield attribute, digest_of(sorted(method_digests))


def _possible_inputs(
    settings: KeySettings, call: Call, code_digest: bytes | None
) -> Iterator[tuple[Hashable, bytes]]:
    """Yield each input that a memo's value may depend on, as an identifier and its current hash.

    These are the loader's code, and the call's files, environment variables and URLs.
    ``code_digest`` is the hash of the loader's own code and variables, if that is known.
    """
    if code_digest is None:
        # Any change of the cached function's code may then be a change of the loader.
        function_code = call.reachable_code[0]
        yield settings.prefix, function_code.digest
    else:
        # The loader's hash depends on these options, so compare it only under the same options.
        options = (settings.tracking.untracked, *settings.tracking.hash_by)
        yield options, code_digest

    for path, digest in call.files.items():
        yield InputId(Kind.FILE, path), digest
    for symbol, digest in call.inputs.items():
        if symbol.kind in _SHARED_INPUT_KINDS:
            yield symbol, digest


def _record_and_compare(
    first_digests: Recent[Hashable, bytes], inputs: Iterable[tuple[Hashable, bytes]]
) -> bool:
    """Remember the hashes of new inputs, and return whether any known input has changed."""
    has_changed = False
    for name, digest in inputs:
        first_digest = first_digests.get(name)
        if first_digest is None:
            first_digests.put(name, digest)
        elif first_digest != digest:
            has_changed = True
    return has_changed


def _describe_stale_memo(memo: Any) -> HiddenInput:
    """Describe an outdated in-memory cache, with advice on how to reset it."""
    if type(memo) is LRU_CACHE_WRAPPER:
        name = getattr(memo, "__name__", "the helper")
        remedy = f"Call {name}.cache_clear()"
    else:
        name = memo.name
        remedy = f"Reset {name}, or restart Python"
    return HiddenInput(f"{name} still holds values from before its code or inputs changed", remedy)
