"""The command table, and the checks that every command passes before it runs.

COMMAND is here too, as it describes the table.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from tiercluster.node.monitoring.unknown_commands import counter_for

from . import batches, info, keys, scripts, server, strings
from .arguments import SYNTAX
from .resp import Answer, CommandError, Simple
from .state import ClientState, Command, CommandSteps

# --- the table ------------------------------------------------------------------------------------

MAX_SHOWN_BYTES = 128  # of an unknown command, in its refusal
# Of what follows a command's required arguments, unless these are keys and values.
MAX_OPTIONS = 256
MAX_OPTIONS_BYTES = 2**16
# A web page can make a browser send a request to this port, whose body would be run as commands.
# One of these comes before any body.
HTTP_WORDS = (b"POST", b"HOST:")

Handler: TypeAlias = "Callable[[ClientState, list[bytes]], Answer | CommandSteps]"

_COMMANDS: list[Command] = []


def _keyless(name: str, arity: int, run: Handler, *flags: str) -> None:
    _COMMANDS.append(Command(name, arity, run, (*flags, "fast")))


def _reads(name: str, arity: int, run: Handler, last: int = 1) -> None:
    _COMMANDS.append(Command(name, arity, run, ("readonly",), first=1, last=last, step=1))


def _writes(name: str, arity: int, run: Handler, last: int = 1, step: int = 1) -> None:
    _COMMANDS.append(Command(name, arity, run, ("write",), first=1, last=last, step=step))


_reads("get", 2, strings.get)
_reads("mget", -2, strings.mget, -1)
_reads("strlen", 2, strings.strlen)
_reads("getrange", 4, strings.getrange)
_reads("substr", 4, strings.getrange)
_writes("set", -3, strings.set_)
_writes("mset", -3, strings.mset, -1, 2)
_writes("setnx", 3, strings.setnx)
_writes("setex", 4, strings.setex)
_writes("psetex", 4, strings.psetex)
_writes("getset", 3, strings.getset)
_writes("getex", -2, strings.getex)
_writes("getdel", 2, strings.getdel)
_writes("append", 3, strings.append)
_writes("setrange", 4, strings.setrange)
_writes("incr", 2, strings.incr)
_writes("decr", 2, strings.decr)
_writes("incrby", 3, strings.incrby)
_writes("decrby", 3, strings.decrby)
_writes("incrbyfloat", 3, strings.incrbyfloat)

_writes("del", -2, keys.delete, -1)
_writes("unlink", -2, keys.delete, -1)
_writes("rename", 3, keys.rename, 2)
_reads("exists", -2, keys.exists, -1)
_reads("touch", -2, keys.exists, -1)
_reads("type", 2, keys.type_)
_COMMANDS.append(Command("memory", -2, keys.memory, ("readonly",), first=2, last=2, step=1))
for _name, _is_ms, _is_at in (
    ("expire", False, False),
    ("pexpire", True, False),
    ("expireat", False, True),
    ("pexpireat", True, True),
):
    _writes(_name, -3, keys.expire(_name, is_ms=_is_ms, is_at=_is_at))
_reads("ttl", 2, keys.lifetime(is_ms=False, is_at=False))
_reads("pttl", 2, keys.lifetime(is_ms=True, is_at=False))
_reads("expiretime", 2, keys.lifetime(is_ms=False, is_at=True))
_reads("pexpiretime", 2, keys.lifetime(is_ms=True, is_at=True))
_writes("persist", 2, keys.persist)

_keyless("scan", -2, keys.scan, "readonly")
_keyless("keys", 2, keys.keys, "readonly")
_keyless("dbsize", 1, keys.dbsize, "readonly")
_keyless("flushdb", -1, keys.flushdb, "write")
_keyless("flushall", -1, keys.flushall, "write")

_keyless("multi", 1, batches.multi, "at_once")
_keyless("exec", 1, batches.exec_, "at_once")
_keyless("discard", 1, batches.discard, "at_once")
_COMMANDS.append(
    Command("watch", -2, batches.watch, ("noscript", "fast", "at_once"), first=1, last=-1, step=1)
)
_keyless("unwatch", 1, batches.unwatch)

for _name in ("eval", "evalsha", "eval_ro", "evalsha_ro"):
    _eval = scripts.Eval(is_by_sha="sha" in _name, is_read_only="_ro" in _name)
    _flags = ("readonly" if _eval.is_read_only else "write", "noscript", "movablekeys")
    _COMMANDS.append(
        Command(_name, -3, _eval.run, _flags, first=3, last=-1, step=1, for_owner=_eval.for_owner)
    )
_COMMANDS.append(
    Command("script", -2, scripts.script_, ("noscript",), for_owner=scripts.load_early)
)

_keyless("auth", -2, server.auth, "no_auth")
_keyless("hello", -1, server.hello, "no_auth")
_keyless("quit", -1, server.quit_, "no_auth", "at_once")
_keyless("reset", 1, server.reset, "no_auth", "at_once")
_keyless("ping", -1, server.ping)
_keyless("echo", 2, server.echo)
_keyless("select", 2, server.select)
_keyless("client", -2, server.client_)

_keyless("info", -1, info.info)
_keyless("config", -2, server.config)
_keyless("time", 1, server.time)

_keyless("cluster", -2, server.cluster)
_keyless("readonly", 1, server.readonly)
_keyless("readwrite", 1, server.readonly)


def _command(client: ClientState, args: list[bytes]) -> Answer:
    """COMMAND: this table, for clients that want to know where the keys are."""
    match [args[0].upper(), *args[1:]] if args else []:
        case [] | [b"INFO"]:
            return [_described(command) for command in _COMMANDS]
        case [b"COUNT"]:
            return len(_COMMANDS)
        case [b"LIST"]:
            return [command.name.encode() for command in _COMMANDS]
        case [b"INFO", *names]:
            found = [TABLE.get(name.upper()) for name in names]
            return [_described(command) if command else None for command in found]
        case [b"DOCS", *_]:
            return {}
        case [b"GETKEYS", *request]:
            return _keys_in(request)
        case _:
            raise CommandError(SYNTAX)


def _keys_in(request: list[bytes]) -> Answer:
    command = find(request)
    if command is None:
        raise CommandError("ERR Invalid command specified")
    if not command.first:
        raise CommandError("ERR The command has no key arguments")
    if not _fits(command.arity, request):
        raise CommandError("ERR Invalid number of arguments specified for command")
    return command.keys(request)


def _described(command: Command) -> Answer:
    flags = [Simple(flag.encode()) for flag in command.flags if flag != "at_once"]
    if "movablekeys" in command.flags:
        return [command.name.encode(), command.arity, flags, 0, 0, 0, [], [], [_spec(command)], []]
    places = (command.first, command.last, command.step)
    return [command.name.encode(), command.arity, flags, *places, [], [], [], []]


def _spec(command: Command) -> Answer:
    """Build Redis 7's key specification for a command like EVAL, whose keys follow their count."""
    access = (b"RW", b"access", b"update") if "write" in command.flags else (b"RO", b"access")
    counted = {b"keynumidx": 0, b"firstkey": 1, b"keystep": 1}
    return {
        b"flags": [*map(Simple, access)],
        b"begin_search": {b"type": b"index", b"spec": {b"index": command.first - 1}},
        b"find_keys": {b"type": b"keynum", b"spec": counted},
    }


