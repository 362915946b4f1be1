"""Adds a function to a cache key, with its code and the variables that the code refers to."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import CodeType, FunctionType
from typing import Any

from tiercluster.memoize.code.bytecode import CodeAnalysis, analyze, statements_of
from tiercluster.memoize.code.flows import bookkeeping_globals
from tiercluster.memoize.code.origins import (
    file_of,
    innermost,
    is_script,
    is_user_code,
    module_name,
    portable_path,
)
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.memoize.code.writes import MUTATING_METHODS
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.reach.findings import VariableRef
from tiercluster.memoize.reach.string_references import imports_named_in
from tiercluster.memoize.reach.tracking import (
    INTROSPECTED,
    Context,
    IfUnhashable,
    Tracked,
)
from tiercluster.memoize.reach.uses import (
    WrittenParts,
    can_read_any_variable,
    fixed_attributes_of,
    log_parameters,
    written_closure_parts,
)
from tiercluster.memoize.reach.variables import MISSING, cell_content, closure_cells, closure_of
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.allowed import is_special
from tiercluster.values.classes import SCRIPT

from .introspection import Introspection
from .local_imports import LocalImports
from .partial_reads import PartialReads
from .queries import QueryStrings
from .references import ReferenceResolver
from .state import WalkState
from .variables import VariableCollector

_CODE_NOT_HASHED = False  # takes the place of the hash of a library's code in a description


@dataclass(kw_only=True, eq=False, repr=False)
class FunctionAnalyzer:
    """Adds the parts of functions to the findings of a walk.

    The ``analyze`` methods take the label under which the function is hashed. They return a
    description of the function, which refers to its variables by their labels.
    """

    state: WalkState
    variables: VariableCollector
    partial_reads: PartialReads
    references: ReferenceResolver
    introspection: Introspection
    queries: QueryStrings
    local_imports: LocalImports

    def analyze(self, label: str, function: FunctionType, context: Context) -> list[Any]:
        """Add a function's variables to the cache key, and return a description to hash.

        ``label`` is the function's unique name within the key, and ``context`` has the options for
        hashing its variables.
        """
        code: CodeType = self.state.guards.watch_attribute(function, "__code__")
        if function.__closure__:
            # The attribute is read-only, but IPython's ``%autoreload`` replaces it all the same.
            self.state.guards.watch_attribute(function, "__closure__")

        analysis = analyze(code)
        if not is_user_code(function):
            return self._analyze_library_function(label, function, analysis, context)

        if context.is_inside_library_object:
            # A library's unhashable values are skipped silently. But this function's variables are
            # the user's, so report those again.
            context = context.reporting_if_unhashable()
        return self._analyze_user_function(label, function, analysis, context)

    # --- the user's functions -------------------------------------------------------------------

    def _analyze_user_function(
        self, label: str, function: FunctionType, analysis: CodeAnalysis, context: Context
    ) -> list[Any]:
        """Add the variables and imports of a user's function to the cache key.

        Args:
            label: The function's unique name within the key.
            function: The function.
            analysis: What its bytecode reads, writes and imports.
            context: The options for hashing its variables.

        Returns:
            A description to hash: the function's code and name, and the labels of its inputs.
        """
        self.state.budget.spend(self.state.current_package, analysis.size)
        self.state.findings.definitions.functions.append(function)

        # Treat ``rates[country]`` as a use of all of ``rates``, unless ``country`` will be known.
        # Only the arguments of the cached function itself are known when a key is derived.
        is_cached_function = function is self.state.origin.root
        known_keys = self.state.known_parameters if is_cached_function else ()
        uses = tuple(use.with_known_keys(known_keys) for use in analysis.uses)
        analysis = analysis._replace(uses=uses)

        global_names = [use.name for use in analysis.uses if use.is_global]
        names = analysis.possible_attribute_names.union(global_names)
        self._record_reads_and_writes(label, analysis, names)
        strings = self.queries.collect(function, names, context)

        # Add the values that the function object itself holds.
        self._add_defaults(label, function, context)
        self._add_attributes_if_read(label, function, context)
        self.introspection.add_metadata_if_read(label, function, context)
        self.introspection.add_quoted_types_in_body(function, context)

        # The name can affect a result: pandas names a column after the function that fills it.
        function_name = self.state.guards.watch_attribute(function, "__name__")
        script_path = self._script_path(function)

        closure_labels = self._add_closure(label, function, analysis.uses, context)

        bookkeeping = bookkeeping_globals(function.__code__)
        global_labels = [
            self.references.add_global(function.__globals__, use, context)
            for use in analysis.uses
            if use.is_global and use.name not in bookkeeping
        ]

        # A string such as "jobs.daily:run" may be imported by a library, so treat it as an import.
        statements = [*analysis.imports, *imports_named_in(strings)]
        import_labels = [
            self.local_imports.add(function, analysis, each, context) for each in statements
        ]

        return [
            analysis.digest,
            function_name,
            script_path,
            closure_labels,
            global_labels,
            import_labels,
        ]

    def _record_reads_and_writes(
        self, label: str, analysis: CodeAnalysis, names: frozenset[str]
    ) -> None:
        """Record the names that a function reads and writes.

        These records decide later what else goes into the key. For example, a class attribute that
        is only incremented is a counter, and stays out. ``names`` has all the globals, attributes
        and strings in the function's code.
        """
        # A function's attribute is hashed only if some code reads an attribute of that name, and a
        # string may name an input file.
        findings = self.state.findings
        findings.names.possible_attributes |= analysis.possible_attribute_names
        findings.names.possible_attributes.update(_attributes_read_indirectly(names))
        findings.names.read |= analysis.names_read
        findings.files.strings |= analysis.strings

        if can_read_any_variable(analysis):  # for example, through `eval`
            self.partial_reads.code_can_read_any_variable = True

        # If a variable changes during a call, the record of assignments tells us whether the
        # function itself may have changed it, or whether it was other code.
        writes = findings.writes
        for name in analysis.assigned:
            writes.functions_changing[name].add(label)
            writes.functions_assigning[name].add(label)
        self.state.incremented_attributes |= analysis.incremented  # ``calls`` in ``x.calls += 1``
        writes.altered_globals |= _globals_altered_by_assignment(analysis)

        # Record what the function changes in place, as in ``memo[key] = 1`` or ``seen.add(key)``.
        for use in analysis.uses:
            calls_mutating_method = bool(use.attribute_path) and use.last_name in MUTATING_METHODS
            if use.access is not Access.WRITE and not calls_mutating_method:
                continue

            # ``self.memo[key] = 1`` changes both ``self`` and ``memo``.
            for name in (use.name, *use.attribute_path):
                writes.functions_changing[name].add(label)
            if use.is_global:
                writes.altered_globals.update([use.name, *use.attribute_path, use.assigned_part])

    def _script_path(self, function: FunctionType) -> str | None:
        """Return the file of a function in the script, since all scripts have one module name."""
        if module_name(function.__globals__) != SCRIPT:
            # ``python -m`` shares its results with an import, unless the code can tell them apart.
            is_main = is_script(function.__globals__)
            return SCRIPT if is_main and _reads_module_name(function.__code__) else None

        path = file_of(function.__globals__)
        return portable_path(path, self.state.origin.checkout) if path else None

    # --- functions that a library has made ------------------------------------------------------

    def _analyze_library_function(
        self, label: str, function: FunctionType, analysis: CodeAnalysis, context: Context
    ) -> list[Any]:
        """Add a function that a library has created to the cache key, and describe it for hashing.

        We do not normally hash a library's code. But the function's closure may hold the user's own
        values, such as a decorated function or a loaded model, and we do hash those.
        """
        self.state.labels.modules.add(module_name(function.__globals__))

        # The search starts with RAISE, and drops that once it goes through a global or a class.
        was_found_directly = context.if_unhashable is IfUnhashable.RAISE
        is_argument = self.state.origin.is_argument and was_found_directly
        is_decorator_wrapper = bool(vars(function).get("__wrapped__"))

        if is_decorator_wrapper:
            # Add the decorated function, and then the options of its decorator.
            wrapped = vars(function)["__wrapped__"]
            self.variables.add_value(f"what {label} wraps", wrapped, context, owner=function)

            # The rest is mostly the library's own data, so skip whatever cannot be hashed.
            lenient = context.ignoring_unhashable()
            self.introspection.add_wrapped_annotations(label, function, innermost(wrapped), lenient)
            closure_labels = self._add_closure_without_state(label, function, analysis, lenient)
        elif is_argument:
            # In ``run(make_scaler(2))``, only the defaults and the closure tell which scaler it is.
            self._add_defaults(label, function, context)
            closure_labels = self._add_whole_closure_variables(
                label, function, analysis.uses, context
            )
        else:
            # After ``predict = load_model(name)``, the closure holds the user's model. So report an
            # unhashable value, unless the function is inside one of a library's own objects.
            if not context.is_inside_library_object:
                context = context.reporting_if_unhashable()
            closure_labels = self._add_closure_without_state(label, function, analysis, context)

        # For an argument, hash the code too: a factory may define several functions of one name.
        code_digest = analysis.digest if is_argument else _CODE_NOT_HASHED
        return [code_digest, *closure_labels]

    def _add_closure_without_state(
        self, label: str, function: FunctionType, analysis: CodeAnalysis, context: Context
    ) -> list[str | None]:
        """Add the defaults and closure of a library's function to the cache key.

        State that the function changes as it runs, such as a count of retries, is left out.

        Returns:
            The labels of the closure variables.
        """
        lenient = context.ignoring_unhashable()
        written_parts = written_closure_parts(analysis, closure_of(function))
        self._add_defaults(label, function, lenient)

        # Of the variables that it changes, hash only the fixed attributes. Hash the others whole.
        self._add_decorator_options(label, function, written_parts, lenient)
        read_only_uses = [use for use in analysis.uses if use.name not in written_parts]
        return self._add_whole_closure_variables(label, function, read_only_uses, context)

    def _add_whole_closure_variables(
        self, label: str, function: FunctionType, uses: Sequence[Use], context: Context
    ) -> list[str | None]:
        """Add the closure variables in ``uses`` whole, even if the code reads only parts."""
        uses_without_lookups = [use._replace(lookup_chain=()) for use in uses]
        return self._add_closure(label, function, uses_without_lookups, context)

    def _add_decorator_options(
        self,
        label: str,
        wrapper: FunctionType,
        written_parts: Mapping[str, WrittenParts],
        context: Context,
    ) -> None:
        """Add the settings in a decorator's objects to the cache key, but not their statistics.

        For example, a retry decorator may keep both its limit and its count of attempts in one
        object. ``written_parts`` tells which parts of each closure variable the wrapper changes.
        All other attributes are taken for settings.
        """
        for name, value in closure_of(wrapper).items():
            if name not in written_parts:
                continue  # the wrapper never changes this variable, so the caller hashes all of it

            for option in fixed_attributes_of(value, written_parts[name]):
                symbol = Symbol(SymbolKind.OPTION, f"{name}.{option} of {label}")
                self.state.record_possible_write(option)  # in case the library changes it after all
                getter = partial(peek_attribute, value, option, MISSING)
                self.variables.add(VariableRef(symbol, getter, context, owner=value, name=option))

    # --- cached functions -----------------------------------------------------------------------

    def analyze_cached(self, label: str, function: Tracked, caller_context: Context) -> str:
        """Add a cached function that another cached function calls to the caller's key.

        We hash the called function together with its decorator's options, such as ``version``. A
        change of either one then invalidates the caller's results too.

        Returns:
            The label under which the called function is hashed.
        """
        self.state.guards.watch_attribute(function, "__wrapped__")  # notices a later replacement
        self.state.findings.definitions.cached_functions.append(function)
        context = _context_for_callee(function, caller_context)
        function_and_options = function._stands_for()  # the value to hash in place of the wrapper

        self.add_code_in_options(label, context, owner=function)
        self._add_attributes_if_read(label, function, context)

        # If the decorator's options change, users see this name in the explanation of the miss.
        name_in_key = f"the version in {label}"
        return self.variables.add_value(name_in_key, function_and_options, context, owner=function)

    def add_code_in_options(self, label: str, context: Context, *, owner: object) -> None:
        """Add the functions in a decorator's ``hash_by`` and ``depends_on`` to the cache key.

        With ``@cached(hash_by={Model: model_id})``, editing ``model_id`` must invalidate the
        results. ``owner`` is the cached function that has these options, and ``label`` is its name
        in the key.
        """
        # Each call has to evaluate the ``depends_on`` option.
        depends_on = context.tracking.depends_on
        dependencies = self.state.findings.dependencies
        if depends_on is not None and depends_on not in dependencies:
            dependencies.append(depends_on)

        # The bytecode of a ``hash_by`` function is enough to hash. Any variables that such a
        # function reads show in its result, which is part of each key anyway.
        rules = context.tracking.decorator_hash_rules
        hash_by_code = [getattr(rule, "__code__", rule) for rule in rules]
        depends_on_code = depends_on.code if depends_on is not None else None
        if hash_by_code or depends_on_code:
            self.variables.add_value(
                label=f"the functions in {label}",
                value=(hash_by_code, depends_on_code),
                context=context.ignoring_unhashable(),
                owner=owner,
            )

    # --- the values that any function holds -----------------------------------------------------

    def _add_closure(
        self, label: str, function: FunctionType, uses: Sequence[Use], context: Context
    ) -> list[str | None]:
        """Add a function's closure variables to the cache key, as far as its code reads them.

        Args:
            label: The function's unique name within the key.
            function: The function.
            uses: The places where its code accesses a variable, such as ``config.rate``.
            context: The options for hashing, including the names that the user has excluded.

        Returns:
            For each use of a closure variable, that variable's label in the key, or None if the use
            adds nothing, as a write does.
        """
        variable_labels = []
        for name, cell in closure_cells(function).items():
            if name in context.tracking.untracked:
                continue

            variable = VariableRef(
                symbol=Symbol(SymbolKind.VARIABLE, f"{name} of {label}"),
                getter=partial(cell_content, cell),
                context=context,
                owner=cell,
                name=name,
            )
            uses_of_variable = [use for use in uses if use.name == name and not use.is_global]
            variable_labels += [self.references.add_use(variable, use) for use in uses_of_variable]
        return variable_labels

    def _add_defaults(self, label: str, function: FunctionType, context: Context) -> None:
        """Add the default values of a function's parameters to the cache key.

        ``label`` is the function's name in the key, and ``context`` has the user's options.
        """
        # The ``untracked`` option applies to all functions, and ``ignore`` only to the cached one.
        excluded_names = context.tracking.untracked
        if function is self.state.cached_function:
            excluded_names = excluded_names | self.state.origin.tracking.ignored

        default_context = self._context_for_defaults(function, context)
        defaults = self._watch_defaults(function)
        for name in sorted(defaults.keys() - excluded_names):
            variable = VariableRef(
                symbol=Symbol(SymbolKind.DEFAULT, f"{name} of {label}"),
                getter=partial(defaults.get, name),
                context=default_context,
                owner=function,
                name=name,
                is_append_only=name in log_parameters(function),  # a log file is not an input
            )
            self.variables.add(variable)

    def _context_for_defaults(self, function: FunctionType, context: Context) -> Context:
        """Let an unhashable default value be reported instead of raised, where that is safe."""
        if context.if_unhashable is not IfUnhashable.RAISE:
            return context

        # Two lambdas or nested functions may differ only in their defaults, so keep the error.
        is_nested_or_lambda = "<" in function.__code__.co_qualname  # "<locals>" or "<lambda>"
        if is_nested_or_lambda and function is not self.state.cached_function:
            return context
        return context.reporting_if_unhashable()

    def _watch_defaults(self, function: FunctionType) -> dict[str, Any]:
        """Return a function's defaults by parameter name, and watch them for replacement."""
        code = function.__code__
        defaults: dict[str, Any] = {}

        if code.co_argcount:
            values = self.state.guards.watch_attribute(function, "__defaults__") or ()
            names = code.co_varnames[: code.co_argcount]
            # Only the last parameters have defaults, so pair them up from the end.
            defaults = dict(zip(reversed(names), reversed(values), strict=False))

        if code.co_kwonlyargcount:
            keyword_defaults = self.state.guards.watch_attribute(function, "__kwdefaults__")
            if keyword_defaults:
                self.state.guards.watch_contents(keyword_defaults.values())
                defaults |= dict(keyword_defaults)
        return defaults

    def _add_attributes_if_read(self, label: str, function: Any, context: Context) -> None:
        """Add the attributes of a function object to the cache key, if some code reads them.

        After ``score.threshold = 0.5``, the attribute matters if any code reads ``.threshold``. The
        attributes that nothing reads are usually call counters, or the bookkeeping of decorators.
        """
        attributes = self.state.guards.watch_attribute(function, "__dict__")
        self.state.guards.watch_contents(attributes)

        # Include the attributes that the function will only give itself once it runs.
        names = {*attributes, *_attributes_set_by_itself(function)}
        for name in sorted(names - context.tracking.untracked):
            if is_special(name) and name != "__wrapped__":
                continue  # it only describes the function, as ``__signature__`` does
            variable = VariableRef(
                symbol=Symbol(SymbolKind.ATTRIBUTE, f"{name} of {label}"),
                getter=partial(attributes.get, name, MISSING),
                context=context,
                owner=attributes,
                name=name,
            )
            self.state.defer_until_read(name, partial(self.variables.add, variable))


