"""The reach of a function: all of the user's code and variables that it can get to by name.

    function --> its globals, closure variables, defaults and imports --> their values
        ^------- the functions, classes and modules in those values <-------'

Each becomes a *symbol*: a label such as ``global shop.RATES``, and a fingerprint. The walk ends at
installed libraries, and goes by `summaries` through the `packages` that are too large.
A `_Walk` is made once and leaves a `Reach`, which serves until one of its
guards fails. See docs/design/keys.md#reach.
"""

from __future__ import annotations

import os
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from fnmatch import fnmatchcase
from functools import cached_property, partial
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple, get_args

from tiercluster.common.recent import Recent
from tiercluster.memoize.caveats import UNNOTICED, Caveat
from tiercluster.memoize.code.bytecode import (
    Access,
    CodeAnalysis,
    Import,
    Route,
    Use,
    analyze,
    digest_of,
    parameters_of,
)
from tiercluster.memoize.code.origins import (
    checkout_of,
    file_of,
    globals_in,
    innermost,
    is_user_code,
    is_user_package,
    module_name,
    portable_path,
)
from tiercluster.memoize.code.writes import FILLERS
from tiercluster.memoize.hashing.changes import Fingerprint, accept_if_only_fills, advice_for_change
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.constants import CONSTANTS
from tiercluster.memoize.hashing.fingerprints import (
    LRU_CACHE_WRAPPER,
    Description,
    HashBy,
    Scope,
    StandsFor,
)
from tiercluster.memoize.hashing.labels import Labels, MergingLabels
from tiercluster.memoize.hashing.models import is_model
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.inputs.depends_on import DependsOn
from tiercluster.memoize.inputs.value_strings import HeldString, held_strings, strings_in
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path
from tiercluster.values.allowed import is_special
from tiercluster.values.classes import SCRIPT, attributes, module_of, named_classes, package_of
from tiercluster.values.shapes import library_name

from .draws import Draws, draws_in
from .imports import (
    absolute_name,
    first_unimported,
    may_prepare,
    shared_variables,
    source_files,
)
from .loads import Contents, Load, contents_of, loads_between, may_load
from .members import (
    annotations_of,
    declared_fields,
    frameworks_of,
    is_bare,
    is_derived,
    is_special_data,
    is_table_of_library,
    libraries_of,
    member_content,
)
from .packages import WORK_OF_VARIABLE, Budget, Sources, TooLarge, package_with, sources_of
from .selections import WHOLE, Selection, is_plain
from .summaries import Binding, Summary, guard_of, imported_by, named_in, summary_of
from .tallies import methods_called_by, tallies_of
from .texts import Language, imports_in, library_words, stored_tables, uses_in, uses_in_hints
from .uses import (
    handed_on,
    is_import,
    is_lookup,
    leads_to_input,
    may_change,
    only_records,
    options_in,
    reads_frames,
    settings_of,
    static_attribute,
    written_parts,
)
from .variables import (
    MISSING,
    Global,
    Guards,
    Reading,
    Rereading,
    WeakGuards,
    cell_content,
    closure_of,
    home_of,
)

MAX_MERGING_WALKS: Final = 8  # after these, copies count separately, which can only cause a miss
MAX_MEMO_WORK: Final = 4000  # for hashes that serve only a warning; see `Reach.memos`
MAX_OWN_CHANGES: Final = 1024  # variables whose change by a cached function is remembered
OWN_CHANGE: Final = "changes {}, which it also reads"  # the caveat; only a run shows it

# Attributes that count only if they are read, and the other names by which code reads them.
INTROSPECTED: Final = {
    "__doc__": ("getdoc", "model_json_schema"),
    "__annotations__": ("get_type_hints", "get_annotations", "annotation"),
    "__subclasses__": (),
}
UNSEEN_FIELDS: Final = "will not notice changes of the fields of its {} classes"  # see `unanswered`
SOURCE: Final = "source of the package {}"  # the label of a large package's files
_LIST_IT = "List that in depends_on="
_ROOT = "the callable"
_MODULE_NOTES = ("__name__", "__file__", "__package__", "__spec__", "__builtins__")

_Place = tuple[Hashable, str]  # of a variable: its owner's id, with any routes; and its name


class Unknown(Enum):
    """What to do about a variable that has no exact fingerprint."""

    REFUSE = auto()  # it may be all that tells two functions of one factory apart
    WARN = auto()
    PASS = auto()  # it is a library's internal state


class Tracking(NamedTuple):
    """The options of a cached function that decide what its key includes.

    Attributes:
        untracked: Patterns for the names to leave out.
        hash_by: For some classes, a function that returns the value to hash instead.
        ignored: The parameters whose arguments and defaults are left out.
        outside: The ``depends_on`` option, if given.
        introspected: For the reach of an argument, the `INTROSPECTED` names that the function
            reads.
        function: The name of the cached function.
    """

    untracked: frozenset[str] = frozenset()
    hash_by: HashBy = {}
    ignored: frozenset[str] = frozenset()
    outside: DependsOn | None = None
    introspected: frozenset[str] = frozenset()
    function: str = ""

    def leaves_out(self, *names: str) -> bool:
        """Return whether any of the names matches a pattern in ``untracked``."""
        return any(fnmatchcase(name, pattern) for pattern in self.untracked for name in names)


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


class _Widening(NamedTuple):
    """The additions to a function's reach that the arguments of one call require.

    Attributes:
        symbols: The symbols of the reach without the additions.
        definitions: The code in the values that the arguments select, such as classes of records.
        whole: The labels of the variables that must be hashed whole after all.
    """

    symbols: Mapping[str, bytes]
    definitions: Sequence[tuple[Any, _Context]]
    whole: frozenset[str]


class _Origin(NamedTuple):
    """The starting point and the options of a walk.

    Attributes:
        root: The function, class or module at which the walk starts.
        checkout: The project's directory. Paths within it are hashed as relative paths.
        is_argument: The root was passed to a cached function.
        beside: Another reach in the same key, whose work on large packages is not repeated.
        large: The packages that are known to be too large to follow.
        spent: The work of earlier walks for the same key; see `Budget`.
    """

    root: Any
    tracking: Tracking
    checkout: str
    is_argument: bool
    beside: Reach | None
    large: frozenset[str]
    spent: int
    choosers: frozenset[str] = frozenset()  # the root's parameters that may be keys in routes
    widening: _Widening | None = None
    chosen: tuple[Reach, Choice] | None = None  # instead of walking, read what the keys choose
    keys: Mapping[str, Any] | None = None


class _Variable(NamedTuple):
    """The fingerprint of a variable, and the code and paths found in its value."""

    place: _Place
    address: int
    fingerprint: Fingerprint
    definitions: Mapping[str, Any] = {}
    paths: Sequence[str] = ()
    has_tensors: bool = False
    is_mutable: bool = True
    summary: Summary | None = None
    contents: Contents = {}


class _Context(NamedTuple):
    unknown: Unknown
    tracking: Tracking

    def but(self, unknown: Unknown) -> _Context:
        return _Context(unknown, self.tracking)


class _Reader(NamedTuple):
    """A use of a variable that may read only some of it. The fields are as in `_Walk._variable`."""

    owner: object
    name: str
    label: str
    getter: Callable[[], Any]
    context: _Context
    is_log: bool


class Choice(NamedTuple):
    """A variable that the function indexes by an argument, as in ``documents[number]``.

    Attributes:
        routes: All chains of lookups that the code applies to the variable.
        pending: The routes that have an argument as a key.
    """

    reader: _Reader
    routes: frozenset[Route]
    pending: frozenset[Route]

    def selection(self, keys: Mapping[str, Any]) -> Selection:
        """Return the parts of the variable that these arguments select."""
        reader = self.reader
        return Selection(reader.getter, self.routes, reader.context.tracking.hash_by, keys)

    def has_own_change(self, selection: Selection) -> bool:
        """Return whether a cached function has ever changed what is selected."""
        place = (id(self.reader.owner), selection.place), self.reader.name
        return _own_changes.get(place) is not None


class _Texts(NamedTuple):
    """A function's strings, which may refer to globals, as SQL queries and formulas do.

    ``done`` holds the references that have been handled already.
    """

    label: str
    function: FunctionType
    texts: set[str]
    context: _Context
    done: set[Use]


