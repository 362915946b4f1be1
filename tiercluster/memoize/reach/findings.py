"""The results of a walk, which finds the code and variables for a function's cache key."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from tiercluster.memoize.code.variable_uses import LookupChain
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs.depends_on import DependsOn
from tiercluster.memoize.inputs.value_strings import VariableString
from tiercluster.memoize.symbols import Symbol

from .guards import GuardRange, Guards
from .lazy_loads import LazyLoad, Snapshots
from .selections import Selection
from .tracking import Context, Tracking

if TYPE_CHECKING:
    from .summaries import Summary

# --- variables ----------------------------------------------------------------------------------


class VariableId(NamedTuple):
    """Identifies a variable within this process.

    Attributes:
        owner: The id of the object that holds the variable, such as a dict of globals.
        name: The variable's name; empty for a value that has none.
    """

    owner: Hashable
    name: str

    def for_part(self, part: Hashable) -> VariableId:
        """Return an id for a part of the variable, whose changes are tracked separately."""
        return VariableId((self.owner, part), self.name)


class VariableRef(NamedTuple):
    """A variable that is to be hashed, and the means to read it.

    Attributes:
        symbol: The variable's symbol. It is not yet numbered, so it may not be unique.
        getter: Returns the variable's current value.
        context: The rules for hashing the value.
        owner: The object that holds the variable, such as a dict of globals or a closure cell.
        name: The variable's name; empty for a value that has none.
        is_append_only: Whether the code only appends to the file, if the value is a path.
    """

    symbol: Symbol
    getter: Callable[[], Any]
    context: Context
    owner: object
    name: str = ""
    is_append_only: bool = False

    @property
    def id(self) -> VariableId:
        return VariableId(id(self.owner), self.name)

    def select(
        self, lookup_chains: frozenset[LookupChain], arguments: Mapping[str, Any] | None
    ) -> Selection:
        """Follow lookup chains in the variable's current value; see `Selection`."""
        return Selection(self.getter, lookup_chains, self.context.tracking.hash_by, arguments)


class HashedVariable(NamedTuple):
    """The fingerprint of a variable, and the code and paths that were found in its value.

    Attributes:
        value_id: The id of the value, which distinguishes assignments from mutations. None for a
            variable that is hashed by its ``summary``.
        definitions: The user's functions, classes and modules in the value.
        summary: The cheap hash that is used if the variable belongs to a large package.
        snapshots: Shallow snapshots of the value, from which lazy loading can be recognized later.
        omissions: The classes of the parts that the key needs but lacks, each with the reason.
        is_library_state: Whether the variable belongs to a library, as a decorator's statistics do.
    """

    id: VariableId
    value_id: int | None
    fingerprint: Fingerprint
    definitions: Mapping[Symbol, Any] = {}
    paths: Sequence[str] = ()
    has_tensors: bool = False
    is_mutable: bool = True
    summary: Summary | None = None
    snapshots: Snapshots = {}
    omissions: Mapping[type, str] = {}
    is_library_state: bool = False


class VariableValues(NamedTuple):
    """A way to read the objects that the code gets from a variable, as they are now.

    Attributes:
        are_guarded: Whether the guards fail once any object in them is replaced by an equal one.
    """

    read: Callable[[], Sequence[Any]]
    are_guarded: bool


class IndexedVariable(NamedTuple):
    """A variable that the function indexes by an argument, as in ``documents[number]``.

    Attributes:
        lookup_chains: All lookup chains that the code applies to the variable.
        argument_chains: Those of the chains that have an argument as a key.
    """

    ref: VariableRef
    lookup_chains: frozenset[LookupChain]
    argument_chains: frozenset[LookupChain]


class HarmlessChange(NamedTuple):
    """A change by a cached function that a hit may skip: a lazy load, or a library's bookkeeping.

    Attributes:
        before: The variable before the change.
        digest_after: The variable's hash after the change.
        writers: The labels of the functions that may have made the change.
        loads: What was loaded on first use; empty if the variable is a library's state.
    """

    before: HashedVariable
    digest_after: bytes
    writers: frozenset[str]
    loads: Sequence[LazyLoad]


# --- where a walk starts ------------------------------------------------------------------------


class SelectedDefinition(NamedTuple):
    """A class or function in a value that an argument selects, such as a record's class."""

    definition: Any
    context: Context


