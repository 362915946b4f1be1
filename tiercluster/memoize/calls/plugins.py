"""Makes cached results depend on plugins: the user's modules that are loaded by a computed name.

Each hit checks the plugins' source files, and the globals that they read.

A key covers the code that a function imports with ``import`` statements. It cannot cover
``import_module(name)``, `runpy`, an entry point or ``gym.make("envs:Grid")``, whose targets are
known only at run time. Such code is recorded with the result instead, and checked at each hit:

1. During the run, the audit handlers below record each plugin that is requested or executed. They
   also remember it for later runs, since a loader may keep a plugin and never ask for it again.
2. After the run, `PluginInputs` records the source files of the user's loaded modules, and the
   globals, data files and environment variables that the plugins use.

A function of the user's that has run although the key lacks it is a plugin too, however a library
has come by it; see `outside_key`.

See docs/design/keys.md#imports-by-computed-names.
"""

from __future__ import annotations

import ast
import dis
import os
import re
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from itertools import islice
from traceback import walk_stack
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any, NamedTuple, TypeGuard
from weakref import WeakKeyDictionary

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.libraries import is_library, read_or_empty
from tiercluster.memoize.code.origins import (
    MAX_MODULES,
    directories_of,
    file_of,
    globals_in,
    is_in_library,
    is_user_code,
    is_user_frame,
    script_of,
)
from tiercluster.memoize.hashing.fingerprints import LRU_CACHE_WRAPPER
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import events
from tiercluster.memoize.inputs.active_watches import Caller, watches_of_file
from tiercluster.memoize.inputs.callers import CodeRole, find_caller, role_of
from tiercluster.memoize.inputs.earlier_runs import FIRST_VALUES, InputsByCaller, add_bounded
from tiercluster.memoize.inputs.files import ABSENT, status_of
from tiercluster.memoize.inputs.named_files import CallStrings
from tiercluster.memoize.inputs.watching import CodeId, Execution, Watch
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.call_strings import collect_call_strings
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.stale_memos import note_empty_memos
from tiercluster.memoize.reach.imports import split_at_loaded_module
from tiercluster.memoize.reach.packages import user_package_of
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path, slashed
from tiercluster.values.classes import SCRIPT, attributes, module_of

from .outside_key import code_in_key, find_executions, ids_of_functions, ids_within

_IMPORT_STATEMENT_OPCODE = dis.opmap["IMPORT_NAME"]
_PROCESS_START_NS = IMPORTED_AT_NS

Namespace = dict[str, Any]  # the globals of a module


class ModuleFile(NamedTuple):
    """A plugin that is a whole module, identified by the path of its source file."""

    path: str

    def __str__(self) -> str:
        return self.path


class Definition(NamedTuple):
    """A plugin that is one function or class of a module, as in ``envs.grid:Grid``."""

    module: str
    name: str

    def __str__(self) -> str:
        return f"{self.module}:{self.name}"


class ExecutedCode(NamedTuple):
    """A plugin that is a function which has run. It may have no name that leads to it."""

    module: str
    code: CodeType

    def __str__(self) -> str:
        return f"{self.module}:{self.code.co_qualname}"


Plugin = ModuleFile | Definition | ExecutedCode


# --- during a run: observing which plugins are loaded ---------------------------------------------


class _ImportTimeReads:
    """The files and environment variables that plugins read while runs were importing them.

    A module is imported only once, but what it read then also affects all later runs.
    """

    def __init__(self) -> None:
        self.paths = frozenset[str]()
        self.variables = frozenset[str]()

    def on_file_read(self, frame: FrameType, path: str) -> None:
        if _is_inside_import_by_run(frame):
            with fork_lock():
                self.paths = add_bounded(self.paths, path)

    def on_variable_read(self, frame: FrameType, name: str) -> None:
        if _is_inside_import_by_run(frame):
            with fork_lock():
                self.variables = add_bounded(self.variables, name)


_plugins_by_watch: WeakKeyDictionary[Watch, set[Plugin]] = WeakKeyDictionary()
_plugins_of_earlier_runs = InputsByCaller[Plugin]()
# By cached function. A library may keep what such code has returned, and not call it again.
_executed_by_earlier_runs: WeakKeyDictionary[DefaultKeys, frozenset[Plugin]] = WeakKeyDictionary()
_import_time_reads = _ImportTimeReads()
# The source files of the modules that were executed during a run. A hit would not load them.
_files_loaded_by_runs: Recent[str, bool] = Recent(MAX_MODULES)


