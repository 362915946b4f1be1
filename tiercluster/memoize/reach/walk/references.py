"""Decides what one use of a variable, such as ``config.RATE``, adds to a function's cache key."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Mapping
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from tiercluster.memoize.code.lazy_imports import (
    PendingImport,
    is_lazy,
    pending_import_of,
    read_global,
)
from tiercluster.memoize.code.origins import (
    file_of,
    globals_in,
    is_script,
    is_user_code,
    is_user_package,
    module_name,
)
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.reach import messages
from tiercluster.memoize.reach.findings import VariableId, VariableRef
from tiercluster.memoize.reach.imports import globals_named_by_script, source_files
from tiercluster.memoize.reach.lookups import find_plain_lookup
from tiercluster.memoize.reach.trackers import bookkeeping_attributes, methods_called_by
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.reach.uses import (
    input_attributes_of,
    is_computed_import,
    is_computed_lookup,
    is_write_only,
    leads_to_program_input,
    may_change,
    service_settings_of,
    static_attribute,
)
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import attributes

from .partial_reads import PartialReads
from .state import WalkState
from .variables import VariableCollector

_MODULE_METADATA = ("__name__", "__file__", "__package__", "__spec__", "__builtins__")


class ReferenceResolver:
    """Follows the names in a function's code to the variables that they refer to.

    The methods that add a variable return its label, which becomes part of the hash of the function
    that uses it. They return None if the use adds nothing to the key.

    Attributes:
        script_namespaces: The ids of the script's globals and of their copies.
    """

    def __init__(
        self, state: WalkState, variables: VariableCollector, partial_reads: PartialReads
    ) -> None:
        self.script_namespaces = set[int]()
        self._state = state
        self._findings = state.findings
        self._guards = state.guards
        self._variables = variables
        self._partial_reads = partial_reads

    # --- globals --------------------------------------------------------------------------------

    def add_whole_global(
        self, namespace: dict[str, Any], name: str, context: Context
    ) -> str | None:
        """Add a global that the code may use in any way."""
        return self.add_global(namespace, Use(name, is_global=True), context)

    def add_global(self, namespace: dict[str, Any], use: Use, context: Context) -> str | None:
        """Add a global variable that a function uses to the cache key.

        ``use`` is one place where the function's code names the global, and ``namespace`` holds the
        function's globals.

        Returns:
            The variable's name in the key, or None if this use adds nothing.
        """
        if is_script(namespace):
            self.script_namespaces.add(id(namespace))

        # Code that asks for its module's location probably reads files from there.
        if use.name in ("__file__", "__package__") and (file := file_of(namespace)):
            self._findings.files.module_directories.add(os_path.dirname(file))

        if use.name in _MODULE_METADATA:  # such as ``__name__``
            return None

        getter = _getter_for_global(namespace, use.name)
        if context.tracking.is_variable_untracked(_qualified_name(namespace, use.name), getter()):
            return None  # the user has excluded it

        pending = pending_import_of(namespace, use.name)
        if pending:
            # The global awaits a ``lazy import``. Notice once that has happened.
            self._guards.expect(getter, getter())
            self._findings.imports.lazy_globals.add(VariableId(id(namespace), use.name))
            label = self._add_lazy_import(pending, context)

            # After ``lazy import numpy``, we hash an empty module that is named "numpy". A library
            # is hashed only by its name, so the key is the same as after the real import. A hit
            # then does not have to import the library.
            stand_in = _stand_in_for_library(pending.target)
            if stand_in is None:
                return label  # it is not a top-level library
            getter = _getter_for_global({use.name: stand_in}, use.name)

        self.report_if_computed_name(namespace, getter(), use, context)  # such as `eval`

        if use.name not in namespace and not self._is_assigned_by_code(use.name):
            # The name is usually a built-in. Only check that no global of that name appears later.
            self._guards.expect(getter, MISSING)
            return None

        variable = VariableRef(
            symbol=Symbol(SymbolKind.GLOBAL, _qualified_name(namespace, use.name)),
            getter=getter,
            context=context.reporting_if_unhashable(),
            owner=namespace,
            name=use.name,
        )
        return self.add_use(variable, use)

    def _is_assigned_by_code(self, name: str) -> bool:
        """Return whether any function that is analyzed so far assigns a variable of this name."""
        return name in self._findings.writes.functions_assigning

    def _add_lazy_import(self, pending: PendingImport, context: Context) -> str | None:
        """Treat a ``lazy import`` that has not happened yet like an import inside the function.

        Returns:
            The label that stands for the imported value until it is loaded.
        """
        if context.tracking.is_variable_untracked(pending.target):
            return None
        package = pending.module.partition(".")[0]
        self._state.labels.modules.add(package)

        if is_user_package(package):
            self.record_pending_import(pending.module, may_run_in_worker=True)
            return f"lazy import of {pending.target}"

        # A library's code is not hashed, but the global will be in the key once it is loaded.
        self._expect_unloaded(pending.module)
        if package not in sys.modules and find_spec(package) is None:
            return f"lazy import of {pending.target}, which is missing"
        self._record_import(pending.module)
        return f"lazy import of {pending.target}"

    def record_pending_import(self, module: str, *, may_run_in_worker: bool) -> None:
        """Record that the current function may import a user's module that is not loaded yet.

        We cannot hash the module's code and variables until it is loaded, so the key has to be
        derived again then. ``may_run_in_worker`` says that the import may happen in a worker
        process, where we would not see it.
        """
        self._expect_unloaded(module)
        self._record_import(module)

        findings = self._findings
        if may_run_in_worker:
            findings.imports.possibly_in_workers.add(module)

        # Meanwhile, hash the module's file, since a worker on another machine may import it.
        findings.imports.source_files.update(source_files(module))
        findings.files.paths |= findings.imports.source_files

    def _expect_unloaded(self, module: str) -> None:
        """Add a guard that fails as soon as the module is loaded."""
        self._guards.expect(partial(sys.modules.get, module), None)

    def _record_import(self, module: str) -> None:
        self._findings.imports.modules.add(module)
        self._findings.imports.importers.add(self._state.current_symbol)

    def add_module_attribute(self, module: ModuleType, use: Use, context: Context) -> str | None:
        """Add the global of another module that a use such as ``config.RATE`` refers to.

        Returns:
            The global's label in the key, or None if the use adds nothing.
        """
        uses_whole_module = not use.attribute_path or use.attribute_path[0] == "__dict__"
        if uses_whole_module:  # as in ``setup(config)``
            symbol = Symbol(SymbolKind.OTHER, f"import of {module_name(globals_in(module))}")
            variable = VariableRef(symbol, lambda: module, context, owner=module, name=use.name)
            return self._variables.add(variable)

        # If the module's ``__getattr__`` computes the attribute, add that function to the key.
        namespace = globals_in(module)
        attribute = use.attribute_path[0]
        if attribute not in namespace and "__getattr__" in namespace:
            self.add_whole_global(namespace, "__getattr__", context)
            if is_user_code(module):
                # Reading the attribute may import it, as an import statement would.
                self._record_import(f"{module_name(namespace)}.{attribute}")

        is_analyzed = is_user_code(module) and not self._state.is_in_large_package(module)
        if not is_analyzed:
            # The module's own code may read any part of the variable. So hash the whole variable,
            # even if this use reads only ``config.RATES["EU"]``.
            use = use._replace(lookup_chain=())

        # Treat ``config.RATE`` as a use of the global ``RATE`` inside that module.
        return self.add_global(namespace, use.inside_module(), context)

    def report_if_computed_name(
        self, namespace: Mapping[str, Any], value: Any, use: Use, context: Context
    ) -> None:
        """Report a use like ``eval(text)`` or ``import_module(name)``, and ignore any other use.

        Such code finds a variable or a module by a name that it computes. We cannot tell in advance
        what it will find, so the cache key cannot cover that. ``value`` is the value of the
        variable in ``use``.
        """
        expression = ".".join([use.name, *use.attribute_path[:1]])  # "importlib.import_module"

        if is_computed_lookup(value, use):
            hidden_input = messages.computed_lookup(module_name(namespace), expression)
            self._state.add_hidden_input(hidden_input, context)
        elif is_computed_import(value, use):
            hidden_input = messages.computed_lookup(module_name(namespace), expression)
            computed_imports = self._findings.unhashed.computed_imports
            is_first = not computed_imports
            computed_imports.append(hidden_input)
            if is_first:
                # Only a run shows which module this is. It might read any setting that the script
                # has assigned, as in ``config.RATE = 2``.
                for module_globals, name in globals_named_by_script():
                    self.add_whole_global(module_globals, name, context)

    # --- any variable ---------------------------------------------------------------------------

    def add_use(self, variable: VariableRef, use: Use) -> str | None:
        """Add to the cache key what one use of a global or closure variable reads.

        Returns:
            The variable's label in the key, or None if the use only writes to the variable.
        """
        value = variable.getter()

        # Follow a use such as ``config.RATE`` or ``sys.argv`` into the module.
        is_user_module = issubclass(type(value), ModuleType) and is_user_code(value)
        reads_user_module = is_user_module and bool(use.attribute_path)
        if reads_user_module or leads_to_program_input(value, use.attribute_path, self._guards):
            # Hash only the attribute, and check later that the variable still holds this module.
            self._guards.expect(variable.getter, value)
            return self.add_module_attribute(value, use, variable.context)

        if may_change(value, use):
            self._state.record_possible_write(use.name)  # to explain a change during the run
        if is_write_only(value, use):
            self._partial_reads.record_mutation(value)
            return None  # as in ``calls.append(x)``, which cannot affect the result

        # Leave out the attributes that a call such as ``tracker.add(cost)`` only updates. But if
        # ``hash_by`` may apply to the value, or to something inside it, the user's rule decides.
        options = variable.context.tracking
        may_have_hash_rule = bool(options.decorator_hash_rules) or issubclass(
            type(value), tuple(options.hash_by)
        )
        if not may_have_hash_rule:
            counters = bookkeeping_attributes(value, use)
            if counters:
                return self._add_tracker(variable, value, use, counters)

        # If the value is a library, a progress bar or a pool, add its few attributes that matter,
        # such as ``openai.base_url``.
        self.add_service_settings(value, variable.context)
        self._add_input_attributes(variable, value, use)

        if use.access is Access.APPEND_TO_FILE:
            # The variable names a file that the code only appends to, so the file is not an input.
            variable = variable._replace(is_append_only=True)
        elif use.joined_segments:  # as in ``DATA_DIR / "sales.csv"``
            directory = static_attribute(value, use.attribute_path)
            if issubclass(type(directory), Path):
                self._findings.files.paths.add(os_path.join(directory, *use.joined_segments))

        # For ``config.rate``, hashing waits until it is known what else the code reads of
        # ``config``.
        self._partial_reads.record_use(variable.symbol, use)
        if _reads_only_a_part(value, use):
            return self._partial_reads.defer(variable, use.lookup_chain)
        return self._variables.add(variable)

    def _add_input_attributes(self, variable: VariableRef, value: Any, use: Use) -> None:
        """Add the attributes of a progress bar or a pool that can affect a result.

        Such objects are otherwise not hashed. But a bar yields the items of its iterable, and a
        pool runs its initializer.
        """
        for attribute in input_attributes_of(value, use):
            symbol = Symbol(SymbolKind.OTHER, f"{attribute.strip('_')} of the {variable.symbol}")
            getter = partial(_read_attribute, variable.getter, attribute)
            self._variables.add(variable._replace(symbol=symbol, getter=getter))

            if getter() is MISSING and not variable.context.is_inside_library_object:
                hidden = messages.unreadable_attribute(symbol, use.name)
                self._state.add_hidden_input(hidden, variable.context)

    def _add_tracker(
        self, variable: VariableRef, tracker: Any, use: Use, counters: Collection[str]
    ) -> str:
        """Add an object such as a cost tracker to the cache key, but without its counters.

        Say that the code calls ``tracker.add(cost)``, which only does ``self.total += cost``.
        Hashing the whole object would give a new key after each call, although ``total`` cannot
        affect the result. So we hash its other attributes, the method ``add`` and its class.

        Args:
            variable: The variable that holds the object.
            tracker: The object.
            use: The place where the code calls the object's method.
            counters: The attributes that the method only updates, here "total".

        Returns:
            The label of the object's class, which stands for the object in the function's hash.
        """
        # If other code reads ``tracker.total``, that code must hash the whole object.
        self._partial_reads.record_mutation(tracker)
        self._guards.expect(variable.getter, tracker)  # notice if the variable is assigned

        attributes_and_methods = {*attributes(tracker), *methods_called_by(use)}
        for name in sorted(attributes_and_methods.difference(counters)):
            self._state.record_possible_write(name)  # in case the method changes it after all
            member = VariableRef(
                symbol=Symbol(SymbolKind.ATTRIBUTE, f"{name} of the {variable.symbol}"),
                getter=partial(static_attribute, tracker, (name,)),
                context=variable.context,
                owner=tracker,
                name=name,
            )
            self._variables.add(member)

        tracker_class = variable._replace(
            symbol=Symbol(SymbolKind.OTHER, f"class of the {variable.symbol}"),
            getter=partial(type, tracker),
            owner=tracker,
        )
        return self._variables.add(tracker_class)

    # --- the settings of libraries --------------------------------------------------------------

    def add_service_settings(self, module: Any, context: Context) -> None:
        """Add a library's globals that choose a service or an account, like ``openai.base_url``."""
        for name in service_settings_of(module):
            if not self._is_assigned_by_code(name):
                self._add_service_setting(globals_in(module), name, context)

    def _add_service_setting(self, namespace: dict[str, Any], name: str, context: Context) -> None:
        """Add a library's setting, such as ``openai.base_url``, to the key if the user has set it.

        A setting that the user has not set is None. On first use, the library may replace that None
        by an empty value, or by a secret from the environment. The key must stay the same when that
        happens, so those two cases count as not set.
        """
        value: Any = namespace.get(name)
        self._guards.expect(partial(namespace.get, name), value)  # notice a later assignment

        is_empty = type(value) in (dict, str) and not value
        if is_empty:
            self._guards.watch_contents(value)  # the user may fill it later
            return

        environment_variable = _secret_variable_behind(namespace, name, value)
        if environment_variable is not None:  # such as OPENAI_API_KEY
            self._findings.secrets[environment_variable] = value  # recorded, but not hashed
            return

        is_code_or_module = callable(value) or bool(globals_in(value))
        if value is None or is_code_or_module:
            return

        # If the user's code mentions the setting, it must be in the key, even if it is unhashable
        # and so prevents caching.
        if name in self._findings.names.possible_attributes:
            self.add_whole_global(namespace, name, context)
            return

        # Otherwise, add it only if it is hashable.
        qualified_name = _qualified_name(namespace, name)
        if context.tracking.is_variable_untracked(qualified_name):
            return
        variable = VariableRef(
            symbol=Symbol(SymbolKind.GLOBAL, qualified_name),
            getter=partial(namespace.get, name, MISSING),
            context=context.ignoring_unhashable(),
            owner=namespace,
            name=name,
        )
        self.add_use(variable, Use(name, is_global=True))