class Extension(NamedTuple):
    """Further code and variables that the arguments of one call add to a function's reach.

    Attributes:
        base_digests: The hashes in the reach without the additions.
        definitions: The code in the values that the arguments select.
        whole_variables: The variables that must be hashed whole after all.
    """

    base_digests: Mapping[Symbol, bytes]
    definitions: Sequence[SelectedDefinition]
    whole_variables: frozenset[Symbol]


class ArgumentLookup(NamedTuple):
    """A lookup such as ``documents[number]``, with the arguments of one call.

    Attributes:
        function_reach: The reach of the function that makes the lookup.
        arguments: The arguments that are used as keys, by parameter name.
    """

    function_reach: Findings
    variable: IndexedVariable
    arguments: Mapping[str, Any]


class Origin(NamedTuple):
    """The starting point and the options of a walk.

    Attributes:
        root: The function, class or module at which the walk starts, or a list of them.
        checkout: The project's directory. Paths within it are hashed as relative paths.
        is_argument: Whether the root was passed to a cached function.
        earlier_findings: Another reach in the key, whose work on large packages is not repeated.
        large_packages: The packages that are known to be too large to analyze.
        earlier_work: The work that earlier walks have spent on the same key; see `Budget`.
        known_parameters: The root's parameters that may serve as keys, as in ``rates[country]``.
        extension: What to add after everything that the root refers to.
        single_item: If given, only the result of this lookup is hashed, instead of the root.
        has_docstring_reader: Whether another part of the key, such as an argument, brings a library
            that may read docstrings and annotations.
    """

    root: Any
    tracking: Tracking
    checkout: str
    is_argument: bool
    earlier_findings: Findings | None
    large_packages: frozenset[str]
    earlier_work: int
    known_parameters: frozenset[str]
    extension: Extension | None = None
    single_item: ArgumentLookup | None = None
    has_docstring_reader: bool = False


# --- what a walk finds --------------------------------------------------------------------------


class Definitions:
    """The user's functions and classes that were found.

    Attributes:
        classes: The classes, in the order in which they were found.
        class_labels: The label of each class, by its id.
        memoized_helpers: The functions under `functools.cache`, with the options that apply there.
    """

    def __init__(self) -> None:
        self.functions: list[FunctionType] = []
        self.classes: list[type] = []
        self.class_labels: dict[int, str] = {}
        self.memoized_helpers: dict[Any, Tracking] = {}
        self.cached_functions: list[Any] = []


class LibraryUse(NamedTuple):
    """What some code or some arguments use of libraries, including Python's own.

    Attributes:
        names: The attributes, globals and strings in the code.
    """

    modules: frozenset[str]
    classes: frozenset[type]
    names: frozenset[str] = frozenset()


class QueryRunner(NamedTuple):
    """A function that passes strings to a library which looks up the names in them, like DuckDB."""

    namespace: dict[str, Any]
    identifiers: AbstractSet[str]


class Names:
    """The names that occur in the code.

    Attributes:
        read: The attributes and globals that the code reads, and the fields of its classes.
        possible_attributes: The attributes that the code reads, and its strings, which it may pass
            to `getattr`.
        identifiers: The above for all functions, and the library members that they use, such as
            "pandas.eval". These show which kinds of queries the code may run.
        query_runners: The functions that may run queries.
    """

    def __init__(self) -> None:
        self.read: set[str] = set()
        self.possible_attributes: set[str] = set()
        self.identifiers: set[str] = set()
        self.query_runners: list[QueryRunner] = []


class FileHints:
    """The paths and strings that indicate which files the code may read.

    Attributes:
        paths: The paths in the variables. The contents of these files are part of the key.
        module_directories: The directories of the modules whose ``__file__`` the code reads.
        strings: The strings in the code and the variables.
        variable_strings: The ``strings`` that are in variables, as `variable_strings_in` returns
            them.
        getters: For each variable, a function that returns the part that the code reads.
    """

    def __init__(self) -> None:
        self.paths: set[str] = set()
        self.module_directories: set[str] = set()
        self.strings: set[str] = set()
        self.variable_strings: set[VariableString] = set()
        self.getters: list[Callable[[], Any]] = []


