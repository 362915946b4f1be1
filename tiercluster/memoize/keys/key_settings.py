"""The options of one cached function, as all parts of the derivation of its keys share them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from tiercluster.memoize.caveats import Caveats
from tiercluster.memoize.code.origins import checkout_of
from tiercluster.memoize.hashing.fingerprints import HashBy, Scope
from tiercluster.memoize.inputs.depends_on import Dependency, DependsOn
from tiercluster.memoize.reach.tracking import Tracking

from .arguments import Parameters, checked_names

VERSION_LABEL: Final = "option version"  # stands for ``version=`` in explanations
TAGS_LABEL: Final = "option tags"
TTL_LABEL: Final = "option ttl"


def tracking_of(
    function: Callable[..., Any],
    ignore: Sequence[str],
    hash_by: HashBy | None,
    depends_on: Sequence[Dependency],
    untracked: Sequence[str],
    version: int | str | None = None,
) -> Tracking:
    """Validate the options of `Client.cached` that select inputs, and return them as one record.

    Raises:
        TypeError: An option has the wrong type.
        ValueError: A dependency is invalid.
    """
    ignore = checked_names("ignore", ignore)
    untracked = checked_names("untracked", untracked)

    if hash_by is None:
        hash_by = {}
    if not _maps_classes_to_functions(hash_by):
        raise TypeError(f"hash_by must map classes to functions, not {hash_by!r}")

    dependencies = None
    if depends_on:
        parameter_names = Parameters(function, ignored=()).names
        dependencies = DependsOn(depends_on, parameter_names)

    return Tracking(
        untracked=frozenset(untracked),
        hash_by=dict(hash_by),
        ignored=frozenset(ignore),
        depends_on=dependencies,
        has_version=version is not None,
    )


def _maps_classes_to_functions(option: object) -> bool:
    if not isinstance(option, Mapping):
        return False
    return all(isinstance(cls, type) and callable(rule) for cls, rule in option.items())


class KeySettings:
    """A cached function, with the options that its default keys depend on.

    Attributes:
        function: The user's function.
        name: The function's module and qualified name.
        prefix: The start of all its keys.
        tracking: The options that decide which inputs are part of the key.
        option_digests: The hashes of the other options, which are part of the version, by label.
        checkout: The project's directory, or an empty string.
        caveats: Collects the warnings about caching this function.
        parameters: Matches a call's arguments to the function's parameters.
    """

    def __init__(
        self,
        *,
        function: Callable[..., Any],
        name: str,
        prefix: str,
        tracking: Tracking,
        option_digests: Mapping[str, bytes],
        checkout: str,
        caveats: Caveats,
    ) -> None:
        self.function = function
        self.name = name
        self.prefix = prefix
        self.tracking = tracking._replace(function_name=name)
        self.option_digests = option_digests
        self.checkout = checkout or checkout_of(function)
        self.caveats = caveats
        self.scope = Scope(name, tracking.untracked)
        self.parameters = Parameters(function, tracking.ignored)

    def reload_parameters(self) -> None:
        """Read the function's signature again, in case its code or defaults have been replaced."""
        self.parameters = Parameters(self.function, self.tracking.ignored)
