"""Stores the revisions that a cached function has had, and the changes that users have kept.

A function's `History` is rewritten as its code is edited. Its `KeptList` and `KeptLinks` are
written only by `tiercluster keep`, so that no program can lose a kept change by accident. None of
these entries holds any source code.

See docs/design/keys.md#keeping-results.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from tiercluster.common import codec
from tiercluster.common.codec import Size
from tiercluster.errors import Unavailable
from tiercluster.memoize.code.digests import digest_of
from tiercluster.operations.operations import GetOp, Mode, OnceStoreOp
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import COST, PERSISTENT, RAW

from .entry_keys import FIRST_HISTORY, HISTORY, KEPT_CHANGES, KEPT_LINKS, CatalogKeys
from .records import MAX_ENTRY_BYTES

MAX_REVISIONS: Final = 64  # in a history; the one that was used longest ago makes room
MAX_REVISIONS_OF_SOURCE: Final = 16  # so that a sweep over values leaves room for other commits
MAX_HISTORY_BYTES: Final = 2**18  # old revisions make room, as each process reads the history
MAX_OFFERS: Final = 8  # in a history; the oldest makes room
MAX_ANNOUNCEMENTS: Final = 32  # likewise
MAX_LINKS: Final = 1000  # of each kind in `KeptLinks`; likewise
MAX_KEPT_CHANGES: Final = 100  # of one function; a hit asks for one more key with each
MAX_WRITE_TRIES: Final = 8  # while other writers keep changing an entry
MAX_ITEMS: Final = 2**17  # CBOR items in an entry

_Version = Annotated[str, Size(16, least=16)]
Hashes = tuple[tuple[str, bytes], ...]


@dataclass(frozen=True, slots=True)
class Code:
    """Everything in a call's key that an edit can change, while the call itself stays the same.

    Attributes:
        version: The code version in the key.
        digest: The hash of the function's code and globals.
        inputs: The hashes of further code, such as the class of ``self``, by label.
        parameters: The label of each parameter with the hash of its default, or empty bytes.
        selections: The labels of the lookups by argument, such as "global RATES[country]".
        invalidation: A hash of the tags and TTLs that a result gets, also from the cached functions
            that it calls. A result cannot be kept if this changes, because it would lack them.
        item_digest: For a batch's item that holds code, the hash of that code; else empty.
        item_inputs: The `inputs` of that item alone.
    """

    version: _Version
    digest: bytes
    inputs: Hashes
    parameters: Hashes
    selections: tuple[str, ...]
    invalidation: bytes
    item_digest: bytes = b""
    item_inputs: Hashes = ()


class DependencyKind(StrEnum):
    """How a result's trace lists a dependency."""

    LIBRARY = "library"
    REQUIREMENT = "requirement"  # of a library
    PICKLED = "pickled"  # a library whose objects are in the result
    SOURCE = "source"  # a file of code that a worker process or a plugin has loaded


@dataclass(frozen=True, slots=True)
class Dependency:
    """Code that a result depends on, but that its trace checks instead of its key.

    Attributes:
        name: The name of a package, or the path of a file.
        origin: The distributions that provide a package, or the `Root` of a path.
    """

    kind: DependencyKind
    name: str
    origin: str = ""


@dataclass(frozen=True, slots=True)
class PassedCode:
    """A class or function in a call's arguments, by its label in the key and by its own name."""

    label: str
    module: str
    qualname: str
    is_in_item: bool


@dataclass(frozen=True, slots=True)
class Value:
    """The hash of a value that the code reads, and that is not a literal in its source.

    Attributes:
        label: Its label in the key.
        name: Its name in messages.
    """

    label: str
    name: str
    digest: bytes


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A hash of the definitions in one file, by which a commit with the same code is recognized.

    Attributes:
        path: Relative to the checkout.
        names: The definitions that the hash covers; see `code.definitions`.
    """

    path: str
    names: tuple[str, ...]
    digest: bytes


@dataclass(frozen=True, slots=True)
class Uses:
    """The names of what a function's code uses, whatever its arguments are.

    Attributes:
        inputs: The labels of the files, settings and ``depends_on`` entries in its keys.
    """

    libraries: tuple[str, ...]
    generators: tuple[str, ...]
    cached_functions: tuple[str, ...]
    inputs: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """A function's code and the versions of its dependencies, as some process has used them.

    Attributes:
        path: The file that defines the function, as in ``source``.
        qualname: The function's name in that file.
        source: Empty if the source was not available, or was edited after its import.
        files_digest: A hash of the whole files, which saves parsing them again. None in a notebook.
        passed_code: The user's code in the arguments. Calls that differ in this, such as those of
            one method on two classes, have separate revisions.
        argument_modules: The libraries' modules that define the objects in the arguments.
        user_modules: The user's modules that the code comes from.
        first_used_at: A Unix time, like ``used_at``.
    """

    code: Code
    versions: tuple[tuple[Dependency, str], ...]
    path: str
    qualname: str
    source: tuple[SourceFile, ...]
    files_digest: bytes | None
    values: tuple[Value, ...]
    uses: Uses
    passed_code: tuple[PassedCode, ...]
    argument_modules: tuple[str, ...]
    user_modules: tuple[str, ...]
    first_used_at: float
    used_at: float

    def agrees_with(self, other: Revision) -> bool:
        """Return whether both have the same code, and no dependency in two versions."""
        if self.code != other.code:
            return False
        their_versions = dict(other.versions)
        return all(their_versions.get(each, version) == version for each, version in self.versions)


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The two versions of a dependency that has changed."""

    dependency: Dependency
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Change:
    """The difference between two revisions of a function.

    Attributes:
        kept_at: The Unix time at which a user has declared the change harmless, if any.
        labels: Unused, like ``is_announced``. Both are part of the stored format, and of the `id`.
    """

    old: Code
    new: Code
    upgrades: tuple[Upgrade, ...]
    labels: tuple[str, ...] = ()
    kept_at: float | None = None
    is_announced: bool = False

    @property
    def id(self) -> str:
        """The hash by which users name this change."""
        bare = replace(self, labels=(), kept_at=None, is_announced=False)
        return digest_of(_serialize(bare)).hex()[:10]


