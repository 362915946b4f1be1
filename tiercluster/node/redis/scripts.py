"""EVAL, EVALSHA and SCRIPT: a script runs at the owner of its keys, as one transaction.

    EVALSHA --this node's cache, or else the cluster's entry--> EVAL with the source --> the owner

The owner gets the source every time, so it need not know any script. SCRIPT LOAD also stores it as
an entry in the namespace `redis-scripts`. There it is found by the other nodes, to
which a client's next connection may lead, and by a node that has restarted.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from tiercluster.cluster.protocol.messages import MAX_REQUEST_KEYS, Mode
from tiercluster.errors import TierclusterError
from tiercluster.node.settings import NodeSettings
from tiercluster.store.operations import GetOp, StoreOp
from tiercluster.values.keys import SCRIPTS
from tiercluster.values.serialization import RAW_FLAGS

from .arguments import integer
from .changes import LIMITS, MAX_WORDS, at_owner
from .keys import flush
from .lua_compiler import SHA_BYTES, Script, compile_us, sha1_of
from .lua_runtime import load_lua
from .lua_sandbox import run_script
from .resp import Answer, CommandError, Request
from .state import ClientState, CommandSteps, ServerState, Steps
from .values import prefixed
from .view import MAX_WORK_US, View

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."
MAX_SCRIPTS = 160  # no transaction has the budget to run more


@dataclass(frozen=True, slots=True)
class Eval:
    """EVAL, EVALSHA, and their forms with _RO."""

    is_by_sha: bool
    is_read_only: bool

    def run(self, client: ClientState, args: list[bytes]) -> CommandSteps:
        count = _key_count(args)
        script = yield from self._script(client, args[0])
        keys = args[2 : 2 + count]
        if client.view is not None:
            return self._run_here(client, client.view, script, keys, args[2 + count :])
        # A script without keys goes to the owner of its digest, and may not write there.
        may_write = bool(keys) and self._may_write(script)
        request = self._with_source(script, args[1:])
        return (yield from at_owner(client, request, keys or [script.sha], may_write))

    def for_owner(self, client: ClientState, request: Request) -> Steps[Request]:
        _key_count(request[1:])
        return self._with_source((yield from self._script(client, request[1])), request[2:])

    def _script(self, client: ClientState, word: bytes) -> Steps[Script]:
        _check_allowed(client)
        script = yield from (_find if self.is_by_sha else _compile)(client, word)
        if script is None:
            raise CommandError(NO_SCRIPT)
        if self.is_read_only and script.may_write:
            raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
        return script

    def _may_write(self, script: Script) -> bool:
        return not self.is_read_only and script.may_write is not False

    def _with_source(self, script: Script, rest: list[bytes]) -> Request:
        return [b"EVAL_RO" if self.is_read_only else b"EVAL", script.source, *rest]

    def _run_here(
        self, client: ClientState, view: View, script: Script, keys: list[bytes], argv: list[bytes]
    ) -> Answer:
        with view.confined(prefixed(client.prefix, keys), self._may_write(script)) as call:
            return run_script(script, keys, argv, call, view, client.protocol)


def _key_count(args: list[bytes]) -> int:
    count = integer(args[1])
    if count > len(args) - 2:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if count > MAX_REQUEST_KEYS or len(args) > MAX_WORDS:  # before any work for each of them
        raise CommandError(f"ERR an atomic step has at most {LIMITS}")
    return count


def _refusal(settings: NodeSettings) -> str | None:
    """Return the error with which this node refuses all scripts; None if it runs scripts."""
    if not settings.scripts:
        return f"ERR scripts are turned off on node {settings.id} (--no-scripts)"
    if load_lua() is None:
        return (
            f"ERR Lua is not installed on node {settings.id}: "
            "pip install 'tiercluster[lua]' on every node, and restart them"
        )
    return None


def _check_allowed(client: ClientState) -> None:
    if refusal := _refusal(client.server.settings):
        raise CommandError(refusal)


def _compile(client: ClientState, source: bytes) -> Steps[Script]:
    """Return the compiled script, from the cache if possible.

    A new script is cached before the first yield, because the next command of a pipeline may refer
    to it.
    """
    cache = client.server.scripts
    if (script := cache.with_source(source)) is None:
        if client.view is not None:
            client.view.spend(compile_us(source))
        script = cache.compile(source)
        yield None
    return script


def compile_ahead(server: ServerState, requests: Iterable[Request]) -> int:
    """Compile a transaction's uncached Lua scripts before it runs, within MAX_WORK_US of work.

    Returns:
        The work done, in estimated microseconds.
    """
    if _refusal(server.settings):
        return 0
    sources = (
        request[1]
        for request in requests
        if len(request) > 1 and request[0] in (b"EVAL", b"EVAL_RO")
    )
    work_us = 0
    for source in islice(sources, MAX_SCRIPTS):
        if server.scripts.with_source(source) is None:
            if work_us + compile_us(source) > MAX_WORK_US:
                break
            work_us += compile_us(source)
            with suppress(CommandError):  # its command will say so
                server.scripts.compile(source)
    return work_us


def _find(client: ClientState, sha: bytes) -> Steps[Script | None]:
    if len(sha) != SHA_BYTES:
        return None
    sha = sha.lower()
    if script := client.server.scripts.with_sha(sha):
        return script
    operation = GetOp((SCRIPTS + sha,))
    yield operation
    source = operation.datas[0]
    if source is None or sha1_of(source) != sha:  # whoever may write keys may write this one
        return None
    return (yield from _compile(client, source))


# --- SCRIPT ---------------------------------------------------------------------------------------


def script_(client: ClientState, args: list[bytes]) -> CommandSteps:
    _check_allowed(client)
    match [args[0].upper(), *args[1:]]:
        case [b"LOAD", source]:
            return (yield from _load(client, source))
        case [b"EXISTS", *shas]:
            found = []
            for sha in shas:
                found.append(int((yield from _find(client, sha)) is not None))
            return found
        case [b"FLUSH", *options]:
            return (yield from _flush(client, options))
        case _:  # KILL
            raise CommandError("NOTBUSY No scripts in execution right now.")


def load_early(client: ClientState, request: Request) -> Steps[Request]:
    """Compile the script of a SCRIPT LOAD while its MULTI batch is being planned.

    In a batch, SCRIPT runs after the commands with keys, but those may already need the script.
    """
    _check_allowed(client)
    if request[1].upper() == b"LOAD":
        yield from _compile(client, request[2])
    return request


def _load(client: ClientState, source: bytes) -> CommandSteps:
    script = yield from _compile(client, source)
    with suppress(TierclusterError):  # this node has it, and the others say NOSCRIPT
        yield StoreOp(Mode.SET, (SCRIPTS + script.sha,), (source,), RAW_FLAGS, None)
    return script.sha


def _flush(client: ClientState, options: list[bytes]) -> CommandSteps:
    if [word.upper() for word in options] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    answer = yield from flush(client.server, [], (SCRIPTS,))
    client.server.scripts.clear()
    return answer
