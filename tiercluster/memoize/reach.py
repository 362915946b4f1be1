"""The reach of a function: all of the user's code and variables that it can get to by name.

    function --> its globals, closure variables, defaults and imports --> their values
        ^------- the functions, classes and modules in those values <-------'

Each becomes a *symbol*: a label such as ``global shop.RATES``, and a fingerprint. The walk ends at
installed libraries. It is repeated only when one of its guards fails.
See docs/decisions/0063-what-a-function-reads.md.
"""

from __future__ import annotations

import dataclasses
import inspect
import os
import re
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from fnmatch import fnmatchcase
from functools import cached_property, partial, partialmethod, singledispatchmethod
from pathlib import Path
from types import (
    CellType,
    DynamicClassAttribute,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.values.classes import SCRIPT, attributes, derives_from, module_of

from .bytecode import ITEM, Access, Code, Import, Use, analyze, digest_of
from .caveats import Caveat
from .files import EXISTENCE_TESTS, tables_in
from .fingerprints import (
    MEMO,
    Description,
    HashBy,
    Labels,
    MergingLabels,
    StandsFor,
    is_proxy,
    own_attribute,
    type_structure,
)
from .imports import absolute_name, first_unimported, may_prepare, source_files
from .origins import (
    checkout_of,
    file_of,
    globals_in,
    innermost,
    is_users,
    is_users_package,
    module_name,
)
from .outside import Outside
from .variables import CONTAINERS, MISSING, Guards, Reading

MAX_DEFINITIONS: Final = 5000  # functions and classes in one reach; the nearest come first
MAX_MERGING_WALKS: Final = 8  # after these, copies count separately, which can only cause a miss
MAX_OWN_CHANGES: Final = 1024  # variables whose change by a cached function is remembered

_RECORDERS = ("append", "appendleft", "extend", "add", "update", "clear")  # these return nothing
_READERS = ("get", "items", "keys", "values", "copy", "index", "count")
_LOOKUPS = ("globals", "eval", "exec", "__import__")
_LOADERS = frozenset(
    ("import_module", "run_path", "run_module", "reload", "spec_from_file_location")
)
# pandas looks up "@LIMIT" in its caller's frame, and Polars and DuckDB the tables of a query.
_QUERIES = (
    ({"query", "eval"}, re.compile(r"@(\w+)")),
    ({"sql", "duckdb"}, re.compile(r'(?i)\b(?:from|join)\s+"?(\w+)')),
)
# Attributes that count only if they are read, and the other names by which code reads them.
INTROSPECTED: Final = {
    "__doc__": ("getdoc", "model_json_schema"),
    "__annotations__": ("get_type_hints", "get_annotations", "annotation"),
    "__subclasses__": (),
}
_MODULE_NOTES = ("__name__", "__file__", "__package__", "__spec__", "__builtins__")
# What Python derives from the other members of a class, and what tells nothing of its behavior.
_CLASS_NOTES = frozenset(
    (
        *("__module__", "__doc__", "__firstlineno__", "__static_attributes__", "__slotnames__"),
        *("__annotate__", "__annotate_func__", "__tiercluster_class__", "__slots__", "_abc_impl"),
        "__qualname__",
    )
)


class Unknown(Enum):
    """What to do about a variable that has no exact fingerprint."""

    REFUSE = auto()  # it may be all that tells two functions of one factory apart
    WARN = auto()
    PASS = auto()  # it is a library's own business


class Tracking(NamedTuple):
    """The options of a cached function that say what its reach includes. ``ignored``: parameters,
    whose defaults do not count. ``introspected``: for the reach of an argument, those of
    `INTROSPECTED` that the function reads."""

    untracked: frozenset[str] = frozenset()
    hash_by: HashBy = {}
    ignored: frozenset[str] = frozenset()
    outside: Outside | None = None
    introspected: frozenset[str] = frozenset()

    def leaves_out(self, *names: str) -> bool:
        return any(fnmatchcase(name, one) for one in self.untracked for name in names)


class Tracked(StandsFor):
    """The base class of cached functions, whose options also apply in the reach of a caller."""

    def _tracking(self) -> Tracking:
        raise NotImplementedError

    def _become(self, new: Any) -> None:
        """Take on the code and the options of a reloaded definition."""
        raise NotImplementedError

    def _has_custom_key(self) -> bool:
        raise NotImplementedError


class UnknownVariable(TypeError):
    """A variable that must be in the key has no fingerprint."""

    def __init__(self, name: str, label: str, why: object) -> None:
        super().__init__(f"{label}: {why}")
        self.name = name


class _Variable(NamedTuple):
    """``place``: the id of its owner, and its name. The rest describes its value."""

    place: tuple[int, str]
    address: int
    digest: bytes
    definitions: Mapping[str, Any]
    paths: Sequence[str]
    has_tensors: bool
    is_mutable: bool


class _Context(NamedTuple):
    unknown: Unknown
    tracking: Tracking

    def but(self, unknown: Unknown) -> _Context:
        return _Context(unknown, self.tracking)


class _OwnChange(NamedTuple):
    """``digest``: the fingerprint that a cached function has left a variable with. ``writers``: the
    labels of the functions that may have made the change."""

    digest: bytes
    before: _Variable
    writers: frozenset[str]


_own_changes: Recent[tuple[int, str], _OwnChange] = Recent(MAX_OWN_CHANGES)


def reach_of(root: Any, tracking: Tracking, checkout: str, *, is_argument: bool = False) -> Reach:
    """The reach of a cached function, or of a definition in an argument. `UnknownVariable` if a
    variable in its closure has no fingerprint."""
    reach = Reach(root, tracking, checkout, is_argument, frozenset())
    if places := reach.changed_by_itself():  # which is known only after a whole walk
        return Reach(root, tracking, checkout, is_argument, places)
    return reach


def fingerprint(value: Any) -> str:
    """Hash a value to 32 hexadecimal digits, with the reach of the functions in it. Classes and
    paths count by name. TypeError says which part of it has no fingerprint."""
    description = Description(Labels(), {})
    description.classes_count = False
    digest = description.digest(value)
    reaches = [
        (label, reach_of(one, Tracking(), "", is_argument=True).digest)
        for label, one in description.definitions.items()
        if not isinstance(one, type | ModuleType)
    ]
    return digest_of([digest, sorted(reaches)]).hex()


class Reach:
    """One walk. The variables at the ``reverted`` places count as they were before a cached
    function changed them; see `adopt_changes`.

    Attributes:
        symbols: The fingerprint of each definition and variable, by label.
        digest: The hash of all symbols.
        classes: The label of each class, by its id.
        paths: The paths in the variables.
        directories: Those of the modules whose ``__file__`` the code reads.
        unimported: The user's modules that the code may import, and that nothing has imported yet.
        delegated: Those of them that code other than the root imports, maybe in a worker.
        sources: The files of those modules. They are among the ``paths``.
        importers: The labels of the functions that may import them.
        outsides: The ``depends_on`` of the cached functions that were reached.
        warnings: What the code reads that is not in ``symbols``.
        unseen_defaults: The same for the root's defaults, by parameter. They matter only if used.
        mentioned: The attributes that the code reads, and its strings.
    """

    def __init__(
        self,
        root: Any,
        tracking: Tracking,
        checkout: str,
        is_argument: bool,
        reverted: frozenset[tuple[int, str]],
        labels: MergingLabels | None = None,
    ) -> None:
        self.symbols: dict[str, bytes] = {}
        self.classes: dict[int, str] = {}
        self.has_tensors = False  # as in `Description`
        self.paths: set[str] = set()
        self.directories: set[str] = set()
        self.unimported: set[str] = set()
        self.delegated: set[str] = set()
        self.sources: set[str] = set()
        self.importers: set[str] = set()
        self._functions: list[FunctionType] = []
        self.outsides: list[Outside] = []
        self.warnings: list[Caveat] = []
        self.unseen_defaults: dict[str, Caveat] = {}
        self.mentioned = set(tracking.introspected)
        # By a variable's name, the labels of the functions that may change it, and that assign it.
        self._written = defaultdict[str, set[str]](set)
        self._assigned = defaultdict[str, set[str]](set)
        self._visiting = ""
        self._memos: dict[Any, Tracking] = {}
        self._changes: list[_OwnChange] = []
        self._origin = root, tracking, checkout, is_argument
        self._called = None if is_argument else innermost(root)
        self._checkout, self._is_argument, self._reverted = checkout, is_argument, reverted
        self._labels, self._guards = labels or Labels(), Guards()
        self._scripts = set[int]()  # the ids of the script's globals, and of their copies
        self._variables: dict[str, _Variable] = {}
        self._queue: deque[tuple[str, Any, _Context]] = deque()
        self._visited: set[tuple[str, frozenset[str], int]] = set()
        self._rules: list[HashBy] = []
        self._incremented = set[str]()
        self._doubtful: list[tuple[str, bool, Callable[[], object]]] = []
        context = _Context(Unknown.REFUSE, tracking)
        self._variable(None, "", "the callable", lambda: root, context)
        self._options(None, "the decorator", context)
        self._walk()
        has_copies = len(self._scripts) > 1 and labels is None
        self.digest = digest_of(sorted((self._merged() if has_copies else self.symbols).items()))

    def _merged(self) -> dict[str, bytes]:
        """The symbols, with equal copies counted once.

        Whenever cloudpickle loads an instance of a script's class, in a worker or back in the
        driver, it replaces the methods by copies with their own globals and helpers. So assume that
        all things of one name are equal, and walk again without the names for which that fails."""
        distinct = set[str]()
        for _ in range(MAX_MERGING_WALKS):
            labels = MergingLabels(distinct)
            walk = Reach(*self._origin, self._reverted, labels)
            symbols = [(labels.hashed(label), symbol) for label, symbol in walk.symbols.items()]
            if not (differing := _differing(symbols)):
                return dict(symbols)
            distinct |= differing
        return self.symbols

    def is_current(self) -> bool:
        return self._guards.hold()

    @cached_property
    def memos(self) -> dict[Any, bytes]:
        """The helpers under `functools.cache`, each with the hash of its own reach."""
        found = dict.fromkeys(self._memos, b"")
        for memo, tracking in self._memos.items():
            with suppress(UnknownVariable):  # this reach has warned of it
                found[memo] = reach_of(memo.__wrapped__, tracking, checkout_of(memo)).digest
        return found

    @cached_property
    def prepares_imports(self) -> bool:
        """Whether an import before the call might give another module than one during it."""
        return any(map(may_prepare, self._functions))

    def adds_only_constants(self, known: Sequence[Reach], older: Collection[int]) -> bool:
        """Whether nothing can have changed the inputs that are here and not in ``known``, since
        their modules were imported. ``older``: the ids of the globals of all earlier modules."""
        places = {one.place for reach in known for one in reach._variables.values()}
        for one in self._variables.values():
            owner, name = one.place
            is_setting = owner in older and not one.definitions  # another thread may assign it
            may_change = one.is_mutable or is_setting or self._assigned.get(name)
            if name and may_change and one.place not in places:
                return False
        paths = self.sources.union(*(reach.paths for reach in known))
        outsides = [one for reach in known for one in reach.outsides]
        return self.paths <= paths and all(one in outsides for one in self.outsides)

    def changed_by_itself(self) -> frozenset[tuple[int, str]]:
        """The places of the variables that are as this very code has left them. A change by other
        code is an input: ``predict`` must see what a cached ``fit`` has done to a model."""
        return frozenset(
            one.before.place
            for one in self._changes
            if one.writers <= self._written[one.before.place[1]]
        )

    def adopt_changes(self) -> list[str]:
        """Call this when the function has run. Returns the labels of the symbols that something
        else must have changed meanwhile; the result then belongs to neither state.

        A variable that the code itself changes (a memo, a model that is loaded on first use) goes
        on counting as it was before, until something else changes it. Otherwise each call would
        change its own key, and a new process would never be in the state that a result is for."""
        if self.is_current():
            return []
        now = Reach(*self._origin, frozenset())
        if now.digest == self.digest:  # at most, equal copies have come or gone
            return []
        changed = [
            label for label, one in self.symbols.items() if now.symbols.get(label, one) != one
        ]
        own = {label: writers for label in changed if (writers := self._writers(label, now))}
        for label, writers in own.items():
            before = self._variables[label]
            _own_changes.put(before.place, _OwnChange(now.symbols[label], before, writers))
        return [label for label in changed if label not in own]

    def _writers(self, label: str, now: Reach) -> frozenset[str]:
        """A method can change its object, but only an assignment puts another in its place."""
        if (before := self._variables.get(label)) is None:
            return frozenset()
        is_replaced = before.address != now._variables[label].address
        return frozenset((self._assigned if is_replaced else self._written)[before.place[1]])

    def _walk(self) -> None:
        while self._queue:
            label, definition, context = self._queue.popleft()
            visit = label, context.tracking.untracked, self._rules_number(context)
            if visit not in self._visited:
                if len(self._visited) >= MAX_DEFINITIONS:
                    self.warnings.append(
                        Caveat(
                            f"reaches more than {MAX_DEFINITIONS} functions and classes, and will "
                            "not notice changes from the {} on",
                            label,
                            "Leave modules out with untracked=",
                        )
                    )
                    return
                self._visited.add(visit)
                self._visiting = label
                described = self._definition(self._labels.hashed(label), definition, context)
                self.symbols[label] = digest_of([self.symbols.get(label), described])
            if not self._queue:
                self._settle_doubts()

    def _rules_number(self, context: _Context) -> int:
        """Which ``hash_by`` applies; 0 for the root's. A variable is read once under each, because
        what identifies it for one cached function may not do so for that function's caller."""
        if context.tracking.hash_by not in self._rules:
            self._rules.append(context.tracking.hash_by)
        return self._rules.index(context.tracking.hash_by)

    def _if_read(self, name: str, add: Callable[[], object], *, is_number: bool = False) -> None:
        """Add an attribute only if the code turns out to read one of that name. A number is left
        out only if the code increments it without reading it: it counts calls."""
        self._doubtful.append((name, is_number, add))

    def _settle_doubts(self) -> None:
        waiting, self._doubtful = self._doubtful, []
        for name, is_number, add in waiting:
            # The code that reads an argument is not in that argument's reach.
            is_read = name in self.mentioned or (self._is_argument and not name.endswith("_"))
            if is_read or (is_number and name not in self._incremented):
                add()
            else:
                self._doubtful.append((name, is_number, add))

    def _definition(self, label: str, definition: Any, context: _Context) -> Any:
        if isinstance(definition, Tracked):
            return self._cached(label, definition, context)
        if isinstance(definition, FunctionType):
            return self._function(label, definition, context)
        if isinstance(definition, type):
            return self._class(label, definition, context.but(Unknown.WARN))
        if type(definition) is MEMO:
            self._memos[definition] = Tracking(context.tracking.untracked, context.tracking.hash_by)
            return None
        # A module that is passed around, or given to `getattr`: any of its names may be used.
        self._guards.contents(known := globals_in(definition))
        names = sorted(name for name in known if not _is_dunder(name))
        return [self._global(known, Use(name, True), context) for name in names]

    # --- variables ------------------------------------------------------------------------------

    def _variable(
        self,
        owner: object,
        name: str,
        label: str,
        getter: Callable[[], Any],
        context: _Context,
        *,
        is_log: bool = False,
    ) -> str:
        """Add a variable as a symbol, and queue the definitions in its value. Returns its label.
        ``is_log``: if it is a path, this use only appends to the file."""
        number = self._rules_number(context)
        label = self._labels.of(owner, f"{label} (hash_by #{number})" if number else label)
        if label not in self._variables:
            variable = self._read((id(owner), name), label, getter, context)
            self._variables[label] = variable = self._before_own_change(label, variable)
            self.symbols[label] = variable.digest
            self.has_tensors |= variable.has_tensors
        variable = self._variables[label]
        self.paths.update(() if is_log else variable.paths)
        self._queue += [(*one, context) for one in sorted(variable.definitions.items())]
        return self._labels.hashed(label)

    def _read(
        self, place: tuple[int, str], label: str, getter: Callable[[], Any], context: _Context
    ) -> _Variable:
        is_strict, name = context.unknown is Unknown.REFUSE, place[1]
        new = partial(Reading, self._labels, context.tracking.hash_by, self._checkout, is_strict)
        reading, value = new(), getter()
        try:
            digest = b"" if value is MISSING else reading.digest(value)
        except TypeError as error:
            raise UnknownVariable(name, label, error) from error
        if reading.is_volatile:
            self._guards.expect(partial(_has_digest, new, getter, digest), True)
        else:
            self._guards.expect(getter, value)
            self._guards.add(reading.guards)
        self.mentioned.update(tables_in(value))
        if reading.unseen:
            subject = f"the {label} ({reading.unseen})"
            remedy = "Say what identifies such a value with hash_by="
            warning = Caveat("will not notice all changes of {}", subject, remedy, name)
            if place[0] == id(self._called):
                self.unseen_defaults[name] = warning
            elif context.unknown is Unknown.WARN:
                self.warnings.append(warning)
        is_mutable = reading.is_volatile or not reading.guards.is_empty
        found = reading.definitions, reading.paths, reading.has_tensors
        return _Variable(place, id(value), digest, *found, is_mutable)

    def _before_own_change(self, label: str, variable: _Variable) -> _Variable:
        change, name = _own_changes.get(variable.place), variable.place[1]
        if change is None or change.digest != variable.digest:
            return variable
        self._changes.append(change)
        if variable.place not in self._reverted:
            return variable
        remedy = "Its own changes are not in the key, and a hit does not repeat them"
        self.warnings.append(
            Caveat("changes {}, which it also reads", f"the {label}", remedy, name)
        )
        return change.before._replace(address=variable.address)

    def _used(
        self, owner: object, label: str, getter: Callable[[], Any], use: Use, context: _Context
    ) -> str | None:
        """Add a variable as far as this use reads it."""
        value = getter()
        if (_is_users_module(value) and use.path) or _leads_to_input(value, use.path):
            self._guards.expect(getter, value)
            return self._within(value, use, context)
        if _may_change(value, use):
            self._written[use.name].add(self._visiting)
        if _only_records(value, use):
            return None
        if not use.path and derives_from(type(value), "tqdm.std:tqdm"):  # it may be iterated
            items = f"items of the {label}"
            self._variable(owner, use.name, items, lambda: _at(getter(), ("iterable",)), context)
        is_log = use.access is Access.LOG
        if use.joined and not is_log and issubclass(type(base := _at(value, use.path)), Path):
            self.paths.add(os.path.join(base, *use.joined))
        return self._variable(owner, use.name, label, getter, context, is_log=is_log)

    def _global(self, known: dict[str, Any], use: Use, context: _Context) -> str | None:
        name = f"{module_name(known)}.{use.name}"
        getter = partial(known.get, use.name, MISSING)
        if module_name(known) == SCRIPT:
            self._scripts.add(id(known))
        if use.name == "__file__" and (file := file_of(known)):
            self.directories.add(os.path.dirname(file))
        if use.name in _MODULE_NOTES or _is_untracked(context, name, getter()):
            return None
        if _is_lookup(getter(), use):
            lookup = f"what {module_name(known)} finds with {'.'.join((use.name, *use.path[:1]))}"
            remedy = "List that in depends_on="
            self.warnings.append(Caveat("will not notice changes of {}", lookup, remedy, use.name))
        if use.name not in known and use.name not in self._assigned:  # mostly a built-in
            self._guards.expect(getter, MISSING)
            return None
        return self._used(known, f"global {name}", getter, use, context.but(Unknown.WARN))

    def _within(self, module: ModuleType, use: Use, context: _Context) -> str | None:
        """Add what the path of a use leads to in a module."""
        known = globals_in(module)
        if not use.path or use.path[0] == "__dict__":
            label = f"import of {module_name(known)}"
            return self._variable(module, use.name, label, lambda: module, context)
        if use.path[0] not in known and "__getattr__" in known:
            self._global(known, Use("__getattr__", True), context)
        return self._global(known, use._replace(name=use.path[0], path=use.path[1:]), context)

    # --- functions ------------------------------------------------------------------------------

    def _function(self, label: str, function: FunctionType, context: _Context) -> Any:
        code, known = analyze(self._guards.attribute(function, "__code__")), function.__globals__
        if function.__closure__:  # read-only, but ``%autoreload`` replaces it all the same
            self._guards.attribute(function, "__closure__")
        if not is_users(function):
            return self._library_function(label, function, code, context)
        context = context.but(Unknown.WARN) if context.unknown is Unknown.PASS else context
        self._functions.append(function)
        words = code.mentioned | {use.name for use in code.uses if use.is_global}
        self.mentioned |= code.mentioned | (words & EXISTENCE_TESTS)
        self.mentioned.update(name for name, by in INTROSPECTED.items() if words.intersection(by))
        for name in code.assigned:
            self._written[name].add(label)
            self._assigned[name].add(label)
        self._incremented |= code.incremented
        for use in code.uses:  # such as ``self.memo[key] = ...``, or a default that is a memo
            if use.access is Access.WRITE or {*use.path[-1:]} & {*_RECORDERS, "setdefault"}:
                for name in (use.name, *use.path):
                    self._written[name].add(label)
        self._defaults(label, function, context)
        self._attributes(label, function, context)
        self._if_introspected(label, function, context)
        return [
            code.digest,
            self._guards.attribute(function, "__name__"),  # pandas names a column after it
            file_of(known) if module_name(known) == SCRIPT else None,
            list(self._closure(label, function, code.uses, context)),
            [self._global(known, use, context) for use in code.uses if use.is_global],
            [self._global(known, use, context) for use in _in_queries(function, words)],
            [list(self._imported(function, one, code, context)) for one in code.imports],
        ]

    def _library_function(
        self, label: str, function: FunctionType, code: Code, context: _Context
    ) -> Any:
        """A function that a library has made, mostly the wrapper of a decorator. It holds the
        user's function and options; the variables that it changes are the library's own."""
        is_exact = self._is_argument and context.unknown is Unknown.REFUSE
        if wrapped := vars(function).get("__wrapped__"):
            self._variable(function, "", f"what {label} wraps", lambda: wrapped, context)
            if module_name(function.__globals__).startswith("pydantic."):  # it converts arguments
                hints, quiet = (
                    partial(getattr, wrapped, "__annotations__", None),
                    context.but(Unknown.PASS),
                )
                self._variable(function, "", f"the annotations of {label}", hints, quiet)
        changed = code.assigned | {use.name for use in code.uses if _may_change({}, use)}
        uses = [use for use in code.uses if use.name not in changed or (is_exact and not wrapped)]
        is_made_for_user = not wrapped and context.unknown is not Unknown.PASS
        context = context if is_exact and not wrapped else context.but(Unknown.PASS)
        self._defaults(label, function, context)
        if is_made_for_user and not is_exact:  # as by ``predict = load_model(name)``
            context = context.but(Unknown.WARN)
        # A factory may define several functions of one name.
        return [is_exact and code.digest, *self._closure(label, function, uses, context)]

    def _closure(
        self, label: str, function: FunctionType, uses: Sequence[Use], context: _Context
    ) -> Iterator[str | None]:
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for name, cell in cells:
            for use in uses if name not in context.tracking.untracked else ():
                if use.name == name and not use.is_global:
                    getter = partial(_content, cell)
                    yield self._used(cell, f"variable {name} of {label}", getter, use, context)

    def _defaults(self, label: str, function: FunctionType, context: _Context) -> None:
        code, left_out = function.__code__, context.tracking.untracked
        values = self._guards.attribute(function, "__defaults__") or () if code.co_argcount else ()
        names = code.co_varnames[: code.co_argcount]
        defaults = dict(zip(reversed(names), reversed(values), strict=False))
        if code.co_kwonlyargcount and (named := self._guards.attribute(function, "__kwdefaults__")):
            self._guards.contents(named.values())
            defaults |= named
        if function is self._called:
            left_out |= self._origin[1].ignored
        is_shared = function is self._called or "<" not in code.co_qualname  # not of a factory
        if is_shared and context.unknown is Unknown.REFUSE:
            context = context.but(Unknown.WARN)
        for name in sorted(defaults.keys() - left_out):
            getter, is_log = partial(defaults.get, name), name in log_parameters(function)
            self._variable(
                function, name, f"default {name} of {label}", getter, context, is_log=is_log
            )

    def _attributes(self, label: str, function: Any, context: _Context) -> None:
        """The attributes of a function count if the code reads any of that name. Others are the
        notes of decorators, or count its calls."""
        self._guards.contents(held := self._guards.attribute(function, "__dict__"))
        for name in sorted(held.keys() - context.tracking.untracked):
            getter = partial(held.get, name, MISSING)
            add = partial(
                self._variable, held, name, f"attribute {name} of {label}", getter, context
            )
            if not _is_dunder(name):
                self._if_read(name, add)

    def _imported(
        self, function: FunctionType, one: Import, code: Code, context: _Context
    ) -> Iterator[str | None]:
        """Follow the uses of what an import inside a function gives, without carrying it out."""
        uses = [u._replace(path=one.path + u.path) for u in code.uses if u.name == one.variable]
        uses = uses or [Use(one.variable, False, one.path)]  # other code uses it, or its effects
        try:
            name = absolute_name(one, function.__globals__)
            package = name.partition(".")[0]
            is_own = is_users_package(package)
        except (ImportError, ValueError):  # the function will find out
            return
        if _is_untracked(context, f"{name}.{one.variable}", None):
            return
        if is_own and (unimported := first_unimported(name, one)):
            self._guards.expect(partial(sys.modules.get, unimported), None)
            self.unimported.add(unimported)
            if function is not self._called or all(one is not own for own, _ in code.course):
                self.delegated.add(unimported)
            self.importers.add(self._visiting)
            self.sources.update(source_files(unimported))  # for workers on other machines
            self.paths |= self.sources
            return
        # The function may yet find a missing module, by adding to `sys.path`.
        for watched in (package, name) if is_own else (package,):
            self._guards.expect(partial(sys.modules.get, watched), sys.modules.get(watched))
        module: Any = sys.modules.get(name if one.is_from else package)
        for use in uses:
            if is_own or _leads_to_input(module, use.path):
                yield self._within(module, use, context)

    def _cached(self, label: str, function: Tracked, context: _Context) -> Any:
        self._guards.attribute(function, "__wrapped__")
        own, outer, held = function._tracking(), context.tracking, function._stands_for()
        untracked, hash_by = own.untracked | outer.untracked, {**own.hash_by, **outer.hash_by}
        context = _Context(context.unknown, own._replace(untracked=untracked, hash_by=hash_by))
        if function._has_custom_key():
            name = getattr(function, "__name__", label)
            what = "may store what {} has cached before an edit, as that has a key="
            self.warnings.append(Caveat(what, name, "Clear both after an edit", name))
        self._options(function, label, context)
        self._attributes(label, function, context)
        return self._variable(function, "", f"the version in {label}", lambda: held, context)

    def _options(self, owner: object, label: str, context: _Context) -> None:
        """Add the code in ``hash_by`` and ``depends_on``. Of a function that is called for each
        key, only its own instructions count: its result stands for whatever it reads."""
        outside, called = context.tracking.outside, list(context.tracking.hash_by.values())
        if outside is not None and outside not in self.outsides:
            self.outsides.append(outside)
        held = [getattr(one, "__code__", one) for one in called], outside and outside.code
        if any(held):
            quiet = context.but(Unknown.PASS)
            self._variable(owner, "", f"the functions in {label}", lambda: held, quiet)

    # --- classes --------------------------------------------------------------------------------

    def _class(self, label: str, kind: type, context: _Context) -> Any:
        """All members count, as there is no telling which of them a library will call."""
        self.classes[id(kind)] = label
        outline = type(kind), self._guards.attribute(kind, "__bases__"), _fields(kind)
        self._guards.contents(vars(kind))
        if issubclass(kind, tuple):
            self._guards.attribute(kind.__new__, "__defaults__")
        self._if_introspected(label, kind, context)
        subclasses = partial(type.__subclasses__, kind)
        add = partial(self._variable, kind, "", f"subclasses of {label}", subclasses, context)
        self._if_read("__subclasses__", add)
        frameworks = _frameworks_of(kind)
        for name, member in sorted(vars(kind).items()):
            qualified = f"{label.removeprefix('class ')}.{name}"
            if _is_derived(kind, name, member) or _is_untracked(context, qualified, None):
                continue
            self._guards.expect(partial(vars(kind).get, name), member)
            content = _member_content(member)
            package = _package_of(type(member))
            if package in frameworks and content is member and not _wraps(member):
                if not name.startswith("_"):
                    self._warn_of_fields(package, context)
                continue
            add = partial(
                self._variable, kind, name, f"attribute {qualified}", _constant(content), context
            )
            if type(member) in (int, float) or _is_special_data(name, member):
                self._if_read(name, add, is_number=type(member) in (int, float))
            else:
                add()
        quiet = context.but(Unknown.PASS)
        return self._variable(kind, "", f"the definition of {label}", lambda: outline, quiet)

    def _warn_of_fields(self, framework: str, context: _Context) -> None:
        if framework not in context.tracking.untracked:
            what = "will not notice changes of the fields of its {} classes"
            self.warnings.append(Caveat(what, framework, "Raise version= after one", framework))

    def _if_introspected(self, label: str, definition: Any, context: _Context) -> None:
        """Docstrings and annotations count for code that reads them, as to build a prompt."""
        for name in ("__doc__", "__annotations__"):
            getter = partial(getattr, definition, name, None)
            how = definition, name, f"{name} of {label}", getter, context.but(Unknown.WARN)
            self._if_read(name, partial(self._variable, *how))


def _differing(symbols: Sequence[tuple[str, bytes]]) -> set[str]:
    """The names that several unequal things have. A function's defaults and attributes are parts of
    their own, named after it, so equal functions must all have them, and equal ones."""
    last, counts = dict(symbols), Counter(name for name, _ in symbols)
    unequal = {name for name, symbol in symbols if last[name] != symbol}
    return unequal | {
        owner
        for owner, count in counts.items()
        if count > 1
        for name in counts
        if f" {owner} " in f"{name} " and (name in unequal or counts[name] != count)
    }


def _in_queries(function: FunctionType, words: frozenset[str]) -> Iterator[Use]:
    """The globals that the function names in queries. ``words``: its names and strings."""
    own = *function.__code__.co_varnames, *function.__code__.co_cellvars
    for signs, pattern in _QUERIES:
        if signs & words:
            held = (one for one in map(function.__globals__.get, words) if type(one) is str)
            names = {name for text in (*words, *held) for name in pattern.findall(text)}
            yield from (Use(name, True) for name in sorted(names.difference(own)))


def _frameworks_of(kind: type) -> set[str]:
    """The libraries that a class derives from, and whose objects in it are too entangled to be
    inspected: the columns of an ORM lead to all its state, which it fills in lazily."""
    found = {_package_of(one) for one in (*kind.__mro__, type(kind)) if not is_users(one)}
    return found - sys.stdlib_module_names - {"sklearn", "numpy", "pandas"}


def _package_of(kind: type) -> str:
    return str(module_of(kind)).partition(".")[0]


def _wraps(member: Any) -> bool:
    return callable(member) and "__wrapped__" in own_attribute(member, "__dict__", ())


def log_parameters(function: Any) -> frozenset[str]:
    """The function's variables that it only opens for appending."""
    if not isinstance(function, FunctionType):
        return frozenset()
    uses = [use for use in analyze(function.__code__).uses if not use.is_global]
    others = {use.name for use in uses if use.access is not Access.LOG}
    return frozenset(use.name for use in uses) - others


def _has_digest(new: Callable[[], Reading], getter: Callable[[], Any], digest: bytes) -> bool:
    try:
        return new().digest(getter()) == digest
    except TypeError:
        return False


def _constant(value: Any) -> Callable[[], Any]:
    return lambda: value


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def _is_dunder(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _is_users_module(value: Any) -> bool:
    return issubclass(type(value), ModuleType) and is_users(value)


def _leads_to_input(module: Any, path: Sequence[str]) -> bool:
    """Whether these attributes of a library lead to the program's input, which must not count by
    name like the rest of it: ``sys.argv``, ``flask.request``, ``streamlit.session_state``."""
    if not path or not issubclass(type(module), ModuleType):
        return False
    if module is sys:
        return path[0] == "argv"
    found = globals_in(module).get(path[0])
    if issubclass(type(found), ModuleType | type):
        return _leads_to_input(found, path[1:])
    return is_proxy(type(found))


def _is_untracked(context: _Context, qualified: str, value: Any) -> bool:
    """Whether a pattern matches a variable's name, with or without its module, or the full name of
    the function or class that it holds."""
    names = [qualified, qualified.rpartition(".")[2]]
    if issubclass(type(value), FunctionType | type | Tracked):
        names.append(f"{value.__module__}.{getattr(value, '__name__', '')}")
    return context.tracking.leaves_out(*names)


def _is_lookup(value: Any, use: Use) -> bool:
    """Whether this use finds code or variables by a computed name."""
    if value is sys:
        return use.path[:2] in (("modules", ITEM), ("modules", "get"))
    if type(value) in (ModuleType, FunctionType):
        return not _LOADERS.isdisjoint((value.__name__, *use.path)) and not is_users(value)
    return value is MISSING and use.name in _LOOKUPS


def _at(value: Any, path: Sequence[str]) -> Any:
    """What these attributes lead to, without running any code; `MISSING` if that is unknown."""
    for name in path:
        value = inspect.getattr_static(value, name, MISSING)
    return value


def _only_records(value: Any, use: Use) -> bool:
    """Whether this use cannot affect the result, like ``calls += 1`` or ``calls.append(x)``."""
    if use.access is Access.WRITE:
        return True
    if not use.path or use.path[-1] not in _RECORDERS:
        return False
    if use.path[:-1] == (ITEM,) and type(value) in (dict, defaultdict):
        return CONTAINERS.issuperset(map(type, list(value.values())))
    return type(_at(value, use.path[:-1])) in CONTAINERS


def _may_change(value: Any, use: Use) -> bool:
    """Whether this use writes to the value, or runs a method of it that might."""
    if use.access is Access.WRITE or type(value) is defaultdict:
        return True
    kind = type(value)
    if not use.path:  # it is called or passed on; a model or a frame is often changed that way
        is_stateful = module_of(kind) not in ("builtins", "types", "argparse") and not is_users(
            kind
        )
        return (is_stateful or callable(value)) and not issubclass(kind, FunctionType | type)
    if use.path[-1] in (ITEM, *_READERS) and kind in CONTAINERS:
        return False
    members = [_at(type(_at(value, use.path[:at])), (name,)) for at, name in enumerate(use.path)]
    is_nested = ITEM in use.path[:-1] and use.path[-1] != ITEM
    return is_nested or any(
        hasattr(type(one), "__get__") and type(one) is not MemberDescriptorType for one in members
    )


def _is_derived(kind: type, name: str, member: Any) -> bool:
    """Whether Python or a library has generated this member of a class from what `_fields` and the
    other members already say. Such members differ among processes, or are filled in lazily."""
    if name in _CLASS_NOTES or type(member) in (MemberDescriptorType, GetSetDescriptorType):
        return True
    if type(member).__name__ in ("_tuplegetter", "RequestMethod"):  # the second of scikit-learn
        return True
    if issubclass(kind, Enum) and name in kind.__members__:
        return True
    if not (name.startswith("_") and name.endswith("_")):
        return issubclass(kind, tuple) and name in ("_make", "_replace", "_asdict")
    function = member.fget if type(member) is property else member
    if type(function) in (FunctionType, classmethod, staticmethod):
        function = innermost(function)
    if type(function) is not FunctionType:
        return name.startswith(("__pydantic", "__dataclass", "__attrs"))
    code = function.__code__
    is_generated = code.co_qualname.startswith("__create_fn__") or "<attrs " in code.co_filename
    is_of_tuple = module_name(function.__globals__).startswith("namedtuple_")
    return is_generated or is_of_tuple or not is_users(function)


def _is_special_data(name: str, member: Any) -> bool:
    """Whether this is like ``__signature__`` or ``_member_map_``, which libraries fill in."""
    if not (name.startswith("_") and name.endswith("_")) or type(member) is str:
        return False
    kinds = (FunctionType, property, classmethod, staticmethod, partialmethod, singledispatchmethod)
    return type(member) not in kinds and not _wraps(member)


def _member_content(member: Any) -> Any:
    """The functions inside a descriptor of the standard library; any other member as it is."""
    kind = type(member)
    if issubclass(kind, staticmethod | classmethod):
        return kind, _member_content(member.__func__)
    if issubclass(kind, property | DynamicClassAttribute):
        return (
            kind,
            member.fget,
            member.fset,
            member.fdel,
            is_users(kind) and attributes(member) | {"__doc__": None},
        )
    if kind.__name__ == cached_property.__name__ and not is_users(kind):  # also that of Django
        return kind, member.func
    if kind is partialmethod:
        return kind, member.func, member.args, member.keywords
    if kind is singledispatchmethod:
        return kind, {of: _member_content(one) for of, one in member.dispatcher.registry.items()}
    return member


def _fields(kind: type) -> list[Any]:
    """What a class declares to `enum`, `namedtuple`, `dataclasses`, pydantic or attrs."""
    held, found = vars(kind), list[Any]()
    with suppress(NameError):  # since Python 3.14 they are evaluated only now
        found += [
            (name, type_structure(one)) for name, one in inspect.get_annotations(kind).items()
        ]
    if issubclass(kind, Enum):
        for name, member in kind.__members__.items():
            own = {name: one for name, one in vars(member).items() if not name.endswith("_")}
            found.append((name, member._value_, own))
    if issubclass(kind, tuple) and "_fields" in held:  # older code assigns these afterwards
        found.append(getattr(kind.__new__, "__defaults__", None))
    if "__dataclass_params__" in held:
        found.append(repr(held["__dataclass_params__"]))
        for field in dataclasses.fields(kind):
            options = attributes(field).items()
            unset = type(dataclasses.MISSING)  # a worker has a copy of it
            found.append({n: one for n, one in options if n[0] != "_" and type(one) is not unset})
    found += [
        (name, type_structure(one)) for name, one in held.get("__pydantic_fields__", {}).items()
    ]
    found += [attributes(one) for one in held.get("__private_attributes__", {}).values()]
    if "__pydantic_decorators__" in held:
        groups = attributes(held["__pydantic_decorators__"]).values()
        found += [(name, one.info) for group in groups for name, one in group.items()]
    return [*found, *map(attributes, held.get("__attrs_attrs__", ()))]
