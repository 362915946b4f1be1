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


class _TaggedClass(NamedTuple):
    """A class, a live view of its version tag, and the value that the tag had at first."""

    cls: type
    tag: memoryview
    original_tag: bytes

    @property
    def is_unchanged(self) -> bool:
        return self.original_tag != _NO_TAG and bytes(self.tag) == self.original_tag


class _Checks(NamedTuple):
    """How to check a set of classes: most by their tags, and the rest member by member.

    Attributes:
        tags: The tag of each of the ``tagged`` classes.
        original_tags: The original values of these tags, joined so that one comparison checks all.
        member_guards: The guards for the members of all other classes.
    """

    tagged: list[_TaggedClass]
    tags: list[memoryview]
    original_tags: bytes
    member_guards: Guards

    @staticmethod
    def combine(classes: list[_TaggedClass], member_guards: Guards) -> _Checks:
        """Check these classes by their tags, and all others by the guards for their members."""
        return _Checks(
            tagged=classes,
            tags=[tagged.tag for tagged in classes],
            original_tags=b"".join(tagged.original_tag for tagged in classes),
            member_guards=member_guards,
        )


class ClassVersions:
    """The members of some classes at one moment. This keeps the classes alive."""

    def __init__(self, classes: Collection[type]) -> None:
        # The tags come first, so that they do not hide a change while the members are listed.
        tagged = [_with_tag(cls) for cls in classes]
        self._guards_by_class_id = {id(cls): _watch_members(cls) for cls in classes}
        self._checks = self._choose_checks(tagged, earlier_member_guards=Guards())

    def are_current(self) -> bool:
        checks = self._checks
        if b"".join(checks.tags) != checks.original_tags:
            # Some classes change often, such as those that we patch during each run.
            checks = self._checks = self._choose_checks(checks.tagged, checks.member_guards)
        return checks.member_guards.all_pass()

    def _choose_checks(self, classes: list[_TaggedClass], earlier_member_guards: Guards) -> _Checks:
        """Decide for each class whether to check it by its version tag, or member by member.

        CPython gives a class a new *version tag* after any assignment to the class. While the tag
        is the original one, the class is unchanged. After that, only its members can tell.

        Args:
            classes: The classes that were checked by their tags so far.
            earlier_member_guards: The checks for the members of all other classes.
        """
        member_guards = Guards()
        member_guards.extend(earlier_member_guards)

        unchanged_classes = []
        for tagged in classes:
            if tagged.is_unchanged:
                unchanged_classes.append(tagged)
            else:
                member_guards.extend(self._guards_by_class_id[id(tagged.cls)])

        return _Checks.combine(unchanged_classes, member_guards)


def _with_tag(cls: type) -> _TaggedClass:
    tag = _tag_of(cls) if _are_tags_readable() else memoryview(_NO_TAG)
    return _TaggedClass(cls, tag, original_tag=bytes(tag))


def _watch_members(cls: type) -> Guards:
    guards = Guards()
    guards.watch_contents(vars(cls).values())
    return guards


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