_keyless("command", -1, _command)

TABLE = {command.name.upper().encode(): command for command in _COMMANDS}

# The subcommands of each command that has some, with their arities. A handler sees no others.
SUBCOMMANDS = {
    "client": {
        **dict.fromkeys((b"ID", b"GETNAME", b"INFO", b"TRACKINGINFO", b"GETREDIR"), 2),
        **dict.fromkeys((b"SETNAME", b"CACHING", b"NO-EVICT", b"NO-TOUCH"), 3),
        b"SETINFO": 4,
        b"LIST": -2,
        b"TRACKING": -3,
    },
    "cluster": {b"KEYSLOT": 3, b"MYID": 2, b"INFO": 2, b"SLOTS": 2, b"SHARDS": 2, b"NODES": 2},
    "command": {b"COUNT": 2, b"LIST": -2, b"INFO": -2, b"DOCS": -2, b"GETKEYS": -4},
    "config": {b"GET": -3, b"SET": -4, b"RESETSTAT": 2},
    "memory": {b"USAGE": -3},
    "script": {b"LOAD": 3, b"EXISTS": -3, b"FLUSH": -2, b"KILL": 2},
}


# --- starting a command ---------------------------------------------------------------------------


def find(request: list[bytes]) -> Command | None:
    name = request[0]
    return TABLE.get(name[:MAX_SHOWN_BYTES].upper())


