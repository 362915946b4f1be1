"""Unique names."""

from __future__ import annotations

from collections.abc import Collection

from tiercluster.memoize.symbols import Symbol


class Labels:
    """Gives each object a unique label: its name, numbered if another object has that name.

    Attributes:
        modules: The modules of the objects that are hashed by name alone, such as library
            functions.
    """

    def __init__(self) -> None:
        self._labels: dict[tuple[int, Symbol], tuple[Symbol, object]] = {}  # the object pins its id
        self._counts: dict[Symbol, int] = {}
        self.modules: set[str] = set()

    def label_for(self, thing: object, name: Symbol) -> Symbol:
        if (id(thing), name) not in self._labels:
            count = self._counts[name] = self._counts.get(name, 0) + 1
            self._labels[id(thing), name] = name if count == 1 else name.numbered(count), thing
        return self._labels[id(thing), name][0]

    def copy(self) -> Labels:
        other = Labels()
        other._labels = self._labels.copy()
        other._counts = self._counts.copy()
        return other

    def text_to_hash(self, label: Symbol) -> str:
        """Return the text that represents a label in a fingerprint."""
        return str(label)


class MergingLabels(Labels):
    """Labels that hash all functions or variables of one name alike, except ``distinct`` names.

    Classes and sentinels keep their numbers, since code tells them apart by identity.
    """

    def __init__(self, distinct: Collection[str]) -> None:
        super().__init__()
        self._distinct = distinct
        self._names = dict[Symbol, Symbol]()

    def label_for(self, thing: object, name: Symbol) -> Symbol:
        label = super().label_for(thing, name)
        if name not in self._distinct and not issubclass(type(thing), type):
            self._names[label] = name
        return label

    def text_to_hash(self, label: Symbol) -> str:
        return str(self._names.get(label, label))
