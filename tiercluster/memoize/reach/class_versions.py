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
from operator import is_
from typing import Any, NamedTuple

from tiercluster.common.patching import all_unpatched

# In ``PyTypeObject``, ``tp_version_tag`` follows the object's header and 46 pointers or sizes.
_TAG_OFFSET = object.__basicsize__ + 46 * ctypes.sizeof(ctypes.c_void_p)
_Tag = ctypes.c_char * ctypes.sizeof(ctypes.c_uint)
_NO_TAG = bytes(ctypes.sizeof(_Tag))


class ClassVersion(NamedTuple):
    """The members of a class at one moment.

    Attributes:
        tag: A live view of the class's version tag.
        original_tag: The value that the tag had at that moment.
        members: The members, with the original in place of each wrapper of tiercluster's own.
    """

    cls: type
    tag: memoryview
    original_tag: bytes
    members: list[Any]

    @staticmethod
    def of(cls: type) -> ClassVersion:
        """Return the present version of a class."""
        # The tag comes first, so that it does not hide a change while the members are listed.
        tag = _tag_of(cls) if _are_tags_readable() else memoryview(_NO_TAG)
        return ClassVersion(cls, tag, original_tag=bytes(tag), members=_members_of(cls))

    def has_same_tag(self) -> bool:
        return self.original_tag != _NO_TAG and bytes(self.tag) == self.original_tag

    def is_current(self) -> bool:
        if self.has_same_tag():
            return True
        members = _members_of(self.cls)
        return len(members) == len(self.members) and all(map(is_, members, self.members))


class _Checks(NamedTuple):
    """How to check a set of classes: most by their tags, and the rest member by member.

    Attributes:
        tags: The tag of each class that still had its original one.
        original_tags: The values of these tags, joined so that one comparison checks all.
        others: The other classes.
    """

    tags: list[memoryview]
    original_tags: bytes
    others: list[ClassVersion]


class ClassVersions:
    """The members of many classes at one moment. This keeps the classes alive."""

    def __init__(self, versions: Collection[ClassVersion]) -> None:
        self._versions = versions
        self._checks = self._choose_checks()

    def are_current(self) -> bool:
        checks = self._checks
        if b"".join(checks.tags) != checks.original_tags:
            # Some classes change often, such as those that we patch during each run.
            checks = self._checks = self._choose_checks()
        return all(map(ClassVersion.is_current, checks.others))

    def _choose_checks(self) -> _Checks:
        tagged = []
        others = []
        for version in self._versions:
            if version.has_same_tag():
                tagged.append(version)
            else:
                others.append(version)

        return _Checks(
            tags=[version.tag for version in tagged],
            original_tags=b"".join(version.original_tag for version in tagged),
            others=others,
        )


def _members_of(cls: type) -> list[Any]:
    # Copy the members first, since another thread may be changing the class.
    return all_unpatched(list(vars(cls).values()))


def _tag_of(cls: type) -> memoryview:
    """Return a live view of a class's tag, and use the class so that it has one."""
    type.__getattribute__(cls, "__init_subclass__")
    return memoryview(_Tag.from_address(id(cls) + _TAG_OFFSET))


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
