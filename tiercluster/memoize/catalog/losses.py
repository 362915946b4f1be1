"""Estimates the cost of the calls that have results from before a change, and none from after."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.values.result_keys import ResultKey

from .catalog import Catalog
from .entries import parse_record, read_entries
from .reports import format_duration
from .stored import cost_in, peek_stored_results


class Loss(NamedTuple):
    """How many results would be computed again, and how many seconds they took in all."""

    results: int
    cost_s: float


NO_LOSS = Loss(0, 0.0)


class Effort(NamedTuple):
    """Limits for an estimate: the keys to list, and for how many calls to look at the results."""

    max_keys: int
    sample_size: int


def add_losses(losses: Iterable[Loss]) -> Loss:
    total = NO_LOSS
    for loss in losses:
        total = Loss(total.results + loss.results, total.cost_s + loss.cost_s)
    return total


def describe_loss(loss: Loss) -> str:
    noun = "result" if loss.results == 1 else "results"
    return f"{loss.results:,} {noun}, which took {format_duration(loss.cost_s)}"


def estimate_loss(
    catalog: Catalog, earlier: Collection[str], present: Collection[str], effort: Effort
) -> Procedure[tuple[Loss, set[bytes]]]:
    """Return the loss from a change, and the hashes of the arguments of its calls.

    Args:
        catalog: The function's catalog.
        earlier: The code versions whose results the function could use before the change.
        present: Those that it can use now. If only a library or the code in the arguments has
            changed, that has the same version as before.
        effort: The limits.
    """
    prefix = catalog.result_prefix + "{"
    encoded_keys = yield from scans.all_keys(catalog.api, prefix, effort.max_keys)

    # A call is computed only once, however many results it has, so group the keys by call.
    keys_by_call = defaultdict[bytes, dict[bytes, str]](dict)
    for encoded_key in encoded_keys:
        key = ResultKey.parse(encoded_key)
        if key is not None:
            keys_by_call[key.arguments][encoded_key] = key.version.decode()

    # Leave out the calls that have been computed again. A running call has a key too, its claim.
    old_keys: dict[bytes, bytes] = {}
    new_keys: dict[bytes, bytes] = {}
    for call, versions in keys_by_call.items():
        for encoded_key, version in versions.items():
            if version in earlier:
                old_keys.setdefault(call, encoded_key)
            elif version in present:
                new_keys[call] = encoded_key

    # The calls are hashes, so the first ones are a fair sample.
    sample = sorted(old_keys)[: effort.sample_size]
    keys = [by_call[call] for call in sample for by_call in (old_keys, new_keys) if call in by_call]
    results = yield from peek_stored_results(catalog.api, keys)
    headers = {each.encoded_key: each.header for each in results if not each.is_invalidated}
    lost = [
        old_keys[call]
        for call in sample
        if old_keys[call] in headers and new_keys.get(call) not in headers
    ]

    # The header of a quick result has no cost, and most items of a quick batch have no record.
    record_keys = [catalog.keys.record(key.removeprefix(catalog.api.space.prefix)) for key in lost]
    records = yield from read_entries(record_keys, parse_record)
    cost_s = 0.0
    for encoded_key, record in zip(lost, map(records.get, record_keys), strict=True):
        cost_s += record.cost_s if record else cost_in(headers[encoded_key]) or 0.0

    scale = len(old_keys) / max(len(sample), 1)
    return Loss(round(len(lost) * scale), cost_s * scale), set(old_keys)