def _was_loaded_by_run(plugin: Plugin) -> bool:
    return isinstance(plugin, ModuleFile) and bool(_files_loaded_by_runs.get(plugin.path))


def _is_inside_import_by_run(frame: FrameType) -> bool:
    """Return whether the stack includes the top-level code of a module that a run has loaded."""
    for outer_frame, _ in walk_stack(frame):
        code = outer_frame.f_code
        is_top_level = code.co_name == "<module>"
        if is_top_level and _files_loaded_by_runs.get(os_path.abspath(code.co_filename)):
            return True
    return False


@events.handles("exec")
def _on_exec(frame: FrameType, code: CodeType) -> None:
    """Record a source file of the user's that is being executed, by an import or by `runpy`."""
    if code.co_filename.endswith(".py") and not is_in_library(code.co_filename):
        path = os_path.abspath(code.co_filename)
        _files_loaded_by_runs.put(path, value=True)
        _record_plugin(frame, ModuleFile(path))


@events.handles("import")
def _on_import(frame: FrameType, module_name: str, *details: object) -> None:
    """Record that a run has asked for one of the user's modules by name, through ``import_module``.

    This handles the modules that are loaded already. Any other is about to be executed, and
    `_on_exec` records it then.
    """
    module: Any = sys.modules.get(module_name)
    namespace = globals_in(module)
    if not namespace or not is_user_code(module):
        return

    # In ``gym.make("envs:Grid")``, the library imports ``envs`` and then takes ``Grid`` from it.
    loader_strings = _strings_held_by_loader(frame)
    wanted_definitions = _definitions_named_by(loader_strings, module_name)

    path = file_of(namespace)
    if path:
        _record_plugin(frame, ModuleFile(path))
    for definition in wanted_definitions:
        _record_plugin(frame, definition)


def _strings_held_by_loader(frame: FrameType) -> list[str]:
    """Return the strings that a library holds while it calls `import_module`.

    A loader such as `gym.make` holds the name of what it wants, as in ``envs.grid:Grid``. An entry
    point holds it in an attribute. Containers are not searched, since a loop may ask for each row.
    """
    # `import_module` itself takes up the first two frames.
    frames = [outer_frame for outer_frame, _ in islice(walk_stack(frame), 3)]
    loader = frames[-1]
    if is_user_frame(loader):
        return []

    variables = loader.f_locals
    values = [*variables.values(), *attributes(variables.get("self")).values()]
    return [value for value in values if type(value) is str and len(value) <= MAX_NAME_CHARS]


def _definitions_named_by(texts: Iterable[str], module_name: str) -> set[Definition]:
    """Return the callables of a loaded module that strings such as ``envs.grid:Grid`` name."""
    namespace = globals_in(sys.modules.get(module_name))
    words = {word for text in texts if text != module_name for word in re.split("[.:]", text)}
    return {Definition(module_name, word) for word in words if callable(namespace.get(word))}


def _record_plugin(frame: FrameType, plugin: Plugin) -> None:
    """Add a plugin that is being loaded to the inputs of each cached function that is running."""
    requester = _find_requesting_frame(frame)
    if _is_at_import_statement(requester):
        return  # The key already covers the modules in ordinary ``import`` statements.
    if find_caller(requester) is None:
        return  # The request is tiercluster's own.

    # A library such as gym may keep the plugin, and never import it again. All later runs that use
    # the library then depend on the plugin. We assume that only if a run has loaded the module, and
    # not if the program had imported it before.
    library_may_keep_it = _was_loaded_by_run(plugin)
    for watch in watches_of_file(str(plugin)):  # one for each running function
        _plugins_by_watch.setdefault(watch, set()).add(plugin)
        watch.read_listener = _import_time_reads  # records what the plugin reads as it loads
        _plugins_of_earlier_runs.remember(requester, plugin, for_library=library_may_keep_it)


def _is_at_import_statement(frame: FrameType) -> bool:
    current_opcode = frame.f_code.co_code[frame.f_lasti]
    return current_opcode == _IMPORT_STATEMENT_OPCODE


def _find_requesting_frame(frame: FrameType) -> FrameType:
    """Return the nearest frame outside the import system and the standard library."""
    intermediaries = (CodeRole.IMPORT_SYSTEM, CodeRole.STANDARD_LIBRARY)
    while frame.f_back is not None and role_of(frame.f_code.co_filename) in intermediaries:
        frame = frame.f_back
    return frame