def start(
    client: ClientState, command: Command | None, request: list[bytes]
) -> Answer | CommandSteps:
    """Check a command, and then run it or queue it for EXEC.

    Returns:
        The reply, or a generator that will return the reply.

    Raises:
        CommandError: The command is refused.
    """
    client.server.commands += 1
    if command is None and request[0][:6].upper() in HTTP_WORDS:
        client.is_closing = True
        raise CommandError("ERR this port does not speak HTTP")
    if not client.is_authenticated and (command is None or "no_auth" not in command.flags):
        raise CommandError(server.NOT_AUTHENTICATED)
    if command is None or len(request) != command.arity:
        if command is TABLE[b"EXEC"]:
            client.end_batch()
            raise CommandError(f"{batches.DISCARDED}wrong number of arguments for 'exec' command")
        command = checked(client, command, request)
    client.last_command = command.name
    if client.is_cluster_client and command.first:
        server.check_owner(client, command, request)
    if client.queued is not None and "at_once" not in command.flags:
        return batches.queue(client, command, request)
    return command.run(client, request[1:])


def checked(client: ClientState, command: Command | None, request: list[bytes]) -> Command:
    """Return the command if it exists and accepts these arguments; otherwise raise CommandError."""
    if command is None:
        raise _unknown(client, request)
    count = len(request)
    if not _fits(command.arity, request):
        raise _wrong_arity(command.name)
    if command.name in SUBCOMMANDS and count > 1:
        _check_subcommand(command.name, request)
    if command.arity < 0 <= command.last and count > -command.arity:
        _check_options(command, request[-command.arity :])
    return command


def _fits(arity: int, request: list[bytes]) -> bool:
    return len(request) == arity if arity > 0 else len(request) >= -arity


def _wrong_arity(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def _check_subcommand(name: str, request: list[bytes]) -> None:
    word = request[1][:MAX_SHOWN_BYTES]
    arity = SUBCOMMANDS[name].get(word.upper())
    text = word.decode(errors="replace")
    if arity is None:
        raise CommandError(f"ERR unknown subcommand '{text}'. Try {name.upper()} HELP.")
    if not _fits(arity, request):
        raise _wrong_arity(f"{name}|{text.lower()}")


def _check_options(command: Command, options: list[bytes]) -> None:
    if len(options) > MAX_OPTIONS or sum(map(len, options)) > MAX_OPTIONS_BYTES:
        raise CommandError(f"ERR too many or too long arguments for '{command.name}' command")


def _unknown(client: ClientState, request: list[bytes]) -> CommandError:
    """Count an unsupported command, and build its error.

    The error has Redis's exact wording, by which some clients detect features.
    """
    client.server.counters[counter_for(request[0])] += 1
    name = request[0][:MAX_SHOWN_BYTES]
    shown = ""
    room = MAX_SHOWN_BYTES
    for arg in request[1:]:
        if room <= 0:
            break
        shown += f"'{arg[:room].decode(errors='replace')}' "
        room -= len(arg) + len("'' ")
    text = name.decode(errors="replace")
    return CommandError(f"ERR unknown command '{text}', with args beginning with: {shown}")