def _attributes_read_indirectly(names: frozenset[str]) -> list[str]:
    """Return the attributes that code with these names reads, as ``getdoc`` reads ``__doc__``."""
    return [
        attribute
        for attribute, accessor_names in INTROSPECTED.items()
        if any(accessor in names for accessor in accessor_names)
    ]


def _reads_module_name(code: CodeType) -> bool:
    """Return whether code reads ``__name__`` for any purpose but to get its logger."""
    if not _includes_module_name(analyze(code).uses):
        return False

    # ``logging.getLogger(__name__)`` cannot affect a result, so look at each statement.
    statements = [each for each in statements_of(code) if _includes_module_name(each.uses)]
    if not statements:
        return True  # a nested function reads it, and we do not look at its statements
    return any("getLogger" not in statement.names_read for statement in statements)


def _includes_module_name(uses: Iterable[Use]) -> bool:
    return any(use.is_global and use.name == "__name__" for use in uses)


def _context_for_callee(callee: Tracked, caller_context: Context) -> Context:
    """Combine the options of two cached functions, one of which calls the other.

    The options of both apply. Where they conflict, the caller's win.
    """
    callee_options = callee._tracking()
    caller_options = caller_context.tracking
    combined_options = callee_options._replace(
        untracked=callee_options.untracked | caller_options.untracked,
        hash_by={**callee_options.hash_by, **caller_options.hash_by},
        has_version=callee_options.has_version or caller_options.has_version,
    )
    return Context(caller_context.if_unhashable, combined_options)


def _globals_altered_by_assignment(analysis: CodeAnalysis) -> frozenset[str]:
    """Return the globals that code assigns, and the attributes that it increments.

    The result has "total" for ``global total; total = 0``, and "calls" for ``stats.calls += 1``. It
    has neither closure variables, nor attributes that are simply set, as in ``self.rate = 2``.
    """
    assigned_attributes = {use.assigned_part for use in analysis.uses}
    simply_set_attributes = assigned_attributes - analysis.incremented
    return analysis.assigned - analysis.assigned_closure_variables - simply_set_attributes


def _attributes_set_by_itself(function: Any) -> set[str]:
    """Return the attributes that a function gives itself, as in ``get_model.model = load()``."""
    if type(function) is not FunctionType:
        return set()
    own_uses = [use for use in analyze(function.__code__).uses if use.name == function.__name__]
    return {use.assigned_part for use in own_uses if use.assigned_part and not use.attribute_path}