class _OwnChange(NamedTuple):
    """A change that a cached function has made to a variable that it also reads.

    Attributes:
        digest: The variable's hash after the change.
        before: The variable before the change.
        writers: The labels of the functions that may have made the change.
        is_in_place: The variable still holds the same object.
        loads: What was loaded on first use; empty if the variable has changed in any other way.
    """

    digest: bytes
    before: _Variable
    writers: frozenset[str]
    is_in_place: bool
    loads: Sequence[Load]


class _CountingReading(Reading):
    """A `Reading` that collects the objects that it describes in ``values``, by id."""

    values: dict[int, object]

    def describe(self, value: Any, levels: int) -> Any:
        if type(value) not in PRIMITIVES:
            self.values[id(value)] = value
        return super().describe(value, levels)


_own_changes: Recent[_Place, _OwnChange] = Recent(MAX_OWN_CHANGES)


def reach_of(
    root: Any,
    tracking: Tracking,
    checkout: str,
    *,
    is_argument: bool = False,
    beside: Reach | None = None,
    spent: int = 0,
) -> Reach:
    """Find and hash all of the user's code and variables that a definition can get to by name.

    Args:
        root: A cached function, or a function, class or module in one of its arguments.
        tracking: The cached function's options.
        checkout: The project's directory, or an empty string.
        is_argument: The root is in an argument.
        beside: Another reach in the same key, whose work on large packages is not repeated.
        spent: The work that counts as spent on that key already.

    Raises:
        UnknownVariable: A closure variable has no fingerprint.
    """
    large = beside.origin.large if beside else frozenset()
    choosers = frozenset[str]()
    is_called = not is_argument and beside is None  # with the very arguments that are in the key
    if is_called and type(root) is FunctionType and "__signature__" not in vars(root):
        choosers = frozenset(parameters_of(root.__code__)) - tracking.ignored
    origin = _Origin(root, tracking, checkout, is_argument, beside, large, spent, choosers)
    return _reach_from(origin)


def store_caveat(label: str, name: str) -> Caveat:
    """Return the warning about a variable or argument that holds a client of a data store."""
    remedy = "List a function that returns the version of that data in depends_on="
    return Caveat(UNNOTICED, f"the data behind the {label}", remedy, name)


def _reach_from(origin: _Origin) -> Reach:
    reach = _derive(origin, frozenset())
    if places := reach.changed_by_itself():  # which is known only after a whole walk
        return _derive(reach.origin, places)
    return reach


def fingerprint(value: Any) -> str:
    """Hash a value to 32 hexadecimal digits, with the code and variables of its functions.

    Classes and paths are hashed by name.

    Raises:
        TypeError: A part of the value cannot be hashed. The message says which.
    """
    description = Description(Labels(), {})
    description.includes_class_code = False
    description.trusts_constants = False
    digest = description.digest(value)
    reaches = [
        (str(label), reach_of(definition, Tracking(), "", is_argument=True).digest)
        for label, definition in description.definitions.items()
        if not isinstance(definition, type | ModuleType)
    ]
    return digest_of([digest, sorted(reaches)]).hex()


