"""The *variants* of a call: several results under keys that differ only in their last digit.

A result that fails its trace here, or that this process cannot load, is still right for a
colleague, another branch or another environment. So it stays, and the new one takes another key.

    read the first variant --unusable--> read all --one is usable--> a hit
                                             '--> compute, and store in the `_vacancy`

See docs/design/inputs.md#variants.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from tiercluster.calls.api import Api
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.catalog.catalog import ShortGetOp, peek_results
from tiercluster.memoize.inputs.traces import Trace, unpack_trace
from tiercluster.memoize.keys.default_keys import Call
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.operations import GetOp, PeekOp
from tiercluster.operations.parts import read_manifest
from tiercluster.operations.steps import Just, Procedure
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_VARIANTS
from tiercluster.values.result_keys import variant_keys
from tiercluster.values.serialization import MANIFEST, Envelope

PRECIOUS_S: Final = 1.0  # users notice when a result that took so long is computed again
BULKY_BYTES: Final = 4 * 2**20
MAX_SEARCHED: Final = 256  # calls whose variants are asked for at once
MAX_PROBED: Final = 16  # items of a batch by which `Variants.probe` judges all


class Stored(NamedTuple):
    """A valid entry, with the read that has found it and its position in that read."""

    entry: Envelope
    read: GetOp
    at: int

    @property
    def trace(self) -> Trace:
        return unpack_trace(self.entry.metadata.trace) or Trace()

    @property
    def is_bulky(self) -> bool:
        """Whether the result is large but was quick to compute, and so is not worth its room."""
        if self.entry.flags != MANIFEST or self.entry.metadata.cost_s >= PRECIOUS_S:
            return False
        with suppress(SerializationError):
            return read_manifest(self.entry.data).size_bytes > BULKY_BYTES
        return True

    @property
    def version(self) -> int:
        """The version of the entry, which is higher for a later write."""
        found = self.read.found(self.at)
        return found.version if found else 0


def survey(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[dict[bytes, Stored]]:
    """Return the stored variants of these keys. No trace is checked, and nothing is downloaded."""
    found: dict[bytes, Stored] = {}
    left = [*dict.fromkeys(variant for key in encoded_keys for variant in variant_keys(key))]
    while left:
        read = ShortGetOp(left, meta=True)
        read.inline_bytes = api.store.inline_bytes
        yield read
        for at, entry in (yield from api.valid_entries(read, read.until)).items():
            found[left[at]] = Stored(entry, read, at)
        left = [*read.left_out]
    if large := [key for key in found if found[key].entry.flags == MANIFEST]:
        _, are_complete = yield from peek_results(api, large)
        for key, is_complete in zip(large, are_complete, strict=True):
            if not is_complete:
                del found[key]
    return found


class Choice(NamedTuple):
    """The variant that was chosen for a call.

    Attributes:
        call: The call, with the key of that variant.
        found: The variant's result; None if a new result is to be stored there.
    """

    call: Call
    found: Just | None = None


class Variants:
    """Chooses the variants for the calls of one function."""

    def __init__(self, api: Api, keys: FunctionKeys) -> None:
        self._api = api
        self._scheme = keys.scheme
        self._name = keys.name
        self._has_probed = False

    def note_unreadable(self, error: SerializationError) -> None:
        """React to a cached result that this process cannot decode.

        From now on, misses also try the other results stored for the same call. A custom key has
        only one result, so the user is warned at once instead.
        """
        if self._scheme.has_variants:
            self._scheme.has_outdated = True
        else:
            self._warn(error)

    def later_keys(self, call: Call) -> list[Key]:
        """Return the keys of all variants but the first."""
        count = MAX_VARIANTS if self._scheme.has_variants else 1
        return [self._scheme.in_variant(call, variant).key for variant in range(1, count)]

    def probe(self, missed: Sequence[Call]) -> Procedure[None]:
        """Check whether calls that missed their first key have results under alternative keys.

        If so, later misses search those variants too. Only a sample is checked, and only once. This
        is needed after a read that did not try to reserve its key, which would have revealed them.
        """
        if self._has_probed or self._scheme.has_outdated or not self._scheme.has_variants:
            return
        self._has_probed = True
        sample = missed[:: len(missed) // MAX_PROBED + 1]
        firsts = self._api.space.encode_keys([call.key for call in sample])
        with suppress(TierclusterError):
            yield (peek := PeekOp([key for first in firsts for key in variant_keys(first)[1:]]))
            self._scheme.has_outdated |= any(peek.versions)

    def choose(self, calls: Sequence[Call], *, always: bool = False) -> Procedure[list[Choice]]:
        """Find a variant with a usable result for each call, or else one to store a result in.

        Unless ``always``, nothing is read until the function has met an unusable result.
        """
        choices = [*map(Choice, calls)]
        if self._scheme.has_variants and (always or self._scheme.has_outdated):
            for start in range(0, len(calls), MAX_SEARCHED):
                portion = slice(start, start + MAX_SEARCHED)
                searched = yield from self._api.or_recompute(self._search(calls[portion]))
                choices[portion] = searched or choices[portion]
        return choices

    def _search(self, calls: Sequence[Call]) -> Procedure[list[Choice]]:
        encoded_keys = self._api.space.encode_keys([call.key for call in calls])
        stored = yield from survey(self._api, encoded_keys)
        choices = []
        for call, encoded_key in zip(calls, encoded_keys, strict=True):
            keys = enumerate(variant_keys(encoded_key))
            taken = {variant: stored[key] for variant, key in keys if key in stored}
            choices.append((yield from self._choose_among(call, taken)))
        return choices

    def _choose_among(self, call: Call, taken: Mapping[int, Stored]) -> Procedure[Choice]:
        newest_first = sorted(taken, key=lambda variant: -taken[variant].version)
        errors = []
        for variant in newest_first:
            try:
                if found := (yield from self._api.load(*taken[variant])):
                    return Choice(self._scheme.in_variant(call, variant), found)
            except SerializationError as error:
                errors.append(error.with_traceback(None))
        if errors:
            self._warn(errors[0])
        call.has_unusable = bool(taken)
        oldest_first = {variant: taken[variant] for variant in reversed(newest_first)}
        vacancy = _vacancy(oldest_first, self._scheme.input_checker.location_hash())
        return Choice(self._scheme.in_variant(call, vacancy))

    def _warn(self, error: SerializationError) -> None:
        self._api.swallowed.note(error, "treated as a miss", self._name)


def _vacancy(taken: Mapping[int, Stored], here: bytes) -> int:
    """Return the variant in which to store a new result.

    Args:
        taken: The stored variants, oldest first.
        here: The writer's `InputChecker.location_hash`, which identifies its checkout.
    """
    places = {variant: stored.trace.place for variant, stored in taken.items()}
    bulky = [variant for variant in taken if places[variant] == here and taken[variant].is_bulky]
    free = [variant for variant in range(MAX_VARIANTS) if variant not in taken]
    if unneeded := bulky + free:
        return unneeded[0]
    # The oldest of the place that has the most, counting the new result. So a checkout whose file
    # changes daily replaces its own results, and not those of colleagues.
    counts = Counter([here, *places.values()])
    return max(places, key=lambda variant: (counts[places[variant]], places[variant] == here))
