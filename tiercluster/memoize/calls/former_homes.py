"""The names under which a script has stored results before its project got the present one.

``git init``, the first commit, a remote and a pyproject.toml each give a script another `Home`, and
so other keys. Two kinds of catalog entries say which earlier keys a function may still use:

    permit   a random token for one copy of the script: a path on a machine
    owner    for one name, the token of the only copy that has missed under it, or `_SHARED`

A copy uses a former name while the two are equal, so a lost entry only costs a miss. An
invalidation cannot know the former names of other copies, and deletes their permits instead.
See docs/design/keys.md#scripts.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, lru_cache

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.catalog import LAST_USE_TTL_S, MAX_WRITE_S, Catalog, read_entries
from tiercluster.memoize.catalog.entry_keys import NAME_OWNER
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.projects import MAX_HOMES, Home, possible_homes
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.operations import DeleteOp, Mode, OnceStoreOp, StoreOp
from tiercluster.operations.selectors import Selection
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.platforms.machines import host_name
from tiercluster.values.serialization import COST, PERSISTENT, RAW, TOKEN_BYTES

_SHARED = b"shared"  # the other copy may belong to another project, such as a template
_FLAGS = bytes((RAW | COST | PERSISTENT,))  # to last as long as the costliest result

_Entries = dict[bytes, bytes | None]


class FormerHomes:
    """Finds the former homes of one function. It has none if ``home`` has no path."""

    def __init__(self, api: Api, keys: FunctionKeys, catalog: Catalog, home: Home) -> None:
        self._api = api
        self._keys = keys
        self._catalog = catalog
        self._home = home
        self._may_have_any = True

    def after_miss(self) -> Procedure[list[Home]]:
        """Note that this copy uses the present name, and return the homes to read.

        Once there are none, later misses make no request.
        """
        if not (self._home.path and self._may_have_any):
            return []
        try:
            entries = yield from self._entries()
        except TierclusterError:
            return []
        with suppress(TierclusterError):  # such as for read-only credentials
            yield from with_deadline(monotonic() + MAX_WRITE_S, self._note_use(entries))
        homes = self._owned(entries)
        self._may_have_any = bool(homes)
        return homes

    def current(self) -> Procedure[list[Home]]:
        """Return the homes that this copy may use, without writing anything."""
        return self._owned((yield from self._entries())) if self._has_project else []

    def revoke_others(self) -> Procedure[list[Home]]:
        """Delete the permits of other copies. Return the homes that the caller must invalidate."""
        if not self._has_project:
            return []
        api = self._api
        with self.revoking_on_failure():
            entries = yield from self._entries()
            # An entry that a failed tier hides must not come back after the invalidation.
            if missing := [key for key, data in entries.items() if data is None]:
                yield DeleteOp(missing)
            others = Selection(self._catalog.copy_tokens_prefix, spared=self._copy).encode()
            yield from with_deadline(api.end_of_call(), api.store.delete_selected(others, None))
        return self._owned(entries)

    @contextmanager
    def revoking_on_failure(self) -> Iterator[None]:
        """Queue a delete of all permits if the block fails, since earlier results may remain."""
        try:
            yield
        except TierclusterError as error:
            if self._has_project:
                permits = self._catalog.copy_tokens_prefix
                sweep = scans.sweep_of(self._api, permits)
                self._api.unconfirmed.add_pending_group(error, permits, sweep)
            raise

    def after_clear(self) -> None:
        """Have the next miss note its use again, since the present name has no owner now."""
        self._may_have_any = True

    @property
    def _has_project(self) -> bool:
        """Whether any copy can have had a name before the present one."""
        return bool(self._home.path and self._home.checkout)

    @cached_property
    def _copy(self) -> str:
        machine = "" if self._api.store.directory else host_name()
        return digest_of(os.fsencode(f"{machine}:{self._home.path}")).hex()[:16]

    @property
    def _permit_key(self) -> bytes:
        return self._catalog.copy_tokens_prefix + self._copy.encode()

    @cached_property
    def _owner_keys(self) -> dict[Home, bytes]:
        homes = other_homes(self._home) if self._has_project else []
        return {
            home: Catalog(self._api, self._keys.prefix_at(home)).keys.entry(NAME_OWNER)
            for home in homes
        }

    def _entries(self) -> Procedure[_Entries]:
        return _read(
            [self._permit_key, self._catalog.keys.entry(NAME_OWNER), *self._owner_keys.values()]
        )

    def _owned(self, entries: _Entries) -> list[Home]:
        token = entries[self._permit_key]
        return [home for home, key in self._owner_keys.items() if token and entries[key] == token]

    def _note_use(self, entries: _Entries) -> Procedure[None]:
        key = self._catalog.keys.entry(NAME_OWNER)
        if entries[key] == _SHARED:
            return
        permit = self._permit_key
        token = entries[permit] or (yield from _added(permit, os.urandom(TOKEN_BYTES)))
        owner = entries[key] or (yield from _added(key, token))
        if owner != token:
            yield StoreOp(Mode.SET, (key,), (_SHARED,), _FLAGS, LAST_USE_TTL_S)


@lru_cache(MAX_HOMES)
def other_homes(home: Home) -> list[Home]:
    """Return the homes that a script may have had before this one."""
    return [other for other in possible_homes(home.path) if other.name != home.name]


def _read(keys: Sequence[bytes]) -> Procedure[_Entries]:
    return read_entries(keys, lambda key, data: data)


def _added(key: bytes, data: bytes) -> Procedure[bytes]:
    """Store an entry unless there is one, and return the value that the key then has."""
    yield (write := OnceStoreOp(Mode.ADD, (key,), (data,), _FLAGS, LAST_USE_TTL_S))
    return data if write.versions[0] else (yield from _read([key]))[key] or data