@dataclass(eq=False, repr=False)
class Reach:
    """The code and variables that a function can get to. It is not modified after the walk.

    Attributes:
        symbols: The fingerprint of each definition and variable, by label.
        counted: The symbols, with equal copies counted once.
        digest: The hash of ``counted``.
        classes: The label of each class, by its id.
        kinds: Those classes, in the order in which they were reached.
        paths: The paths in the variables.
        directories: The directories of the modules whose ``__file__`` the code reads.
        unimported: The user's modules that the code may import, and that nothing has imported yet.
        delegated: The unimported modules that other code than the root may import in a worker.
        sources: The files of the unimported modules. They are among the ``paths``.
        importers: The labels of the functions that may import those modules.
        outsides: The ``depends_on`` of the cached functions that were reached.
        warnings: What the code reads that is not in ``symbols``.
        computed_imports: The same for imports by computed names, which only a run can see.
        unseen_defaults: The same for the root's defaults, by parameter. They matter only if used.
        mentioned: The attributes that the code reads, and its strings.
        words: The attributes and globals that the code reads, and the fields of its classes.
        strings: The strings in the code and the variables, which may name files.
        held: The ``strings`` that are in the variables, as `held_strings` gives them.
        getters: Functions that return what is read of each variable, which may name more files.
        secrets: The credentials in the variables that the hashes leave out, by name.
        has_tensors: A variable holds a tensor or a module of PyTorch.
        functions: The user's functions that were reached.
        variables: The variables that were read, by label.
        spans: Where the guards of each variable begin and end.
        written: By a variable's name, the labels of the functions that may change it.
        assigned: By a variable's name, the labels of the functions that may rebind it.
        altered: The names of the globals and of their attributes that the code assigns or fills.
            Unlike ``written``, this leaves out ``rate`` in ``self.rate = config.rate``.
        changes: The changes of variables by cached functions that are still in effect.
        loads: What the code has loaded on first use, and the key leaves out.
        memo_options: For each helper under `functools.cache`, the options that it was reached with.
        askers: The globals and the words of each function that runs queries.
        spoken: The identifiers in all functions, which show whether a `Language` is used.
        choices: The variables in which the root's arguments choose what is read, by label.
        widened_guards: The guards that `widened` has added.
        guards: While these hold, the reach is current.
        summarized: The labels of the variables of large packages, also in the reach beside it.
        work: What finding it has taken, in the units of `Budget`, with the origin's ``spent``.
    """

    origin: _Origin
    symbols: dict[str, bytes] = field(default_factory=dict)
    counted: Mapping[str, bytes] = field(default_factory=dict)
    digest: bytes = b""
    labels: Labels = field(default_factory=Labels)
    classes: dict[int, str] = field(default_factory=dict)
    kinds: list[type] = field(default_factory=list)
    paths: set[str] = field(default_factory=set)
    directories: set[str] = field(default_factory=set)
    unimported: set[str] = field(default_factory=set)
    delegated: set[str] = field(default_factory=set)
    sources: set[str] = field(default_factory=set)
    importers: set[str] = field(default_factory=set)
    outsides: list[DependsOn] = field(default_factory=list)
    warnings: list[Caveat] = field(default_factory=list)
    computed_imports: list[Caveat] = field(default_factory=list)
    unseen_defaults: dict[str, Caveat] = field(default_factory=dict)
    mentioned: set[str] = field(default_factory=set)
    words: set[str] = field(default_factory=set)
    strings: set[str] = field(default_factory=set)
    held: set[HeldString] = field(default_factory=set)
    getters: list[Callable[[], Any]] = field(default_factory=list)
    secrets: dict[str, str] = field(default_factory=dict)
    has_tensors: bool = False
    functions: list[FunctionType] = field(default_factory=list)
    variables: dict[str, _Variable] = field(default_factory=dict)
    spans: dict[str, tuple[list[int], list[int]]] = field(default_factory=dict)
    written: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    assigned: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    altered: set[str] = field(default_factory=set)
    changes: list[_OwnChange] = field(default_factory=list)
    loads: list[Load] = field(default_factory=list)
    memo_options: dict[Any, Tracking] = field(default_factory=dict)
    askers: list[tuple[dict[str, Any], AbstractSet[str]]] = field(default_factory=list)
    spoken: set[str] = field(default_factory=set)
    choices: dict[str, Choice] = field(default_factory=dict)
    summarized: set[str] = field(default_factory=set)
    work: int = 0
    guards: Guards = field(default_factory=Guards)
    widened_guards: Guards = field(default_factory=Guards)
    _loaders: dict[str, set[bytes]] = field(default_factory=dict)

    def is_current(self) -> bool:
        """Return whether the code and the variables are still as the walk has found them."""
        return self.guards.hold()

    def chosen_by(self, choice: Choice, keys: Mapping[str, Any]) -> Reach:
        """Hash the parts of a variable that arguments select, without following their code."""
        return _reach_from(self.origin._replace(chosen=(self, choice), keys=keys))

    def widened(self, definitions: Sequence[tuple[Any, _Context]], whole: frozenset[str]) -> Reach:
        """Return a new reach that also covers these definitions, and these variables in whole."""
        widening = _Widening(self.symbols, definitions, whole)
        return _reach_from(self.origin._replace(widening=widening))

    @cached_property
    def named(self) -> dict[str, type]:
        """The classes by the names under which results refer to them."""
        return named_classes(self.kinds)

    @cached_property
    def memos(self) -> dict[Any, bytes]:
        """The helpers under `functools.cache` and the ``loads``, with hashes of what fills them.

        A helper's hash is empty if the walks for the helpers before it have taken `MAX_MEMO_WORK`.
        """
        found = dict.fromkeys(self.memo_options, b"")
        work = 0
        for memo, tracking in self.memo_options.items():
            if work >= MAX_MEMO_WORK:
                break
            with suppress(UnknownVariable):  # this reach has warned of it
                reach = reach_of(memo.__wrapped__, tracking, checkout_of(memo), beside=self)
                found[memo] = reach.digest
                work += reach.work
        for load in self.loads:
            with suppress(UnknownVariable):
                found[load] = digest_of(sorted(self._digests_of_loaders(load)))
        return found

    def loaders_of(self, name: str) -> Collection[bytes]:
        """Return the hashes of the methods that may load an attribute, with what they reach."""
        if name not in self._loaders:
            load = Load(name, [method for method in self.functions if may_load(method, name)])
            with suppress(UnknownVariable):
                self._loaders[name] = set(self._digests_of_loaders(load))
        return self._loaders.get(name, ())

    def _digests_of_loaders(self, load: Load) -> Iterator[bytes]:
        """Yield the hash of each loader's reach, without the variables that it loads."""
        names = {loader.__qualname__ for loader in load.loaders}  # they may have been redefined
        options = self.origin.tracking
        for function in self.functions:
            if function.__qualname__ in names:
                untracked = options.untracked | analyze(function.__code__).assigned | {load.name}
                tracking = Tracking(untracked, options.hash_by, function=options.function)
                yield reach_of(function, tracking, checkout_of(function), beside=self).digest

    @cached_property
    def draws(self) -> Draws:
        """What the code does with the global random generators."""
        return draws_in(self.functions)

    @cached_property
    def prepares_imports(self) -> bool:
        """Whether an import before the call might give another module than one during it."""
        return any(map(may_prepare, self.functions))

    def named_by(self, text: str) -> Iterator[tuple[str, bytes]]:
        """Yield the label and the hash of each global that a query in an argument may name."""
        tracking = self.origin.tracking
        checkout = self.origin.checkout
        for known, words in self.askers:
            for use in uses_in([text], words):
                name = f"{module_name(known)}.{use.name}"
                if use.name in known and not tracking.leaves_out(name, use.name):
                    reading = Reading(Labels(), tracking.hash_by, checkout, is_strict=False)
                    yield f"global {name}", reading.digest(known[use.name])

    def adds_only_constants(self, known: Sequence[Reach], older: Collection[int]) -> bool:
        """Return whether the inputs that only this reach has cannot have changed since import.

        Args:
            known: The call's reaches from before it imported further modules.
            older: The ids of the globals of all modules that were loaded at that time.
        """
        places = {variable.place for reach in known for variable in reach.variables.values()}
        for variable in self.variables.values():
            owner, name = variable.place
            is_setting = owner in older and not variable.definitions  # another thread may assign it
            may_change = variable.is_mutable or is_setting or self.assigned.get(name)
            if name and may_change and variable.place not in places:
                return False
        paths = self.sources.union(*(reach.paths for reach in known))
        outsides = [outside for reach in known for outside in reach.outsides]
        return self.paths <= paths and all(outside in outsides for outside in self.outsides)

    def changed_by_itself(self) -> frozenset[_Place]:
        """Return the variables that were last changed by this function or the code that it uses.

        Each is identified by its owner's id and its name. A change by other code is an input:
        ``predict`` must see what a cached ``fit`` did to a model.
        """
        return frozenset(change.before.place for change in self.changes if self._is_own(change))

    def _is_own(self, change: _OwnChange) -> bool:
        writers = self.written[change.before.place[1]]
        loaders = {loader for load in change.loads for loader in load.loaders}
        can_load = bool(writers and loaders) and loaders.issubset(self.functions)
        return can_load or change.writers <= writers

    def adopt_changes(self) -> list[str]:
        """Record the changes that a run has made to its own variables, so that keys ignore them.

        Call this if the reach is not current after a run. A variable that the code itself changes
        (a memo, a model that is loaded on first use) keeps its earlier hash until something else
        changes it. Otherwise each call would change its own key, and a new process would never be
        in the state that a result is for.

        Returns:
            The labels of the symbols that something else must have changed during the run. The
            result then belongs to neither state.
        """
        now = _derive(self.origin, frozenset())
        if now.digest == self.digest:  # at most, equal copies have come or gone
            return []
        old = self.symbols
        changed = [label for label in old if now.symbols.get(label, old[label]) != old[label]]
        changed = [label for label in changed if not self._adopt_fills(label, now)]
        own = {label: writers for label in changed if (writers := self._writers(label, now))}
        for label, writers in own.items():
            self._note_change(self.variables[label], now.variables[label], writers)
        return [label for label in changed if label not in own]

    def _note_change(self, before: _Variable, after: _Variable, writers: frozenset[str]) -> None:
        """Remember a change that the code has made, and whether it has only loaded so far."""
        own = filter(self._is_own, self.changes)
        earlier = next((change for change in own if change.before.place == before.place), None)
        if earlier and earlier.digest == after.fingerprint.digest:
            return  # this run has added nothing to it
        loads = loads_between(before.place[1], before.contents, after.contents, self.functions)
        if earlier and loads:
            by_name = {load.name: load for load in (*loads, *earlier.loads)}
            loads = list(by_name.values()) if earlier.loads else []
        is_in_place = before.address == after.address
        change = _OwnChange(after.fingerprint.digest, before, writers, is_in_place, loads)
        _own_changes.put(before.place, change)

    def _adopt_fills(self, label: str, now: Reach) -> bool:
        """Return whether only a library's caches differ in a variable, and if so, ignore them."""
        before = self.variables.get(label)
        after = now.variables.get(label)
        if not before or not after or before.address != after.address:
            return False
        return accept_if_only_fills(before.fingerprint, after.fingerprint)

    def _writers(self, label: str, now: Reach) -> frozenset[str]:
        """Return the labels of the functions that may have caused a variable's change.

        A method can mutate an object, but only an assignment can replace it.
        """
        if (before := self.variables.get(label)) is None or label not in now.variables:
            return frozenset()
        is_replaced = before.address != now.variables[label].address
        return frozenset((self.assigned if is_replaced else self.written)[before.place[1]])


def _derive(origin: _Origin, reverted: frozenset[_Place]) -> Reach:
    """Build a reach, and start again whenever a package turns out to be too large.

    Args:
        origin: Where the walk starts.
        reverted: The variables to hash as they were before a cached function changed them; see
            `Reach.adopt_changes`.
    """
    chosen = origin.chosen
    if chosen and (light := _light_reach(origin, *chosen)):
        return light
    walk = _Walk(origin, reverted, chosen[0].labels.copy() if chosen else Labels())
    try:
        reach = walk.read_choice(*chosen) if chosen else walk.run()
    except TooLarge as error:
        return _derive(origin._replace(large=error.large, spent=walk.budget.total), reverted)
    reach.work = walk.budget.total
    merged = _merged_symbols(origin, reverted) if len(walk.scripts) > 1 else None
    reach.counted = merged or {str(label): digest for label, digest in reach.symbols.items()}
    reach.digest = digest_of(sorted(reach.counted.items()))
    return reach


def _light_reach(origin: _Origin, outer: Reach, choice: Choice) -> Reach | None:
    """Hash a lookup such as ``RATES[country]`` quickly if it gives only numbers or short strings.

    Such values contain no code to follow. Return None if this shortcut does not apply. ``outer``
    holds the cached function's own code and variables.
    """
    reader = choice.reader
    if outer.written.get(reader.name) or reader.context.tracking.hash_by:
        return None
    selection = choice.selection(origin.keys or {})
    texts = [value for value in selection.values if type(value) is str]
    if not selection.is_light or any(
        portable_path(text, origin.checkout) != text for text in texts
    ):
        return None
    digest = digest_of(selection.content())
    symbols = {reader.label: digest}
    strings = set(strings_in(texts) if texts else ())
    held = {HeldString(None, text) for text in strings}
    return Reach(
        origin, symbols, symbols, digest, strings=strings, held=held, guards=selection.guards
    )


