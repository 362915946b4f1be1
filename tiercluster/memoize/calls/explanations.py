"""Why a call misses: the records of a function's results, and their comparison with a call."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from functools import lru_cache, partial
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import Api
from tiercluster.common.patterns import lazy_pattern
from tiercluster.common.recent import Recent
from tiercluster.common.units import short_time
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.catalog import Catalog, shorten_digests
from tiercluster.memoize.catalog.records import MAX_SYMBOLS, Digests, Record
from tiercluster.memoize.catalog.reports import Explanation, Reason, escape_unprintable
from tiercluster.memoize.catalog.versions import python_release_of
from tiercluster.memoize.hashing.columns import SCALARS
from tiercluster.memoize.hashing.secrets import reveals_secret
from tiercluster.memoize.inputs.traces import Input, Kind, Trace, unpack_trace
from tiercluster.memoize.keys.arguments import Argument, ClassOf
from tiercluster.memoize.keys.default_keys import Call, listed
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import ResultCodec
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.operations import GetOp
from tiercluster.operations.parts import read_manifest
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.values.classes import module_of
from tiercluster.values.keys import Key, decode_text, encode_key
from tiercluster.values.serialization import MANIFEST, RAW, SIGNED, Envelope, Metadata, in_envelope
from tiercluster.values.shapes import LIBRARIES

from . import variants

MAX_COMPARED: Final = 100  # records among which the most similar call is sought
MAX_COMPARED_VERSIONS: Final = 8
MAX_PREVIEW_CHARS: Final = 120
MAX_VALUE_CHARS: Final = 32
MAX_PREVIEW_ITEMS: Final = 4

_NO_TOKENS = in_envelope(b"", RAW, Metadata())
_SECRET_NAME = lazy_pattern(
    r"pass(word|wd|phrase|code|$)|pwd|secret|token$|key$|(api|access|private)_?(key|token)|cookie"
    r"|credential|auth(?!or$)|bearer|session_?id|(^|_)(pw|pin|otp|jwt|creds?|signature|dsn)(_|$)",
    re.I,
)
# In a URL, a connection string or a header.
_SECRET_TEXT = lazy_pattern(
    r"(?<=://).*@|(?<=://)[^/:]*:[^/]{200}.*"  # a long token, whose @ may have been cut off
    r"|^[\w.-]+[:/](?!//)\S+@|(?<=Token )\S+$"
    # Tokens that their issuers mark: OpenAI, Stripe, GitHub, Hugging Face, Slack, AWS, Google, JWT.
    r"|\b(?-i:sk[-_]|gh[pousr]_|github_pat_|hf_|xox\w-|A[KS]IA|AIza|eyJ)[\w-]{12}.*"
    r"|\?[\w.-]+=.*|(password|pwd|secret|token|key)[\"' ]*[=:].*|(?<=Bearer ).*|(?<=Basic )\S+$",
    re.I | re.S,
)


class Hit(NamedTuple):
    """The key that a call would hit, and the libraries and secrets that have changed since."""

    key: Key
    changed: Sequence[Input]


class Explainer:
    """Records the results of one function, and explains its calls by those records."""

    def __init__(self, api: Api, keys: FunctionKeys, trust: Trust) -> None:
        self._trust = trust
        self._api = api
        self._keys = keys
        self.catalog = Catalog(api, keys.prefix)
        self._recent: deque[Record] = deque(maxlen=MAX_COMPARED)  # saves a scan at each miss
        self._unstored = Recent[Key, str](MAX_COMPARED)  # why each result was not stored

    def note_unstored(self, call: Call, why: str) -> None:
        """Remember why the result of a call was not stored.

        The reason stays in this process: a record would cost a write at each call of such a
        function.
        """
        self._unstored.put(self._keys.scheme.in_variant(call, 0).key, why)

    def record_of(
        self, call: Call, arguments: str, size_bytes: int, metadata: Metadata, ttl_s: float | None
    ) -> Record:
        """Build the catalog record of a result.

        Call this before the result is written, so that it never seems to have expired too early.
        """
        tokens = in_envelope(b"", RAW, Metadata(metadata.tokens)) if metadata.tokens else _NO_TOKENS
        return Record(
            namespace=self._api.space.name,
            function=self._keys.prefix.removesuffix(":"),
            key=encode_key(call.key),
            version=call.version,
            arguments=arguments,
            size_bytes=size_bytes,
            stored_at=time.time(),
            cost_s=metadata.cost_s,
            ttl_s=ttl_s,
            tokens=tokens,
            inputs=shorten_digests(call.inputs),
            busy_s=metadata.busy_s,
            pattern=self._keys.pattern,
        )

    def note_stored(
        self, records: Mapping[Key, Record], symbols: dict[str, bytes], flags: int
    ) -> Procedure[None]:
        """Remember stored results for later explanations, and add their version to the catalog.

        Args:
            records: The records by their results' keys, all of one code version.
            symbols: The fingerprints of that version's code and globals, by label.
            flags: The flags of the results' entries.
        """
        self._recent.extend(records.values())
        firsts = (f"{key[:-1]!s}0" if records[key].version else key for key in records)
        for key in filter(self._unstored.get, firsts):
            self._unstored.put(key, "")
        return self.catalog.add_version(next(iter(records.values())), symbols, flags)

    def _outdated(self, call: Call, entry: Envelope) -> Procedure[list[str]]:
        """Return the labels of the traced inputs that have changed since a result was stored."""
        if not entry.metadata.trace:
            return []
        if (trace := unpack_trace(entry.metadata.trace)) is None:
            return ["the format of its trace"]
        check = partial(self._trust.objections, call, entry.metadata.trace, trace)
        objections: list[str] = yield FileWork(check)
        return objections

    def explain(self, call: Call) -> Procedure[Explanation]:
        if (hit := (yield from self.hit_of(call))) is None:
            return (yield from self.miss(call))
        record = yield from self.catalog.read_record(hit.key)
        age = f"computed {short_time(record.age_s)} ago" if record else ""
        return self.said_of_hits(age, [hit])

    def hit_of(self, call: Call) -> Procedure[Hit | None]:
        """Return the variant that the call would hit; None if it would miss."""
        for encoded_key, entry in (yield from self._entries(call)).items():
            if (yield from self._would_hit(call, encoded_key, entry)):
                # The call itself must find this variant, too.
                own_key = self._api.space.encode_key(call.key)
                self._keys.scheme.has_outdated |= encoded_key != own_key
                trace = unpack_trace(entry.metadata.trace) or Trace()
                changed = self._keys.advisories.changed(trace.advisories, call)
                return Hit(self._api.space.text(encoded_key), changed)
        return None

    def said_of_hits(self, detail: str, hits: Iterable[Hit]) -> Explanation:
        """Explain a call that would hit, with the libraries and secrets that have changed since."""
        advisories = dict.fromkeys(advisory for hit in hits for advisory in hit.changed)
        changes = [advisory.change for advisory in advisories]
        since = f"before a change of the {listed(changes)}" if changes else ""
        return self.said("hit", ", ".join(filter(None, (detail, since))), changes)

    def _entries(self, call: Call) -> Procedure[dict[bytes, Envelope]]:
        """Return the stored variants of a call by their encoded keys, newest first."""
        encoded_key = self._api.space.encode_key(call.key)
        if not self._keys.scheme.has_variants:
            entry = yield from self._api.head(GetOp((encoded_key,), meta=True))
            return {encoded_key: entry} if entry else {}
        stored = yield from variants.survey(self._api, [encoded_key])
        newest_first = sorted(stored, key=lambda key: -stored[key].version)
        return {key: stored[key].entry for key in newest_first}

    def _fewest_changes(self, call: Call, entries: Iterable[Envelope]) -> Procedure[list[str]]:
        changes = []
        for entry in entries:
            changes.append((yield from self._outdated(call, entry)))
        return min(changes, key=len, default=[])

    def _would_hit(self, call: Call, encoded_key: bytes, entry: Envelope) -> Procedure[bool]:
        """Return whether a stored result is up to date and can be loaded.

        A large result is downloaded for this only if it is a pickle.
        """
        if (yield from self._outdated(call, entry)):
            return False
        if not isinstance(self._api.values, ResultCodec):
            return True
        try:
            if entry.flags == MANIFEST and read_manifest(entry.data).flags != SIGNED:
                return True
            return (yield from self._api.lookup(encoded_key)) is not None
        except SerializationError:
            return False

    def miss(self, call: Call) -> Procedure[Explanation]:
        """Explain a call that has no result."""
        values = self._api.values
        entries = yield from self._entries(call)
        for encoded_key in entries:
            if isinstance(values, ResultCodec) and (failure := values.take_failure(encoded_key)):
                return self.said("unreadable", failure)
        if why := self._unstored.get(self._keys.scheme.in_variant(call, 0).key):
            return self.said("not stored", why)
        if changed := (yield from self._fewest_changes(call, entries.values())):
            return self.said("changed", listed(changed), changed)
        said = yield from self._by_records(call)
        if entries or said.reason in ("invalidated", "expired"):
            return said
        # Any other reason is inferred from an absence, and an outage hides results and records.
        if out := (yield from self._api.store.hiding_parts()):
            outage = f"{listed(out)} {'are' if out[1:] else 'is'} out of service"
            return self.said("unavailable", f"{outage}, and may have the result", said.changed)
        return said

    def _by_records(self, call: Call) -> Procedure[Explanation]:
        """Explain a miss by the records of earlier results."""
        records, is_invalidated = yield from self.catalog.read_related_records(
            call.key, MAX_COMPARED
        )
        if is_invalidated:
            return self.said("invalidated")
        if own := [record for record in records if record.key == encode_key(call.key)]:
            return (yield from self._gone(own[0]))
        if records:
            changed = (yield from self._differences(call, records)) or ["its inputs"]
            return self.said("changed", listed(changed), changed)
        if call.group and not self._recent:
            self._recent += yield from self.catalog.read_records(MAX_COMPARED)
        changed = yield from self._differences(call, list(self._recent))
        detail = f"the most similar call differs in {listed(changed)}" if changed else ""
        return self.said("never computed", detail, changed)

    def changes(self, call: Call, least_cost_s: float) -> Procedure[list[str]]:
        """Return the inputs that have changed since these arguments last had a costly result.

        A result is costly if it took at least ``least_cost_s``. The list is empty if the result has
        only expired, or was evicted or invalidated.
        """
        records, is_invalidated = yield from self.catalog.read_related_records(
            call.key, MAX_COMPARED
        )
        if all(record.cost_s < least_cost_s for record in records):
            return []
        entries = yield from self._entries(call)
        if is_invalidated and not entries:  # any stored variant is newer than the invalidation
            return []
        had_result = any(record.key == encode_key(call.key) for record in records)
        if had_result and self._api.space.encode_key(call.key) not in entries:
            return []
        if entries:
            changed = yield from self._fewest_changes(call, entries.values())
            return changed or _outputs_of(entries.values())  # which the run has just restored
        changed = yield from self._differences(call, records)
        return [label for label in changed if Symbol.parse(label).kind is not SymbolKind.ARGUMENT]

    def said(self, reason: Reason, detail: str = "", changed: Sequence[str] = ()) -> Explanation:
        """Build an `Explanation` for this function."""
        return Explanation(self._keys.name, reason, detail, tuple(changed))

    def _gone(self, record: Record) -> Procedure[Explanation]:
        """Explain why a result that has a record is no longer stored."""
        if not (yield from self._api.tags.valid({0: record.tokens}, self._api.end_of_call())):
            return self.said("invalidated", "by one of its tags")
        if record.ttl_s is not None and record.age_s >= record.ttl_s:
            return self.said("expired", f"{short_time(record.age_s - record.ttl_s)} ago")
        when = f"computed {short_time(record.age_s)} ago"
        return self.said("no longer stored", f"{when}, then evicted, deleted or lost")

    def _differences(self, call: Call, records: Sequence[Record]) -> Procedure[list[str]]:
        """Return the labels of the inputs in which a call differs from the most similar record.

        Ties go to the newest record. Code cannot be compared across versions of Python, so records
        of the running version are preferred.
        """
        own = python_release_of(call.version)
        records = sorted(
            records,
            key=lambda record: (python_release_of(record.version) != own, -record.stored_at),
        )
        inputs = shorten_digests(call.inputs)
        symbols = shorten_digests(self._keys.scheme.symbols(call))
        in_code: dict[str, list[str]] = {call.version: []}
        for version in (record.version for record in records):
            if version in in_code:
                continue
            if own and (other := python_release_of(version)) not in (None, own):
                in_code[version] = [f"the version of Python (from {other} to {own})"]
            elif len(in_code) <= MAX_COMPARED_VERSIONS:
                then = yield from self.catalog.read_symbols(version)
                in_code[version] = _changed(then or symbols, symbols) or ["its code or globals"]
        known = [record for record in records if record.version in in_code]
        found = [_changed_inputs(record, inputs, own) + in_code[record.version] for record in known]
        return min(found, key=len, default=[])


def _outputs_of(entries: Iterable[Envelope]) -> list[str]:
    """Return the labels of the files that the runs of these results have written or tested for."""
    traces = [unpack_trace(entry.metadata.trace) or Trace() for entry in entries]
    inputs = [recorded for trace in traces for recorded in trace.inputs]
    return sorted({file.label for file in inputs if file.kind in (Kind.OUTPUT, Kind.PRESENCE)})


def _changed_inputs(record: Record, now: Digests, python: str | None) -> list[str]:
    changed = _changed(record.inputs, now)
    if python_release_of(record.version) == python:
        return changed
    return [label for label in changed if Symbol.parse(label).kind is not SymbolKind.CODE]


def _changed(then: Digests, now: Digests) -> list[str]:
    """Return the labels whose hashes differ, or else those that were added or removed.

    An added or removed label mostly follows from a change under a label that both sides have.
    """
    old = dict(then)
    new = dict(now)
    differing = [label for label in new if old.get(label, new[label]) != new[label]]
    return differing or sorted(old.keys() ^ new.keys())


# --- previews -----------------------------------------------------------------------------------


def preview(call: Call, hashed: tuple[type, ...]) -> str:
    """Format a call's arguments briefly, for listings.

    Values that the key leaves out are not shown, because they may be secret.

    Args:
        call: The call. If it has a custom key, only that key is shown.
        hashed: The classes in ``hash_by=``, whose instances are shown only by class name.
    """
    if not call.group:
        return _cut(escape_unprintable(decode_text(encode_key(call.key))), MAX_PREVIEW_CHARS)
    shown = [
        f"{argument.name}={'***' if _may_be_secret(argument) else _short(argument.value, hashed)}"
        for argument in call.arguments[:MAX_PREVIEW_CHARS]
        if type(argument.value) is not ClassOf
    ]
    return _cut(escape_unprintable(", ".join(shown)), MAX_PREVIEW_CHARS)


def _may_be_secret(argument: Argument) -> bool:
    return not argument.is_matched or _is_secret_name(argument.name)


@lru_cache(MAX_SYMBOLS)
def _is_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME().search(name))


def _names_secret(items: Sequence[Any]) -> bool:
    """Return whether an item names a secret that follows it, as in ``["--password", text]``."""
    texts = (item[:MAX_VALUE_CHARS] for item in items[:-1] if type(item) is str)
    return any(map(_SECRET_NAME().search, texts))


def _short(value: Any, hashed: tuple[type, ...]) -> str:
    """Format one value briefly, without secrets.

    An object's own `repr` is never used: it may be slow, fail, or show a password.
    """
    kind: Any = type(value)
    if issubclass(kind, hashed) or hasattr(kind, "__cache_key__"):
        return f"<{kind.__name__}>"
    if kind is str:
        text = _SECRET_TEXT().sub("", value[: 32 * MAX_VALUE_CHARS])
        return "***" if reveals_secret(text) else repr(_cut(text, MAX_VALUE_CHARS))
    if value is None or kind in (bool, float, *SCALARS) or (kind is int and abs(value) < 10**32):
        return _cut(str(value), MAX_VALUE_CHARS)
    if issubclass(kind, PurePath | Enum):
        return _cut(str(value.name), MAX_VALUE_CHARS)
    if issubclass(kind, FunctionType | type):
        return str(value.__name__)
    if kind in (list, tuple) and len(value) <= MAX_PREVIEW_ITEMS and not _names_secret(value):
        items = ", ".join(_short(item, (*hashed, list, tuple)) for item in value)
        return f"[{items}]" if kind is list else f"({items})"
    if kind in (list, tuple, dict, set, frozenset, bytes):
        return f"<{kind.__name__} of {len(value):,}>"
    is_of_library = module_of(kind).partition(".")[0] in LIBRARIES
    if is_of_library and isinstance(shape := getattr(value, "shape", None), tuple):
        is_scalar = not shape and hasattr(value, "item")
        size = "x".join(map(str, shape))
        return _short(value.item(), (*hashed, kind)) if is_scalar else f"<{kind.__name__} {size}>"
    return f"<{kind.__name__}>"


def _cut(text: str, most: int) -> str:
    return text if len(text) <= most else text[: most - 3] + "..."
