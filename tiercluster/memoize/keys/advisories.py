"""Warns when a cached result was computed with other library versions or secrets than today's.

These inputs are called *advisories*, because their change is reported, but does not cause a miss.
Most upgrades and rotations change no result, and must not discard what was expensive to compute.
Since advisories never decide a hit, the writer of a forged one learns nothing from its check.

See docs/design/inputs.md#upgrades.
"""

from __future__ import annotations

import hmac
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.libraries import is_library
from tiercluster.memoize.hashing.secrets import is_random
from tiercluster.memoize.inputs.traces import (
    MAX_ADVISORIES,
    STATE_BYTES,
    Input,
    InputChecker,
    Kind,
    Root,
    version_input,
)
from tiercluster.memoize.inputs.watching import is_watched, record_advisories

from .call import Call

MAX_REMEMBERED: Final = 64  # the most sets of advisories that are remembered for one function
PUBLIC_HASH_BYTES: Final = 3  # of a random secret; one difference in 16 million goes unnoticed

_OTHER_ACCOUNT = "returned a result that was computed elsewhere with a different value of {}"
_NAME_ACCOUNT = "If the result depends on the account, pass the account's name as an argument"
_KEEP_IT = 'To keep the result and silence this warning, pass untracked=["{}:NAME"]'
_OUTDATED = "returned a result that was computed before a change to {}"


class Advisories:
    """Records the library versions and secrets that one function uses, and compares them later."""

    def __init__(self, function: str, input_checker: InputChecker) -> None:
        short_name = function.rpartition(".")[2]
        self._how_to_recompute = f"To recompute, call {short_name}.clear()"
        self._input_checker = input_checker
        self._versions = Recent[tuple[frozenset[str], int], list[Input]](MAX_REMEMBERED)

    def collect(
        self, call: Call, secrets: Mapping[str, str], inherited: Sequence[Input]
    ) -> tuple[Input, ...]:
        """Return the library versions and hashed secrets to store with a new result.

        Args:
            call: The call, after the function has run.
            secrets: The environment variables with secrets that the function has read.
            inherited: The versions and secrets of other cached results that the function has used.
        """
        advisories = [*inherited, *self._library_versions(call)]

        all_secrets = {**secrets, **call.secrets}
        for name, value in sorted(all_secrets.items()):
            advisory = _secret_as_input(name, value)
            if advisory is not None:
                advisories.append(advisory)

        without_duplicates = tuple(dict.fromkeys(advisories))
        return without_duplicates[:MAX_ADVISORIES]

    def _library_versions(self, call: Call) -> list[Input]:
        """Return the versions of the libraries that a call's arguments and code refer to."""
        modules = call.modules
        for code in call.reaches:
            modules = modules.union(code.labels.modules)

        # A library's ``__version__`` is known only once it is imported. So look the versions up
        # again whenever the number of loaded modules has changed.
        cache_key = (modules, len(sys.modules))
        versions = self._versions.get(cache_key)
        if versions is None:
            versions = _read_versions(modules)
            self._versions.put(cache_key, versions)
        return versions

    def find_changed(self, advisories: Sequence[Input], call: Call | None) -> list[Input]:
        """Return the library versions and secrets recorded with a result that now differ.

        Those that cannot be compared are left out: a missing library, an unset secret, and another
        user's guessable secret, whose hash only that user can compute.
        """
        call_secrets = call.secrets if call else {}
        hash_secret = partial(_hash_current_secret, call_secrets)
        input_checker = self._input_checker._replace(hash_secret=hash_secret)
        return input_checker.find_changed(advisories, if_unknown=False)

    def warning_for(self, changed: Input) -> Caveat:
        """Return the warning that a library or secret has changed since a result was computed."""
        subject = f"the {changed.change}"

        # For a secret, the field ``pattern`` holds the id of the user who has recorded it.
        is_other_users_secret = changed.kind is Kind.SECRET and changed.pattern != _user_id()
        if is_other_users_secret:
            # That user probably has another account, so the secret has not just been rotated.
            return Caveat(_OTHER_ACCOUNT, subject, _NAME_ACCOUNT, changed.option)

        option_prefix = changed.option.partition(":")[0]  # "env" for "env:API_KEY"
        remedy = f"{self._how_to_recompute}. {_KEEP_IT.format(option_prefix)}"
        return Caveat(_OUTDATED, subject, remedy, changed.option)

    def report_to_callers(self, advisories: Sequence[Input]) -> None:
        """Report a result's library versions and secrets to the cached functions that use it.

        Those functions are running around this call, and their results inherit the dependencies.
        """
        if is_watched():
            record_advisories([each for each in advisories if self._concerns_callers(each)])

    def _concerns_callers(self, advisory: Input) -> bool:
        # To a caller, a name such as ``api_key`` may mean the key of another client.
        is_global = advisory.kind is Kind.LIBRARY or os.fsdecode(advisory.name) in os.environ
        return is_global and not self._input_checker.is_untracked(advisory)


