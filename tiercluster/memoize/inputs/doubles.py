"""Lists the mocks and other test doubles that are in place in this process.

A key covers a mock that the function names. But a test may also replace something deep inside a
library, such as the method that sends a request. So a result is stored with the names of all
doubles that were in place, and is a hit only where they are. During tests, a key also identifies
the objects that were patched in, so that a test gets no result from before its mock existed.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator
from inspect import getattr_static
from operator import attrgetter
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import ref

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.values.classes import attributes, class_named, package_of

ANY: Final = "a test"  # stands for the doubles that cannot be listed, such as plain assignments
MAX_REPLACEMENTS: Final = 16_384  # that keep their tokens; an older one gets a new token

_MOCK_CLASSES = ("unittest.mock:NonCallableMock", "mock.mock:NonCallableMock")
_ANSWERS = ("_mock_return_value", "_mock_side_effect", "_mock_wraps", "side_effect")
_CALL_RECORDS = (
    *("called", "call_count", "call_args", "call_args_list", "method_calls", "mock_calls"),
    *("await_count", "await_args", "await_args_list"),
)


class _SearchResult(NamedTuple):
    """The instances of a class, and the reference count of the class when they were found."""

    reference_count: int
    instances: list[ref[Any]]


_last_searches: dict[str, _SearchResult] = {}  # by the name of the class
# By the id of each patched-in object, which is kept alive so that its id is not reused.
_tokens = Recent[int, tuple[object, str]](MAX_REPLACEMENTS)


def in_place() -> set[str]:
    """Return a description of each patched attribute, plus `ANY` if tests are running."""
    descriptions = {f"a patch of {attribute}" for _owner, attribute in _patched_attributes()}
    if _find_instances("_pytest.monkeypatch", "MonkeyPatch") or _is_unittest_running():
        descriptions.add(ANY)
    return descriptions


class Replacement(NamedTuple):
    """An attribute that a running test has patched.

    Attributes:
        token: Identifies the new value. It is random, followed by a hash of a mock's answers.
        fakes: The hand-written functions and objects that answer in place of a library's code.
    """

    attribute: str
    token: str
    fakes: list[Any]


def identify_replacements() -> list[Replacement]:
    """Return the attributes that a running test has patched, to be included in cache keys.

    If a test mocks ``requests.get``, it must not get a cached result that was computed with the
    real function, with another mock, or with another ``return_value`` of the same mock.

    Raises:
        TypeError: A value that a mock was told to return cannot be hashed.
    """
    # Libraries such as scikit-learn import pytest if it is installed. Only a run loads this plugin.
    has_pytest_started = "_pytest.helpconfig" in sys.modules
    if not (has_pytest_started or _is_unittest_running()):
        return []
    active_patches = in_place() - {ANY}  # `ANY` is not a patch, but a sign that tests are running.
    if not active_patches:
        return []

    replacements = [_replacement_of(owner, attribute) for owner, attribute in _patched_attributes()]
    return sorted(replacements, key=attrgetter("attribute", "token"))


def _replacement_of(owner: object, attribute: str) -> Replacement:
    """Describe the object that a test has put in place of ``owner.attribute``."""
    new_value = getattr_static(owner, attribute, None)

    # The token changes if the test patches in another object, or reconfigures the same mock.
    answers = _MockAnswers()
    identity = _token_for(new_value)
    answers_digest = digest_of(answers.describe(new_value))
    token = identity + answers_digest.hex()

    # The key would miss the user's code that a test has patched into a library. In the user's own
    # module or class, the key already covers each attribute that the cached function uses.
    if _is_hand_written(owner):
        fakes = []
    else:
        fakes = [value for value in (new_value, *answers.functions) if _is_hand_written(value)]
    return Replacement(attribute, token, fakes)


def _is_hand_written(value: Any) -> bool:
    """Return whether a value is a function, class, module or object of the user's."""
    if _is_mock(value):
        return False
    if type(value) is MethodType:
        return _is_hand_written(value.__func__)
    if issubclass(type(value), (FunctionType, type, ModuleType)):
        return is_user_code(value)
    return is_user_code(type(value))


def _token_for(value: object) -> str:
    """Return a random string that stays the same for this object, and differs for any other."""
    # The value is kept with its token, so that no other object can get the same id.
    kept_value, token = _tokens.get(id(value)) or (value, os.urandom(16).hex())
    _tokens.put(id(value), (kept_value, token))
    return token


