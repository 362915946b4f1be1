"""Stores the revisions that a cached function has had, and the changes that users have kept.

Each function has two such entries. Its `History` is rewritten as its code is edited. Its list of
kept changes is written only by `tiercluster keep`, so that no program can lose one by accident.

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

from .entry_keys import HISTORY, KEPT_CHANGES, CatalogKeys
from .records import MAX_ENTRY_BYTES

MAX_REVISIONS: Final = 32  # in a history; the one that was used longest ago makes room
MAX_OFFERS: Final = 8  # in a history; the oldest makes room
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
    """The hash of a global's value, and a hash of the code that assigns and reads the global."""

    label: str
    digest: bytes
    origin: bytes


@dataclass(frozen=True, slots=True)
class Revision:
    """A function's code and the versions of its dependencies, as some process has used them.

    Attributes:
        values: The globals and class attributes that the code reads, if a file defines them.
        passed_code: The user's code in the arguments. Calls that differ in this, such as those of
            one method on two classes, have separate revisions.
        argument_modules: The libraries' modules that define the objects in the arguments.
        user_modules: The user's modules that the code comes from.
        source: A hash of the files of those modules; None if one has no file, as in a notebook.
        first_used_at: A Unix time, like ``used_at``.
    """

    code: Code
    versions: tuple[tuple[Dependency, str], ...]
    values: tuple[Value, ...]
    passed_code: tuple[PassedCode, ...]
    argument_modules: tuple[str, ...]
    user_modules: tuple[str, ...]
    source: bytes | None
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
        labels: Names the code and globals that differ, for messages.
        kept_at: The Unix time at which a user has declared the change harmless, if any.
        is_announced: Whether a process has already decided about warning of the change.
    """

    old: Code
    new: Code
    upgrades: tuple[Upgrade, ...]
    labels: tuple[str, ...]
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
    """

    revisions: Annotated[tuple[Revision, ...], Size(MAX_REVISIONS)] = ()
    offers: Annotated[tuple[Change, ...], Size(MAX_OFFERS)] = ()

    def with_revision(self, new: Revision) -> History:
        """Put a revision first. It takes over what is known from earlier uses of the same one."""
        same = next((known for known in self.revisions if known.agrees_with(new)), None)
        if same is not None:
            versions = dict(same.versions) | dict(new.versions)
            new = replace(new, versions=tuple(versions.items()), first_used_at=same.first_used_at)

        others = [known for known in self.revisions if known is not same]
        return replace(self, revisions=(new, *others)[:MAX_REVISIONS])

    def with_offer(self, change: Change) -> History:
        others = [offer for offer in self.offers if offer.id != change.id]
        return replace(self, offers=(change, *others)[:MAX_OFFERS])

    def find_offer(self, change_id: str) -> Change | None:
        return next((offer for offer in self.offers if offer.id == change_id), None)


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


class Stored[T](NamedTuple):
    """An entry with the version that the store has given it; 0 if the store has none."""

    entry: T
    version: int


def read_history_and_kept(keys: CatalogKeys) -> Procedure[tuple[Stored[History], KeptList]]:
    """Read both entries of a function at once."""
    read = GetOp((keys.entry(HISTORY), keys.entry(KEPT_CHANGES)), meta=True)
    yield read
    return _stored_in(read, History), parse(KeptList, read.datas[1])


def read_kept(keys: CatalogKeys) -> Procedure[KeptList]:
    read = GetOp((keys.entry(KEPT_CHANGES),))
    yield read
    return parse(KeptList, read.datas[0])


def update[T: (History, KeptList)](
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


def _stored_in[T: (History, KeptList)](read: GetOp, entry_type: type[T]) -> Stored[T]:
    found = read.found(0)
    return Stored(parse(entry_type, read.datas[0]), 0 if found is None else found.version)


def parse[T: (History, KeptList)](entry_type: type[T], data: bytes | None) -> T:
    """Parse an entry. Any writer can store any bytes, so an invalid entry counts as empty."""
    try:
        plain = codec.loads(data or b"", MAX_ENTRY_BYTES, MAX_ITEMS)
        entry: T = codec.from_plain(entry_type, plain)
    except ValueError:
        return entry_type()
    return entry


def _serialize(entry: History | KeptList | Change) -> bytes:
    return codec.dumps(codec.to_plain(entry))
