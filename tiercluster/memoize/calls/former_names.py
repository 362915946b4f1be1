"""Finds the results that a script has stored under an earlier name of its project.

Each copy of a script has a random *token*. For each project name, the cache holds an *owner*: the
token of the first copy that has used the name.

The keys of a script's functions contain the name of its project. ``git init``, the first commit, a
remote and a pyproject.toml each change that name. Two kinds of catalog entries say which earlier
names a function may still use:

    copy token   a random value that identifies one copy of the script: a path on a machine
    name owner   for one name, the token of the only copy that has missed under it, or `_SHARED`

A copy uses a former name while the two are equal, so a lost entry only costs a miss. An
invalidation cannot know the former names of other copies, and deletes their tokens instead.
See docs/design/keys.md#scripts.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, lru_cache

from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.catalog import LAST_USE_TTL_S, MAX_WRITE_S, Catalog
from tiercluster.memoize.catalog.entries import read_entries
from tiercluster.memoize.catalog.entry_keys import NAME_OWNER, catalog_keys_for
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.projects import MAX_HOMES, Home, possible_homes
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.operations import DeleteOp, Mode, OnceStoreOp, StoreOp
from tiercluster.operations.selectors import Selection
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.platforms.machines import host_name
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.values.encodings import COST, PERSISTENT, RAW
from tiercluster.values.envelopes import TOKEN_BYTES

_SHARED = b"shared"  # the other copy may belong to another project, such as a template
_FLAGS = bytes((RAW | COST | PERSISTENT,))  # to last as long as the costliest result

_Entries = dict[bytes, bytes | None]


class FormerNames:
    """Finds the former names of one function's script. It has none if ``script`` has no path."""

    def __init__(self, api: Api, keys: FunctionKeys, catalog: Catalog, script: Home) -> None:
        self._api = api
        self._keys = keys
        self._catalog = catalog
        self._script = script
        self._may_have_former_names = True

    def find_after_miss(self) -> Procedure[list[Home]]:
        """After a miss, return the project's former names, under which the result may be stored.

        The keys of a script's functions contain the project's name, which changes with ``git init``
        or a new pyproject.toml. This also registers the current name, for use after a later change.
        """
        if not self._script.path or not self._may_have_former_names:
            return []

        try:
            entries = yield from self._read_ownership()  # which script has used which name
        except TierclusterError:
            return []

        # Register the name only if that is quick and allowed. The client may be read-only.
        with suppress(TierclusterError):
            deadline = monotonic() + MAX_WRITE_S
            yield from with_deadline(deadline, self._register_current_name(entries))

        # Remember if there are none, so that later misses need no request.
        former_names = self._names_owned_by_this_copy(entries)
        self._may_have_former_names = bool(former_names)
        return former_names

    def find(self) -> Procedure[list[Home]]:
        """Return the former names that this copy may use, without writing anything."""
        if not self._is_in_project:
            return []
        entries = yield from self._read_ownership()
        return self._names_owned_by_this_copy(entries)

    def has_copy_under_other_name(self) -> Procedure[bool]:
        """Return whether a copy of this script has run the function under another project name.

        Keys contain the project's name. So if a colleague keeps the script in a project with
        another name, we do not get their results. That explains a miss.
        """
        if not self._script.path:
            return False

        entries = yield from self._read_ownership()
        our_token = entries[self._token_key]
        owner_of_our_name = entries[self._current_owner_key]
        if owner_of_our_name not in (None, our_token):
            return False  # Another copy agrees on the name, so that is not the problem.

        # The script may also have run at another path, or on another machine.
        token_keys = yield from self._catalog.list_copy_tokens(limit=2)  # one may be our own
        return any(key != self._token_key for key in token_keys)

    def revoke_other_copies(self) -> Procedure[list[Home]]:
        """Stop other copies of the script from using results that they stored under former names.

        An invalidation cannot find those results, because it does not know the other copies' former
        names. Instead it deletes each copy's token, the random value that proves that a name was
        its own.

        Returns:
            The former names of this copy, whose results the caller must invalidate itself.
        """
        if not self._is_in_project:
            return []

        with self.revoking_on_failure():
            entries = yield from self._read_ownership()

            # Delete the entries that the read has not found, since their tier may only be down.
            # Otherwise one could come back, and revive a name whose results are not invalidated.
            absent_keys = [key for key, data in entries.items() if data is None]
            if absent_keys:
                yield DeleteOp(absent_keys)

            other_tokens = Selection(self._catalog.copy_tokens_prefix, excluded=self._copy_id)
            delete = self._api.store.delete_selected(other_tokens.encode(), None)
            yield from with_deadline(self._api.new_deadline(), delete)

        return self._names_owned_by_this_copy(entries)

    @contextmanager
    def revoking_on_failure(self) -> Iterator[None]:
        """Queue a delete of all copies' tokens if the block fails, since old results may remain."""
        try:
            yield
        except TierclusterError as error:
            if self._is_in_project:
                prefix = self._catalog.copy_tokens_prefix
                delete = scans.bulk_delete_of(self._api, prefix)
                self._api.unconfirmed.add_pending_group(error, prefix, delete)
            raise

    def reset(self) -> None:
        """Make the next miss register the current name again, after its owner was deleted."""
        self._may_have_former_names = True

    @property
    def _is_in_project(self) -> bool:
        """Whether the script is in a project or a home directory. If not, it has only one name."""
        return bool(self._script.path and self._script.checkout)

    @cached_property
    def _copy_id(self) -> str:
        """A hash of the script's path and, unless the cache is local, of the machine's name."""
        machine = "" if self._api.store.directory else host_name()
        return digest_of(os.fsencode(f"{machine}:{self._script.path}")).hex()[:16]

    @property
    def _token_key(self) -> bytes:
        return self._catalog.copy_tokens_prefix + self._copy_id.encode()

    @property
    def _current_owner_key(self) -> bytes:
        return self._catalog.keys.entry(NAME_OWNER)

    @cached_property
    def _former_owner_keys(self) -> dict[Home, bytes]:
        """For each name that the script may have had, the key of the entry with its owner."""
        if not self._is_in_project:
            return {}
        owner_keys = {}
        for former in possible_former_names(self._script):
            catalog_keys = catalog_keys_for(self._api.space.name, self._keys.prefix_at(former))
            owner_keys[former] = catalog_keys.entry(NAME_OWNER)
        return owner_keys

    def _read_ownership(self) -> Procedure[_Entries]:
        """Read this copy's token, and the owners of the current and the former names."""
        return _read([self._token_key, self._current_owner_key, *self._former_owner_keys.values()])

    def _names_owned_by_this_copy(self, entries: _Entries) -> list[Home]:
        token = entries[self._token_key]
        if not token:
            return []
        return [name for name, key in self._former_owner_keys.items() if entries[key] == token]

    def _register_current_name(self, entries: _Entries) -> Procedure[None]:
        """Record that this copy of the script stores results under the project's current name.

        Each copy of a script (a path on a machine) has a random token. The first copy to use a
        project name stores its token under that name. If the project is renamed later, the token
        proves that the results under the old name are this copy's own.
        """
        name_key = self._current_owner_key
        owner = entries[name_key]
        if owner == _SHARED:
            return

        our_token = entries[self._token_key]
        if not our_token:
            our_token = yield from _set_default(self._token_key, os.urandom(TOKEN_BYTES))
        if not owner:
            owner = yield from _set_default(name_key, our_token)  # another copy may be quicker
        if owner != our_token:
            # Several copies have results under this name, so none may use them after a rename.
            yield StoreOp(Mode.SET, (name_key,), (_SHARED,), _FLAGS, LAST_USE_TTL_S)


@lru_cache(MAX_HOMES)
def possible_former_names(script: Home) -> list[Home]:
    """Return the names that a script may have had before its current one."""
    return [other for other in possible_homes(script.path) if other.name != script.name]


def _read(keys: Sequence[bytes]) -> Procedure[_Entries]:
    return read_entries(keys, lambda key, data: data)


def _set_default(key: bytes, data: bytes) -> Procedure[bytes]:
    """Store an entry unless there is one, and return the value that the key then has."""
    write = OnceStoreOp(Mode.ADD, (key,), (data,), _FLAGS, LAST_USE_TTL_S)
    yield write
    was_added = write.versions[0] != 0
    if was_added:
        return data

    entries = yield from _read([key])
    return entries[key] or data
