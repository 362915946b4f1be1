"""What the arguments of a call choose in the function's variables, as in ``documents[number]``.

The function's reach leaves that out, so it is an input of the call and not of the version. Each
*part* that is plain data is read into a small reach of its own. For any other part, the function's
reach is *widened* by the whole variable. It is also widened by the classes of records, because what
counts of one function can depend on what another reads or writes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import Route, digest_of
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.states import is_record
from tiercluster.values.classes import attributes, native_base

from .reach import Choice, Reach
from .selections import Selection, entry_of, has_identity, is_key, spelled
from .texts import imports_in, uses_in
from .variables import CONTAINERS, MISSING

MAX_CHOICES: Final = 256  # parts that one entry remembers, and widened reaches of one function
MAX_SHARED_CELLS: Final = 256  # items and attributes that may be read again for each part

_COLLECTIONS = CONTAINERS | {tuple, frozenset}


class Chosen(NamedTuple):
    """The parts of variables that one call's arguments select, as in ``documents[number]``.

    Attributes:
        reaches: The function's reach, extended if necessary, and the reach of each part.
        inputs: The hashes that the parts add to the call's key, by label.
    """

    reaches: list[Reach]
    inputs: Mapping[str, bytes]


class Choices:
    """Hashes the parts of variables that arguments select, while a function's reach is current."""

    def __init__(self, reach: Reach) -> None:
        self.reach = reach
        self._entries: list[_Entry] = []
        for label, choice in reach.choices.items():
            by_entry = defaultdict[Route, set[Route]](set)
            for route in sorted(choice.pending, key=spelled):
                by_entry[entry_of(route)].add(route)
            self._entries += (_Entry(reach, label, *group) for group in by_entry.items())
        self._widened: Recent[Hashable, Reach] = Recent(MAX_CHOICES)

    def of(self, arguments: Mapping[str, Any]) -> Chosen:
        """Return the parts that a call's arguments select.

        Args:
            arguments: The values, by parameter name.

        Raises:
            UnknownVariable: A closure variable has no fingerprint.
        """
        parts = [(entry.label, entry.part(arguments)) for entry in self._entries]
        code, inputs = self._code_for(parts)
        reaches = [code]
        for label, part in parts:
            if part and label in code.choices:
                reaches.append(part)
                for name, symbol in part.counted.items():  # two variables may have one name
                    inputs[name] = digest_of([inputs[name], symbol]) if name in inputs else symbol
        return Chosen(reaches, inputs)

    def _code_for(self, parts: list[tuple[str, Reach | None]]) -> tuple[Reach, dict[str, bytes]]:
        """Extend the function's tracked code by the code in the values that its arguments select.

        Args:
            parts: Each variable's label, with the `Reach` of a selected value such as
                ``documents[3]``, or with None to add the whole variable.

        Returns:
            The extended `Reach`, and a labeled hash of what was added.
        """
        whole = set[str]()
        definitions = {}
        for label, part in parts:
            reader = self.reach.choices[label].reader
            if part is None:
                whole.add(reader.label)
                continue
            for name, variable in part.variables.items():
                for defined, definition in sorted(variable.definitions.items()):
                    definitions[label, name, defined] = definition, reader.context
        if not (whole or definitions):
            return self.reach, {}
        ids = [id(definition) for definition, _ in definitions.values()]
        identity = frozenset(whole), *definitions, *ids
        code = self._widened.get(identity)  # which keeps those definitions alive
        if code is None or not code.widened_guards.hold():
            code = self.reach.widened([*definitions.values()], frozenset(whole))
            self._widened.put(identity, code)
        added = sorted(code.counted.items() - self.reach.counted.items())
        names = sorted(whole | {f"code of {name}" for _, name, _ in definitions})
        return code, {" and ".join(names): digest_of([added, list(map(ids.index, ids))])}


class _Part(NamedTuple):
    """The remembered result of one lookup, such as ``documents[3]``.

    Attributes:
        reach: The reach of the selected values; None if the whole variable is hashed instead.
        keys: The arguments that were looked up, by name.
        addresses: The ids of the selected values; None if keeping those alive costs nothing.
    """

    reach: Reach | None
    keys: Mapping[str, Any]
    addresses: list[int] | None


