"""Derives the cache key and the tags for each call of a cached function.

The ``key`` option of the decorator selects one of three kinds of key:

    None         the arguments, and the code, variables and files that it reads (`default_keys`)
    a template   "user:{id}" or "cart:{self.id}", formatted with the arguments (`templates`)
    a function   whatever it returns for the arguments

With the first, two calls share a key only if the function cannot tell them apart. With the others,
the user decides what the result depends on. See docs/design/keys.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from tiercluster.errors import SerializationError
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.caveats import Caveats
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.code.projects import Home, home_at
from tiercluster.memoize.inputs.input_checks import DEFAULT_CHECKER, InputChecker
from tiercluster.memoize.reach.tracking import Tracking
from tiercluster.operations.selectors import KeyPattern
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import SCRIPT, module_of
from tiercluster.values.envelopes import checked_tags
from tiercluster.values.keys import Key, decode_text, encode_key, own_tag_of

from .call import Call
from .default_keys import DefaultKeys
from .errors import NoKey
from .key_settings import TAGS_LABEL, TTL_LABEL, VERSION_LABEL, KeySettings
from .templates import KeyTemplate, TemplateBinder

KeyMaker = str | Callable[..., Key] | None
Version = int | str | None

_DEFAULTS = Tracking()


class FunctionKeys:
    """Derives the keys and tags for the calls of one function.

    Attributes:
        name: The function's module and qualified name.
        prefix: The start of all its default keys, in all versions. `clear` deletes by it.
        caveats: Collects and shows the warnings about caching this function.
        scheme: Derives the keys.
        home: The location of the function's script. It is empty for an imported module.
        template: The key template, if ``key`` is one.
        pattern: Matches the keys that the template can produce, if that tells them from others.
        own_tag: A tag added to every result if `clear` could not recognize the results by their
            keys; otherwise None.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: KeyMaker,
        tags: Sequence[str],
        version: Version,
        tracking: Tracking = _DEFAULTS,
        home: Home | None = None,
        serializer: str = "",
        has_ttl: bool = False,
        watch: bool = True,
        caveats: Caveats | None = None,
        prefix: str | None = None,
    ) -> None:
        """Check the decorator's options, and choose the kind of key.

        Args:
            function: The user's function.
            key: A template or function that gives the key, or None for the default key.
            tags: The templates of the tags.
            version: The user's version of the function, which is part of its keys.
            tracking: The options ``ignore``, ``hash_by``, ``depends_on`` and ``untracked``.
            home: The location of the function's script, from `home_of`.
            serializer: The serializer's name, if the function has its own.
            has_ttl: Whether the decorator sets a TTL.
            watch: Whether to record the files and variables that the function reads.
            caveats: The collector of the function's warnings, if it already has one.
            prefix: The start of the keys, for the results from before the function was moved.

        Raises:
            TypeError: An option has the wrong type.
            ValueError: A template or tag is invalid, or options conflict.
        """
        _check_options(key, version, watch, tracking)
        home = home or Home()
        self.home = home
        self._function = function
        self.name = _full_name(function)
        self.prefix = prefix or _key_prefix(self.name, function, script_location=home.name)
        self.caveats = caveats or _create_caveats(self.name, function)

        option_digests = _hash_options(version, serializer, has_ttl, tags)
        self._tags = checked_tags(tags)
        self._tag_binder = TemplateBinder(function, self.name, templates=tags)

        self.scheme: Scheme  # derives the keys
        # These three are for custom keys. `clear` finds their results by the pattern or the tag.
        self.template: KeyTemplate | None = None
        self.pattern: KeyPattern | None = None
        self.own_tag: str | None = None
        if key is None:
            settings = KeySettings(
                function=self._function,
                name=self.name,
                prefix=self.prefix,
                tracking=tracking,
                option_digests=option_digests,
                caveats=self.caveats,
                checkout=self.home.checkout,
            )
            self.scheme = DefaultKeys(settings, watch=watch)
        else:
            version_suffix = "" if version is None else f"%v{version}"
            templates = [key] if isinstance(key, str) else []
            binder = TemplateBinder(self._function, self.name, templates)
            custom_keys = CustomKeys(self.name, key, binder, version_suffix)
            self.scheme = custom_keys
            self.template = custom_keys.template

            if self.template is not None:
                self.pattern = self.template.pattern(version_suffix)
            if self.pattern is None:
                self.own_tag = own_tag_of(self.name)

        # A custom key may add a tag for `clear`, so check the limit on tags once more.
        checked_tags(self._with_own_tag(self._tags))

    def prefix_at(self, home: Home) -> str:
        """Return the `prefix` that the function has if its script is at this location."""
        return _key_prefix(self.name, self._function, script_location=home.name)

    def key(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        """Return the key for these arguments, the same for ``f(1)`` and ``f(x=1)``."""
        call = self.scheme.call(args, kwargs)
        return call.key or self.scheme.complete(call).key

    def tags(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Key, ...]:
        """Return the tags of a call's result.

        Unlike keys, tag templates are formatted without escaping, so that they equal the strings
        that users pass to `invalidate_tag`.
        """
        if not self._tags:
            return self._with_own_tag(())

        bound = self._tag_binder.bind(args, kwargs)
        filled = [
            call_user_code(str(tag).format, *bound.args, **bound.arguments) for tag in self._tags
        ]
        return self._with_own_tag(filled)

    def _with_own_tag(self, tags: Sequence[Key]) -> tuple[Key, ...]:
        """Add the tag by which `clear` invalidates this function's results, if one is needed."""
        return tuple(tags) if self.own_tag is None else (*tags, self.own_tag)


class CustomKeys:
    """Derives the keys that ``key=`` prescribes, with the interface of `DefaultKeys`.

    Such a key does not cover the function's code, files or imports, and has only one result. So the
    methods that deal with those do nothing here.
    """

    has_variants = False
    searches_all_variants = False
    input_checker = DEFAULT_CHECKER

    def __init__(
        self, name: str, key: str | Callable[..., Key], binder: TemplateBinder, suffix: str
    ) -> None:
        self._name = name
        self._key = key
        self._binder = binder
        self._suffix = suffix
        self.template = KeyTemplate(key) if isinstance(key, str) else None

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        return Call(args, kwargs, self._key_for(args, kwargs))

    def _key_for(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        """Call the user's key function, or fill in the template, and append the version."""
        if callable(self._key):
            key = call_user_code(self._key, *args, **kwargs)
            if self._suffix:  # the key may be bytes, but the suffix is text
                return decode_text(encode_key(key)) + self._suffix
            return key

        assert self.template is not None
        bound = self._binder.bind(args, kwargs)
        try:
            return self.template.fill(bound.args, bound.arguments, self._suffix)
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            brief = f"its arguments do not fit the key template {self._key!r}"
            raise NoKey(self._name, brief, f" ({error})") from error

    def is_unchanged(self, call: Call) -> bool:
        """Return whether the arguments still give the call's key.

        Always True for a key function, which is called only once for each call.
        """
        try:
            return callable(self._key) or self._key_for(call.args, call.kwargs) == call.key
        except SerializationError:
            return False

    def input_checker_for(self, call: Call) -> InputChecker:
        return self.input_checker

    def complete(self, call: Call) -> Call:
        return call

    def group(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        return ""

    def version(self) -> str:
        return ""

    def symbols(self, call: Call) -> dict[str, bytes]:
        return {}

    def in_variant(self, call: Call, variant: int) -> Call:
        return call

    def without_items(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], items: Iterable[Any]
    ) -> Call:
        return Call(args, kwargs)

    def complete_items(
        self, shared: Call, name: str, items: Iterable[tuple[Call, Any]], mode: object
    ) -> None:
        for call, _ in items:
            call.key = self._key_for(call.args, call.kwargs)


Scheme = DefaultKeys | CustomKeys


def _check_options(key: object, version: object, watch: object, tracking: Tracking) -> None:
    """Raise TypeError or ValueError if the decorator's options are invalid or contradictory."""
    if not (key is None or isinstance(key, str) or callable(key)):
        raise TypeError(f"key must be a template, a function or None, not {key!r}")
    if not (version is None or type(version) in (int, str)):
        raise TypeError(f"version must be an integer or a string, not {version!r}")
    if type(watch) is not bool:
        raise TypeError(
            f"watch must be True or False, not {watch!r}; to track particular files, list them in "
            "depends_on="
        )

    default_key_options = (
        tracking.ignored,
        tracking.hash_by,
        tracking.depends_on,
        tracking.untracked,
    )
    if key is not None and any(default_key_options):
        raise ValueError(
            "key= replaces the default key, so it cannot be combined with ignore=, hash_by=, "
            "depends_on= or untracked="
        )


def _full_name(function: Callable[..., Any]) -> str:
    """Return the module and qualified name of a function, a partial or a callable object."""
    named: Any = function
    if not hasattr(named, "__qualname__"):  # such as a partial
        named = innermost(function)
    if not hasattr(named, "__qualname__"):  # a callable object
        named = type(named)
    return f"{module_of(named)}.{named.__qualname__}"


def _hash_options(
    version: Version, serializer: str, has_ttl: bool, tags: Sequence[str]
) -> dict[str, bytes]:
    """Hash the decorator's options that are part of default keys, by their labels."""
    tag_templates = sorted(str(tag) for tag in call_user_code(checked_tags, tags))
    return {
        VERSION_LABEL: digest_of(version),
        "option serializer": digest_of(serializer),
        # Without these two, a result from before they were added would never expire, or could not
        # be invalidated by its tags.
        TTL_LABEL: digest_of(has_ttl),
        TAGS_LABEL: digest_of(tag_templates),
    }


def _create_caveats(name: str, function: Callable[..., Any]) -> Caveats:
    """Return a collector for a function's warnings, which a redefinition does not repeat."""
    # If the same source is compiled again, as in a notebook, the code objects are equal.
    code = getattr(innermost(function), "__code__", None)
    file_name = code.co_filename if code else None
    return Caveats(name, (name, code, file_name))


def prefix_in_script(function: Callable[..., Any], path: str) -> str:
    """Return the `FunctionKeys.prefix` of a module's function if its file runs as a script."""
    qualname = _full_name(function).removeprefix(module_of(function))
    return _key_prefix(SCRIPT + qualname, function, script_location=home_at(path).name)


def _key_prefix(name: str, function: Callable[..., Any], script_location: str) -> str:
    """Return the start of a function's default keys, such as "shop.price:".

    The names of lambdas and of functions in scripts are not unique, so they get a hash as well:
    "__main__.price@train.py-1a2b3c4d5e6f:". ``script_location`` is empty for an imported module.
    """
    code = getattr(innermost(function), "__code__", None)
    lambda_digest = None
    if code is not None and name.endswith("<lambda>"):
        lambda_digest = analyze(code).digest

    if script_location or lambda_digest:
        short_hash = digest_of([script_location, lambda_digest]).hex()[:12]
        script_name = re.sub(r"[^\w.-]", "_", os_path.basename(script_location))
        name += f"@{script_name}-{short_hash}" if script_name else f"@{short_hash}"

    # Braces and colons have special meanings in keys.
    return re.sub(r"[{}:]", "_", name) + ":"
