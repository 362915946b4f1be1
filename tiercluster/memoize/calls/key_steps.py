"""The steps of deriving a key that wait for files, the cache or an event loop."""

from __future__ import annotations

from functools import partial

from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.steps import FileWork, Procedure, YieldToEventLoop


def yield_to_event_loop() -> Procedure[None]:
    """Let the event loop run before a slow check, so that many checks in a row do not stall it.

    The check cannot move to a thread: it would miss torch's modes there, and other tasks could
    change what it reads.
    """
    if not switches.is_strict():
        yield YieldToEventLoop(0.0)


def complete_key(keys: FunctionKeys, call: Call) -> Procedure[Call]:
    """Read the files and URLs of a call that has no key yet, without blocking an event loop."""
    if not call.key:
        yield FileWork(partial(keys.scheme.complete, call))
    return call


def repeat_earlier_imports(keys: FunctionKeys, catalog: Catalog, call: Call) -> Procedure[Call]:
    """Import the modules that an earlier run of this call imported, and derive its key again.

    That run stored its result under a key that covers those modules.
    """
    if not (call.modules_to_import and isinstance(keys.scheme, DefaultKeys)):
        return call

    modules = yield from catalog.read_imports(keys.scheme.imports_id([call]))
    extended_call = keys.scheme.with_imports(call, modules)
    return (yield from complete_key(keys, extended_call))
