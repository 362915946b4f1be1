"""Unique labels for the functions, classes and variables whose hashes go into a cache key.

Two different functions may have the same name. The second is then labeled ``name #2``.
"""

from __future__ import annotations

from collections.abc import Collection

from tiercluster.memoize.symbols import Symbol


class Labels:
    """Gives each object a unique label: its name, numbered if another object has that name.

    Attributes:
        modules: The modules of the objects that are hashed by name alone, such as library
            functions.
        library_classes: The classes among those objects, and the classes of libraries' objects.
    """

    def __init__(self) -> None:
        # By id and name. Each entry includes the object, so that no other can reuse its id.
        self._entries: dict[tuple[int, Symbol], tuple[Symbol, object]] = {}
        self._counts_by_name: dict[Symbol, int] = {}
        self.modules: set[str] = set()
        self.library_classes: set[type] = set()

    def label_for(self, thing: object, name: Symbol) -> Symbol:
        """Return the label of an object: "f" for the first one named "f", then "f #2", etc."""
        key = (id(thing), name)
        if key not in self._entries:
            count = self._counts_by_name.get(name, 0) + 1
            self._counts_by_name[name] = count
            label = name if count == 1 else name.numbered(count)
            self._entries[key] = (label, thing)

        label, _ = self._entries[key]
        return label

    def copy(self) -> Labels:
        """Return a copy that has the same labels, but no `modules`."""
        other = Labels()
        other._entries = self._entries.copy()
        other._counts_by_name = self._counts_by_name.copy()
        return other

    def text_to_hash(self, label: Symbol) -> str:
        """Return the text that represents a label in a fingerprint."""
        return str(label)


class MergingLabels(Labels):
    """Labels whose numbers are left out of hashes, except for the ``distinct`` names.

    Classes and sentinels always keep their numbers, since code tells them apart by identity.
    """

    def __init__(self, distinct: Collection[str]) -> None:
        super().__init__()
        self._distinct_names = distinct
        self._names_by_label: dict[Symbol, Symbol] = {}

    def label_for(self, thing: object, name: Symbol) -> Symbol:
        label = super().label_for(thing, name)
        is_class = issubclass(type(thing), type)
        if name not in self._distinct_names and not is_class:
            self._names_by_label[label] = name
        return label

    def text_to_hash(self, label: Symbol) -> str:
        return str(self._names_by_label.get(label, label))