def _getter_of(selection: Selection, reading: Reading) -> Callable[[], Any]:
    """Return a function that gives the selected values, and keeps no array or constant alive."""
    again = selection.again
    if reading.is_volatile or reading.has_constant:
        return lambda: again().values
    return selection.values.copy


def _merged_symbols(origin: _Origin, reverted: frozenset[_Place]) -> dict[str, bytes] | None:
    """Return the symbols with equal copies counted once, or None if that takes too many walks.

    Whenever cloudpickle loads an instance of a script's class, in a worker or back in the driver,
    it replaces the methods by copies with their own globals and helpers. So assume that all things
    of one name are equal, and walk again without the names for which that fails.
    """
    distinct = set[str]()
    for _ in range(MAX_MERGING_WALKS):
        labels = MergingLabels(distinct)
        reach = _Walk(origin, reverted, labels).run()
        symbols = [(labels.text_to_hash(label), symbol) for label, symbol in reach.symbols.items()]
        if not (differing := _differing(symbols)):
            return dict(symbols)
        distinct |= differing
    return None


class _Walk:
    """Visits all that a root can get to, breadth first, and fills in a `Reach`.

    A variable is read as soon as it is met, or, if only some of it may count, once its other
    uses are known. The definitions in its value wait in a queue. The
    method for each kind of definition returns a description, whose hash becomes its symbol.
    """

    def __init__(self, origin: _Origin, reverted: frozenset[_Place], labels: Labels) -> None:
        self._origin = origin
        self._reverted = reverted
        self._labels = labels
        self._found = Reach(origin, labels=labels, mentioned=set(origin.tracking.introspected))
        self._guards = self._found.guards
        self._called = None if origin.is_argument else innermost(origin.root)
        self._queue: deque[tuple[str, Any, _Context]] = deque()
        self._visited: set[tuple[str, frozenset[str], int]] = set()
        self._visiting = ""  # the label of the current definition
        self._package = ""  # that of the current definition, if it is the user's
        home = package_with(origin.root if origin.is_argument else self._called)
        self.budget = Budget(origin.large, home, origin.spent)
        self._values: dict[int, object] = {}  # all that were read, by id
        self._bindings: dict[tuple[int, str], Binding] = {}
        self._sources: dict[str, Sources] = {}
        self._found.summarized.update(origin.beside.summarized if origin.beside else ())
        self._texts: list[_Texts] = []
        self.scripts = set[int]()  # the ids of the script's globals, and of their copies
        self._rules: list[HashBy] = []  # see `_rules_number`
        self._incremented = set[str]()  # the attributes that the code changes as with ``+=``
        self._doubtful: list[tuple[str, bool, Callable[[], object]]] = []  # see `_if_read`
        self._choosers = origin.choosers
        self._reads_frames = False  # some code can get to any variable, as with `eval`
        self._uses = defaultdict[str, set[Use]](set)  # by label; the copies of a global share them
        self._altered = set[int]()  # the ids of the variables' values that the code writes into
        self._readers: list[tuple[_Reader, Route, frozenset[Route]]] = []  # see `_settle_readers`
        self._routes: dict[str, frozenset[Route]] = {}  # by which each variable was last read

    def run(self) -> Reach:
        root = self._origin.root
        context = _Context(Unknown.REFUSE, self._origin.tracking)
        self._variable(None, "", _ROOT, lambda: root, context)
        self._options(None, "the decorator", context)
        self._walk()
        start = Guards().position()
        if widening := self._origin.widening:
            if widening.symbols == self._found.symbols:  # each call checks the narrower reach
                start = self._guards.position()
            self._widen(widening)
        for package in self._origin.large:
            self._add_sources(package)
        if self._bindings:
            self._guards.expect(guard_of(self._bindings.values()), value=True)
        if widening:
            self._found.widened_guards = self._guards.between(start, self._guards.position())
        self._values.clear()  # the walk refers to itself, and would keep them alive
        return self._found

    def _walk(self) -> None:
        while self._queue:
            label, definition, context = self._queue.popleft()
            visit = label, context.tracking.untracked, self._rules_number(context)
            if visit not in self._visited:
                self._visited.add(visit)
                self._visiting = label
                self._package = package_with(definition)
                described = self._definition(self._labels.text_to_hash(label), definition, context)
                self._found.symbols[label] = digest_of([self._found.symbols.get(label), described])
            if not self._queue:
                self._settle()

    def _settle(self) -> None:
        """Add the inputs that could only be judged after all queued code was visited."""
        self._settle_texts()
        self._settle_doubts()
        if not self._queue:
            self._settle_readers()

    def _rules_number(self, context: _Context) -> int:
        """Return a number for the ``hash_by`` option in effect, which is 0 for the root's.

        A variable is read once under each option, because what identifies it for one cached
        function may not do so for that function's caller.
        """
        if context.tracking.hash_by not in self._rules:
            self._rules.append(context.tracking.hash_by)
        return self._rules.index(context.tracking.hash_by)

    def _if_read(self, name: str, add: Callable[[], object], *, is_number: bool = False) -> None:
        """Defer adding an attribute until the code turns out to read one of that name.

        A number is left out only if the code increments it without reading it, like a call counter.
        """
        self._doubtful.append((name, is_number, add))

    def _settle_doubts(self) -> None:
        waiting, self._doubtful = self._doubtful, []
        for name, is_number, add in waiting:
            # The code that reads an argument is not in that argument's reach.
            may_be_read = self._origin.is_argument and not name.endswith("_")
            is_read = may_be_read or name in self._found.mentioned
            if is_read or (is_number and name not in self._incremented):
                add()
            else:
                self._doubtful.append((name, is_number, add))

    def _definition(self, label: str, definition: Any, context: _Context) -> Any:
        if isinstance(definition, Tracked):
            return self._cached(label, definition, context)
        if variables := self._in_large_package(definition):
            return self._summarize(variables, context.but(Unknown.PASS))
        if isinstance(definition, FunctionType):
            return self._function(label, definition, context)
        if isinstance(definition, type):
            return self._class(label, definition, context.but(Unknown.WARN))
        if type(definition) is LRU_CACHE_WRAPPER:
            if package_with(innermost(definition)) not in self._origin.large:
                untracked, hash_by, *_ = context.tracking
                options = Tracking(untracked, hash_by, function=self._origin.tracking.function)
                self._found.memo_options[definition] = options
            return None
        # A module that is passed around, or given to `getattr`: any of its names may be used.
        self._guards.contents(known := globals_in(definition))
        names = sorted(name for name in known if not is_special(name))
        return [self._global(known, Use(name, is_global=True), context) for name in names]

    # --- large packages -------------------------------------------------------------------------

    def _in_large_package(self, definition: Any) -> dict[str, Global]:
        """Return the globals to hash in place of a definition in a package too large to analyze.

        There are none for the cached function itself or for code that a factory has created, which
        are analyzed in full.
        """
        if not self._origin.large or definition is self._called:
            return {}
        if (home := home_of(definition)) and home.package in self._origin.large:
            return {home.qualified: home}
        is_large = self._package in self._origin.large
        return dict(named_in(globals_in(definition), (), self._guards)) if is_large else {}

    def _summarize(self, variables: Mapping[str, Global], context: _Context) -> None:
        """Hash these globals of packages too large to analyze, and all that their code mentions."""
        queue = [(self._visiting, variables)]
        for user, used in queue:  # the loop appends to the queue
            for qualified, variable in sorted(used.items()):
                label = self._label(variable.known, f"variable {qualified}", context)
                # Names do not tell who writes, so any code that names a variable may change it.
                self._found.written[variable.name].add(user)
                if label in self._found.summarized:
                    continue
                if variable.package not in self._origin.large:
                    self._global(variable.known, Use(variable.name, is_global=True), context)
                elif not context.tracking.leaves_out(qualified, variable.name):
                    self._found.summarized.add(label)
                    queue.append((label, self._add_summary(label, variable, context)))

    def _add_summary(self, label: str, variable: Global, context: _Context) -> dict[str, Global]:
        """Add one variable of a large package as a symbol, and return those that it leads to."""
        sources = self._add_sources(variable.package)
        read = partial(self._read_summary, label, variable, sources, context)
        summary = self._add(label, read, context).summary
        assert summary is not None
        self._follow(label, context)
        self._found.strings |= summary.strings
        self._labels.modules |= summary.modules
        self._found.words |= summary.words
        if "__file__" in summary.words and (file := file_of(variable.known)):
            self._found.directories.add(os_path.dirname(file))
        for package in summary.packages:
            self._add_sources(package)
        return summary.links | dict(imported_by(summary, sources, self._guards))

    def _read_summary(
        self, label: str, variable: Global, sources: Sources, context: _Context
    ) -> _Variable:
        """Hash a global of a package too large to analyze, using its cheaper `Summary`.

        The result's ``address`` (the value's id) is left at 0, since a summary cannot tell
        assignments from mutations.
        """
        summary = summary_of(variable)
        self._bindings |= summary.bindings
        if not summary.guards.is_empty:
            self._guards.add(summary.guards)
        # The place differs from that of the same global where other code reads it exactly.
        place = -id(variable.known), variable.name
        assigned = [value for name, value in summary.skipped if name in sources.assigned]
        if held := (*summary.others, *assigned):
            read = self._read(place, label, _constant((summary.digest, *held)), context)
            return read._replace(address=0, is_mutable=True, summary=summary)
        whole = Fingerprint(summary.digest, summary.digest)
        return _Variable(place, 0, whole, summary=summary)

    def _add_sources(self, package: str) -> Sources:
        if package not in self._sources:
            self._sources[package] = sources = sources_of(package)
            self._guards.expect(sources.current, sources.current())
            self._found.symbols[SOURCE.format(package)] = sources.digest
        return self._sources[package]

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
        routes: frozenset[Route] = WHOLE,
    ) -> str:
        """Add a variable as a symbol, queue the definitions in its value, and return its label.

        Args:
            owner: The object that holds the variable, such as a dict of globals or a closure cell.
            name: The variable's name, or an empty string.
            label: Describes the variable in messages. It is numbered if it is not unique.
            getter: Returns the present value.
            context: The options in effect.
            is_log: If the value is a path, this use only appends to the file.
            routes: The chains of lookups that lead to the parts to hash.
        """
        label = self._label(owner, label, context)
        if self._routes.get(label) not in (routes, WHOLE):
            self._routes[label] = routes
            read = partial(self._read_selected, (id(owner), name), label, getter, context)
            self._add(label, read, context)
        self._follow(label, context, is_log=is_log)
        return self._labels.text_to_hash(label)

    def _add(self, label: str, read: Callable[[], _Variable], context: _Context) -> _Variable:
        start = self._guards.position()
        variable = read()
        self._found.spans[label] = start, self._guards.position()
        self._found.variables[label] = variable = self._before_own_change(label, variable, context)
        self._found.symbols[label] = variable.fingerprint.digest
        self._found.has_tensors |= variable.has_tensors
        return variable

    def _follow(self, label: str, context: _Context, *, is_log: bool = False) -> None:
        variable = self._found.variables[label]
        self._found.paths.update(() if is_log else variable.paths)
        self._queue += [(*labeled, context) for labeled in sorted(variable.definitions.items())]
        if label != _ROOT and id(self._origin.root) in map(id, variable.definitions.values()):
            self._choosers = frozenset()  # it may be called again, with other arguments

    def _label(self, owner: object, label: str, context: _Context) -> str:
        number = self._rules_number(context)
        label = f"{label} (hash_by #{number})" if number else label
        return self._labels.label_for(owner, Symbol(SymbolKind.OTHER, label))

    def _read(
        self,
        place: _Place,
        label: str,
        getter: Callable[[], Any],
        context: _Context,
        selection: Selection | None = None,
    ) -> _Variable:
        name = place[1]
        is_strict = context.unknown is Unknown.REFUSE
        origin = self._origin
        hash_by = context.tracking.hash_by
        scope = Scope(origin.tracking.function, context.tracking.untracked)
        how = self._labels, hash_by, origin.checkout, is_strict, origin.large, scope
        reading = _CountingReading(*how)
        reading.values = {}
        value = selection.content() if selection else getter()
        try:
            whole = Fingerprint(b"", b"") if value is MISSING else reading.fingerprint(value)
        except TypeError as error:
            raise UnknownVariable(name, label, error) from error
        digest = whole.digest
        # The user's data takes the time that it takes. Only reading it again is work of the walk.
        repeated = sum(map(self._values.__contains__, reading.values))
        self.budget.spend(self._package, WORK_OF_VARIABLE + repeated, len(reading.definitions))
        self._values |= reading.values
        if (constant := reading.find_constant(value)) and not constant.variables:
            self._guards.expect(lambda: CONSTANTS.get(id(getter())), constant)
        elif reading.is_volatile:
            is_same = partial(_has_digest, partial(Rereading, *how), getter, digest)
            self._guards.expect(is_same, value=True)
        elif reading.has_constant:
            select = selection.again if selection else None
            renew = partial(_new_guards, partial(Reading, *how), getter, select, digest)
            self._guards.expect(WeakGuards(renew).hold, value=True)
        else:
            _add_guards(self._guards, reading, getter, value, selection)
        held = held_strings(name, value)
        self._found.strings.update(text for _, text in held)
        self._found.held.update(held)
        self._found.getters.append(_getter_of(selection, reading) if selection else getter)
        self._found.secrets |= reading.secrets
        # One warning is enough: ``hash_by`` also ends those of a store and of a change.
        if reading.unseen:
            subject = f"the {label} ({reading.unseen})"
            remedy = "Say what identifies such a value with hash_by="
            warning = Caveat("will not notice all changes of {}", subject, remedy, name)
            if place[0] == id(self._called):
                self._found.unseen_defaults[name] = warning
            elif context.unknown is Unknown.WARN:
                self._found.warnings.append(warning)
        elif reading.has_store and context.tracking.outside is None:
            self._found.warnings.append(store_caveat(label, name))
        is_mutable = reading.is_volatile or not reading.guards.is_empty
        contents = {} if selection else contents_of(value)
        found = reading.definitions, reading.paths, reading.has_tensors
        return _Variable(place, id(value), whole, *found, is_mutable, contents=contents)

    def _before_own_change(self, label: str, variable: _Variable, context: _Context) -> _Variable:
        change = _own_changes.get(variable.place)
        name = variable.place[1]
        if change is None or change.digest != variable.fingerprint.digest:
            return variable
        self._found.changes.append(change)
        if variable.place not in self._reverted:
            return variable
        self._found.loads += change.loads
        warnings = self._found.warnings
        has_warning = any(said.name == name and label in said.subject for said in warnings)
        if context.unknown is not Unknown.PASS and not (change.loads or has_warning):
            remedy = "A hit does not repeat that, so make the change in the caller"
            if change.is_in_place:
                remedy += f". {advice_for_change(change.before.fingerprint, variable.fingerprint)}"
            warnings.append(Caveat(OWN_CHANGE, f"the {label}", remedy, name))
        return change.before._replace(address=variable.address, contents=variable.contents)

    def _used(
        self, owner: object, label: str, getter: Callable[[], Any], use: Use, context: _Context
    ) -> str | None:
        """Add the parts of a variable that one use reads. Return the label, or None for a write."""
        value = getter()
        if (_is_users_module(value) and use.path) or leads_to_input(value, use.path, self._guards):
            self._guards.expect(getter, value)
            return self._within(value, use, context)
        if may_change(value, use):
            self._found.written[use.name].add(self._visiting)
        if only_records(value, use):
            self._altered.add(id(value))
            return None
        if not context.tracking.hash_by and (tallies := tallies_of(value, use)):
            self._altered.add(id(value))
            self._guards.expect(getter, value)
            return self._bookkeeper(value, label, use, tallies, context)
        self._library_settings(value, context)
        for part in handed_on(value, use):
            inner = partial(_attribute_of, getter, part)
            inner_label = f"{part.strip('_')} of the {label}"
            self._variable(owner, use.name, inner_label, inner, context)
            if inner() is MISSING and context.unknown is not Unknown.PASS:
                warning = Caveat(UNNOTICED, f"the {inner_label}", _LIST_IT, use.name)
                self._found.warnings.append(warning)
        is_log = use.access is Access.LOG
        base: Any = static_attribute(value, use.path) if use.joined and not is_log else MISSING
        if issubclass(type(base), Path):
            self._found.paths.add(os_path.join(base, *use.joined))
        self._uses[label].add(use)
        if use.route and is_plain(value, use.route[0]):
            reader = _Reader(owner, use.name, label, getter, context, is_log)
            self._readers.append((reader, use.route, frozenset()))
            return self._labels.text_to_hash(self._label(owner, label, context))
        return self._variable(owner, use.name, label, getter, context, is_log=is_log)

    def _bookkeeper(
        self, value: Any, label: str, use: Use, tallies: Collection[str], context: _Context
    ) -> str:
        """Hash the class and attributes of an object such as a cost tracker, and return a label.

        ``tallies`` names the counters and logs that the code only updates, which are left out.
        """
        for name in sorted({*attributes(value), *methods_called_by(use)}.difference(tallies)):
            getter = partial(static_attribute, value, (name,))
            self._found.written[name].add(self._visiting)
            self._variable(value, name, f"attribute {name} of the {label}", getter, context)
        kind = partial(type, value)
        return self._variable(value, use.name, f"class of the {label}", kind, context)

    def _library_settings(self, module: Any, context: _Context) -> None:
        """Add the `settings_of` a library, except those that the code itself assigns."""
        for name in settings_of(module):
            known = globals_in(module)
            getter = partial(known.get, name)
            if name in self._found.assigned:
                continue
            value: Any = getter()
            self._guards.expect(getter, value)
            # A library may replace None by an empty value at first use.
            if type(value) in (dict, str) and not value:
                self._guards.contents(value)
            elif type(value) is str and is_secret(name, value) and value in os.environ.values():
                # This must count like None: a library may copy its variable here at first use.
                self._found.secrets[f"{module_name(known)}.{name}"] = value
            elif not (value is None or callable(value) or globals_in(value)):
                self._global(known, Use(name, is_global=True), context)

    def _global(self, known: dict[str, Any], use: Use, context: _Context) -> str | None:
        name = f"{module_name(known)}.{use.name}"
        getter = partial(known.get, use.name, MISSING)
        if module_name(known) == SCRIPT:
            self.scripts.add(id(known))
        if use.name in ("__file__", "__package__") and (file := file_of(known)):
            self._found.directories.add(os_path.dirname(file))
        if use.name in _MODULE_NOTES or _is_untracked(context, name, getter()):
            return None
        self._lookup(known, getter(), use, context)
        if use.name not in known and use.name not in self._found.assigned:  # mostly a built-in
            self._guards.expect(getter, MISSING)
            return None
        return self._used(known, f"global {name}", getter, use, context.but(Unknown.WARN))

    def _lookup(self, known: Mapping[str, Any], value: Any, use: Use, context: _Context) -> None:
        """Note a use that finds code or variables by a computed name."""
        lookup = f"what {module_name(known)} finds with {'.'.join((use.name, *use.path[:1]))}"
        if is_lookup(value, use):
            self._found.warnings.append(Caveat(UNNOTICED, lookup, _LIST_IT, use.name))
        elif is_import(value, use):
            self._found.computed_imports.append(Caveat(UNNOTICED, lookup, _LIST_IT, use.name))
            if len(self._found.computed_imports) == 1:
                for home, name in shared_variables():
                    self._global(home, Use(name, is_global=True), context)

    def _within(self, module: ModuleType, use: Use, context: _Context) -> str | None:
        """Add the module's global that a use such as ``config.RATE`` refers to."""
        known = globals_in(module)
        if not use.path or use.path[0] == "__dict__":
            label = f"import of {module_name(known)}"
            return self._variable(module, use.name, label, lambda: module, context)
        if use.path[0] not in known and "__getattr__" in known:
            self._global(known, Use("__getattr__", is_global=True), context)
        if not is_user_code(module) or package_with(module) in self._origin.large:
            use = use._replace(route=())  # its code may read the rest, unseen
        return self._global(known, use.inside_module(), context)

    # --- variables of which only some is read (see `selections` and `choices`) ------------------

    def _settle_readers(self) -> None:
        """Hash the accessed parts of variables that code only looks into, as in ``config.rate``.

        This covers the lookups found so far. Code in those parts may access more of the variable,
        which is then hashed again.
        """
        self._package = ""
        self._found.choices.clear()
        choosers = self._choosers
        by_variable = {}
        for at, (reader, own, settled) in enumerate(self._readers):
            label = self._label(reader.owner, reader.label, reader.context)
            if label not in by_variable:
                by_variable[label] = self._choice_in(reader, choosers)
            _, routes, pending = by_variable[label]
            if own in pending:
                known = self._found.choices.get(label)
                if known is None or known.reader.is_log:
                    self._found.choices[label] = Choice(reader, routes, pending)
            if routes != settled:
                self._readers[at] = reader, own, routes
                self._variable(*reader[:-1], is_log=reader.is_log, routes=routes)

    def _choice_in(self, reader: _Reader, choosers: frozenset[str]) -> Choice:
        routes = frozenset(use.with_known_keys(choosers).route for use in self._uses[reader.label])
        selection = Selection(reader.getter, routes, reader.context.tracking.hash_by, None)
        if selection.is_whole or self._is_in_doubt(reader):
            return Choice(reader, WHOLE, frozenset())
        return Choice(reader, routes, frozenset(selection.pending))

    def _is_in_doubt(self, reader: _Reader) -> bool:
        """Return whether code may change a variable, or read it other than by visible lookups."""
        found = self._found
        if id(reader.getter()) in self._altered or self._reads_frames:
            return True
        if package_with(self._called) in self._origin.large:  # its other code is not followed
            return True
        # A query or a formula can name any variable of its frame, but is a use only of globals.
        is_local = not all(use.is_global for use in self._uses[reader.label])
        return is_local and bool(found.askers or uses_in(found.strings, found.spoken))

    def _read_selected(
        self, place: _Place, label: str, getter: Callable[[], Any], context: _Context
    ) -> _Variable:
        """Hash the selected parts of a variable together, so that shared objects are noticed."""
        if (routes := self._routes[label]) == WHOLE:
            return self._read(place, label, getter, context)
        keys = self._origin.keys
        select = partial(Selection, getter, routes, context.tracking.hash_by, keys)
        selection = select()
        place = (place[0], selection.place), place[1]
        variable = self._read(place, label, lambda: select().content(), context, selection)
        return variable._replace(address=id(getter()), is_mutable=True)

    def read_choice(self, outer: Reach, choice: Choice) -> Reach:
        """Hash the parts that a call's arguments select in one variable of the ``outer`` reach."""
        self._found.written = outer.written
        self._found.assigned = outer.assigned
        self._variable(*choice.reader[:-1], is_log=choice.reader.is_log, routes=choice.routes)
        return self._found

    def _widen(self, widening: _Widening) -> None:
        for definition, context in widening.definitions:
            self._variable(definition, "", "the chosen code", _constant(definition), context)
        for label in widening.whole:
            self._uses[label].add(Use("", is_global=True))  # which has no route
        self._settle()
        self._walk()

    # --- functions ------------------------------------------------------------------------------

    def _function(self, label: str, function: FunctionType, context: _Context) -> Any:
        code = analyze(self._guards.attribute(function, "__code__"))
        known = function.__globals__
        if function.__closure__:  # read-only, but ``%autoreload`` replaces it all the same
            self._guards.attribute(function, "__closure__")
        if not is_user_code(function):
            return self._library_function(label, function, code, context)
        context = context.but(Unknown.WARN) if context.unknown is Unknown.PASS else context
        self.budget.spend(self._package, code.size)
        self._found.functions.append(function)
        choosers = self._choosers if function is self._origin.root else ()
        code = code._replace(uses=tuple(use.with_known_keys(choosers) for use in code.uses))
        words = code.mentioned | {use.name for use in code.uses if use.is_global}
        self._found.mentioned |= code.mentioned
        self._found.words |= code.names_read
        self._found.strings |= code.strings
        introspected = (name for name, by in INTROSPECTED.items() if words.intersection(by))
        self._found.mentioned.update(introspected)
        self._reads_frames |= reads_frames(code)
        self._note_writes(label, code)
        imports = *code.imports, *imports_in(self._note_texts(function, words, context))
        self._defaults(label, function, context)
        self._attributes(label, function, context)
        self._if_introspected(label, function, context)
        script = file_of(known) if module_name(known) == SCRIPT else None
        return [
            code.digest,
            self._guards.attribute(function, "__name__"),  # pandas names a column after it
            portable_path(script, self._origin.checkout) if script else None,
            list(self._closure(label, function, code.uses, context)),
            [self._global(known, use, context) for use in code.uses if use.is_global],
            [list(self._imported(function, statement, code, context)) for statement in imports],
        ]

    def _note_writes(self, label: str, code: CodeAnalysis) -> None:
        for name in code.assigned:
            self._found.written[name].add(label)
            self._found.assigned[name].add(label)
        self._incremented |= code.incremented
        attributes = {use.target for use in code.uses} - code.incremented
        self._found.altered |= code.assigned - code.rebound - attributes
        for use in code.uses:  # such as ``self.memo[key] = ...``, or a default that is a memo
            if use.access is Access.WRITE or {*use.path[-1:]}.intersection(FILLERS):
                for name in (use.name, *use.path):
                    self._found.written[name].add(label)
                if use.is_global:
                    self._found.altered.update(use.path, (use.name, use.target))

    def _library_function(
        self, label: str, function: FunctionType, code: CodeAnalysis, context: _Context
    ) -> Any:
        """Describe a function that a library has made, usually the wrapper of a decorator.

        Its closure holds the user's function and options. State that the wrapper changes is left
        out.
        """
        self._labels.modules.add(module_name(function.__globals__))
        is_exact = self._origin.is_argument and context.unknown is Unknown.REFUSE
        if wrapped := vars(function).get("__wrapped__"):
            self._variable(function, "", f"what {label} wraps", lambda: wrapped, context)
            self._annotations(label, function, innermost(wrapped), context.but(Unknown.PASS))
        written = {} if is_exact and not wrapped else written_parts(code, closure_of(function))
        uses = [use._replace(route=()) for use in code.uses if use.name not in written]
        is_made_for_user = not wrapped and context.unknown is not Unknown.PASS
        context = context if is_exact and not wrapped else context.but(Unknown.PASS)
        self._defaults(label, function, context)
        self._partly_written(label, function, written, context)
        if is_made_for_user and not is_exact:  # as by ``predict = load_model(name)``
            context = context.but(Unknown.WARN)
        # A factory may define several functions of one name.
        return [is_exact and code.digest, *self._closure(label, function, uses, context)]

    def _partly_written(
        self, label: str, function: FunctionType, written: Mapping[str, set[str]], context: _Context
    ) -> None:
        """Add the options of a decorator's object, without the statistics that it also holds."""
        for name, value in closure_of(function).items():
            if name not in written:
                continue
            for option in options_in(value, written[name]):
                getter = partial(peek_attribute, value, option, MISSING)
                self._found.written[option].add(self._visiting)
                self._variable(value, option, f"option {name}.{option} of {label}", getter, context)

    def _annotations(
        self, label: str, wrapper: FunctionType, inner: Any, context: _Context
    ) -> None:
        """Add a wrapped function's annotations, by which a library may check or convert values."""
        if type(inner) is FunctionType and (hints := annotations_of(inner)):
            self._guards.attribute(inner, "__annotations__")
            self._variable(wrapper, "", f"the annotations of {label}", _constant(hints), context)
            self._quoted_of(inner, context)

    def _closure(
        self, label: str, function: FunctionType, uses: Sequence[Use], context: _Context
    ) -> Iterator[str | None]:
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for name, cell in cells:
            if name in context.tracking.untracked:
                continue
            for use in uses:
                if use.name == name and not use.is_global:
                    getter = partial(cell_content, cell)
                    yield self._used(cell, f"variable {name} of {label}", getter, use, context)

    def _defaults(self, label: str, function: FunctionType, context: _Context) -> None:
        code = function.__code__
        left_out = context.tracking.untracked
        values = self._guards.attribute(function, "__defaults__") or () if code.co_argcount else ()
        names = code.co_varnames[: code.co_argcount]
        defaults = dict(zip(reversed(names), reversed(values), strict=False))
        if code.co_kwonlyargcount and (named := self._guards.attribute(function, "__kwdefaults__")):
            self._guards.contents(named.values())
            defaults |= named
        if function is self._called:
            left_out |= self._origin.tracking.ignored
        is_shared = function is self._called or "<" not in code.co_qualname  # not of a factory
        if is_shared and context.unknown is Unknown.REFUSE:
            context = context.but(Unknown.WARN)
        for name in sorted(defaults.keys() - left_out):
            getter = partial(defaults.get, name)
            is_log = name in log_parameters(function)
            inner_label = f"default {name} of {label}"
            self._variable(function, name, inner_label, getter, context, is_log=is_log)

    def _attributes(self, label: str, function: Any, context: _Context) -> None:
        """Add those attributes of a function whose names the code reads anywhere.

        Other attributes are the bookkeeping of decorators, or call counters.
        """
        self._guards.contents(held := self._guards.attribute(function, "__dict__"))
        for name in sorted({*held, *_attributes_set_by(function)} - context.tracking.untracked):
            getter = partial(held.get, name, MISSING)
            inner_label = f"attribute {name} of {label}"
            add = partial(self._variable, held, name, inner_label, getter, context)
            if name == "__wrapped__" or not is_special(name):
                self._if_read(name, add)

    def _imported(
        self, function: FunctionType, statement: Import, code: CodeAnalysis, context: _Context
    ) -> Iterator[str | None]:
        """Follow the uses of a name that a function imports, without running the import."""
        uses = [
            use.with_prefix(statement.path) for use in code.uses if use.name == statement.variable
        ]
        # Without a use here, other code uses the name, or the effects of the import.
        uses = uses or [Use(statement.variable, is_global=False, path=statement.path)]
        try:
            name = absolute_name(statement, function.__globals__)
            package = name.partition(".")[0]
            is_own = is_user_package(package)
        except (ImportError, ValueError):  # the function will find out
            return
        if _is_untracked(context, f"{name}.{statement.variable}", None):
            return
        self._labels.modules.add(package)
        if is_own and (unimported := first_unimported(name, statement)):
            self._guards.expect(partial(sys.modules.get, unimported), None)
            self._found.unimported.add(unimported)
            if function is not self._called or all(statement is not own for own, _ in code.events):
                self._found.delegated.add(unimported)
            self._found.importers.add(self._visiting)
            self._found.sources.update(source_files(unimported))  # for workers on other machines
            self._found.paths |= self._found.sources
            return
        # The function may yet find a missing module, by adding to `sys.path`.
        watched_modules = (package, name) if is_own else (package,)
        for watched in watched_modules:
            self._guards.expect(partial(sys.modules.get, watched), sys.modules.get(watched))
        module: Any = sys.modules.get(name if statement.is_from else package)
        # Unless the script has imported the library, the key would change with the first call.
        if globals_in(sys.modules.get(SCRIPT)).get(package) is module:
            self._library_settings(module, context)
        for use in uses:
            if is_own or leads_to_input(module, use.path, self._guards):
                yield self._within(module, use, context)
            else:
                self._lookup(function.__globals__, module or ModuleType(name), use, context)

    def _cached(self, label: str, function: Tracked, context: _Context) -> Any:
        self._guards.attribute(function, "__wrapped__")
        own = function._tracking()
        outer = context.tracking
        held = function._stands_for()
        untracked = own.untracked | outer.untracked
        hash_by = {**own.hash_by, **outer.hash_by}
        context = _Context(context.unknown, own._replace(untracked=untracked, hash_by=hash_by))
        if function._has_custom_key():
            name = getattr(function, "__name__", label)
            what = "may store what {} has cached before an edit, as that has a key="
            self._found.warnings.append(Caveat(what, name, "Clear both after an edit", name))
        self._options(function, label, context)
        self._attributes(label, function, context)
        return self._variable(function, "", f"the version in {label}", lambda: held, context)

    def _options(self, owner: object, label: str, context: _Context) -> None:
        """Add the code in ``hash_by`` and ``depends_on``.

        A function that is called for each key is hashed by its own instructions only, since its
        result stands for whatever it reads.
        """
        outside = context.tracking.outside
        called = list(context.tracking.hash_by.values())
        if outside is not None and outside not in self._found.outsides:
            self._found.outsides.append(outside)
        held = [getattr(rule, "__code__", rule) for rule in called], outside and outside.code
        if any(held):
            quiet = context.but(Unknown.PASS)
            self._variable(owner, "", f"the functions in {label}", lambda: held, quiet)

    # --- names in strings -----------------------------------------------------------------------

    def _note_texts(
        self, function: FunctionType, words: AbstractSet[str], context: _Context
    ) -> set[str]:
        """Return the strings in a function and its globals, and keep them for `_settle_texts`."""
        known = function.__globals__
        texts = set(analyze(function.__code__).strings)
        texts.update(text for name in words for text in strings_in(known.get(name)))
        words = {*words, *library_words(function)}
        self._found.spoken |= words
        self._texts.append(_Texts(self._visiting, function, texts, context, set()))
        if any(language.value and language.is_spoken(words) for language in Language):
            self._found.askers.append((known, words))
        for name in sorted(stored_tables(texts, words) - _locals_of(function)):
            if name not in known and not context.tracking.leaves_out(name):
                remedy = "Keep its rows in a global frame, or list their sources in depends_on="
                self._found.warnings.append(Caveat(UNNOTICED, f"the table {name}", remedy, name))
        return texts

    def _settle_texts(self) -> None:
        """Add the globals that queries and formulas name.

        This waits for the rest of the walk, since a string may be in one function and the use of
        its library in another.
        """
        for label, function, texts, context, done in self._texts:
            self._visiting = label
            for use in uses_in(texts, self._found.spoken):
                is_new = use.name in function.__globals__ and use not in done
                if is_new and use.name not in _locals_of(function):
                    done.add(use)
                    self._global(function.__globals__, use, context)

    def _quoted(self, known: dict[str, Any], hints: Iterable[Any], context: _Context) -> None:
        """Add the user's classes and aliases that quoted annotations name.

        The global that holds a class gets no symbol, since a worker with a copy of the annotated
        class does not have that global.
        """
        for use in uses_in_hints(hints):
            value = static_attribute(known.get(use.name), use.path)
            if _is_untracked(context, f"{module_name(known)}.{use.name}", value):
                continue
            if issubclass(type(value), type):
                self._guards.expect(partial(known.get, use.name), known.get(use.name))
                description = Description(self._labels, {})
                description.describe_any_class(value)
                self._queue += [(*labeled, context) for labeled in description.definitions.items()]
            elif get_args(value):
                self._global(known, use, context)

    # --- classes --------------------------------------------------------------------------------

    def _class(self, label: str, kind: type, context: _Context) -> Any:
        """Describe a class with all its members, since a library may call any of them."""
        self._found.classes[id(kind)] = label
        self._found.kinds.append(kind)
        outline = type(kind), self._guards.attribute(kind, "__bases__"), declared_fields(kind)
        self._guards.contents(vars(kind))
        if issubclass(kind, tuple):
            self._guards.attribute(kind.__new__, "__defaults__")
        self._if_introspected(label, kind, context)
        subclasses = partial(type.__subclasses__, kind)
        add = partial(self._variable, kind, "", f"subclasses of {label}", subclasses, context)
        self._if_read("__subclasses__", add)
        known = globals_in(sys.modules.get(module_of(kind)))
        self._quoted(known, annotations_of(kind).values(), context)
        self._found.words.update(annotations_of(kind))  # a library may fill these from variables
        self._members(label, kind, context)
        quiet = context.but(Unknown.PASS)
        return self._variable(kind, "", f"the definition of {label}", lambda: outline, quiet)

    def _members(self, label: str, kind: type, context: _Context) -> None:
        libraries = libraries_of(kind)
        frameworks = frameworks_of(kind)
        for name, member in sorted(vars(kind).items()):
            qualified = f"{label.removeprefix('class ')}.{name}"
            if is_derived(kind, name, member) or _is_untracked(context, qualified, None):
                continue
            self._guards.expect(partial(vars(kind).get, name), member)
            getter = _constant(member_content(member))
            if libraries and is_table_of_library(kind, name, member):
                self._guards.contents(member, dict.values(member))
                getter = _constant(dict(sorted(dict.items(member))))
            add = partial(self._variable, kind, name, f"attribute {qualified}", getter, context)
            held: Any = type(member)
            is_data = bool(library_name(held)) or is_model(held)
            package = package_of(held) if is_bare(member) and not is_data else ""
            is_private = name.startswith("_")
            if package in frameworks:
                if not is_private:
                    self._warn_of_fields(package, context)
            elif held in (int, float):
                self._if_read(name, add, is_number=True)
            elif is_special_data(name, member) or (is_private and package in libraries):
                self._if_read(name, add)  # otherwise it is a library's own note
            else:
                add()

    def _warn_of_fields(self, framework: str, context: _Context) -> None:
        if framework not in context.tracking.untracked:
            remedy = "Give it a version=, and raise that after one"
            self._found.warnings.append(Caveat(UNSEEN_FIELDS, framework, remedy, framework))

    def _if_introspected(self, label: str, definition: Any, context: _Context) -> None:
        """Add a docstring and annotations if any code reads such things, as to build a prompt."""
        for name in ("__doc__", "__annotations__"):
            getter = partial(getattr, definition, name, None)
            how = definition, name, f"{name} of {label}", getter, context.but(Unknown.WARN)
            self._if_read(name, partial(self._variable, *how))
        if type(definition) is FunctionType:
            self._if_read("__annotations__", partial(self._quoted_of, definition, context))

    def _quoted_of(self, function: FunctionType, context: _Context) -> None:
        self._quoted(function.__globals__, annotations_of(function).values(), context)