@dataclass(frozen=True, slots=True)
class History:
    """What processes have seen of a function.

    Attributes:
        revisions: Beginning with the one that was used last.
        offers: The changes for which a `keep` command may have been shown, newest first. The
            command finds its change here, since it cannot import a notebook.
        announcements: A hash for each revision about which a process has decided whether to warn.
    """

    revisions: Annotated[tuple[Revision, ...], Size(MAX_REVISIONS)] = ()
    offers: Annotated[tuple[Change, ...], Size(MAX_OFFERS)] = ()
    announcements: Annotated[tuple[bytes, ...], Size(MAX_ANNOUNCEMENTS)] = ()

    def with_revision(self, new: Revision) -> History:
        """Put a revision first. It takes over what is known from earlier uses of the same one.

        The same code may have several sources, as after a docstring is edited. Each gets a revision
        of its own, since any of them may be the one that is committed.
        """
        same_code = [known for known in self.revisions if known.agrees_with(new)]
        for known in same_code:
            versions = dict(known.versions) | dict(new.versions)
            first_used_at = min(known.first_used_at, new.first_used_at)
            new = replace(new, versions=tuple(versions.items()), first_used_at=first_used_at)
        if same_code and not new.source:
            new = replace(same_code[0], versions=new.versions, used_at=new.used_at)

        replaced = [known for known in same_code if known.source in (new.source, ())]
        revisions = [new, *(known for known in self.revisions if known not in replaced)]

        # In a sweep, spare the first revision of the source, which has the everyday values.
        sweep = [each for each in revisions if each.source == new.source]
        if len(sweep) > MAX_REVISIONS_OF_SOURCE:
            sweep.remove(min(sweep, key=lambda each: each.first_used_at))
            revisions.remove(sweep[-1])

        history = replace(self, revisions=tuple(revisions[:MAX_REVISIONS]))
        while len(history.revisions) > 2 and len(_serialize(history)) > MAX_HISTORY_BYTES:
            history = replace(history, revisions=history.revisions[:-1])
        return history

    def with_announcement(self, digest: bytes) -> History:
        others = [each for each in self.announcements if each != digest]
        return replace(self, announcements=(digest, *others)[:MAX_ANNOUNCEMENTS])

    def with_offer(self, change: Change) -> History:
        others = [offer for offer in self.offers if offer.id != change.id]
        return replace(self, offers=(change, *others)[:MAX_OFFERS])


@dataclass(frozen=True, slots=True)
class KeptList:
    """The changes of a function that users have declared harmless, oldest first."""

    changes: Annotated[tuple[Change, ...], Size(MAX_KEPT_CHANGES)] = ()

    def with_changes(self, added: tuple[Change, ...]) -> KeptList:
        known_ids = {change.id for change in self.changes}
        new_changes = [change for change in added if change.id not in known_ids]
        return KeptList((*self.changes, *new_changes)[-MAX_KEPT_CHANGES:])

    def without(self, change_id: str) -> KeptList:
        return KeptList(tuple(change for change in self.changes if change.id != change_id))


@dataclass(frozen=True, slots=True)
class Link:
    """Connects a kept change to another function, given by the prefix of its keys."""

    change_id: str
    function: str
    their_change_id: str = ""


