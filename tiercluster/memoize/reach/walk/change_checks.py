"""Chooses the cheapest *guards*: checks that a variable is unchanged since it was hashed."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from tiercluster.memoize.hashing.constants import DECLARED_CONSTANTS, Constant
from tiercluster.memoize.hashing.fingerprints import HashBy, Scope
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.reach.guards import Guards, WeakGuards
from tiercluster.memoize.reach.selections import Selection
from tiercluster.memoize.reach.variable_hasher import UnguardedHasher, VariableHasher


class HashOptions(NamedTuple):
    """The arguments of a `VariableHasher`, kept so that a variable can be hashed again."""

    labels: Labels
    hash_by: HashBy
    checkout: str
    is_strict: bool
    large_packages: Collection[str]
    scope: Scope

    def factory_for(self, cls: type[VariableHasher]) -> Callable[[], VariableHasher]:
        return partial(cls, **self._asdict())


class HashedValue(NamedTuple):
    """A variable's value that has just been hashed.

    Attributes:
        getter: Returns the value as it is at a later time.
        selection: The lookups that led to the value, if it is only a part of the variable.
        hasher: The object that has hashed the value.
    """

    value: Any
    digest: bytes
    getter: Callable[[], Any]
    selection: Selection | None
    hasher: VariableHasher


def add_guards(guards: Guards, hashed: HashedValue, options: HashOptions) -> None:
    """Add the cheapest checks that will notice a later change of a variable that was just hashed.

    Each call of the cached function runs these checks. While they pass, it reuses the hash.
    """
    hasher = hashed.hasher
    constant = hasher.find_constant(hashed.value)  # the user's promise that it will not change

    if constant and not constant.environment_variables:
        _add_constant_guard(guards, hashed.getter, constant)
    elif hasher.needs_rehashing:
        _add_rehashing_guard(guards, hashed, options)
    elif hasher.has_constant:
        _add_discardable_guards(guards, hashed, options)
    else:
        _add_identity_guards(guards, hashed)


def _add_constant_guard(guards: Guards, getter: Callable[[], Any], constant: Constant) -> None:
    """Add a guard that a variable still holds a value that the user declared with `constant`."""
    guards.expect(lambda: DECLARED_CONSTANTS.get(id(getter())), constant)


def _add_rehashing_guard(guards: Guards, hashed: HashedValue, options: HashOptions) -> None:
    """Add a guard that hashes a value again. Nothing else detects a change inside an array."""
    new_hasher = options.factory_for(UnguardedHasher)
    is_unchanged = partial(_has_digest, new_hasher, hashed.getter, hashed.digest)
    guards.expect(is_unchanged, value=True)


def _add_discardable_guards(guards: Guards, hashed: HashedValue, options: HashOptions) -> None:
    """Add guards that the garbage collector may drop, and that are then recreated.

    A value with a part that is declared constant is probably large. Ordinary guards would keep it
    in memory after the program has dropped it.
    """
    reselect = hashed.selection.repeat if hashed.selection else None
    renew = partial(_renew_guards, options, hashed.getter, reselect, hashed.digest)
    guards.expect(WeakGuards(renew).all_pass, value=True)


def _add_identity_guards(guards: Guards, hashed: HashedValue) -> None:
    """Add guards that a variable, and the containers in it, still hold the very same objects."""
    if hashed.selection:
        # Only a part such as ``config.rate`` was hashed, so only that part has to stay the same.
        guards.extend(hashed.selection.guards)
    else:
        guards.expect(hashed.getter, hashed.value)

    content_guards = hashed.hasher.guards
    if not content_guards.is_empty:
        # Fail if the user later declares the value with `constant`. Checking its contents is
        # needless from then on, so the next call picks cheaper guards.
        get_declaration = partial(DECLARED_CONSTANTS.get, id(hashed.value))
        current_declaration = get_declaration()
        guards.expect(get_declaration, current_declaration)

        guards.extend(content_guards)


def _has_digest(
    new_hasher: Callable[[], VariableHasher], getter: Callable[[], Any], digest: bytes
) -> bool:
    try:
        return new_hasher().digest(getter()) == digest
    except TypeError:
        return False


def _renew_guards(
    options: HashOptions,
    getter: Callable[[], Any],
    reselect: Callable[[], Selection] | None,
    digest: bytes,
) -> Guards | None:
    """Create new guards for a variable whose earlier guards were garbage-collected.

    The variable was not watched in the meantime, so we first hash it to see that it is unchanged.

    Args:
        options: How the variable was hashed.
        getter: Returns the variable's value.
        reselect: Looks up the hashed part again, if only a part such as ``config.rate`` was hashed.
        digest: The hash that the variable had.

    Returns:
        The guards. None if the variable has changed, or if only hashing can now detect changes.
    """
    hasher = VariableHasher(**options._asdict())
    selection = reselect() if reselect else None
    value = selection.value_to_hash() if selection else getter()
    try:
        is_unchanged = hasher.digest(value) == digest
    except TypeError:
        return None
    if not is_unchanged or hasher.needs_rehashing:
        return None

    guards = Guards()
    _add_identity_guards(guards, HashedValue(value, digest, getter, selection, hasher))
    return guards