def _differing(symbols: Sequence[tuple[str, bytes]]) -> set[str]:
    """Return the names that are shared by symbols with different hashes.

    A function's defaults and attributes are separate symbols, named after the function. So
    functions of one name also differ if any of those is unequal, or missing for some of them.
    """
    last = dict(symbols)
    counts = Counter(name for name, _ in symbols)
    unequal = {name for name, symbol in symbols if last[name] != symbol}
    return unequal | {
        owner
        for owner, count in counts.items()
        if count > 1
        for name in counts
        if f" {owner} " in f"{name} " and (name in unequal or counts[name] != count)
    }


def log_parameters(function: Any) -> frozenset[str]:
    """Return the names of a function's variables that it only uses to open files for appending."""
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


def _add_guards(
    guards: Guards,
    reading: Reading,
    getter: Callable[[], Any],
    value: Any,
    selection: Selection | None,
) -> None:
    """Add the tests that a variable still leads to this value, and that the value is as read."""
    if selection:
        guards.add(selection.guards)
    else:
        guards.expect(getter, value)
    if not reading.guards.is_empty:  # they become needless if the value is declared constant
        guards.expect(partial(CONSTANTS.get, id(value)), CONSTANTS.get(id(value)))
        guards.add(reading.guards)


def _new_guards(
    new: Callable[[], Reading],
    getter: Callable[[], Any],
    select: Callable[[], Selection] | None,
    digest: bytes,
) -> Guards | None:
    """Read a variable again, and return its guards if it still has this hash."""
    reading = new()
    selection = select() if select else None
    value = selection.content() if selection else getter()
    if not _has_digest(lambda: reading, lambda: value, digest) or reading.is_volatile:
        return None
    guards = Guards()
    _add_guards(guards, reading, getter, value, selection)
    return guards


