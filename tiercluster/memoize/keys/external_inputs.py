"""Hashes a call's inputs outside the program: its files, and whatever ``depends_on`` lists."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any

from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import portable_path
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.references import DataPath
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import files
from tiercluster.memoize.inputs.depends_on import DependsOn
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path

from .call import Call
from .errors import NoKey, listed
from .key_settings import KeySettings

if TYPE_CHECKING:
    from tiercluster.memoize.inputs.watching import Watch

_DECLARED = (
    SymbolKind.URL,
    SymbolKind.ENVIRONMENT_VARIABLE,
    SymbolKind.PACKAGE_VERSION,
    SymbolKind.FUNCTION_RESULT,
    SymbolKind.SETTING,
)


class ExternalInputs:
    """Hashes the files, URLs and other dependencies in the keys of one cached function."""

    def __init__(self, settings: KeySettings) -> None:
        self._settings = settings

    def file_symbol(self, path: str) -> Symbol:
        return Symbol(SymbolKind.FILE, portable_path(path, self._settings.checkout))

    # --- environment variables, packages and functions, which are checked without blocking ------

    def evaluate_dependencies(
        self, call: Call, *, has_arguments: bool = True
    ) -> dict[Symbol, bytes]:
        """Return the hashes of the environment variables, packages and functions in ``depends_on``.

        Any paths that those functions return are added to the call's ``paths``. Unless the call
        ``has_arguments``, the functions that take any are left out.

        Raises:
            NoKey: A function has returned a value that cannot be hashed.
        """
        settings = self._settings
        labels = Labels()  # numbers the inputs that have the same name
        digests = {}

        # The cached functions that this one calls may have a ``depends_on`` option too.
        for depends_on in _depends_on_options(call):
            arguments = self._arguments_for(depends_on, call) if has_arguments else None
            for symbol, value in depends_on.values(arguments):
                hasher = Hasher(labels, settings.tracking.hash_by, settings.checkout)
                try:
                    digest = hasher.digest(value)
                except TypeError as error:
                    raise NoKey(
                        settings.name, f"the {symbol} cannot be hashed", f" ({error})"
                    ) from error

                digests[_make_unique(symbol, labels)] = digest
                call.paths = [*call.paths, *hasher.paths]
        return digests

    def _arguments_for(self, option: DependsOn, call: Call) -> Mapping[str, Any] | None:
        """Return the arguments for the functions in ``depends_on``, if needed and known.

        They are unknown if the option belongs to a cached function that this one calls. If that
        call happens, it reports a hidden input.
        """
        if option.arguments and option is self._settings.tracking.depends_on:
            return self._settings.parameters.by_name(call.args, call.kwargs)
        return None

    def reevaluate(self, call: Call) -> Call:
        """Return a copy of a call with ``depends_on`` evaluated again, and without its key.

        Pass the copy to `DefaultKeys.complete`. A call without external inputs is not copied.
        """
        if not call.has_external_inputs:
            return call
        updated = copy(call)
        updated.key = ""
        updated.inputs = {**call.inputs, **self.evaluate_dependencies(updated)}
        return updated

    # --- files and URLs -------------------------------------------------------------------------

    def hash_files_and_urls(self, call: Call) -> None:
        """Hash the files and URLs that a call's key depends on, and store the results in ``call``.

        This blocks, since it reads the files and asks the web servers.

        Raises:
            UncheckableInput: A URL cannot be checked for changes.
        """
        inputs = dict(call.inputs)
        paths = self._collect_paths(call)

        labels = Labels()  # numbers the inputs that have the same name
        for option in _depends_on_options(call):
            for symbol, version in option.url_versions():  # such as the ETag of each URL
                inputs[_make_unique(symbol, labels)] = digest_of(version)

        file_digests: dict[str, bytes] = {}
        for path, include_directory in paths.items():
            digests = files.hash_contents(path, with_directories=include_directory)
            # Use relative names, so that the hash of a directory is the same in every checkout.
            prefix_length = len(path)
            entries = sorted((name[prefix_length:], digest) for name, digest in digests.items())
            inputs[self.file_symbol(path)] = digest_of(entries)
            file_digests |= digests

        call.inputs = inputs  # one hash for each URL or path; these go into the key
        call.files = file_digests  # one hash for each single file, to tell later which has changed
        call.missing_paths = [
            path for path in paths if path not in file_digests and not os_path.isdir(path)
        ]

    def fixed_inputs(self, call: Call) -> dict[Symbol, bytes]:
        """Return those of a key's files, settings and dependencies that no argument has named."""
        paths = [path for option in _depends_on_options(call) for path in option.paths()]
        for code in call.reachable_code:
            paths += code.files.paths - code.imports.source_files
        file_symbols = set(map(self.file_symbol, paths))

        varying = {symbol for option in _depends_on_options(call) for symbol in option.varying}
        return {
            symbol: digest
            for symbol, digest in call.inputs.items()
            if symbol in file_symbols
            or (symbol.kind in _DECLARED and symbol.without_number() not in varying)
        }

    def _collect_paths(self, call: Call) -> dict[str, bool]:
        """Return the paths in a call's key, each with whether to hash it even if it is a directory.

        A directory is usually not hashed, because we see which of its files the function opens.
        """
        include_directory_by_path = {}

        # The paths in global variables. A `DataPath` is a path inside a library's object, such as a
        # data set. We do not see which of its files are opened.
        for code in call.reachable_code:
            for path in code.files.paths:
                include_directory_by_path[path] = type(path) is DataPath

        # The paths in arguments. With ``watch=False``, we do not see any opened files.
        for path in call.paths:
            include_directory_by_path[path] = type(path) is DataPath or not call.is_watched

        # The paths that the user has listed in ``depends_on``.
        for option in _depends_on_options(call):
            for path in option.paths():
                include_directory_by_path[path] = True
        return include_directory_by_path


