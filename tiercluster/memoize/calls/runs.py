"""One run of a cached function, which is watched for what its key does not describe."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import filterfalse
from typing import Any

from tiercluster.errors import SerializationError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import definitions_in, globals_in, is_user_code, script_of
from tiercluster.memoize.hashing.clients import receiving_cookies
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs import environment, patches
from tiercluster.memoize.inputs.named_files import CallStrings
from tiercluster.memoize.inputs.recording import Recording
from tiercluster.memoize.inputs.traces import MAX_CAVEATS, MAX_KEPT, Input, Kind, Root, Trace
from tiercluster.memoize.inputs.watching import IMPORTS, LOADED_BY_RUNS, Reader, Watch, loaded_by
from tiercluster.memoize.keys.default_keys import Call, DefaultKeys, ImportedLate, listed
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.reach import imports
from tiercluster.memoize.reach.draws import may_run
from tiercluster.memoize.reach.reach import OWN_CHANGE
from tiercluster.operations.steps import Compute, FileWork, OwnTurn, Procedure
from tiercluster.platforms.paths import os_path, slashed
from tiercluster.values.classes import SCRIPT

from .payoff import NOTICEABLE_CHECK_S

_DRAWS = "has code that draws from the global generator of {}: a hit repeats the first draw"
_SEED_IT = "Pass the function a seed, and make a generator from that"

_packed = lru_cache(MAX_KEPT)(Trace.pack)  # for traces without inputs, which are small and recur


def begin_run(keys: FunctionKeys, call: Call) -> Any:
    """Begin a run. Call the function right afterwards, by the run's ``compute``."""
    if isinstance(keys.scheme, DefaultKeys):
        return Run(keys, keys.scheme, call)
    return CustomKeyRun(call)


class CustomKeyRun:
    """A run under a custom key, which is taken to describe all of its inputs."""

    def __init__(self, call: Call) -> None:
        self._call = call

    def compute(self, step: Compute) -> Procedure[Any]:
        return (yield step)

    def check_inputs(self, late: object = None) -> Procedure[Call]:
        yield from ()
        return self._call

    add_late_imports_to_key = check_inputs

    def record_imports(self, *unused: object) -> Procedure[None]:
        yield from ()

    def build_traces(
        self, after: Call, result: Any, items: Sequence[Any] = ()
    ) -> Procedure[list[bytes]]:
        yield from ()
        return [b""] * max(len(items), 1)