# --- after a run: recording the inputs behind its plugins -----------------------------------------


class PluginInputs:
    """Adds the code and data behind plugins to the inputs of one run. Create it before the run.

    Attributes:
        hidden_inputs: The parts of plugins that cannot be tracked, filled in by `record`.
    """

    def __init__(self, keys: DefaultKeys, call: Call, watch: Watch) -> None:
        self._keys = keys
        self._watch = watch
        self.helpers_filled_before = _find_filled_helpers() if call.computed_imports else set()
        self.hidden_inputs: list[HiddenInput] = []
        self._requested_functions: set[CodeId] = set()  # whose files and globals are recorded
        watch.code_in_key = code_in_key(call)

    def record(self, call: Call, items: Sequence[Any]) -> Call:
        """After a run, add the files and variables of its plugins to the inputs of its result.

        If the function has called ``import_module("models.net")``, then editing models/net.py must
        cause a miss. ``items`` are the items of a batch, and empty for a single call.

        Returns:
            The call, extended by the code of its plugins. The caller searches that code for the
            names of data files and environment variables.

        Raises:
            SerializationError: A module's file was edited after the module was imported.
        """
        # Find the plugins that this run, or an earlier run of its code, has asked for by name.
        plugins = set(_plugins_by_watch.get(self._watch, ()))
        if not _plugins_of_earlier_runs.is_empty:
            for code in call.reachable_code:
                possible_libraries = code.names.read | code.names.identifiers
                plugins |= _plugins_of_earlier_runs.recall(
                    code.definitions.functions, possible_libraries
                )

        uses_other_library = any(map(is_library, call.library_packages - {"tiercluster"}))
        if uses_other_library:
            plugins |= _classes_named_by_strings(call, items)

        # Any module may be loaded if the user's own code has a line like ``import_module(name)``.
        extended_call = call
        if plugins or call.computed_imports:
            strings = collect_call_strings(self._keys.settings.function, call, items)
            if call.computed_imports or _may_bring_new_code(plugins, strings):
                # We cannot tell which of the user's loaded modules a plugin uses, so record all.
                plugins |= self._find_plugins_in_script(strings)
                globals_by_module = _find_loaded_code(plugins, call)
                self._record_loaded_code(call, plugins, globals_by_module)
                extended_call = self._follow_plugin_code(call, globals_by_module, strings)
            else:
                # Leave out the main script, or any edit of the program would cause a miss.
                self._record_source_files(_paths_of(plugins) - _script_files())

        # Add the code that has run although the key lacks it, such as a registered function.
        executed_plugins = self._find_executed_code(call)
        if not executed_plugins:
            return extended_call
        return self._extend_call(extended_call, self._record_executed_code(call, executed_plugins))

    def _find_executed_code(self, call: Call) -> set[Plugin]:
        """Return the plugins for the code outside the key that this or an earlier run executed."""
        plugins = set(_executed_by_earlier_runs.get(self._keys, ()))
        executions = [
            execution
            for execution in find_executions(self._keys.settings, call, self._watch)
            if execution.id not in self._requested_functions
        ]
        if not executions:
            return plugins

        # A hit can check a closure only if a name leads to it, or if the run itself has created it.
        definitions = [_definition_around(execution) for execution in executions]
        namespaces: dict[Plugin, Namespace] = {each: {} for each in definitions if each}
        named_code = self._find_code_used_by(namespaces, namespaces, (), whole_files=False)
        checkable = set(ids_of_functions(named_code.definitions.functions))
        for execution in executions:
            checkable.update(islice(ids_within(execution.code, execution.namespace), 1, None))

        for execution, definition in zip(executions, definitions, strict=True):
            path = file_of(execution.namespace)
            if path is None or (execution.enclosed_data and execution.id not in checkable):
                self.hidden_inputs.append(_report_uncheckable(execution))
                continue
            plugins |= {ModuleFile(path), ExecutedCode(execution.id.module, execution.code)}
            if definition is not None:
                plugins.add(definition)

        _executed_by_earlier_runs[self._keys] = frozenset(plugins)
        return plugins

    def _record_executed_code(self, call: Call, plugins: set[Plugin]) -> Reach:
        """Record the files and globals behind executed code, and return all code that it uses."""
        # Any module may have registered that code, and so may the script, unless it only launches
        # a tool such as pytest.
        scripts = [path for path in _script_files() if path.endswith(".py")]
        plugins = plugins | {ModuleFile(path) for path in scripts if not is_in_library(path)}
        namespaces = _find_loaded_code(plugins, call)
        self._record_loaded_code(call, plugins, namespaces)

        functions = [plugin for plugin in plugins if not isinstance(plugin, ModuleFile)]
        code = self._find_code_used_by(functions, namespaces, (), whole_files=False)
        self._keys.code.check_fully_hashed(code)

        # A library's metaclass may keep its own state in the class, such as the process's id.
        variables = [
            variable
            for variable in _globals_read_by(code)
            if variable.symbol.kind is SymbolKind.GLOBAL or variable.name in code.names.read
        ]
        self.hidden_inputs += self._record_globals(call, code, variables)
        return code

    def _find_plugins_in_script(self, strings: CallStrings) -> set[Plugin]:
        """If the call mentions ``__main__``, return the script and what the call names in it."""
        if not any(SCRIPT in text for text in strings.all_strings | self._watch.imports):
            return set()

        names = _dotted_strings(strings) | strings.argument_strings
        definitions = _definitions_named_by(names, SCRIPT)
        return {*definitions, *(ModuleFile(path) for path in _script_files())}

    def _record_loaded_code(
        self, call: Call, plugins: set[Plugin], loaded_code: Collection[Plugin]
    ) -> None:
        """Make the result depend on the files of loaded modules, and on what their imports read.

        Args:
            call: The call, after its run.
            plugins: The code that the run has requested by name.
            loaded_code: The user's loaded modules, without the main script.
        """
        # The main script is edited most often, so it is included only if it is a plugin itself.
        script_files = _script_files()
        requested_script_files = _paths_of(plugins) & script_files
        self._record_source_files(_paths_of(loaded_code) | requested_script_files)

        # What plugins read when they were first imported affects later runs too.
        for path in _import_time_reads.paths:
            self._watch.record_read(path, Caller.USER)
        for name in _import_time_reads.variables:
            self._watch.record_variable(name, os.environ.get(name), Caller.USER)

        # The result is outdated as soon as the user adds a module that the run did not find.
        for path in _paths_for_missing_modules(self._watch.imports):
            self._watch.record_missing(path, Caller.USER)

        # The plugins that a notebook defines have no source file, so they are hidden inputs.
        is_notebook = not script_files
        if is_notebook:
            in_notebook = [
                plugin
                for plugin in plugins
                if isinstance(plugin, Definition) and plugin.module == SCRIPT
            ]
            self.hidden_inputs += self._keys.code.find_code_outside_key(call, in_notebook)

    def _record_source_files(self, paths: set[str]) -> None:
        _check_not_edited_since_import(paths)
        for path in paths:
            self._watch.record_read(path, Caller.USER)

    def _follow_plugin_code(
        self, call: Call, namespaces: Mapping[Plugin, Namespace], strings: CallStrings
    ) -> Call:
        """Record the globals that plugins read, and return the call with the plugins' code added.

        Args:
            call: The call, after its run.
            namespaces: The globals of each plugin, and of the user's other loaded modules.
            strings: The strings and names in the call's code and arguments.
        """
        # Find the loaded code that this run requested, or that one of its strings names. A string
        # is enough, because a loader may have kept the plugin from an earlier request.
        named_files = _module_files_named_by(_dotted_strings(strings) | strings.argument_strings)
        requested: set[Plugin] = {ModuleFile(path) for path in named_files}
        requested.update(_plugins_by_watch.get(self._watch, ()))
        plugins_of_this_run = requested.intersection(namespaces)
        plugins_of_any_run = plugins_of_this_run | set(filter(_is_certainly_plugin, namespaces))

        words_in_strings = re.split(r"\W", " ".join(strings.all_strings))
        mentioned_names = {*strings.identifiers, *words_in_strings}

        # For globals, search the plugins' whole files, since any of their functions may have run.
        plugin_code = self._find_code_used_by(
            plugins_of_any_run, namespaces, mentioned_names, whole_files=True
        )
        self._keys.code.check_fully_hashed(plugin_code)
        self._requested_functions.update(ids_of_functions(plugin_code.definitions.functions))

        calls_into_script = any(script_of(func) for func in plugin_code.definitions.functions)
        if calls_into_script:
            self._record_source_files(_script_files())

        self.hidden_inputs += self._record_globals(call, plugin_code, _globals_read_by(plugin_code))

        # Add only those functions to the call that it mentions by name. A call's code is later
        # searched for file names, and the result depends on those files. An unused function might
        # name a log file, which changes all the time, and would make every call a miss.
        likely_plugins = plugins_of_this_run or plugins_of_any_run
        mentioned_code = self._find_code_used_by(
            likely_plugins, namespaces, mentioned_names, whole_files=False
        )
        return self._extend_call(call, mentioned_code)

    def _extend_call(self, call: Call, plugin_code: Reach) -> Call:
        """Return a copy of the call that also has the plugins' code, for the checks that follow."""
        # Helpers under `functools.cache` that were empty before the run hold nothing outdated.
        helpers = plugin_code.definitions.memoized_helpers.keys()
        note_empty_memos(helpers - self.helpers_filled_before)

        extended_call = copy(call)
        extended_call.reachable_code = [*call.reachable_code, plugin_code]
        return extended_call

    def _find_code_used_by(
        self,
        plugins: Iterable[Plugin],
        namespaces: Mapping[Plugin, Namespace],
        mentioned_names: Collection[str],
        *,
        whole_files: bool,
    ) -> Reach:
        """Find the functions, classes and variables that plugins use, directly or indirectly.

        Args:
            plugins: Each is either a whole module, or a single function or class (`Definition`).
            namespaces: The globals of each plugin.
            mentioned_names: The names in the cached call's code and strings.
            whole_files: Whether to search all code in each module. Otherwise, only its functions
                and classes in ``mentioned_names`` are searched.
        """
        parts_to_search = [
            _select_parts(plugin, namespaces, mentioned_names, whole_file=whole_files)
            for plugin in sorted(plugins, key=str)
        ]

        # The search can only start from functions, so wrap each plugin in a made-up function.
        # Searches are cached by ``parts_to_search``, so the functions are built only on demand.
        def build_functions() -> list[FunctionType | None]:
            return [parts.to_function(namespaces[parts.plugin]) for parts in parts_to_search]

        return self._keys.code.reach_of_extra_code(tuple(parts_to_search), build_functions)

    def _record_globals(
        self, call: Call, plugin_code: Reach, variables: Iterable[_Global]
    ) -> Iterator[HiddenInput]:
        """Record the hash of each global that plugins read, so that a later hit can compare it.

        We learn of these globals only after the run. If the run may have changed one, we do not
        know the value that it started with. That is yielded as a reason not to store the result.
        """
        all_code = [*call.reachable_code, plugin_code]
        for variable in variables:
            name = variable.qualified_name
            module, _ = split_at_loaded_module(name)

            if any(variable.name in code.writes.altered_globals for code in all_code):
                # A change is harmless if the key has the earlier value, or if a run has loaded the
                # module itself.
                is_in_key = any(
                    variable.symbol in code.digests_by_symbol for code in call.reachable_code
                )
                if not is_in_key and not _was_module_loaded_by_run(module):
                    yield HiddenInput(
                        f"it loads code that reads the {variable.symbol}, which it may also change",
                        "List whatever that variable is computed from in depends_on=",
                        name=name,
                    )
                continue

            is_loaded_by_run = _was_module_loaded_by_run(module)
            digest = self._keys.code.hash_global(name)
            if not is_loaded_by_run:
                self._watch.globals[name] = [digest]
                continue

            # A hit may not have this module. The result is then still valid if the global had its
            # first value, because a run would import the module and find that value.
            FIRST_VALUES.remember(module, name, digest)
            has_first_value = FIRST_VALUES.includes(name, digest)
            self._watch.globals[name] = [digest, ABSENT] if has_first_value else [digest]