class PendingImports:
    """The user's modules that the code may import, and that nothing has imported yet.

    Attributes:
        modules: The names of the modules.
        possibly_in_workers: Those that are imported by code other than the cached function's own
            body. Such code may run in a worker process, where the import cannot be observed.
        source_files: The files of the modules. They are also among the `FileHints.paths`.
        importers: The functions that contain the import statements.
        lazy_globals: The globals that a ``lazy import`` has yet to give their values.
    """

    def __init__(self) -> None:
        self.modules: set[str] = set()
        self.possibly_in_workers: set[str] = set()
        self.source_files: set[str] = set()
        self.importers: set[str] = set()
        self.lazy_globals: set[VariableId] = set()


class Writes:
    """The variables that the code may change, and the changes that it was seen to make.

    Attributes:
        functions_changing: By variable name, the labels of those that may change it in any way.
        functions_assigning: By variable name, the labels of those that may assign it.
        altered_globals: The names of the globals, and of their attributes, that the code assigns or
            fills. This leaves out ``rate`` in ``self.rate = config.rate``.
        changes: The changes by cached functions that are still in effect.
        loads: What the code has loaded on first use, and the key therefore leaves out.
    """

    def __init__(self) -> None:
        self.functions_changing: defaultdict[str, set[str]] = defaultdict(set)
        self.functions_assigning: defaultdict[str, set[str]] = defaultdict(set)
        self.altered_globals: set[str] = set()
        self.changes: list[HarmlessChange] = []
        self.loads: list[LazyLoad] = []


class Unhashed:
    """The things that the code reads, and that could not be hashed.

    Attributes:
        hidden_inputs: Those that the user has not declared, and that keep all calls from being
            cached.
        computed_imports: Imports by computed names. These are hidden only from a run that is not
            watched, or that has worker processes.
        defaults: The cached function's parameters whose defaults cannot be hashed. Only the calls
            that use such a default run uncached.
    """

    def __init__(self) -> None:
        self.hidden_inputs: list[HiddenInput] = []
        self.computed_imports: list[HiddenInput] = []
        self.defaults: set[str] = set()


class Findings:
    """Everything that one walk has found. It is not modified afterwards.

    Attributes:
        digests_by_symbol: The hash of each definition and variable. These go into the key.
        variables: Further details of the variables among the symbols.
        variable_refs: Where those variables are, except for the globals of large packages.
        variable_values: The means to read those of the variables that hold objects.
        indexed_variables: The variables of which each call's arguments select a part.
        summarized_globals: The globals of large packages, including those that were found earlier.
        dependencies: The ``depends_on`` options of the cached functions that were found.
        secrets: The credentials in the variables, by name. The hashes leave them out.
        has_tensors: Whether a variable holds a PyTorch tensor or module.
        has_client: Whether a variable holds an API client.
        guards: Quick checks that fail once any of the code or variables has changed.
        guard_ranges: The position of each variable's checks among the ``guards``.
        extension_guards: The checks for what the origin's ``extension`` has added.
    """

    def __init__(self, origin: Origin, labels: Labels) -> None:
        """Create an empty record, which the search from the function in ``origin`` will fill in.

        ``labels`` gives each function, class and variable a unique name in the key, its `Symbol`.
        """
        self.origin = origin
        self.labels = labels

        # The hashes that go into the key.
        self.digests_by_symbol: dict[Symbol, bytes] = {}

        # Further details of the variables.
        self.variables: dict[Symbol, HashedVariable] = {}
        self.variable_refs: dict[Symbol, VariableRef] = {}
        self.variable_values: dict[Symbol, VariableValues] = {}  # how to read them again
        self.indexed_variables: dict[Symbol, IndexedVariable] = {}  # as in ``rates[country]``
        self.summarized_globals: set[Symbol] = set()  # of large packages, hashed only roughly
        self.dependencies: list[DependsOn] = []  # the ``depends_on`` options
        self.secrets: dict[str, str] = {}  # the credentials that were left out of the hashes
        self.has_tensors = False  # whether a variable holds a PyTorch tensor
        self.has_client = False  # whether a variable holds an API client

        # What else the analysis of the code has shown.
        self.definitions = Definitions()
        self.names = Names()
        self.files = FileHints()
        self.imports = PendingImports()  # the modules that it may import, and are not loaded yet
        self.writes = Writes()  # the variables that it may change
        self.unhashed = Unhashed()  # what it reads, but cannot be hashed

        # Quick checks that tell later calls whether any of this has changed.
        self.guards = Guards()
        self.guard_ranges: dict[Symbol, GuardRange] = {}  # which guards belong to which variable
        self.extension_guards: Guards | None = None  # for the code that one call's arguments add
