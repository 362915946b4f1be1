"""Logs one line for each call of a cached function, and notices a function that can never hit."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.hidden_inputs import untracked_option
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.symbols import Symbol
from tiercluster.operations.steps import Procedure, with_one_timeout

if TYPE_CHECKING:
    from .explanations import Explainer

_NEVER_HITS: Final = "has never had a cache hit, because the {} had another value in each run"

_log = logging.getLogger("tiercluster.calls")


class CallLog:
    """Reports the hits and misses of one function, at the level DEBUG."""

    def __init__(
        self, keys: FunctionKeys, hidden_types: tuple[type, ...], *, has_previews: bool
    ) -> None:
        self._keys = keys
        self._hidden_types = hidden_types
        self._has_previews = has_previews
        self._has_missed = False

    def hit(self, call: Call) -> None:
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("%s: hit", self._describe(call))

    def miss(self, call: Call, explainer: Explainer) -> Procedure[None]:
        """Log a miss with its reason, which takes several requests."""
        yield from self._warn_if_never_hit(call, explainer)
        if _log.isEnabledFor(logging.DEBUG):
            reason = yield from self._find_reason(call, explainer)
            _log.debug("%s: miss, %s", self._describe(call), reason)

    def replacement(self, call: Call, reason: str) -> None:
        """Log a run that replaces a stored result."""
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("%s: miss, %s", self._describe(call), reason)

    def batch(
        self, hit_count: int, miss_count: int, first_miss: Call | None, explainer: Explainer
    ) -> Procedure[None]:
        """Log a call of a batched function, with the reason for its first miss."""
        if first_miss is not None:
            yield from self._warn_if_never_hit(first_miss, explainer)
        if not _log.isEnabledFor(logging.DEBUG):
            return

        line = f"hit for {hit_count:,} of {hit_count + miss_count:,} items"
        if first_miss is not None:
            line += f"; first miss, {(yield from self._find_reason(first_miss, explainer))}"
        _log.debug("%s: %s", self._keys.caveats.function, line)

    def _describe(self, call: Call) -> str:
        from .previews import preview_arguments  # noqa: PLC0415

        arguments = preview_arguments(call, self._hidden_types) if self._has_previews else "..."
        return f"{self._keys.caveats.function}({arguments})"

    def _find_reason(self, call: Call, explainer: Explainer) -> Procedure[str]:
        try:
            explanation = yield from with_one_timeout(explainer.explain_miss(call))
        except TierclusterError as error:
            return escape_unprintable(f"unavailable: {error}")
        parts = filter(None, (explanation.reason, explanation.detail))
        return escape_unprintable(": ".join(parts))

    def _warn_if_never_hit(self, call: Call, explainer: Explainer) -> Procedure[None]:
        """At the first miss in this process, look for a global that makes every run miss.

        An example is ``STARTED = time.time()``, which gives each run of the program other keys.
        """
        has_default_key = bool(call.group_prefix)  # a custom key does not depend on globals
        if self._has_missed or not has_default_key:
            return
        self._has_missed = True

        with suppress(TierclusterError):
            # Compare the globals with those that earlier runs of the program have recorded.
            search = explainer.find_ever_changing_globals(call)
            changing_globals = yield from with_one_timeout(search)
            if changing_globals:
                self._keys.caveats.add(_never_hits_warning(changing_globals, call))


def _never_hits_warning(changing_globals: list[Symbol], call: Call) -> Caveat:
    variables = call.reachable_code[0].variables
    names_without_module = [
        variables[symbol].id.name if symbol in variables else symbol.name.rpartition(".")[2]
        for symbol in changing_globals
    ]
    remedy = f"If that cannot affect the result, pass {untracked_option(names_without_module)}"
    return Caveat(_NEVER_HITS, listed(changing_globals), remedy)


def log_uncached_call(function: str, reason: str) -> None:
    """Log a call that does not use the cache."""
    if _log.isEnabledFor(logging.DEBUG):
        _log.debug("%s", escape_unprintable(f"{function}: miss, bypassed: {reason}"))