def _definition_around(execution: Execution) -> Definition | None:
    """Return the global that leads to an executed function's class, decorators and defaults."""
    name = execution.code.co_qualname.partition(".")[0]
    if "<" in execution.code.co_qualname or name not in execution.namespace:
        return None
    return Definition(execution.id.module, name)


def _report_uncheckable(execution: Execution) -> HiddenInput:
    """Report executed code that has no source file, or that holds values which no name leads to."""
    name = execution.code.co_qualname
    if execution.enclosed_data:
        problem = f"the variable {execution.enclosed_data[0]} of its closure"
    else:
        problem = "that code for edits"
    reason = f"it runs {name} without naming it, so tiercluster cannot check {problem}"

    if "<" in name:  # a lambda or a nested function
        return HiddenInput(reason, "List what that code depends on in depends_on=", name=name)
    return HiddenInput(reason, f"Pass depends_on=[{name.partition('.')[0]}]")


def _was_module_loaded_by_run(module: Any) -> bool:
    return _was_loaded_by_run(ModuleFile(file_of(globals_in(module)) or ""))


def _classes_named_by_strings(call: Call, items: Sequence[Any]) -> set[Plugin]:
    """Return the user's classes that a call names only in strings, as in ``build(model="Net")``.

    A library may look such a class up in the module of one of the user's functions. No import
    reveals that, so the key does not cover the class's code. Functions are not matched, because
    their names are too often ordinary words, such as "train".
    """
    values = (*items, *(argument.value for argument in call.arguments))
    texts = {value for value in values if type(value) is str}
    for code in call.reachable_code:
        texts |= code.files.strings

    classes_in_key = {id(cls) for code in call.reachable_code for cls in code.definitions.classes}
    namespaces_by_id = {
        id(function.__globals__): function.__globals__
        for code in call.reachable_code
        for function in code.definitions.functions
    }

    classes: set[Plugin] = set()
    for namespace in namespaces_by_id.values():
        for name in texts & namespace.keys():
            value = namespace[name]
            is_user_class = issubclass(type(value), type) and is_user_code(value)
            if is_user_class and id(value) not in classes_in_key:
                classes.add(Definition(module=str(namespace.get("__name__")), name=name))
    return classes


