"""The test doubles that are in place in this process.

A key covers a mock that the function names. But a test may also replace something deep inside a
library, such as the method that sends a request. So a result is stored with the names of all
doubles that were in place, and is a hit only where they are.
"""

from __future__ import annotations

import gc
import sys
from typing import Any, Final
from weakref import ref

from tiercluster.memoize.code.origins import globals_in
from tiercluster.values.classes import class_named, package_of

ANY: Final = "a test"  # stands for the doubles that cannot be listed, such as plain assignments

_searches: dict[str, tuple[int, list[ref[Any]]]] = {}  # see `_instances`


def in_place() -> set[str]:
    """Return a name for each patched attribute, and `ANY` if tests are running."""
    patches = map(vars, _instances("unittest.mock:_patch") + _instances("mock.mock:_patch"))
    attributes = [patch["attribute"] for patch in patches if "temp_original" in patch]
    monkeys = _instances("_pytest.monkeypatch:MonkeyPatch")  # a running pytest has some of its own
    changes = [change for monkey in monkeys for change in getattr(monkey, "_setattr", ())]
    attributes += [name for owner, name, _ in changes if not _is_of_pytest(owner)]
    runs_unittest = globals_in(sys.modules.get("unittest.signals")).get("_results")
    names = {f"a patch of {attribute}" for attribute in attributes}
    return names | {ANY} if monkeys or runs_unittest else names


def _is_of_pytest(owner: object) -> bool:
    return package_of(owner if issubclass(type(owner), type) else type(owner)) == "_pytest"


def _instances(name: str) -> list[Any]:
    """Return the objects of a class, if it is loaded. Neither library has a list of its patches.

    A search goes through all objects, so it is repeated only if an instance may have come or gone.
    Each instance holds a reference to its class.
    """
    if name.partition(":")[0] not in sys.modules or (kind := class_named(name)) is None:
        return []
    count = sys.getrefcount(kind)
    last_count, known = _searches.get(name, (0, []))
    found = [instance() for instance in known]
    if count != last_count or None in found:
        found = [item for item in gc.get_referrers(kind) if type(item) is kind]
        _searches[name] = count, list(map(ref, found))
    return found
