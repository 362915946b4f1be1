"""Counts the stored results that changes of a function would set aside, and their cost."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple

from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.values.result_keys import ResultKey

from .catalog import Catalog
from .entries import in_batches, parse_record, read_entries
from .records import Record
from .stored import cost_in, peek_stored_results


class Loss(NamedTuple):
    """How many results would be computed again, and how many seconds they took in all."""

    results: int
    cost_s: float


class Effort(NamedTuple):
    """Limits for an estimate: the keys to list, and how many of those results to look at."""

    max_keys: int
    sample_size: int


class PresentUse(NamedTuple):
    """Which results a function can use as it is now.

    Attributes:
        versions: Its code version, and those that are kept for it.
        code_labels: Names the code in the arguments of the calls in question.
        since: The Unix time at which it was first used, if it has been.
    """

    versions: Collection[str]
    code_labels: Collection[str]
    since: float | None


def count_losses(
    catalog: Catalog,
    earlier_versions: Sequence[Collection[str]],
    present: PresentUse,
    effort: Effort | None = None,
) -> Procedure[list[Loss]]:
    """Count the calls that have a result from before a change, and none from after it.

    Args:
        catalog: The function's catalog.
        earlier_versions: For each change, the code versions whose results the function could use
            before it. A call is counted only for the first change that sets its result aside.
        present: What the function can use now. If only a library or the code in the arguments has
            changed, that has the same version as before.
        effort: Estimate within these limits, instead of looking at every result.
    """
    max_keys = None if effort is None else effort.max_keys
    encoded_keys = yield from scans.all_keys(catalog.api, catalog.result_prefix + "{", max_keys)

    # A call is computed only once, however many results it has, so group the keys by call.
    keys_by_version = defaultdict[str, dict[bytes, list[bytes]]](dict)
    for encoded_key in encoded_keys:
        key = ResultKey.parse(encoded_key)
        if key is not None:
            keys_by_version[key.version.decode()].setdefault(key.arguments, []).append(encoded_key)

    # Leave out the calls that have been computed again. Under an unchanged version, those are the
    # calls with a second result.
    all_earlier = {version for versions in earlier_versions for version in versions}
    settled_calls = set[bytes]()
    for version in present.versions:
        for call, keys in keys_by_version[version].items():
            if version not in all_earlier or (len(keys) > 1 and present.since is not None):
                settled_calls.add(call)

    losses = []
    for versions in earlier_versions:
        key_by_call = {
            call: keys[0]
            for version in versions
            for call, keys in keys_by_version[version].items()
            if call not in settled_calls
        }
        settled_calls.update(key_by_call)

        # The keys begin with hashes, so the first ones are a fair sample.
        sample = sorted(key_by_call.values())
        if effort is not None:
            sample = sample[: effort.sample_size]
        count, cost_s = yield from _add_up(catalog, sample, present)

        scale = len(key_by_call) / max(len(sample), 1)
        losses.append(Loss(round(count * scale), cost_s * scale))
    return losses


def _add_up(catalog: Catalog, keys: Sequence[bytes], present: PresentUse) -> Procedure[Loss]:
    """Count the valid results under these keys, except those of other or of present code."""
    count = 0
    cost_s = 0.0
    for batch in in_batches(keys):
        results = yield from peek_stored_results(catalog.api, batch)
        results = [result for result in results if not result.is_invalidated]
        record_keys = [
            catalog.keys.record(result.encoded_key.removeprefix(catalog.api.space.prefix))
            for result in results
        ]
        records = yield from read_entries(record_keys, parse_record)

        for result, record_key in zip(results, record_keys, strict=True):
            record = records[record_key]
            if record is None:  # as for most items of a quick batch
                count += 1
                cost_s += cost_in(result.header) or 0.0
            elif _is_set_aside(record, present):
                count += 1
                cost_s += record.cost_s
    return Loss(count, cost_s)


def _is_set_aside(record: Record, present: PresentUse) -> bool:
    is_new = present.since is not None and record.stored_at >= present.since
    if is_new and record.version in present.versions:
        return False
    return {label for label, _ in record.inputs}.issuperset(present.code_labels)
