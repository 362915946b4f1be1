"""Tells quickly whether any of many classes has gained, lost or replaced a member.

CPython gives a class a new *version tag* when the class is first used after any assignment to it or
to one of its bases. Until that use, the tag is zero. No Python API shows the tag, so we read it in
the class's memory, after testing that this interpreter keeps it where we expect. Only the classes
whose tags have changed are compared member by member.
"""

from __future__ import annotations

import ctypes
from collections.abc import Collection
from functools import cache
from typing import NamedTuple

from .guards import Guards

# In ``PyTypeObject``, ``tp_version_tag`` follows the object's header and 46 pointers or sizes.
_TAG_OFFSET = object.__basicsize__ + 46 * ctypes.sizeof(ctypes.c_void_p)
_Tag = ctypes.c_char * ctypes.sizeof(ctypes.c_uint)
_NO_TAG = bytes(ctypes.sizeof(_Tag))


class _Checks(NamedTuple):
    """The classes that are checked by their tags, and the checks of the members of all others."""

    tagged: list[type]
    tags: list[memoryview]
    versions: bytes
    others: Guards


class ClassVersions:
    """The members of some classes at one moment. This keeps the classes alive."""

    def __init__(self, classes: Collection[type]) -> None:
        # The tags come first, so that they do not hide a change while the members are listed.
        tags = [_tag_of(kind) for kind in classes] if _are_tags_readable() else []
        versions = list(map(bytes, tags))
        self._members = {id(kind): _watch_members(kind) for kind in classes}
        self._checks = self._divide(list(classes), tags, versions, others=Guards())

    def are_current(self) -> bool:
        checks = self._checks
        if b"".join(checks.tags) != checks.versions:
            # Some classes change often, such as those that we patch during each run.
            starts = range(0, len(checks.versions), len(_NO_TAG))
            versions = [checks.versions[start : start + len(_NO_TAG)] for start in starts]
            checks = self._checks = self._divide(
                checks.tagged, checks.tags, versions, checks.others
            )
        return checks.others.all_pass()

    def _divide(
        self, classes: list[type], tags: list[memoryview], versions: list[bytes], others: Guards
    ) -> _Checks:
        """Keep the tags that still have these versions, and check the other classes' members."""
        unchanged = []
        more_others = Guards()
        more_others.extend(others)
        for index, kind in enumerate(classes):
            if tags and versions[index] != _NO_TAG and bytes(tags[index]) == versions[index]:
                unchanged.append(index)
            else:
                more_others.extend(self._members[id(kind)])

        return _Checks(
            tagged=[classes[index] for index in unchanged],
            tags=[tags[index] for index in unchanged],
            versions=b"".join(versions[index] for index in unchanged),
            others=more_others,
        )


def _watch_members(kind: type) -> Guards:
    guards = Guards()
    guards.watch_contents(vars(kind).values())
    return guards


def _tag_of(kind: type) -> memoryview:
    """Return a live view of a class's tag, and use the class so that it has one."""
    type.__getattribute__(kind, "__init_subclass__")
    return memoryview(_Tag.from_address(id(kind) + _TAG_OFFSET))


@cache
def _are_tags_readable() -> bool:
    """Return whether the memory at `_TAG_OFFSET` behaves like a version tag."""
    if type.__basicsize__ < _TAG_OFFSET + len(_NO_TAG):
        return False

    probe = type("Probe", (), {})
    before = bytes(_tag_of(probe))
    view = _tag_of(probe)
    probe.member = None  # type: ignore[attr-defined]
    after_assignment = bytes(view)
    after_use = bytes(_tag_of(probe))
    return after_assignment == _NO_TAG and len({_NO_TAG, before, after_use}) == 3