class _MockAnswers:
    """Describes for hashing what a test has told a mock to answer, such as its ``return_value``.

    Attributes:
        functions: The answers that are called, such as a ``side_effect``. Their descriptions lack
            the variables that they read.
    """

    def __init__(self) -> None:
        self.functions: list[Any] = []
        self._visited = set[int]()

    def describe(self, mock: object) -> list[Any]:
        """Return a ``[name, description]`` pair for each thing that a test has set on a mock.

        For example, ``mock.get.return_value = 3`` gives a pair for ``get``, whose description has a
        pair for the return value. The list is empty if the object is not a mock.
        """
        if not _is_mock(mock) or id(mock) in self._visited:
            return []
        self._visited.add(id(mock))

        state = attributes(mock)
        set_by_test = {name: value for name, value in state.items() if _is_setting(name, value)}
        child_mocks = state["_mock_children"]

        pairs = []
        for name, value in sorted((child_mocks | set_by_test).items()):
            description = self.describe(value) if _is_mock(value) else self._describe_answer(value)
            # Merely accessing ``mock.x`` creates a child mock, whose description is empty. Skip it,
            # so that using a mock does not change the cache key.
            if description:
                pairs.append([name, description])
        return pairs

    def _describe_answer(self, value: object) -> list[Any]:
        """Describe a value by its identity and its contents, which may include further mocks."""
        if isinstance(value, Iterator):  # A list of side effects moves on with each call.
            return [_token_for(value)]
        if callable(value):
            self.functions.append(value)

        mock_classes = [class_named(name) for name in _MOCK_CLASSES]
        hash_by = {cls: self.describe for cls in mock_classes if cls is not None}
        return [_token_for(value), Hasher(Labels(), hash_by).digest(value)]


def _is_setting(name: str, value: object) -> bool:
    """Return whether an attribute of a mock holds something that a test has set."""
    if name in _ANSWERS:
        is_unset = value is None or type(value).__name__ == "_SentinelObject"  # `mock.DEFAULT`
        return not is_unset
    return not name.startswith("_") and name not in _CALL_RECORDS


def _is_mock(value: object) -> bool:
    """Return whether a value is a mock, or the function that ``autospec`` puts in front of one."""
    return type(attributes(value).get("_mock_children")) is dict


def _patched_attributes() -> Iterator[tuple[object, str]]:
    """Yield the owner and the name of each attribute that `mock.patch` or pytest has replaced."""
    patches = _find_instances("unittest.mock", "_patch") + _find_instances("mock.mock", "_patch")
    for patch in patches:
        if "temp_original" in vars(patch):  # A patch has that only while it is active.
            yield vars(patch).get("target"), vars(patch)["attribute"]

    for monkeypatch in _find_instances("_pytest.monkeypatch", "MonkeyPatch"):
        for owner, attribute, _old_value in getattr(monkeypatch, "_setattr", ()):
            if not _belongs_to_pytest(owner):  # pytest also patches its own classes.
                yield owner, attribute


def _is_unittest_running() -> bool:
    # The runner registers each test result there, in order to stop it on Ctrl-C.
    return bool(globals_in(sys.modules.get("unittest.signals")).get("_results"))


def _belongs_to_pytest(owner: object) -> bool:
    owner_class = owner if issubclass(type(owner), type) else type(owner)
    return package_of(owner_class) == "_pytest"


def _find_instances(module: str, class_name: str) -> list[Any]:
    """Return all instances of a class, or an empty list if its module is not loaded.

    Neither mock nor pytest keeps a list of its patches, so this asks the garbage collector.
    """
    if module not in sys.modules:
        return []
    qualified_name = f"{module}:{class_name}"
    cls = class_named(qualified_name)
    if cls is None:
        return []

    reference_count = sys.getrefcount(cls)
    known_instances = _reuse_last_search(qualified_name, reference_count)
    if known_instances is not None:
        return known_instances

    instances = [referrer for referrer in gc.get_referrers(cls) if type(referrer) is cls]
    references = [ref(instance) for instance in instances]
    _last_searches[qualified_name] = _SearchResult(reference_count, references)
    return instances


def _reuse_last_search(qualified_name: str, reference_count: int) -> list[Any] | None:
    """Return the instances that were last found for a class, or None if any has come or gone.

    This saves a slow search of all objects. A new instance raises the class's reference count, and
    a deleted one leaves a dead weak reference.
    """
    last_search = _last_searches.get(qualified_name)
    if last_search is None or last_search.reference_count != reference_count:
        return None
    instances = [reference() for reference in last_search.instances]
    return None if None in instances else instances