def _attribute_of(getter: Callable[[], Any], name: str) -> Any:
    return static_attribute(getter(), (name,))


def _attributes_set_by(function: Any) -> set[str]:
    """Return the attributes that a function gives itself, as in ``get_model.model = load()``."""
    if type(function) is not FunctionType:
        return set()
    own = (use for use in analyze(function.__code__).uses if use.name == function.__name__)
    return {use.target for use in own if use.target and not use.path}


def _locals_of(function: FunctionType) -> set[str]:
    code = function.__code__
    return {*code.co_varnames, *code.co_cellvars, *code.co_freevars}


def _constant(value: Any) -> Callable[[], Any]:
    return lambda: value


def _is_users_module(value: Any) -> bool:
    return issubclass(type(value), ModuleType) and is_user_code(value)


def _is_untracked(context: _Context, qualified: str, value: Any) -> bool:
    """Return whether a pattern in ``untracked`` matches a variable.

    A pattern may match the variable's name, with or without its module, or the full name of the
    function or class that the variable holds.
    """
    names = [qualified, qualified.rpartition(".")[2]]
    if issubclass(type(value), FunctionType | type | Tracked):
        names.append(f"{value.__module__}.{getattr(value, '__name__', '')}")
    return context.tracking.leaves_out(*names)