def _may_bring_new_code(plugins: Iterable[Plugin], strings: CallStrings) -> bool:
    """Return whether modules that were imported by name may have run code that the key lacks.

    Many such imports are harmless. For example, `torch.compile` imports the module of the function
    that it compiles, but the key covers that function already.
    """
    covered_files = {slashed(code.co_filename) for code in strings.code_objects}

    # `importlib.resources` imports a package only to find its data files.
    for directory in strings.package_directories:
        covered_files.add(f"{slashed(directory)}/__init__.py")

    # A string such as "models.Net" may select a class in such a file that is not in the key.
    harmless_files = covered_files - _module_files_named_by(_dotted_strings(strings))

    for plugin in plugins:
        if not isinstance(plugin, ModuleFile):
            return True  # It is a function or class that was picked by its name.
        if plugin.path not in harmless_files:
            return True
        if _was_loaded_by_run(plugin):
            return True  # The import has run the module's top-level code.
    return False


def _is_certainly_plugin(code: Plugin) -> bool:
    """Return whether code was picked by its name, or is a module that some run has loaded.

    Any other module is one that the program has merely imported in the ordinary way.
    """
    return isinstance(code, Definition) or _was_loaded_by_run(code)


def _dotted_strings(strings: CallStrings) -> set[str]:
    return {text for text in strings.all_strings if "." in text or ":" in text}