@dataclass(frozen=True, slots=True)
class KeptLinks:
    """What else is known about a function's kept changes.

    This is not a part of `KeptList`, because clients of release 0.3 must be able to read that.

    Attributes:
        moves: For each change that has moved or renamed the function, its earlier name.
        successors: For each change that has given this function another name, that name.
        callers: The changes of cached callers that are harmless only if one of these changes is.
        undone: The changes that were undone, each with this function's own prefix.
    """

    moves: Annotated[tuple[Link, ...], Size(MAX_LINKS)] = ()
    successors: Annotated[tuple[Link, ...], Size(MAX_LINKS)] = ()
    callers: Annotated[tuple[Link, ...], Size(MAX_LINKS)] = ()
    undone: Annotated[tuple[Link, ...], Size(MAX_LINKS)] = ()

    def merged_with(self, other: KeptLinks) -> KeptLinks:
        def merge(ours: tuple[Link, ...], theirs: tuple[Link, ...]) -> tuple[Link, ...]:
            return tuple(dict.fromkeys(ours + theirs))[-MAX_LINKS:]

        return KeptLinks(
            moves=merge(self.moves, other.moves),
            successors=merge(self.successors, other.successors),
            callers=merge(self.callers, other.callers),
            undone=merge(self.undone, other.undone),
        )


class Stored[T](NamedTuple):
    """An entry with the version that the store has given it; 0 if the store has none."""

    entry: T
    version: int


class Entries(NamedTuple):
    """All three entries of a function."""

    history: Stored[History]
    kept: KeptList
    links: KeptLinks

    @property
    def moved_from(self) -> list[str]:
        """The key prefixes that the function had before the moves that are kept."""
        kept_ids = {change.id for change in self.kept.changes} if self.links.moves else ()
        moves = [move.function for move in self.links.moves if move.change_id in kept_ids]
        return list(dict.fromkeys(moves))


def read_all(keys: CatalogKeys) -> Procedure[Entries]:
    read = GetOp([keys.entry(name) for name in (HISTORY, KEPT_CHANGES, KEPT_LINKS)], meta=True)
    yield read
    _, kept, links = read.datas
    return Entries(_stored_in(read, History), parse(KeptList, kept), parse(KeptLinks, links))


@dataclass(frozen=True, slots=True)
class _FirstRevision:
    """A revision as release 0.3 has stored it."""

    code: Code
    versions: tuple[tuple[Dependency, str], ...]
    values: tuple[tuple[str, bytes, bytes], ...]
    passed_code: tuple[PassedCode, ...]
    argument_modules: tuple[str, ...]
    user_modules: tuple[str, ...]
    source: bytes | None
    first_used_at: float
    used_at: float


@dataclass(frozen=True, slots=True)
class _FirstHistory:
    revisions: tuple[_FirstRevision, ...] = ()
    offers: tuple[Change, ...] = ()


def read_modules_in_first_history(keys: CatalogKeys) -> Procedure[dict[Code, tuple[str, ...]]]:
    """Return the `Revision.user_modules` for the changes that release 0.3 has kept."""
    read = GetOp((keys.entry(FIRST_HISTORY),))
    yield read
    return {each.code: each.user_modules for each in parse(_FirstHistory, read.datas[0]).revisions}


def update[T: (History, KeptList, KeptLinks)](
    entry_type: type[T],
    key: bytes,
    modify: Callable[[T], T],
    *,
    known: Stored[T] | None = None,
    ttl_s: float | None = None,
    persist: bool = True,
) -> Procedure[Stored[T]]:
    """Replace an entry by what ``modify`` makes of it, without undoing another writer's change.

    If the entry is ``known`` from a recent read, the first try needs no other read.

    Raises:
        Unavailable: The entry could not be written.
    """
    flags = RAW | COST  # to last as long as the costliest result
    if persist:
        flags |= PERSISTENT

    for _ in range(MAX_WRITE_TRIES):
        if known is None:
            read = GetOp((key,), meta=True)
            yield read
            known = _stored_in(read, entry_type)

        new_entry = modify(known.entry)
        if new_entry == known.entry:
            return known

        mode = Mode.CAS if known.version else Mode.ADD
        data = _serialize(new_entry)
        write = OnceStoreOp(mode, (key,), (data,), bytes([flags]), ttl_s, expected=known.version)
        yield write
        if write.versions[0] > 0:
            return Stored(new_entry, write.versions[0])
        known = None
    raise Unavailable("the cache is full, or others keep writing the same entry; try again")


def _stored_in[T: (History, KeptList, KeptLinks)](read: GetOp, entry_type: type[T]) -> Stored[T]:
    found = read.found(0)
    return Stored(parse(entry_type, read.datas[0]), 0 if found is None else found.version)


def parse[T: (History, KeptList, KeptLinks, _FirstHistory)](
    entry_type: type[T], data: bytes | None
) -> T:
    """Parse an entry. Any writer can store any bytes, so an invalid entry counts as empty."""
    try:
        plain = codec.loads(data or b"", MAX_ENTRY_BYTES, MAX_ITEMS)
        entry: T = codec.from_plain(entry_type, plain)
    except ValueError:
        return entry_type()
    return entry


def _serialize(entry: History | KeptList | KeptLinks | Change) -> bytes:
    return codec.dumps(codec.to_plain(entry))
