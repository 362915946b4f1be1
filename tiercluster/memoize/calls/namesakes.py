"""Keeps an invalidation from deleting the results of an equally named script of another project.

All of a user's projects share the default local cache, and ``load`` in one ``main.py`` has the same
key prefix as ``load`` in another. See docs/decisions/0087-colleagues-and-laptops.md.
"""

from __future__ import annotations

from contextlib import suppress

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.catalog import Catalog, Symbols, in_batches, shortened
from tiercluster.memoize.catalog.pruning import version_in
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.function_keys import Scheme
from tiercluster.store.selectors import Selection
from tiercluster.store.steps import Procedure
from tiercluster.values.keys import Key


def delete_own(
    api: Api, scheme: Scheme, catalog: Catalog, prefix: str, kept: Key = ""
) -> Procedure[int | None]:
    """Delete the script's own results and claims under a prefix, apart from the key ``kept``.

    Returns:
        The number of results. None if no other script has results there, or if the cache fails.
        The caller must then delete the whole prefix, which is quicker and outlasts a failure.
    """
    if not catalog.folder or not isinstance(scheme, DefaultKeys):
        return None
    with suppress(TierclusterError):
        listed = yield from scans.all_keys(api, prefix)
        versions = set(map(version_in, listed))
        others = yield from catalog.of_namesakes(versions)
        if spared := {version for version in others if _has_other_code(others[version], scheme)}:
            for version in (versions - spared) | {scheme.version()}:  # a scan lists no claims
                selection = Selection(
                    api.space.starting_with(prefix),
                    f"*:{version}:*",
                    spared=str(kept)[len(prefix) :],
                )
                yield from scans.delete_selected(api, selection.encode())
            deleted = {api.space.text(key) for key in listed if version_in(key) not in spared} - {
                kept
            }
            for keys in in_batches([*deleted]):
                yield from catalog.invalidate(keys)
            return len(deleted)
    return None


def _has_other_code(other: Symbols, scheme: DefaultKeys) -> bool:
    """Return whether a function differs. If only globals do, the caller may use that version."""
    own = dict(shortened(scheme.current()[0].symbols))
    return any(
        label.startswith("function ") and own.get(label, digest) != digest
        for label, digest in other.digests
    )