def _paths_of(plugins: Iterable[Plugin]) -> set[str]:
    return {plugin.path for plugin in plugins if isinstance(plugin, ModuleFile)}


def _script_files() -> set[str]:
    """Return a set with the path of the main script, or an empty set in a notebook."""
    return _module_files_named_by([SCRIPT])


def _module_files_named_by(names: Iterable[str]) -> set[str]:
    """Return the files of the loaded modules that names such as ``a.b`` or ``a.b:Net`` refer to."""
    paths = set()
    for name in names:
        # Every module has ``__name__``, so a module's own name resolves like one of its globals.
        module, attribute_names = split_at_loaded_module(name.replace(":", ".") + ".__name__")
        namespace = globals_in(module)
        path = file_of(namespace)
        if path and attribute_names[0] in namespace:
            paths.add(path)
    return paths


def _find_loaded_code(plugins: Iterable[Plugin], call: Call) -> dict[Plugin, Namespace]:
    """Return the plugins and all other loaded modules of the user's, each with its globals.

    A plugin may use any of those modules. The main script is left out, and so are the packages
    whose source files are all in the call's key already.
    """
    namespaces = {plugin: _placeholder_globals(plugin) for plugin in plugins}

    for module in list(sys.modules.values()):
        path = file_of(globals_in(module))
        if not path:
            continue

        package = user_package_of(module)  # Libraries have none.
        if package and package != SCRIPT and not call.has_source_of(package):
            namespaces[ModuleFile(path)] = globals_in(module)
        else:
            namespaces.pop(ModuleFile(path), None)  # even if it is a plugin
    return namespaces