class Run:
    """A run under a default key, which records what the function reads and checks its inputs."""

    def __init__(self, keys: FunctionKeys, default: DefaultKeys, call: Call) -> None:
        self._keys = keys
        self._default = default
        self._call = call
        self._untracked: set[str] = set()  # the patterns that have left something out
        self._modules = sys.modules.copy() if call.awaited_modules else {}
        self._filled = imports.filled_memos() if call.computed_imports else set()
        self._workers = imports.Workers()
        self._caveats = list(default.check_memos(call, guessed={}, seen={}))
        # A bound method here would form a reference cycle, and keep the arguments in memory.
        leaves_out = partial(_leaves_out, default, default.paths_left_out(call), self._untracked)
        self._watch = Watch(leaves_out)
        for name in call.paths:
            if call.is_watched and name not in call.files:
                self._watch.note_argument(name)

    def compute(self, step: Compute) -> Procedure[Any]:
        """Have the user's function called, and return its result."""
        with receiving_cookies(self._default.scope.function):
            if not self._call.is_watched:
                return (yield step)
            return (yield from patches.running(self._watch, step))

    # --- the key --------------------------------------------------------------------------------

    def check_inputs(self) -> Procedure[Call]:
        """Check the inputs after the run, and return the call with the key for its files now.

        Raises:
            SerializationError: An argument or another input has changed during the run.
        """
        if event := self._watch.blinded_by:
            raise SerializationError(f"{event} while it was running, so its inputs are unknown")
        self._watch.has_workers = self._workers.have_existed()
        if self._call.check_s > NOTICEABLE_CHECK_S:
            yield from yield_to_event_loop()
        default = self._default
        default.check_arguments(self._call)
        after = yield from complete_key(self._keys, default.after(self._call))
        if after is not self._call:
            default.check_files(self._call, after, self._watch)
        self._check_imports(after)
        return after

    def _check_imports(self, call: Call) -> None:
        """Raise SerializationError if the function may have run a module that is not imported."""
        for reach in call.reaches:
            failed = reach.unimported & self._watch.imports
            unseen = failed or (reach.delegated if self._watch.has_workers else ())
            if names := sorted(name for name in unseen if name not in sys.modules):
                what = "it has failed to import" if failed else "a worker may have imported"
                raise SerializationError(
                    f"{what} {listed(names)}, so that code is not in its key; move the import to "
                    "the top of the module"
                )

    def record_imports(
        self, catalog: Catalog, calls: Sequence[Call], ttl_s: float | None
    ) -> Procedure[None]:
        """Tell the catalog which of the user's modules this run for ``calls`` has imported."""
        now = sys.modules.copy() if self._modules else {}
        new = (name for name in now if name not in self._modules)
        if modules := [name for name in new if globals_in(now[name]) and is_user_code(now[name])]:
            yield from catalog.add_imports(self._default.imports_id(calls), modules, ttl_s)

    def add_late_imports_to_key(self, late: ImportedLate) -> Procedure[Call]:
        """Return the call with a key that covers the modules that the run has imported.

        Raises:
            ImportedLate: No key is certain to be right. This is ``late``, which `after` has raised.
        """
        default = self._default
        if not self._modules:
            raise late
        call = self._call
        fuller = yield from complete_key(
            self._keys, default.after_imports(call, late, self._modules)
        )
        # Last, so that this also finds what has changed before the line above.
        after = yield from complete_key(self._keys, default.probed_again(call))
        default.check_files(call, after, self._watch)
        self._check_imports(fuller)
        return fuller

    # --- the trace ------------------------------------------------------------------------------

    def build_traces(
        self, after: Call, result: Any, items: Sequence[Any] = ()
    ) -> Procedure[list[bytes]]:
        """Return the packed trace of the result, or one trace for each item of a batch.

        Args:
            after: The call that `after` has returned.
            result: What the function has returned.
            items: The items of the batch; empty for a single call.

        Raises:
            SerializationError: An input has changed during the run.
        """
        default = self._default
        self._caveats += self._findings(default, after)
        input_checker = default.input_checker_for(after)
        inputs: list[tuple[Input, ...]] = [()] * max(len(items), 1)
        secrets: dict[str, str] = {}
        if self._call.is_watched:
            whole = self._with_loaded(after, items)
            names = default.names_of(whole, (*items, *self._settings()))
            recording = Recording(self._watch, names, input_checker, after.files)
            inputs = yield FileWork(partial(recording.inputs, result, items))
            secrets = recording.secrets()
            self._caveats += default.check_memos(whole, recording.guessed(), recording.seen())
            self._caveats += recording.caveats
        else:
            self._caveats += default.check_memos(after, guessed={}, seen={})
        self._keys.caveats.add(*self._caveats)
        caveats = tuple(dict.fromkeys(self._caveats))[:MAX_CAVEATS]
        options = [
            input_checker.with_current_state(Input(Kind.UNTRACKED, Root.NONE, os.fsencode(pattern)))
            for pattern in sorted(self._untracked)
        ]
        place = default.input_checker.location_hash() if any(inputs) else b""
        inherited = list(self._watch.advisories)
        if advisories := self._keys.advisories.of_run(after, secrets, inherited):
            self._keys.advisories.pass_on(advisories)
        packed = {}
        for distinct in dict.fromkeys(inputs):  # the items of a batch mostly have the same
            default.input_checker.report_to_callers(distinct)
            trace = Trace((*distinct, *options), caveats, place if distinct else b"", advisories)
            packed[distinct] = _packed(trace) if advisories and not distinct else trace.pack()
        return [packed[of_item] for of_item in inputs]

    def _with_loaded(self, call: Call, items: Sequence[Any]) -> Call:
        """Record the plugins and the settings of API clients that this run may have reused.

        Returns:
            The call, `_with_plugins` if it may have any.
        """
        earlier = set[str]()
        for reach in call.reaches:
            earlier |= loaded_by(reach.functions, reach.words | reach.spoken)
        plugins = self._watch.plugins.union(filterfalse(str.isidentifier, earlier))
        self._note_inputs(earlier - plugins, Reader.LIBRARY)
        if plugins or call.computed_imports:
            return self._with_plugins(call, plugins, self._default.names_of(call, items))
        return call

    def _with_plugins(self, call: Call, plugins: set[str], names: CallStrings) -> Call:
        """Record the files and variables of plugins, and return the call with their code in reach.

        A plugin may lead to any loaded module, so all of them count. Only its own file counts if
        the key uses its code or its folder already, and nothing in it was asked for by name. That
        is how `torch.compile` and `importlib.resources` ask.

        A loader may have kept a plugin, so one also counts if an argument or dotted text names it.
        """
        dotted = {text for text in names.texts if "." in text or ":" in text}
        named = imports.files_behind(dotted)
        keyed = {slashed(code.co_filename) for code in names.codes}
        keyed.update(f"{slashed(folder)}/__init__.py" for folder in names.packages)
        new = (plugins - (keyed - named)).union(filter(LOADED_BY_RUNS.get, plugins))
        script = imports.files_behind([SCRIPT])
        if not (new or call.computed_imports):
            self._note_inputs(imports.unedited(plugins - script), Reader.USER)
            return call
        if any(SCRIPT in text for text in names.texts | self._watch.imports):
            plugins = plugins | script | definitions_in(SCRIPT, dotted | names.given)
        modules = imports.loaded_modules(plugins, call.has_source_of)
        paths = imports.unedited({*filter(os_path.isabs, modules), *(plugins & script)})
        self._note_inputs(paths | loaded_by((), [IMPORTS]), Reader.USER)
        if not script:  # a notebook has no file to stand for its code
            in_cells = (tuple(name.split(":")) for name in plugins if f"{SCRIPT}:" in name)
            self._caveats += self._default.unreached(call, in_cells)
        for path in imports.sought_in_vain(self._watch.imports):
            self._watch.note_absent(path, Reader.USER)
        asked = named | imports.files_behind(names.given) | self._watch.plugins
        return self._with_reach(call, modules, asked & modules.keys(), names)

    def _with_reach(
        self, call: Call, known: dict[str, Any], asked: set[str], names: CallStrings
    ) -> Call:
        """Record the variables that plugins read, and return the call with their code in reach.

        Variables count wherever a plugin reads them. Files count only in the definitions that the
        call names, since another function of the plugin may write one after each call.

        Args:
            call: The call.
            known: The globals of the plugins and of the user's other modules; see `loaded_modules`.
            asked: The plugins that this run has got or names. The modules that runs have loaded
                count, too, and all callables that were asked for by name.
            names: The call's strings.
        """
        default = self._default
        words = {*names.words, *re.split(r"\W", " ".join(names.texts))}
        paths = asked.union(filter(LOADED_BY_RUNS.get, known), filterfalse(os_path.isabs, known))
        uses = {path: imports.source_naming(path, known[path], words) for path in paths}
        sources = {path: read_or_empty(path) + uses[path] for path in paths}
        in_full = default.with_plugins(call, sources, known)
        if any(map(script_of, in_full.reaches[-1].functions)):  # such as a callback
            self._note_inputs(imports.unedited(imports.files_behind([SCRIPT])), Reader.USER)
        self._caveats += default.unanswered(default.note_globals(in_full, self._watch))
        call = default.with_plugins(call, {path: uses[path] for path in asked or paths}, known)
        default.note_empty(call.reaches[-1].memo_options.keys() - self._filled)
        return call

    def _note_inputs(self, names: set[str], reader: Reader) -> None:
        """Record files, given by their absolute paths, and environment variables."""
        for name in names:
            if os_path.isabs(name):
                self._watch.note_read(name, reader)
            else:
                self._watch.note_variable(name, os.environ.get(name), reader)

    def _findings(self, default: DefaultKeys, after: Call) -> Iterator[Caveat]:
        """Yield the warnings that only a run can reveal. They are stored, for hits to repeat."""
        for reach in after.reaches_after or after.own_reaches:
            yield from (caveat for caveat in reach.warnings if caveat.what == OWN_CHANGE)
        if self._watch.has_workers or not self._call.is_watched:
            yield from default.unanswered(after.computed_imports)
        yield from default.unreached(after, self._watch.unpickled)
        for name in _unseeded_generators(after):
            if (option := f"seed:{name}") not in default.input_checker.untracked:
                yield Caveat(_DRAWS, name, _SEED_IT, option)

    def _settings(self) -> Iterator[str]:
        """Yield the environment values that the user's code has read, since they may name files."""
        for name, (value, reader) in list(self._watch.variables.items()):
            is_setting = environment.may_be_setting(name) and not is_secret(name, value)
            if value and is_setting and reader is Reader.USER:
                yield value


