"""The commands about the connection itself."""

from __future__ import annotations

import hmac
from collections.abc import Sequence

from .arguments import SYNTAX
from .resp import OK, Answer, CommandError, Simple
from .talk import Talk

REDIS_VERSION = b"7.4.0"  # the version we emulate: clients select features by it
USER = b"default"
MAX_NAME_BYTES = 256
PONG = Simple(b"PONG")
CACHING = {b"YES": b"optin", b"NO": b"optout"}  # CLIENT CACHING argument -> required mode

WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."
NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
WANTS_PASSWORD = "NOAUTH Authentication required."


def ping(talk: Talk, args: list[bytes]) -> Answer:
    if len(args) > 1:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    return args[0] if args else PONG


def echo(talk: Talk, args: list[bytes]) -> Answer:
    return args[0]


def select(talk: Talk, args: list[bytes]) -> Answer:
    if not args[0].isdigit():
        raise CommandError("ERR invalid DB index")
    if int(args[0][:20]):
        raise CommandError("ERR DB index is out of range")
    return OK


def quit_(talk: Talk, args: list[bytes]) -> Answer:
    talk.is_closing = True
    return OK


def reset(talk: Talk, args: list[bytes]) -> Answer:
    talk.queued, talk.protocol, talk.name = None, 2, b""
    talk.knows_map = talk.is_tracking = False
    talk.is_known = not talk.here.password
    return Simple(b"RESET")


# --- authentication -----------------------------------------------------------------------------


def auth(talk: Talk, args: list[bytes]) -> Answer:
    if len(args) > 2:
        raise CommandError(SYNTAX)
    if not talk.here.password and len(args) == 1:
        raise CommandError(NO_PASSWORD)
    _check(talk, args[0] if len(args) == 2 else USER, args[-1])
    return OK


def _check(talk: Talk, user: bytes, password: bytes) -> None:
    wanted = talk.here.password
    # Without a configured password, the default user may give any, as in Redis.
    is_right = not wanted or hmac.compare_digest(password, wanted)
    if user != USER or not is_right:
        raise CommandError(WRONG_PASSWORD)
    talk.is_known = True


def hello(talk: Talk, args: list[bytes]) -> Answer:
    if args and args[0] not in (b"2", b"3"):
        raise CommandError("NOPROTO unsupported protocol version")
    name = _hello_options(talk, args[1:])
    if not talk.is_known:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the "
            "HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and "
            "select the RESP protocol version at the same time"
        )
    talk.protocol = int(args[0]) if args else talk.protocol
    talk.name = talk.name if name is None else name
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION,
        b"proto": talk.protocol,
        b"id": talk.number,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


def _hello_options(talk: Talk, given: Sequence[bytes]) -> bytes | None:
    """Read AUTH and SETNAME; return the name."""
    name, at = None, 0
    while at < len(given):
        match given[at].upper(), len(given) - at:
            case b"AUTH", left if left > 2:
                _check(talk, given[at + 1], given[at + 2])
                at += 3
            case b"SETNAME", left if left > 1:
                name = _name(given[at + 1])
                at += 2
            case _:
                text = given[at].decode(errors="replace")
                raise CommandError(f"ERR Syntax error in HELLO option '{text}'")
    return name


# --- CLIENT -------------------------------------------------------------------------------------


def client(talk: Talk, args: list[bytes]) -> Answer:
    match [args[0].upper(), *args[1:]]:
        case [b"ID"]:
            return talk.number
        case [b"GETNAME"]:
            return talk.name or None
        case [b"SETNAME", name]:
            talk.name = _name(name)
        case [b"SETINFO", attribute, value]:
            _set_info(talk, attribute.upper(), _name(value))
        case [b"INFO"]:
            return _line(talk)
        case [b"LIST"]:
            return b"".join([_line(other) for other in talk.here.talks.values()])
        case [b"TRACKING", switch, *given]:
            _track(talk, switch.upper(), [word.upper() for word in given])
        case [b"TRACKINGINFO"]:
            flags = [b"on", *talk.tracking_mode] if talk.is_tracking else [b"off"]
            return {b"flags": flags, b"redirect": talk.is_tracking - 1, b"prefixes": []}
        case [b"CACHING", word]:
            _choose(talk, word.upper())
        case [b"GETREDIR"]:
            return talk.is_tracking - 1
        case [b"NO-EVICT" | b"NO-TOUCH", (b"ON" | b"OFF" | b"on" | b"off")]:
            pass  # accepted, but without effect here
        case _:
            raise unknown_part("CLIENT", args[0])
    return OK


def _track(talk: Talk, switch: bytes, given: list[bytes]) -> None:
    if switch not in (b"ON", b"OFF"):
        raise CommandError(SYNTAX)
    options = {word.lower() for word in given} - {b"noloop"}  # writers are notified anyway
    if options - set(CACHING.values()):
        raise CommandError("ERR CLIENT TRACKING supports only the options OPTIN, OPTOUT and NOLOOP")
    if len(options) > 1:
        raise CommandError("ERR You can't specify both OPTIN mode and OPTOUT mode")
    if switch == b"ON" and talk.protocol != 3:
        raise CommandError("ERR CLIENT TRACKING needs RESP3: send HELLO 3 first")
    talk.is_tracking, talk.tracking_mode = switch == b"ON", tuple(options)


def _choose(talk: Talk, word: bytes) -> None:
    """CLIENT CACHING: whether the client will cache its next read. It gets invalidations either
    way, which is harmless."""
    if word not in CACHING:
        raise CommandError(SYNTAX)
    if not (talk.is_tracking and talk.tracking_mode):
        raise CommandError(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN "
            "or OPTOUT mode enabled"
        )
    if CACHING[word] not in talk.tracking_mode:
        mode = CACHING[word].decode().upper()
        raise CommandError(f"ERR CLIENT CACHING {word.decode()} is only valid when tracking is "
                           f"enabled in {mode} mode.")  # fmt: skip


def _name(name: bytes) -> bytes:
    if len(name) > MAX_NAME_BYTES or any(not 33 <= byte <= 126 for byte in name):
        raise CommandError(
            "ERR Client names cannot contain spaces, newlines or special characters."
        )
    return name


def _set_info(talk: Talk, attribute: bytes, value: bytes) -> None:
    match attribute:
        case b"LIB-NAME":
            talk.library = value
        case b"LIB-VER":
            talk.library_version = value
        case _:
            text = attribute.decode(errors="replace")
            raise CommandError(f"ERR Unrecognized option '{text}'")


def _line(talk: Talk) -> bytes:
    age = max(0, int(talk.here.wall - talk.began))
    return (
        f"id={talk.number} addr={talk.address} name={talk.name.decode()} age={age} db=0 "
        f"cmd={talk.last_command} user=default resp={talk.protocol} "
        f"lib-name={talk.library.decode()} lib-ver={talk.library_version.decode()}\n"
    ).encode()


def unknown_part(command: str, part: bytes) -> CommandError:
    """Redis's error for an unknown subcommand."""
    text = part[:128].decode(errors="replace")
    return CommandError(f"ERR unknown subcommand '{text}'. Try {command} HELP.")