def _placeholder_globals(plugin: Plugin) -> Namespace:
    """Make up globals for a plugin, which is not in `sys.modules` if `runpy` has run it."""
    if isinstance(plugin, ExecutedCode) and plugin.module in sys.modules:
        return globals_in(sys.modules[plugin.module])
    return {"__name__": str(plugin), "__file__": str(plugin)}


def _paths_for_missing_modules(requested_modules: set[str]) -> Iterator[str]:
    """Yield the paths at which the user could add the requested modules that were not found."""
    for name in requested_modules.difference(sys.modules):
        package, _, last_part = name.rpartition(".")
        search_path = directories_of(package) if package else sys.path
        for directory in search_path:
            for entry in (last_part, f"{last_part}.py"):
                path = os_path.join(directory, entry)
                if not is_in_library(path):
                    yield path


def _find_filled_helpers() -> set[Any]:
    """Return the functions under `functools.cache` in the user's modules that hold any result."""
    helpers = set()
    for module in sys.modules.copy().values():
        if user_package_of(module):
            for value in list(globals_in(module).values()):
                helper: Any = value
                if type(value) is LRU_CACHE_WRAPPER and helper.cache_info().currsize:
                    helpers.add(helper)
    return helpers


class _Global(NamedTuple):
    """A global or class attribute that a plugin reads.

    Attributes:
        symbol: Its name in messages, such as "global config.RATE".
        qualified_name: The name by which a hit looks it up, such as ``config.RATE``.
        name: Its name within its module or class, such as ``RATE``.
    """

    symbol: Symbol
    qualified_name: str
    name: str


def _globals_read_by(plugin_code: Reach) -> Iterator[_Global]:
    """Yield the globals and class attributes that plugins read, such as ``config.RATE``.

    A later hit looks each one up by its qualified name, and compares its value.
    """
    class_name_by_id: dict[object, str] = {
        id(cls): f"{module_of(cls)}.{cls.__qualname__}" for cls in plugin_code.definitions.classes
    }

    for symbol, variable in plugin_code.variables.items():
        owner_id, name = variable.id  # For a class attribute, ``owner_id`` is ``id(cls)``.
        if not name:
            continue  # A hit could not look the variable up.
        if variable.summary:
            continue  # The variable is in a large package, whose source files are checked instead.

        is_in_class = owner_id in class_name_by_id
        qualified_name = f"{class_name_by_id[owner_id]}.{name}" if is_in_class else symbol.name
        module, attribute_names = split_at_loaded_module(qualified_name)
        if not file_of(globals_in(module)):
            continue

        # Methods are skipped: their source is checked anyway, and they may hold changing caches.
        value = static_attribute(module, attribute_names)
        is_method = is_in_class and hasattr(type(value), "__get__")
        if not is_method:
            yield _Global(symbol, qualified_name, name)


# --- presenting a plugin to the analysis of functions ---------------------------------------------


class _PluginParts(NamedTuple):
    """The parts of a plugin from which the search for its code and variables starts.

    Attributes:
        names: The functions and classes of a module that the call mentions.
        source: The module's source, if all of its code is to be searched.
    """

    plugin: Plugin
    names: tuple[str, ...] = ()
    source: bytes = b""

    def to_function(self, namespace: Namespace) -> FunctionType | None:
        """Make up a function that refers to these parts of the plugin; None if that fails to parse.

        The function is never called. It is only given to the analysis that finds out which code and
        variables a function uses.
        """
        if isinstance(self.plugin, ExecutedCode):
            code = self.plugin.code
            empty_cells = tuple(CellType() for _ in code.co_freevars)
            return FunctionType(code, namespace, closure=empty_cells)

        file_name = str(self.plugin)
        try:
            module = ast.Module(self._build_statements(file_name), type_ignores=[])
            return FunctionType(_compile_without_star_imports(module, file_name), namespace)
        except SyntaxError, ValueError:
            return None

    def _build_statements(self, file_name: str) -> list[ast.stmt]:
        """Return statements that refer to these parts, such as ``from envs import Grid``."""
        if isinstance(self.plugin, Definition):
            statement = ast.ImportFrom(self.plugin.module, [ast.alias(self.plugin.name)], level=0)
            return [ast.fix_missing_locations(statement)]

        statements = _statements_run_on_import(ast.parse(self.source, file_name))
        for name in self.names:
            read_name = ast.Expr(ast.Name(name, ast.Load()))
            statements.append(ast.fix_missing_locations(read_name))
        return statements