def _read_versions(modules: frozenset[str]) -> list[Input]:
    """Return the installed versions of the third-party libraries that these modules belong to."""
    packages = {module.partition(".")[0] for module in modules} - {"tiercluster"}
    libraries = [package for package in sorted(packages) if is_library(package)]
    inputs = [version_input(Kind.LIBRARY, library) for library in libraries]
    return [library for library in inputs if library.version]


def _secret_as_input(name: str, value: str) -> Input | None:
    """Return the record to store for a secret, or None if it cannot be hashed safely."""
    user_id = _user_id()
    secret_hash = _hash_secret(name, value, writer=user_id)
    if secret_hash is None:
        return None
    # A secret has no glob pattern, so that field says which user has recorded it.
    return Input(Kind.SECRET, Root.NONE, os.fsencode(name), pattern=user_id, states=(secret_hash,))


def _hash_secret(name: str, value: str, writer: bytes) -> bytes | None:
    """Return the hash that a result's writer stores for a secret, or None if we cannot compute it.

    Args:
        name: The name of the secret.
        value: Its value.
        writer: The `_user_id` of whoever has written the result, or is about to write it.
    """
    # A random secret cannot be guessed from a short, salted hash, which anybody can compare.
    if is_random(name, value):
        salted_hash = hmac.digest(writer, ascii((name, value)).encode(), "sha256")
        return salted_hash[:PUBLIC_HASH_BYTES].ljust(STATE_BYTES, b"\0")

    # A password could be guessed from such a hash, so it gets one that needs the writer's key.
    if _private_key() and writer == _user_id():
        return _private_hash(name, value)
    return None


def _hash_current_secret(call_secrets: Mapping[str, str], recorded: Input) -> bytes | None:
    """Hash the present value of a recorded secret as its writer would have; None if it is unset."""
    name = os.fsdecode(recorded.name)
    value = call_secrets.get(name) or os.environ.get(name)
    return _hash_secret(name, value, writer=recorded.pattern) if value else None


def _user_id() -> bytes:
    """Return an opaque identifier for the current user on this machine."""
    return _private_hash()


def _private_hash(*texts: str) -> bytes:
    """Return a hash that only the current user can compute."""
    return hmac.digest(_private_key(), ascii(texts).encode(), "sha256")[:STATE_BYTES]


@cache
def _private_key() -> bytes:
    """Return a key that, unlike the one for pickles, is never shared; empty if none can be kept."""
    # Imported late: most clients need nothing of a local cache.
    from tiercluster.calls.local_secret import LocalSecret  # noqa: PLC0415
    from tiercluster.operations.local_directory import LocalDirectory, default_parent  # noqa: PLC0415

    with suppress(SerializationError):
        return LocalSecret(LocalDirectory(default_parent()), "private_key").keys()[0]
    return b""