def _getter_for_global(namespace: dict[str, Any], name: str) -> Callable[[], Any]:
    """Return a function that reads a global's current value, or `MISSING` if it is not defined."""
    if is_lazy(namespace.get(name, MISSING)):
        # The global holds the placeholder of a ``lazy import``, so read what that stands for.
        return partial(read_global, namespace, name, MISSING)
    return partial(namespace.get, name, MISSING)


def _qualified_name(namespace: dict[str, Any], name: str) -> str:
    """Return a global's name with that of its module, such as "config.RATE"."""
    return f"{module_name(namespace)}.{name}"


def _stand_in_for_library(name: str) -> ModuleType | None:
    """Return an empty module like the top-level library of this name, or None if there is none."""
    if "." in name or name in sys.modules:
        return None
    spec = find_spec(name)
    if spec is None:
        return None

    stand_in = ModuleType(name)
    stand_in.__file__ = spec.origin if spec.has_location else None
    return None if is_user_code(stand_in) else stand_in


def _secret_variable_behind(namespace: dict[str, Any], name: str, value: Any) -> str | None:
    """Return the environment variable from which a library has copied a secret setting, if any.

    For example, ``openai.api_key`` may come from OPENAI_API_KEY.
    """
    if type(value) is not str or not is_secret(name, value):
        return None
    library = module_name(namespace).partition(".")[0]
    variable_name = f"{library}_{name}".upper()
    return variable_name if value == os.environ.get(variable_name) else None


def _reads_only_a_part(value: Any, use: Use) -> bool:
    """Return whether a use only fetches a stored attribute or item, as ``config.rate`` does."""
    if not use.lookup_chain:
        return False
    first_lookup = use.lookup_chain[0]
    return find_plain_lookup(value, first_lookup) is not None


def _read_attribute(get_owner: Callable[[], Any], name: str) -> Any:
    return static_attribute(get_owner(), (name,))