def _select_parts(
    plugin: Plugin,
    namespaces: Mapping[Plugin, Namespace],
    mentioned_names: Collection[str],
    *,
    whole_file: bool,
) -> _PluginParts:
    """Select a plugin's mentioned functions and classes, and with ``whole_file`` its source too."""
    if not isinstance(plugin, ModuleFile):
        return _PluginParts(plugin)

    module_globals = namespaces[plugin]
    names = sorted(name for name in mentioned_names if callable(module_globals.get(name)))
    source = read_or_empty(plugin.path) if whole_file else b""
    return _PluginParts(plugin, tuple(names), source)


def _statements_run_on_import(module: ast.Module) -> list[ast.stmt]:
    """Return a module's top-level statements, without the body of ``if __name__ == ...``."""
    statements = []
    for statement in module.body:
        if isinstance(statement, ast.If) and _tests_module_name(statement.test):
            statements += statement.orelse
        else:
            statements.append(statement)
    return statements


def _tests_module_name(condition: ast.expr) -> bool:
    """Return whether a condition begins with ``__name__ ==``."""
    match condition:
        case ast.Compare(left=ast.Name(id="__name__"), ops=[ast.Eq(), *_]):
            return True
        case ast.BoolOp(values=[first, *_]):
            return _tests_module_name(first)
    return False


def _compile_without_star_imports(module: ast.Module, file_name: str) -> CodeType:
    """Compile a module's syntax tree for analysis, with ``from x import *`` spelled out.

    The analysis could not tell which names a ``*`` provides. So the ``*`` is replaced by every name
    that the module reads. Listing too many does no harm, because this code is never run.
    """
    code = compile(module, file_name, "exec")
    star_imports = [node for node in ast.walk(module) if _is_star_import(node)]
    if not star_imports:
        return code

    names = ["__name__", *sorted(analyze(code).names_read)]  # An import needs at least one name.
    for node in star_imports:
        node.names = [ast.copy_location(ast.alias(name), node) for name in names]
    return compile(module, file_name, "exec")


def _is_star_import(node: ast.AST) -> TypeGuard[ast.ImportFrom]:
    return isinstance(node, ast.ImportFrom) and node.names[0].name == "*"


# --- source files that were edited after their import ---------------------------------------------


class _LoadTime(NamedTuple):
    """When a module was loaded.

    Attributes:
        identity: An object that is replaced whenever the module is loaded again.
        time_ns: A Unix time at which the module's file is assumed to have matched its code.
    """

    identity: object
    time_ns: int


_load_times: Recent[str, _LoadTime] = Recent(MAX_MODULES)  # by the path of the source file


def _check_not_edited_since_import(paths: Collection[str]) -> None:
    """Raise SerializationError if one of these files no longer holds the code that was loaded.

    The result of the old code would otherwise be stored with the hash of the new file.
    """
    for module in sys.modules.copy().values():
        namespace = globals_in(module)
        path = file_of(namespace)
        if path is None or path not in paths:
            continue

        status = status_of(path)
        if status is not None and status.st_ctime_ns > _load_time_ns(path, namespace):
            raise SerializationError(
                f"{path} was edited after it was imported; reload the module, or restart Python"
            )


def _load_time_ns(path: str, namespace: Namespace) -> int:
    """Return when a module was loaded. The first estimate is kept until the module is reloaded."""
    identity = _identity_of_load(namespace)  # an object that each reload replaces
    last_estimate = _load_times.get(path)
    if last_estimate is not None and last_estimate.identity is identity:
        return last_estimate.time_ns

    # Python does not record the time, so it has to be estimated.
    bytecode_status = status_of(namespace.get("__cached__") or "")
    if bytecode_status:
        # Importing an edited module rewrites its bytecode file, so that file's time tells when.
        time_ns = max(bytecode_status.st_ctime_ns, _PROCESS_START_NS)
    elif namespace.get("__name__") == SCRIPT and last_estimate is None:
        time_ns = _PROCESS_START_NS  # The main script was read when the process began.
    else:
        time_ns = time.time_ns()  # There is no evidence, so assume that the code is up to date.

    _load_times.put(path, _LoadTime(identity, time_ns))
    return time_ns


def _identity_of_load(namespace: Namespace) -> object:
    """Return an object among a module's globals that is replaced when the module is reloaded."""
    spec = namespace.get("__spec__")
    if spec:
        return spec

    # A script has no spec, but IPython's ``%run`` replaces its functions and classes.
    for value in list(namespace.values()):
        if user_package_of(value) == SCRIPT:
            return value
    return None