def find_missing_dependencies(call: Call) -> Iterator[HiddenInput]:
    """Yield the paths in ``depends_on`` that do not exist. After a typo, the real one is hidden."""
    for option in _depends_on_options(call):
        for path in option.paths():
            if not os_path.exists(path):
                yield HiddenInput(
                    f"depends_on= lists {path}, which does not exist",
                    "Correct the path, unless the file is optional",
                    name=f"missing:{path}",
                )


def check_external_inputs(before: Call, after: Call, watch: Watch) -> None:
    """Check that the inputs in a key are unchanged after a run, except for the run's own output.

    Args:
        before: The call as it was before the run.
        after: The same call, with its external inputs hashed again.
        watch: The record of the files that the run has read and written.

    Raises:
        SerializationError: An input has changed that is not a file written by the function.
    """
    changed = sorted(
        symbol
        for symbol, digest in before.inputs.items()
        if symbol.kind is not SymbolKind.FILE and after.inputs.get(symbol) != digest
    )

    # The files in a directory are compared one by one, since the function may have written some.
    for path in sorted({*before.files, *after.files}):
        has_changed = before.files.get(path) != after.files.get(path)
        if has_changed and not _is_output(path, before, after, watch):
            changed.append(Symbol(SymbolKind.FILE, path))

    if changed:
        raise SerializationError(
            f"the {listed(changed)} changed while the function was running; call the function "
            "again once its inputs have stopped changing"
        )


def _is_output(path: str, before: Call, after: Call, watch: Watch) -> bool:
    """Return whether the function itself wrote a file or directory that differs after its run.

    Args:
        path: The file or directory.
        before: The call, with the hashes that its files had before the run.
        after: The call, with the hashes that they have now.
        watch: The paths that Python was seen to read and write during the run.
    """
    real_path = os_path.realpath(path)
    if real_path in watch.written:
        return path in after.files  # If it is gone, the function has deleted an input.

    is_input = path in before.files or real_path in watch.read
    if is_input:
        return False  # something other than the function has changed it

    # The path is new, but we did not see Python write it. Native code may have done so.
    # Assume so if the path is at or below one that the call names, and that did not exist yet.
    # An example is ``plots/a.png``, for a call with ``output=Path("plots")``.
    if any(f"{path}/".startswith(f"{missing}/") for missing in before.missing_paths):
        return True

    # A new directory was probably made for the files that the run has written. A new file in an
    # existing directory may be an input that has just arrived.
    is_directory = after.files[path] == files.DIRECTORY
    return is_directory and bool(watch.written)


def _depends_on_options(call: Call) -> list[DependsOn]:
    """Return the ``depends_on`` of the function, and of the cached functions that it calls."""
    options = [option for code in call.reachable_code for option in code.dependencies]
    return list(dict.fromkeys(options))  # without duplicates


def _make_unique(symbol: Symbol, labels: Labels) -> Symbol:
    """Add a number to a symbol that has occurred before, as "result of <lambda>()" easily can."""
    return labels.label_for(object(), symbol)
