"""Passes the expiry, tags and invalidation of a cached result on to the results that use it.

A result is stored with a random token for each of its tags, and is invalid once a token changes.
Cached calls have automatic tags, too (`CallTags`). An `Inheritance` collects this for a run.

Each run has an `Inheritance`. A cached function that the run calls is a `Source`, and reports:

    before its lookup --> the tokens of its tags, and of its `CallTags`
    on a hit -----------> the tokens that the result was stored with, and its remaining TTL
    after a run --------> what that run has inherited, and its own TTL

The outer result is stored with all those tokens, and expires with the first result that it used.
Files and variables take another way (`watching`). See docs/design/calls.md#inheritance.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from math import inf
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.call_tags import CallTags
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs.active_watches import innermost_watch, record_cached_call
from tiercluster.operations.operations import GetOp
from tiercluster.operations.steps import Just, Procedure, with_one_timeout
from tiercluster.procedures.api import Api
from tiercluster.procedures.tags import UnreadToken
from tiercluster.values.envelopes import MAX_TAGS, Envelope, Metadata, Tokens, tag_ids
from tiercluster.values.keys import Key, fallback_tag_id

if TYPE_CHECKING:
    from tiercluster.memoize.inputs.watching import Watch
    from tiercluster.memoize.keys.loaders import Inherited, InheritedByFunction

_FindExpired = Callable[[Mapping[bytes, bytes]], Procedure[set[bytes]]]

MAX_SINGLE_CALLS: Final = 8  # of one function in one run, that get a token of their own

_OPTIONAL = Metadata(is_optional=True)
_REMEDY = "Give this function a ttl= or tags= that fit its data"

_current = ContextVar["Inheritance | None"]("tiercluster_inheritance", default=None)
_inheritance_of_watch = WeakKeyDictionary["Watch", "Inheritance"]()


class Source:
    """A cached function, or `get_or_set`, as the runs that call it see it.

    Args:
        api: Its client's operations.
        name: Its name in warnings and declarations.
        ttl_s: For how long a new result is fresh.
        stale_s: For how much longer a result is stored.
        call_tags: None if its results cannot be invalidated through the function.
        has_tags: Whether it has tags of the user's.
        function: The user's function, inside all decorators; None for `get_or_set`.
    """

    def __init__(
        self,
        api: Api,
        name: str,
        ttl_s: float | None,
        stale_s: float = 0.0,
        call_tags: CallTags | None = None,
        *,
        has_tags: bool = False,
        function: object = None,
    ) -> None:
        self.api = api
        self.name = name
        self.ttl_s = ttl_s
        self.stale_s = stale_s
        self.function = function
        self.call_tags = call_tags
        self.has_tags = has_tags

    def shares_tags_with(self, other: Source) -> bool:
        """Return whether both are in the same namespace of the same cache."""
        ours = self.api
        theirs = other.api
        return ours.space.name == theirs.space.name and (
            ours.store is theirs.store
            or ours.store.identity_for_keys() == theirs.store.identity_for_keys()
        )


class Inheritance:
    """Collects what one run inherits from the cached results that it uses, in any thread.

    Args:
        source: The function that runs.
        is_untracked: Tells whether that function has a name in its ``untracked`` option. None if it
            has a key of the user's, which is trusted to cover what the run cannot inherit.

    Attributes:
        hidden_inputs: What the run has used, but its result cannot inherit.
        is_complete: False if the tokens may not cover all that the run has used.
        has_earlier_tokens: Whether some tokens were read before the run, by a helper's first call.
    """

    def __init__(self, source: Source, is_untracked: Callable[[str], bool] | None) -> None:
        """Prepare to collect the tags and the expiry of the cached results that one run uses.

        Args:
            source: The cached function that is about to run.
            is_untracked: Tells whether a name is in its ``untracked=``. None if it has ``key=``.
        """
        self._source = source
        self._has_default_key = is_untracked is not None
        self._is_untracked = is_untracked or (lambda name: False)
        self._is_running = False

        # The inherited tags, each with its token: a random value that an invalidation changes.
        self._tokens: dict[bytes, bytes] = {}
        self.is_complete = True
        self.has_earlier_tokens = False

        # Each inner call also has an automatic tag. These are counted, since room is limited.
        self._call_tags_by_function: dict[CallTags, set[bytes]] = {}

        # When the first of the used results expires.
        self._expires_at = inf
        self._first_function_to_expire = ""

        # The names of the cached functions that the run has called. The dicts are ordered sets.
        self._called_functions: set[str] = set()
        self._functions_with_tokens: dict[str, None] = {}
        self._functions_with_user_tags: dict[str, None] = {}

        # What came through helpers that keep a cached result in memory, as `functools.cache` does.
        self._inherited_via_helpers: list[Inherited] = []

        # The reasons, if any, why the run's result must not be stored.
        self.hidden_inputs: list[HiddenInput] = []

    # --- during the run ---------------------------------------------------------------------------

    def run[T](self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure, and collect the tags and expiry of each cached result that it uses.

        Cached functions can be nested to any depth. So at the end, everything that was collected is
        passed on to the enclosing cached function, if there is one.
        """
        outer = current_inheritance()
        context_token = _current.set(self)
        self._is_running = True
        try:
            return (yield from procedure)
        finally:
            self._is_running = False
            with suppress(ValueError):  # an abandoned task is closed in another context
                _current.reset(context_token)

            if outer is not None:
                # The caller's result must not outlive ours, or the results that we used.
                outer.add_tokens(self._source, self._tokens.items(), is_complete=self.is_complete)
                outer.has_earlier_tokens |= self.has_earlier_tokens
                inherited_ttl_s = self._expires_at - monotonic()
                outer.add_expiry(self._source, inherited_ttl_s)
                outer.add_expiry(self._source, self._source.ttl_s)

    def read_tokens(
        self, source: Source, tags: Iterable[Sequence[Key]], calls: Sequence[Key] | None
    ) -> Procedure[None]:
        """Inherit the tags of inner cached calls, such as ``price()`` within a cached ``report()``.

        Each tag has a token, a random value that changes when the tag is invalidated. The tokens
        are read before the inner calls begin, so that an invalidation during them is noticed.

        Args:
            source: The inner function.
            tags: The user's tags for each inner call.
            calls: What identifies the arguments of each inner call; None if that is unknown.
        """
        from tiercluster.memoize.inputs.executed_code import record_inner_function  # noqa: PLC0415

        self._called_functions.add(source.name)

        # The call may come from a helper under `functools.cache`, which keeps the inner result for
        # later runs. Note the calling code, so that those runs inherit from the result too.
        record_cached_call(sys._getframe())
        record_inner_function(source.function, sys._getframe())

        if not self.is_complete:  # Our result will not be stored anyway.
            return
        if not self._can_inherit_from(source):
            return

        # Besides the user's tags, there are automatic ones, which ``price.invalidate()`` changes.
        user_ids = [tag_id for tags_of_call in tags for tag_id in tag_ids(tags_of_call)]
        needed_ids = list(user_ids)
        if source.call_tags is not None:
            needed_ids += self._choose_call_tags(source.call_tags, calls)
        unread_ids = [tag_id for tag_id in dict.fromkeys(needed_ids) if not self._has_token(tag_id)]
        if not unread_ids or self._has_too_many_tags():
            return

        # Limit the size of the request. A result with even more tags could not be stored anyway.
        ids_to_read = unread_ids[: 2 * MAX_TAGS]
        tokens = yield from self._read_current_tokens(ids_to_read)
        if tokens is None:
            # The cache is down. After the run, a token can still show that its tag has not been
            # invalidated since now, if it is old enough. Of the automatic tags, only the one for
            # any call is created in advance.
            if source.call_tags is not None:
                user_ids.insert(0, source.call_tags.any)
            unread_token = UnreadToken(needed_since=monotonic())
            distinct_ids = list(dict.fromkeys(user_ids))[: 2 * MAX_TAGS]
            tokens = tuple((tag_id, unread_token) for tag_id in distinct_ids)
        self.add_tokens(source, tokens)

    def add_tokens(
        self, source: Source, tokens: Iterable[tuple[bytes, bytes]], is_complete: bool = True
    ) -> None:
        """Make the run's result invalid once any of these tokens is gone."""
        tokens = list(tokens)
        if (tokens or not is_complete) and self._can_inherit_from(source):
            self.is_complete &= is_complete
            self._functions_with_tokens[source.name] = None
            for tag_id, token in tokens:
                self._tokens.setdefault(tag_id, token)
                if CallTags.containing(tag_id) is None:
                    self._functions_with_user_tags[source.name] = None

    def add_expiry(self, source: Source, ttl_s: float | None) -> None:
        """Make the run's result expire in ``ttl_s`` from now at the latest."""
        if ttl_s is None or ttl_s == inf or self._is_untracked(f"expiry:{source.name}"):
            return
        with fork_lock():
            expires_at = monotonic() + ttl_s
            if expires_at < self._expires_at:
                self._expires_at = expires_at
                self._first_function_to_expire = source.name

    def add_calls_in_workers(self, source: Source) -> Procedure[None]:
        """Account for a function that the run may have called in another process, unseen."""
        if source.name in self._called_functions or source is self._source:
            return
        if source.ttl_s is not None or source.has_tags:
            reason = f"it may call {source.name} in a worker process, and cannot inherit its expiry"
            self.add_hidden_input(HiddenInput(reason, _REMEDY, f"expiry:{source.name}"))
        yield from self.read_tokens(source, tags=(), calls=None)

    def pass_on_to_loader(self, inherited_by_function: InheritedByFunction) -> None:
        """Add what this run has inherited to what a loader passes on to later runs."""
        from tiercluster.memoize.keys.loaders import Inherited  # noqa: PLC0415

        inherited = inherited_by_function.setdefault(self._source, Inherited())
        inherited.tokens = self._tokens | inherited.tokens
        inherited.is_complete &= self.is_complete
        inherited.expires_at = min(inherited.expires_at, self._expires_at)

    def inherit(self, inherited_by_function: InheritedByFunction) -> None:
        """Make the run's result depend on the cached results that a loader has used earlier."""
        for source, inherited in list(inherited_by_function.items()):
            self._inherited_via_helpers.append(inherited)
            self.has_earlier_tokens |= bool(inherited.tokens)
            self.add_tokens(source, inherited.tokens.items(), inherited.is_complete)
            self.add_expiry(source, inherited.expires_at - monotonic())

    def add_hidden_input(self, hidden: HiddenInput) -> None:
        is_untracked = hidden.name is not None and self._is_untracked(hidden.name)
        if self._has_default_key and not is_untracked and hidden not in self.hidden_inputs:
            self.hidden_inputs.append(hidden)

    def _can_inherit_from(self, source: Source) -> bool:
        name = f"expiry:{source.name}"
        if self._is_untracked(name):
            return False
        if source.shares_tags_with(self._source):
            return True

        reason = f"it calls {source.name}, which is in another cache or namespace"
        remedy = "Use the same client for both functions, or give this one a ttl= that fits"
        self.add_hidden_input(HiddenInput(reason, remedy, name))
        return False

    def _choose_call_tags(self, call_tags: CallTags, calls: Sequence[Key] | None) -> list[bytes]:
        """Return a tag for each call while there are few, and else one for all calls."""
        if calls is None or len(calls) > MAX_SINGLE_CALLS or self._has_token(call_tags.any):
            return [call_tags.any]

        ids = [call_tags.of(arguments) for arguments in calls]
        all_ids = self._call_tags_by_function.setdefault(call_tags, set())
        all_ids.update(ids)
        return [call_tags.any] if len(all_ids) > MAX_SINGLE_CALLS else [call_tags.whole, *ids]

    def _has_token(self, tag_id: bytes) -> bool:
        return tag_id in self._tokens or fallback_tag_id(tag_id) in self._tokens

    def _has_too_many_tags(self) -> bool:
        """Return whether the result cannot be stored anyway, so that reading tokens is futile."""
        if len(self._tokens) <= MAX_TAGS:
            return False
        groups = {CallTags.containing(tag_id) or tag_id for tag_id in list(self._tokens)}
        return len(groups) > MAX_TAGS

    def _read_current_tokens(self, ids: Sequence[bytes]) -> Procedure[Tokens | None]:
        api = self._source.api
        read = with_one_timeout(api.tags.add_tokens_by_id(ids, _OPTIONAL, persist=False))
        consequence = "the tags of a nested call could not be read"
        metadata = yield from api.errors.best_effort(
            api.circuit_breaker.guard(read), None, consequence, subject=self._source.name
        )
        return None if metadata is None else metadata.tokens

    # --- after the run ----------------------------------------------------------------------------

    def finish(self, own_tag_count: int) -> Procedure[Tokens]:
        """After the run, return the inherited tags to store with the result, each with its token.

        The result must not be stored if those tags do not fit beside its own, or if a result that
        the run used has expired already. In both cases, the reason is added to `hidden_inputs`.
        """
        # Make room for the tags, unless a failed read keeps the result from being stored anyway.
        room = MAX_TAGS - own_tag_count
        if len(self._tokens) > room and self.is_complete:
            # Each inner call has added an automatic tag. Merge those into one tag for each
            # function, unless even that cannot be enough.
            if not self._has_too_many_tags():
                yield from self._merge_call_tokens()

            if len(self._tokens) > room and self.is_complete:  # Merging reads tokens, and may fail.
                self._report_too_many_tags()

        # With ``stale=``, our result may be served for that long after an inner result expires.
        if self._expires_at + self._source.stale_s <= monotonic():
            function = self._first_function_to_expire
            reason = f"a result of {function} has expired during its run"
            remedy = "If that happens often, lengthen the ttl= of that function"
            self.add_hidden_input(HiddenInput(reason, remedy, f"expiry:{function}"))
        return tuple(self._tokens.items())[:room]

    def limit_ttl(self, ttl_s: float | None) -> float | None:
        """Return the TTL with which to store the result now, given the function's own."""
        inherited_s = self._expires_at + self._source.stale_s - monotonic()
        if inherited_s == inf:
            return ttl_s
        inherited_s = max(inherited_s, 0.0)
        return inherited_s if ttl_s is None else min(ttl_s, inherited_s)

    def _report_too_many_tags(self) -> None:
        """Record that the result cannot hold all inherited tags, and which functions gave them."""
        reason = f"the results that it uses have more than {MAX_TAGS} tags"
        for name in self._functions_with_user_tags or self._functions_with_tokens:
            if self._has_default_key:
                self.add_hidden_input(HiddenInput(reason, _REMEDY, f"expiry:{name}"))
            else:  # without some of the tokens, an invalidation would miss the result
                self.hidden_inputs = [HiddenInput(reason, "Give those results fewer tags")]

    def _merge_call_tokens(self) -> Procedure[None]:
        """Save room by keeping one tag for each called function, instead of one for each call.

        For example, the tags for ``price("a")`` and ``price("b")`` are replaced by the tag for any
        call of ``price``. A tag's token is a random value that changes when it is invalidated.
        """
        # The user's own tags cannot be merged.
        old_tokens = {
            tag_id: token for tag_id, token in self._tokens.items() if CallTags.containing(tag_id)
        }
        tags_of_functions = filter(None, map(CallTags.containing, old_tokens))
        any_call_ids = list({function_tags.any for function_tags in tags_of_functions})
        new_tokens = yield from self._read_current_tokens(any_call_ids)
        if new_tokens is None:
            self.is_complete = False  # this keeps the result from being stored
            return

        # The new tokens show only later invalidations, so rule out any earlier invalidation.
        self.is_complete = False
        with suppress(TierclusterError):
            self.is_complete = yield from self._source.api.tags.are_current(old_tokens)

        for tag_id in old_tokens:
            del self._tokens[tag_id]
        self._tokens.update(new_tokens)

        # Also merge the tags that helpers under `functools.cache` remember for later runs.
        # Otherwise each of those runs would have to merge them again.
        if self.is_complete:
            for inherited in self._inherited_via_helpers:
                kept_ids = inherited.tokens.keys() - old_tokens.keys()
                kept_tokens = {tag_id: inherited.tokens[tag_id] for tag_id in kept_ids}
                inherited.tokens = dict(new_tokens) | kept_tokens


