"""Chooses among the variants of a call: its cached results for different files or environments.

A result whose recorded inputs differ here, or that this process cannot load, is still right for a
colleague, another branch or another environment. So it stays, and the new result gets a key that
differs in its last digit.

    read the first variant --unusable--> read all --one is usable--> a hit
                                             '--> compute, and store in `_variant_for_new_result`

See docs/design/inputs.md#variants.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.catalog.entries import ShortGetOp
from tiercluster.memoize.catalog.stored import peek_results
from tiercluster.memoize.inputs.traces import Trace, unpack_trace
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.operations import GetOp, PeekOp
from tiercluster.operations.parts import read_manifest
from tiercluster.operations.steps import Just, Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.unstored import LONG_RUN_S
from tiercluster.values.encodings import MANIFEST
from tiercluster.values.envelopes import Envelope
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_VARIANTS
from tiercluster.values.result_keys import variant_keys, with_variant

LARGE_RESULT_BYTES: Final = 4 * 2**20
MAX_CALLS_PER_READ: Final = 256  # calls whose variants are asked for at once
MAX_SAMPLED_CALLS: Final = 16  # items of a batch by which `Variants.detect_variants` judges all


class StoredVariant(NamedTuple):
    """A valid entry, with the read that has found it and its position in that read."""

    entry: Envelope
    read: GetOp
    position: int

    @property
    def trace(self) -> Trace:
        return unpack_trace(self.entry.metadata.trace) or Trace()

    @property
    def checkout(self) -> bytes:
        """The hash that identifies the copy of the project in which the result was computed."""
        return self.trace.place

    @property
    def is_large_and_cheap(self) -> bool:
        """Whether the result is large but was quick to compute, and so is not worth its room."""
        if self.entry.flags != MANIFEST or self.entry.metadata.cost_s >= LONG_RUN_S:
            return False
        try:
            return read_manifest(self.entry.data).size_bytes > LARGE_RESULT_BYTES
        except SerializationError:  # a damaged entry is not worth its room either
            return True

    @property
    def version(self) -> int:
        """The version of the entry, which is higher for a later write."""
        found = self.read.found(self.position)
        return found.version if found else 0


def read_stored_variants(
    api: Api, encoded_keys: Sequence[bytes]
) -> Procedure[dict[bytes, StoredVariant]]:
    """Read all stored results of the calls with these keys, and return them by their own keys.

    The variants of a call have keys that differ in the last digit. This does not check whether
    their inputs have changed, and downloads no large values.
    """
    all_keys = [variant_key for key in encoded_keys for variant_key in variant_keys(key)]

    # Read the valid entries, with as many requests as their sizes need.
    stored: dict[bytes, StoredVariant] = {}
    unread_keys = list(dict.fromkeys(all_keys))
    while unread_keys:
        read = ShortGetOp(unread_keys, meta=True)
        read.inline_bytes = api.store.inline_bytes
        yield read

        entries = yield from api.valid_entries(read, read.until)
        for position, entry in entries.items():
            stored[unread_keys[position]] = StoredVariant(entry, read, position)
        unread_keys = list(read.left_out)  # those whose values did not fit into the reply

    # A large result is stored in several parts, and is useless if one of them has been evicted.
    large_keys = [key for key, variant in stored.items() if variant.entry.flags == MANIFEST]
    if large_keys:
        _, are_complete = yield from peek_results(api, large_keys)
        for key, is_complete in zip(large_keys, are_complete, strict=True):
            if not is_complete:
                del stored[key]
    return stored


class Choice(NamedTuple):
    """The variant that was chosen for a call.

    Attributes:
        call: The call, with the key of that variant.
        cached: The variant's result; None if a new result is to be stored there.
        ttl_s: The time until that result expires, if it does.
    """

    call: Call
    cached: Just | None = None
    ttl_s: float | None = None


class Variants:
    """Chooses the variants for the calls of one function."""

    def __init__(self, api: Api, keys: FunctionKeys) -> None:
        self._api = api
        self._scheme = keys.scheme
        self._function_name = keys.name
        self._has_tried_detection = False
        self._likely_variants = [0]  # those in which `read_values` last found results

    def on_unreadable_result(self, error: SerializationError) -> None:
        """React to a cached result that this process cannot decode.

        From now on, misses also try the other results stored for the same call. A custom key has
        only one result, so the user is warned at once instead.
        """
        if self._scheme.has_variants:
            self._scheme.searches_all_variants = True
        else:
            self._warn_unreadable(error)

    def keys_of_later_variants(self, call: Call) -> list[Key]:
        """Return the keys of all variants but the first."""
        if not self._scheme.has_variants:
            return []
        return [self._scheme.in_variant(call, variant).key for variant in range(1, MAX_VARIANTS)]

    def read_values(self, calls: Sequence[Call], into: dict[Key, Any]) -> Procedure[int]:
        """Add the usable results of a batch's calls to a dict, by the calls' own keys.

        The items of a batch mostly have their results in the same one or two variants. So this
        reads the variants that have served the previous items in bulk, and searches call by call
        only for the rest.

        Returns:
            How many results were found.
        """
        missed_calls = list(calls)
        used_variants = set()
        for variant in self._likely_variants:
            keys = [self._key_in_variant(call, variant) for call in missed_calls]
            values: dict[Key, Any] = {}
            read = self._api.read_many(keys, values)
            yield from self._api.errors.or_recompute(read, self.on_unreadable_result)
            if values:
                used_variants.add(variant)

            still_missed = []
            for call, key in zip(missed_calls, keys, strict=True):
                if key in values:
                    into[call.key] = values[key]
                else:
                    still_missed.append(call)
            missed_calls = still_missed
            if not missed_calls:
                break

        hit_count = len(calls) - len(missed_calls)
        if missed_calls:
            yield from self.detect_variants(calls)  # may set `searches_all_variants`
        if missed_calls and self._scheme.searches_all_variants:
            choices = yield from self.choose(missed_calls)
            for call, choice in zip(missed_calls, choices, strict=True):
                if choice.cached is not None:
                    into[call.key] = choice.cached.value
                    used_variants.add(choice.call.variant)
                    hit_count += 1

        # A new result takes the first free variant. So an item that has an outdated result has its
        # usable one in a higher variant, and starting there avoids checking the outdated one.
        if used_variants:
            self._likely_variants = sorted(used_variants, reverse=True)
        return hit_count

    @staticmethod
    def _key_in_variant(call: Call, variant: int) -> Key:
        # Hot path: `in_variant` would copy the call of each item.
        if variant == call.variant:
            return call.key
        assert isinstance(call.key, str)  # Only default keys have variants.
        return with_variant(call.key, variant)

    def detect_variants(self, missed_calls: Sequence[Call]) -> Procedure[None]:
        """After a miss, find out whether this function has any calls with several variants.

        A call normally reads only its first variant, since most functions have no others. If this
        finds others, all later misses search them, too. To keep misses cheap, only a sample of the
        calls is checked, and only once per process.
        """
        scheme = self._scheme
        if not scheme.has_variants:
            return  # Keys from ``key=`` cannot have variants.
        if scheme.searches_all_variants or self._has_tried_detection:
            return  # The answer is known already.
        self._has_tried_detection = True

        step = len(missed_calls) // MAX_SAMPLED_CALLS + 1
        sampled_calls = missed_calls[::step]
        first_keys = self._api.space.encode_keys([call.key for call in sampled_calls])
        later_keys = [key for first_key in first_keys for key in variant_keys(first_key)[1:]]
        try:
            peek = PeekOp(later_keys)
            yield peek
        except TierclusterError:
            return

        has_later_variant = any(peek.versions)  # an absent key has version 0
        if has_later_variant:
            scheme.searches_all_variants = True

    def choose(
        self, calls: Sequence[Call], *, force_search: bool = False
    ) -> Procedure[list[Choice]]:
        """Find a variant with a usable result for each call, or else one to store a result in.

        Most functions have only one result for each call. So to save a request, the variants are
        read only if ``force_search`` is set, or once this function is known to have several. A call
        keeps its current key if nothing is read, or if the read fails.
        """
        should_search = force_search or self._scheme.searches_all_variants
        if not (should_search and self._scheme.has_variants):
            return _keep_current_keys(calls)

        choices: list[Choice] = []
        for start in range(0, len(calls), MAX_CALLS_PER_READ):
            chunk = calls[start : start + MAX_CALLS_PER_READ]
            chosen = yield from self._api.errors.or_recompute(self._read_and_choose(chunk))
            choices += _keep_current_keys(chunk) if chosen is None else chosen
        return choices

    def find_first(self, calls: Sequence[Call]) -> Procedure[Choice | None]:
        """Return the usable result of the first of these calls that has one, with a single read."""
        choices = yield from self._read_and_choose(calls, stop_at_hit=True)
        return choices[-1] if choices[-1].cached is not None else None

    def _read_and_choose(
        self, calls: Sequence[Call], *, stop_at_hit: bool = False
    ) -> Procedure[list[Choice]]:
        """Read the stored variants of all these calls together, and choose one for each call."""
        encoded_keys = self._api.space.encode_keys([call.key for call in calls])
        stored_by_key = yield from read_stored_variants(self._api, encoded_keys)

        choices = []
        for call, encoded_key in zip(calls, encoded_keys, strict=True):
            stored_by_number = {
                number: stored_by_key[key]
                for number, key in enumerate(variant_keys(encoded_key))
                if key in stored_by_key
            }
            choice = yield from self._choose_among(call, stored_by_number)
            choices.append(choice)
            if stop_at_hit and choice.cached is not None:
                break
        return choices

    def _choose_among(self, call: Call, stored: Mapping[int, StoredVariant]) -> Procedure[Choice]:
        """Return the newest of a call's stored results that is usable, or a key for a new one.

        Args:
            call: The call that has missed.
            stored: Its results for different files or environments, by their variant numbers.
        """
        newest_first = sorted(stored, key=lambda number: stored[number].version, reverse=True)

        decode_errors = []
        for number in newest_first:
            variant = stored[number]
            try:
                # This returns None if the files or variables that the result used have changed.
                cached = yield from self._api.load(variant.entry, variant.read, variant.position)
            except SerializationError as error:
                decode_errors.append(error.with_traceback(None))
                continue
            if cached is not None:
                found = variant.read.found(variant.position)
                ttl_s = found.ttl if found else None
                return Choice(self._scheme.in_variant(call, number), cached, ttl_s)

        # No variant is usable, so the caller will compute a new result.
        if decode_errors:
            self._warn_unreadable(decode_errors[0])

        oldest_first = {number: stored[number] for number in reversed(newest_first)}
        our_checkout = self._scheme.input_checker.location_hash()
        number_for_new_result = _variant_for_new_result(oldest_first, our_checkout)
        return Choice(self._scheme.in_variant(call, number_for_new_result))

    def _warn_unreadable(self, error: SerializationError) -> None:
        self._api.swallowed.note(error, "treated as a miss", self._function_name)


def _keep_current_keys(calls: Sequence[Call]) -> list[Choice]:
    return [Choice(call) for call in calls]


def _variant_for_new_result(stored: Mapping[int, StoredVariant], our_checkout: bytes) -> int:
    """Return the number of the variant in which to store a new result, perhaps replacing one.

    Args:
        stored: The call's stored variants by their numbers, oldest first.
        our_checkout: The hash that identifies this copy of the user's project.
    """
    # Rather than take more room, replace a large result of ours that is quick to recompute.
    for number, variant in stored.items():
        if variant.checkout == our_checkout and variant.is_large_and_cheap:
            return number

    for number in range(MAX_VARIANTS):
        if number not in stored:
            return number

    # Evict the oldest variant of the checkout that has the most results. So if one user's input
    # file changes daily, they replace their own results and not those of their colleagues.
    checkouts = {number: variant.checkout for number, variant in stored.items()}
    result_counts = Counter(checkouts.values())
    result_counts[our_checkout] += 1  # for the result that we are about to store

    def eviction_priority(number: int) -> tuple[int, bool]:
        checkout = checkouts[number]
        is_ours = checkout == our_checkout  # in a tie, we give way
        return result_counts[checkout], is_ours

    return max(stored, key=eviction_priority)  # of equal ones, `max` returns the first
