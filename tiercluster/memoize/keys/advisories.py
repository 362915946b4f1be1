"""The inputs whose change is reported, but leaves a result a hit: libraries and secrets.

Most upgrades and rotations change no result, and must not discard what was paid for. Since these
inputs never decide a hit, the writer of a forged trace learns nothing from their check.

See docs/design/inputs.md#upgrades.
"""

from __future__ import annotations

import hmac
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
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

from .default_keys import Call

MAX_REMEMBERED: Final = 64  # different sets of advisories of one function
PUBLIC_HASH_BYTES: Final = 3  # of a random secret; one difference in 16 million goes unnoticed

_OTHER_ACCOUNT = "returned a result that was computed elsewhere with another value of {}"
_NAME_ACCOUNT = "If the result depends on the account, pass the account's name as an argument"
_KEEP_IT = 'To keep it without this warning, pass untracked=["{}:NAME"]'
_OLDER = "returned a result from before a change of {}"


class Advisories:
    """Records and compares the libraries and secrets of one function."""

    def __init__(self, function: str, input_checker: InputChecker) -> None:
        self._recompute = f"To recompute, call {function.rpartition('.')[2]}.clear()"
        self._input_checker = input_checker
        self._versions = Recent[tuple[frozenset[str], int], list[Input]](MAX_REMEMBERED)

    def of_run(
        self, call: Call, secrets: Mapping[str, str], inherited: Sequence[Input]
    ) -> tuple[Input, ...]:
        """Return the advisories to store with a result.

        Args:
            call: The call, after its run.
            secrets: The environment variables with secrets that the run has read.
            inherited: The advisories of the cached results that the run has used.
        """
        found = [*inherited, *self._libraries(call)]
        for name, value in sorted({**secrets, **call.secrets}.items()):
            if state := _secret_state(name, value, writer=_mac()):
                found.append(Input(Kind.SECRET, Root.NONE, os.fsencode(name), _mac(), (state,)))
        return tuple(dict.fromkeys(found))[:MAX_ADVISORIES]

    def _libraries(self, call: Call) -> list[Input]:
        modules = call.modules.union(*[reach.labels.modules for reach in call.reaches])
        until_next_import = modules, len(sys.modules)
        if (versions := self._versions.get(until_next_import)) is None:
            versions = list(_versions_of(modules))
            self._versions.put(until_next_import, versions)
        return versions

    def changed(self, advisories: Sequence[Input], call: Call | None) -> list[Input]:
        """Return the library versions and secrets recorded with a result that now differ.

        Those that cannot be compared are left out: a missing library, an unset secret, and another
        user's guessable secret, whose hash only that user can compute.
        """
        held = call.secrets if call else {}
        input_checker = self._input_checker._replace(hash_secret=partial(_present_secret, held))
        return input_checker.find_changed(advisories, if_unknown=False)

    def caveat(self, changed: Input) -> Caveat:
        """Return the warning that a library or secret has changed since a result was computed."""
        if changed.kind is Kind.SECRET and changed.pattern != _mac():
            return Caveat(_OTHER_ACCOUNT, f"the {changed.change}", _NAME_ACCOUNT, changed.option)
        keep = _KEEP_IT.format(changed.option.partition(":")[0])
        return Caveat(_OLDER, f"the {changed.change}", f"{self._recompute}. {keep}", changed.option)

    def pass_on(self, advisories: Sequence[Input]) -> None:
        """Report a result's library versions and secrets to the cached functions that use it.

        Those functions are running around this call, and their results inherit the dependencies.
        """
        if is_watched():
            record_advisories(list(filter(self._concerns_callers, advisories)))

    def _concerns_callers(self, advisory: Input) -> bool:
        # To a caller, a name such as ``api_key`` may mean the key of another client.
        is_global = advisory.kind is Kind.LIBRARY or os.fsdecode(advisory.name) in os.environ
        return is_global and not self._input_checker.is_untracked(advisory)


def _versions_of(modules: frozenset[str]) -> Iterator[Input]:
    packages = {module.partition(".")[0] for module in modules} - {"tiercluster"}
    for package in filter(is_library, sorted(packages)):
        if (found := version_input(Kind.LIBRARY, package)).version:
            yield found


def _secret_state(name: str, value: str, writer: bytes) -> bytes | None:
    """Return the hash that a writer stores for a secret, or None if this user cannot compute it.

    Anybody can compare a random secret, by a short hash that is salted with the writer's identity.
    Readers could test guesses against such a hash, so any other secret gets a private MAC.
    """
    if is_random(name, value):
        salted = hmac.digest(writer, ascii((name, value)).encode(), "sha256")
        return salted[:PUBLIC_HASH_BYTES].ljust(STATE_BYTES, b"\0")
    return _mac(name, value) if _private_key() and writer == _mac() else None


def _present_secret(held: Mapping[str, str], recorded: Input) -> bytes | None:
    name = os.fsdecode(recorded.name)
    value = held.get(name) or os.environ.get(name)
    return _secret_state(name, value, writer=recorded.pattern) if value else None


def _mac(*texts: str) -> bytes:
    """Return a hash that only this user can compute. Without texts, it identifies the user."""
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
