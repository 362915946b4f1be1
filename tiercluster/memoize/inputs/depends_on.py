"""Implements ``depends_on``, the option that declares a cached function's external inputs."""

from __future__ import annotations

import glob
import inspect
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.errors import Unavailable
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.libraries import distribution_version, library_version
from tiercluster.memoize.code.origins import VARIADIC, is_user_code, signature_of
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path, slashed

Dependency = str | os.PathLike[str] | Callable[..., Any] | ModuleType

_URL_SECRETS = lazy_pattern(r"(?<=//)[^/]*@|[?#].*")


class UncheckableInput(Unavailable):
    """A URL or a file cannot be checked for changes."""


class _ValueGetter(NamedTuple):
    """A function that returns the current value of a dependency.

    Attributes:
        parameters: The cached function's parameters whose arguments ``function`` takes.
    """

    symbol: Symbol
    function: Callable[..., Any]
    parameters: Sequence[str] = ()


class DependsOn:
    """The external dependencies that one function declares in ``depends_on``.

    Attributes:
        code: The listed functions, classes and modules whose code is hashed into the key.
        arguments: The cached function's parameters that the listed functions take.
        varying: The symbols for the results of those functions.
    """

    def __init__(self, dependencies: Sequence[Dependency], parameters: Collection[str]) -> None:
        """Validate the dependencies, and sort them by kind.

        Args:
            dependencies: The value of ``depends_on``.
            parameters: The names of the cached function's parameters.

        Raises:
            TypeError: The option or a dependency has the wrong type.
            ValueError: A dependency names an unknown package, URL scheme or argument.
        """
        if not isinstance(dependencies, list | tuple):
            raise TypeError(f"depends_on must be a list, not {dependencies!r}")

        self.code: list[Any] = []
        self._paths: list[str] = []
        self._urls: list[str] = []
        self._getters: list[_ValueGetter] = []
        for dependency in dependencies:
            self._add(dependency, parameters)

        self.arguments = {name for getter in self._getters for name in getter.parameters}
        self.varying = [getter.symbol for getter in self._getters if getter.parameters]

    def _add(self, dependency: Dependency, cached_parameters: Collection[str]) -> None:
        """Add one entry of ``depends_on``, according to its type."""
        if isinstance(dependency, str):
            self._add_string(dependency)
        elif isinstance(dependency, os.PathLike):
            self._paths.append(os.fspath(dependency))
        elif isinstance(dependency, type | ModuleType):
            self._add_class_or_module(dependency)
        elif callable(dependency) and not inspect.iscoroutinefunction(dependency):
            self._add_function(dependency, cached_parameters)
        else:
            raise TypeError(
                f"depends_on takes strings, paths and plain functions, not {dependency!r}"
            )

    def _add_string(self, text: str) -> None:
        """Add a dependency that is written as ``env:NAME``, ``package:NAME``, a URL or a path."""
        match text.partition(":"):
            case "env", ":", name:
                symbol = Symbol(SymbolKind.ENVIRONMENT_VARIABLE, name)
                self._getters.append(_ValueGetter(symbol, partial(os.getenv, name)))
            case "package", ":", name:
                version = distribution_version(name)
                if not version:
                    entry = f"package:{name}"
                    raise ValueError(
                        f"depends_on= lists {entry!r}, but {name!r} is not an installed package"
                    )
                self._add_package_version(name, version)
            case "http" | "https", ":", _:
                self._urls.append(text)
            case scheme, ":", rest if rest.startswith("//"):
                raise ValueError(
                    f"depends_on= cannot check {scheme}:// URLs for changes; list a function that "
                    "returns the version of the data instead"
                )
            case _:
                self._paths.append(os_path.expanduser(text))

    def _add_class_or_module(self, definition: type | ModuleType) -> None:
        """Depend on the code of a class or module, or on the version of its library."""
        self.code.append(definition)
        if is_user_code(definition):
            return

        # The code of a library is not hashed, so its version has to stand in for it.
        module = definition.__module__ if isinstance(definition, type) else definition.__name__
        package = module.partition(".")[0]
        if package not in sys.stdlib_module_names:
            self._add_package_version(package, str(library_version(package)))

    def _add_package_version(self, package: str, version: str) -> None:
        self._getters.append(
            _ValueGetter(Symbol(SymbolKind.PACKAGE_VERSION, package), lambda: version)
        )

    def _add_function(
        self, function: Callable[..., Any], cached_parameters: Collection[str]
    ) -> None:
        """Make the cache key depend on a function in ``depends_on``: on its result, code, or both.

        With ``depends_on=[lambda table: last_update(table)]``, the lambda is called for each key.
        It gets the cached function's argument of the same name, ``table``.

        Args:
            function: The function that the user has listed.
            cached_parameters: The names of the cached function's parameters.
        """
        name = getattr(function, "__name__", type(function).__name__)
        is_lambda = name == "<lambda>"
        all_parameters = signature_of(function, follow_wrapped=True).parameters.values()
        parameters = [each for each in all_parameters if each.kind not in VARIADIC]

        required = [each.name for each in parameters if each.default is each.empty]
        missing = [each for each in required if each not in cached_parameters]
        if not missing:
            passed = [each.name for each in parameters if each.name in cached_parameters]
            symbol = Symbol(SymbolKind.FUNCTION_RESULT, f"{name}()")
            self._getters.append(_ValueGetter(symbol, function, passed))
        elif is_lambda:  # A lambda is written only to be called, so this must be a mistake.
            raise ValueError(
                f"a lambda in depends_on= takes {missing[0]!r}, which is not an argument of "
                "the cached function"
            )

        # A named function such as ``rate(country)`` may also be called in the cached function's
        # body, with other arguments. An edit could change only those other results, so hash its
        # code too.
        if parameters and not is_lambda:
            self.code.append(function)

    def values(self, arguments: Mapping[str, Any] | None) -> Iterator[tuple[Symbol, Any]]:
        """Yield the symbol and current value of each environment variable, package and function.

        Args:
            arguments: The call's arguments by name. With None, functions that need them are
                skipped.
        """
        for getter in self._getters:
            if not getter.parameters:
                yield getter.symbol, call_user_code(getter.function)
            elif arguments is not None:
                kwargs = {name: arguments[name] for name in getter.parameters}
                yield getter.symbol, call_user_code(getter.function, **kwargs)

    def paths(self) -> Iterator[str]:
        """Yield the files and directories, with globs expanded. An unmatched glob is kept."""
        for path in self._paths:
            # An existing path is taken literally, even if it has characters such as ``[``.
            if os_path.exists(path):
                yield slashed(path)
            else:
                matches = glob.glob(path, recursive=True) or [path]
                yield from sorted(slashed(match) for match in matches)

    def url_versions(self) -> Iterator[tuple[Symbol, str]]:
        """Yield the symbol of each URL with the version of its content. This blocks.

        Raises:
            UncheckableInput: A server cannot be reached, or does not tell the version.
        """
        for url in self._urls:
            symbol = Symbol(SymbolKind.URL, _URL_SECRETS().sub("", url))
            yield symbol, _fetch_version(url, label=symbol)


def _fetch_version(url: str, label: str) -> str:
    """Return the version of a URL's content. ``label`` names the URL in errors."""
    from . import urls  # noqa: PLC0415 - slow to import

    try:
        return urls.fetch_version(url)
    except urls.UnknownVersion as error:
        raise UncheckableInput(
            f"the {label} cannot be checked ({error}); if that keeps happening, download the "
            "content first, and pass it as an argument"
        ) from None  # the cause may show the URL's password