def current_inheritance() -> Inheritance | None:
    """Return the `Inheritance` of the innermost cached function that this thread or task runs."""
    inheritance = _current.get()
    if inheritance is None or not inheritance._is_running:
        watch = innermost_watch()
        inheritance = None if watch is None else _inheritance_of_watch.get(watch)
    return inheritance


def follow_into_threads(watch: Watch) -> None:
    """Let the current run also collect in the threads and greenlets that ``watch`` sees."""
    inheritance = _current.get()
    if inheritance is not None:
        _inheritance_of_watch[watch] = inheritance


def add_inherited(inherited: Tokens, metadata: Metadata) -> Metadata:
    """Add inherited tokens to a result's own, which were read earlier and so take precedence."""
    if not inherited:
        return metadata
    tokens = dict(inherited) | dict(metadata.tokens)
    return metadata._replace(tokens=tuple(tokens.items()), has_persistent_tokens=False)


class SourceApi(Api):
    """An `Api` whose hits report their tokens and remaining TTL to the run that uses them.

    Args:
        api: The `Api` to copy.
        source: The function whose results are read.
        find_expired: `Trust.find_expired`, if it must also check the results without any metadata.
    """

    def __init__(self, api: Api, source: Source, find_expired: _FindExpired | None = None) -> None:
        vars(self).update(vars(api))
        self._source = source
        self._find_expired = find_expired

    def fetch(self, operation: GetOp) -> Procedure[dict[int, Metadata]]:
        inheritance = current_inheritance()
        if inheritance is None and self._find_expired is None:
            return super().fetch(operation)
        return self._fetch_and_pass_on(inheritance, operation)

    def load(self, entry: Envelope, read: GetOp, index: int) -> Procedure[Just | None]:
        loaded = yield from super().load(entry, read, index)
        inheritance = current_inheritance()
        if inheritance is not None:
            self._pass_on_hits(inheritance, read, [index], {index: entry.metadata})
        return loaded

    def _fetch_and_pass_on(
        self, outer_run: Inheritance | None, read: GetOp
    ) -> Procedure[dict[int, Metadata]]:
        """Read cached results, and pass their tags and TTLs on to the cached function that asks.

        Args:
            outer_run: Collects the tags and TTLs for that function. None if there is none.
            read: The request, which also receives the values.

        Returns:
            The metadata of the results that have any, by their indexes in ``read``.
        """
        if outer_run is not None:
            read.meta = True  # asks for the remaining TTLs
        try:
            metadata = yield from super().fetch(read)

            # A result without metadata may be from before the function had a TTL, and be too old.
            if len(metadata) < len(read.keys):
                yield from self._drop_expired_without_metadata(read, metadata)
        except TierclusterError:
            # Some values may have arrived, but are unchecked. Discard them, so that none is used.
            read.datas = [None] * len(read.keys)
            raise

        if outer_run is not None:
            self._pass_on_hits(outer_run, read, range(len(read.keys)), metadata)
        return metadata

    def _drop_expired_without_metadata(
        self, read: GetOp, checked: Container[int]
    ) -> Procedure[None]:
        """Turn results into misses that were stored before their function had a TTL."""
        unchecked = {
            read.keys[index]: index
            for index, data in enumerate(read.datas)
            if data is not None and index not in checked
        }
        if unchecked and self._find_expired is not None:
            expired_keys = yield from self._find_expired(dict.fromkeys(unchecked, b""))
            for encoded_key in expired_keys:
                read.datas[unchecked[encoded_key]] = None

    def _pass_on_hits(
        self,
        inheritance: Inheritance,
        read: GetOp,
        indexes: Iterable[int],
        metadata: Mapping[int, Metadata],
    ) -> None:
        source = self._source
        for index in indexes:
            found = read.found(index)
            if found is None:
                continue
            if index in metadata:
                inheritance.add_tokens(source, metadata[index].tokens)
            # A result that is past its TTL may yet be renewed. Otherwise its function reports it.
            if found.ttl is not None and found.ttl > source.stale_s:
                inheritance.add_expiry(source, found.ttl - source.stale_s)