def _unseeded_generators(call: Call) -> list[str]:
    """Return the global random generators that a call's code draws from, and does not seed."""
    draws = [draw for reach in call.reaches for draw in reach.draws.drawn]
    if not draws:
        return []
    words = {word for reach in call.reaches for word in reach.mentioned}
    words.add(getattr(call.reaches[0].origin.root, "__name__", ""))
    drawn = {generator for generator, code in draws if may_run(code, words)}
    return sorted(drawn.difference(*(reach.draws.seeded for reach in call.reaches)))


def _leaves_out(default: DefaultKeys, ignored: tuple[str, ...], used: set[str], thing: str) -> bool:
    """Return whether a file or variable is no input. Add the pattern that says so to ``used``."""
    if pattern := default.input_checker.untracked_by(thing):
        used.add(pattern)
    return bool(pattern) or f"{thing}/".startswith(ignored)


def yield_to_event_loop() -> Procedure[None]:
    """Let the event loop run before a slow check, so that many checks in a row do not stall it.

    The check cannot move to a thread: it would miss torch's modes there, and other tasks could
    change what it reads.
    """
    if not switches.is_strict():
        yield OwnTurn(0.0)


def complete_key(keys: FunctionKeys, call: Call) -> Procedure[Call]:
    """Read the files and URLs of a call that has no key yet, without blocking an event loop."""
    if not call.key:
        yield FileWork(partial(keys.scheme.complete, call))
    return call


def repeat_earlier_imports(keys: FunctionKeys, catalog: Catalog, call: Call) -> Procedure[Call]:
    """Import the modules that an earlier run of this call imported, and return the new call."""
    if not (call.awaited_modules and isinstance(keys.scheme, DefaultKeys)):
        return call
    noted = yield from catalog.read_imports(keys.scheme.imports_id([call]))
    return (yield from complete_key(keys, keys.scheme.with_imports(call, noted)))