class _Entry:
    """One expression such as ``documents[number]``, and the parts that it has recently selected.

    Args:
        reach: The function's reach.
        label: The label of the variable.
        entry: The expression's lookups, up to the last key that is an argument.
        routes: All chains of lookups in the code that begin with the entry.
    """

    def __init__(self, reach: Reach, label: str, entry: Route, routes: Collection[Route]) -> None:
        self.label = label
        self._reach = reach
        reader = reach.choices[label].reader
        reader = reader._replace(label=reader.label + spelled(entry))
        self._choice = Choice(reader, frozenset(routes), frozenset(routes))
        self._identified = tuple(reader.context.tracking.hash_by)
        self._names = [step.key for step in entry if step.is_variable]
        self._parts: dict[Hashable, _Part] = {}
        self._shares_much: bool | None = None  # unknown until a part is large

    def part(self, arguments: Mapping[str, Any]) -> Reach | None:
        """Hash the value that the arguments select, as in ``documents[number]``, into a `Reach`.

        An earlier answer is reused if still valid. None means that the whole variable must be
        hashed instead.
        """
        keys = {}
        identity: tuple[Any, ...] = ()
        for name in self._names:  # ``arrays[name][row]`` stops at the array, whatever the row
            keys[name] = key = arguments[name] if is_key(arguments[name]) else MISSING
            identity += ((key, type(key)),)  # 1.0 equals 1, but is no index
            part = self._parts.get(identity)
            if part and (part.reach.is_current() if part.reach else self._is_in_place(part)):
                return part.reach
        selection = self._choice.selection(keys)
        reach = self._read(selection, keys)
        addresses = None if reach and selection.is_light else list(map(id, selection.values))
        self._remember(identity[: selection.keys_used], _Part(reach, keys, addresses))
        return reach

    def _read(self, selection: Selection, keys: Mapping[str, Any]) -> Reach | None:
        """Hash a selected value such as ``documents[3]``; None if its whole variable is needed.

        The value must be plain data, or have been so before the cached function loaded something
        into it. Its strings must not name globals or code that a library may look up.
        """
        is_data = selection.is_light or self._is_data(selection)
        if not (is_data or self._choice.has_own_change(selection)):
            return None
        reach = self._reach.chosen_by(self._choice, keys)
        if _name_something(reach.strings, self._reach):
            return None
        return reach if is_data or reach.changed_by_itself() else None

    def _is_in_place(self, part: _Part) -> bool:
        if part.addresses is None:
            return True
        return list(map(id, self._choice.selection(part.keys).values)) == part.addresses

    def _remember(self, identity: Hashable, part: _Part) -> None:
        """Add a part, and forget those that would keep deleted values alive.

        A program may load one large table after another, and delete each after its call. Checking
        all parts is slow, so that happens only if the oldest or the latest is outdated.
        """
        kept = self._parts.copy()  # other threads may be reading it
        known = list(kept.values())
        if not all(map(self._is_in_place, known[:1] + known[-1:])):
            kept = {key: old for key, old in kept.items() if self._is_in_place(old)}
        kept[identity] = part
        if len(kept) > MAX_CHOICES:
            del kept[next(iter(kept))]
        self._parts = kept

    def _is_data(self, selection: Selection) -> bool:
        """Return whether selected values can be hashed apart from the rest of their container.

        They must hold nothing callable or compared by identity. They must also be small, unless the
        container's items share little data.
        """
        size = 0
        for value, cells in self._contents(selection.values, []):
            if callable(value) or has_identity(value):
                return False
            size += cells
            if size > MAX_SHARED_CELLS and self._is_entangled(selection.container):
                return False
        return True

    def _is_entangled(self, container: Any) -> bool:
        """Return whether a container's items share more than `MAX_SHARED_CELLS` values.

        Links to a parent can cause that. All items are examined, so that a key does not depend on
        which calls came before it.
        """
        if self._shares_much is None:
            shared: list[Any] = []
            for _ in self._contents([container], shared):
                pass
            size = sum(cells for _, cells in self._contents(shared, []))
            self._shares_much = size > MAX_SHARED_CELLS
        return self._shares_much

    def _contents(self, values: list[Any], repeated: list[Any]) -> Iterator[tuple[Any, int]]:
        """Yield each container and object in the values once, with the number of its cells.

        Those that are met again are added to ``repeated``.
        """
        found = [value for value in values if type(value) not in PRIMITIVES]
        seen = set[int]()
        for value in found:  # it grows
            kind = type(value)
            if id(value) in seen:
                repeated.append(value)
            elif not (issubclass(kind, self._identified) or hasattr(kind, "__cache_key__")):
                seen.add(id(value))
                views = _views_of(value)
                yield value, sum(map(len, views))
                found += [cell for cell in [*chain(*views)] if type(cell) not in PRIMITIVES]


def _views_of(value: Any) -> list[Collection[Any]]:
    """Return the keys, items and attributes of a container or a record."""
    kind: type = type(value)
    if kind in _COLLECTIONS:
        return [value, value.values()] if isinstance(value, dict) else [value]
    views: list[Collection[Any]] = [attributes(value).values()] if is_record(kind) else []
    base: Any = native_base(kind)
    if base in _COLLECTIONS:
        views.append(list(base.__iter__(value)))
    if issubclass(kind, dict):
        views.append(dict.values(value))
    return views


def _name_something(texts: Collection[str], reach: Reach) -> bool:
    """Return whether a library may look up a global or a definition by one of these strings."""
    if not texts:
        return False
    known = reach.origin.root.__globals__
    return any(use.name in known for use in uses_in(texts, reach.spoken)) or any(imports_in(texts))
