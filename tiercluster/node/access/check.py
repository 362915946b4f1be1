"""The one check of a request against its sender's credential, for all ports.

    the role --> the right to the namespace of each key --> audit log --> bound to the credential

It precedes everything else that a node does with a request, even the search for a saved answer.
The reasons are in docs/design/connections.md#rights.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import blake2b
from typing import Any

from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    KINDS,
    TRUSTED,
    WRITES,
    DeletePrefix,
    Fields,
    FindParts,
    Get,
    Handler,
    Kind,
    MovePart,
    Propose,
    Refusal,
    Request,
    Role,
    Sender,
    Status,
    Subscribe,
    kinds_for,
)
from tiercluster.errors import SerializationError
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.parts import read_part, value_id
from tiercluster.operations.selectors import EVERYTHING, prefix_of
from tiercluster.tiermap.command_encoding import decode_command
from tiercluster.values.keys import CATALOG, encode_text, is_internal, namespaced_key, scope_of
from tiercluster.values.labels import label_of

from .audit import AuditLog, Denials
from .rights import UNRESTRICTED, Right, Rights

MAX_LOGGED_CHARS = 500  # of a command

Need = tuple[Right, Sequence[bytes]]  # a right, to each of these encoded keys or prefixes
Verdict = tuple[Status, Refusal] | None  # None: the request may go on

_READ = Right.READ
_WRITE = Right.WRITE
_MOVE = Kind.MOVE_PART


def _need_to_find(find: FindParts) -> Need:
    right = _WRITE if find.hits or find.ends_lease else _READ
    return right, [read_part(part).key for part in find.parts]


def _need_to_move(move: MovePart) -> Need:
    # Nodes know a large value by its id alone. If a writer could choose any id:
    # 1. It reads a manifest in a namespace that it may only read.
    # 2. It writes a part with that id and a key of its own, to a node without the value.
    # 3. That node evicts the part, and tells all others to drop the value with this id.
    part = read_part(move.part)
    if move.is_write and part.id != value_id(part.key, part.id):
        raise SerializationError("the id of the part was not made for its key")
    return _WRITE if move.is_write else _READ, (part.key,)


def _guarded_prefix(selector: bytes) -> bytes:
    """Return the prefix whose rights a delete needs. The whole catalog needs those to all keys."""
    return prefix_of(selector) or namespaced_key(CATALOG, b"")


# Every kind that an application may send.
NEEDS: dict[Kind, Callable[[Any], Need]] = {
    **dict.fromkeys(kinds_for(Handler.READ), lambda read: (_READ, read.keys)),
    **dict.fromkeys(kinds_for(Handler.WRITE), lambda write: (_WRITE, write.keys)),
    Kind.STORE: lambda store: (_WRITE, store.keys + store.attached_keys),
    Kind.SCAN: lambda scan: (_READ, (scan.prefix,)),
    Kind.DELETE_PREFIX: lambda delete: (_WRITE, (_guarded_prefix(delete.selector),)),
    Kind.FIND_PARTS: _need_to_find,
    Kind.MOVE_PART: _need_to_move,
    **dict.fromkeys(
        (Kind.HELLO, Kind.SUBSCRIBE, Kind.STATUS, Kind.EVENTS, Kind.USAGE, Kind.RECLAIM),
        lambda _: (Right.NONE, ()),
    ),
}
_AUDITED = frozenset((Kind.PROPOSE, Kind.DELETE_PREFIX))
# See `bind`.
BOUND = WRITES | {Kind.SUBSCRIBE, Kind.USAGE, Kind.MOVE_PART}


@dataclass(frozen=True)
class Credential:
    """The sender of a request. ``name`` and ``public_key`` are empty without credentials."""

    name: str
    role: Role
    rights: Rights = UNRESTRICTED
    public_key: bytes = field(default=b"", compare=False)

    @cached_property
    def application(self) -> int:
        """A numeric id of the application, derived from its name; TRUSTED for other roles."""
        if self.role is not Role.CLIENT:
            return TRUSTED
        return 1 + int.from_bytes(blake2b(encode_text(self.name), digest_size=7).digest())

    @cached_property
    def as_sender(self) -> Sender:
        return Sender(self.application, self.public_key, self.rights.allows_reading)

    @cached_property
    def forbidden(self) -> frozenset[Kind]:
        """The kinds of requests that require a higher role than this credential has."""
        return frozenset(kind for kind, spec in KINDS.items() if spec.role > self.role)

    @cached_property
    def restricted(self) -> frozenset[Kind]:
        """The kinds of requests whose keys must be checked against this credential's rights."""
        return frozenset(KINDS if self.rights.is_restricted else ())

    @cached_property
    def checked(self) -> frozenset[Kind]:
        """The kinds of requests for which this credential needs any access control.

        These must be authorized (`AccessCheck`) and tagged with their sender (`bind`). Other kinds
        may skip both steps.
        """
        bound = BOUND if self.role is Role.CLIENT else {Kind.MOVE_PART}
        return self.forbidden.union(self.restricted, bound, _AUDITED if self.name else ())


ANYBODY = Credential("", Role.NODE)


class AccessCheck:
    """Authorizes requests, and writes denials and administrative requests to the audit log."""

    def __init__(self, audit: AuditLog | None = None, denials: Denials | None = None) -> None:
        self._audit = audit or AuditLog()
        self._denials = denials or Denials()

    def refusal(self, sender: Credential, kind: Kind, fields: Fields) -> Verdict:
        """Check a request against its sender's role and rights.

        Returns:
            None if the request is allowed, and otherwise the status and the message to answer with.
            One forbidden key denies the whole request.
        """
        if kind in sender.forbidden:
            return self._forbid(sender, kind)
        if kind in sender.restricted:
            try:
                needed, keys = NEEDS[kind](fields)
            except SerializationError as error:
                return Status.BAD_REQUEST, Refusal(str(error))
            for key in keys:
                if not sender.rights.allows(needed, key):
                    return self._deny(sender, kind, needed, scope_of(key))
        if kind in _AUDITED:
            self._record(sender, fields)
        return None

    def _forbid(self, sender: Credential, kind: Kind) -> Verdict:
        needed = KINDS[kind].role.name.lower()
        given = sender.role.name.lower()
        self._audit.note("access_denied", sender.name, request=kind.name, needs=needed)
        text = f"this requires {needed} credentials, not {given} credentials"
        return Status.FORBIDDEN, Refusal(text)

    def _deny(self, sender: Credential, kind: Kind, needed: Right, scope: bytes | None) -> Verdict:
        verb = needed.name.lower()
        label = _label(scope)
        self._denials.note(scope)
        self._audit.note(
            "access_denied", sender.name, request=kind.name, needs=verb, namespace=label
        )
        what = "all namespaces" if scope is None else f"the namespace '{label}'"
        advice = f"name a namespace that it may {verb}, or ask the operator for this right"
        text = f"the credential '{sender.name}' may not {verb} {what}: {advice}"
        return Status.DENIED, Refusal(text)

    def _record(self, sender: Credential, fields: Fields) -> None:
        match fields:
            case Propose(command):
                self._audit.note("map_change_requested", sender.name, command=_described(command))
            # Each `invalidate` deletes within one slot, and would flood the log.
            case DeletePrefix(selector, cursor=0) if len(slots_with(prefix_of(selector))) > 1:
                prefix = _guarded_prefix(selector)
                self._audit.note(
                    "prefix_delete_requested",
                    sender.name,
                    namespace=_label(scope_of(prefix)),
                    prefix_bytes=len(prefix) - 1 - prefix[0],  # the prefix may contain a secret
                    internal=selector != EVERYTHING and is_internal(prefix),
                )


def _label(scope: bytes | None) -> str:
    return "(all)" if scope is None else label_of(scope)


def _described(command: bytes) -> str:
    try:
        return repr(decode_command(command))[:MAX_LOGGED_CHARS]
    except ValueError:
        return "(invalid)"


def bind(sender: Credential, request: Request) -> Request:
    """Attach the sender to a request, and make an application's client ids private to it.

    Answers saved for retries are found by the client id, which the sender chooses. So each
    credential has ids of its own. That includes credentials with unrestricted rights: otherwise a
    write that is retried just after its credential was restricted would be applied twice.
    """
    if sender.role is not Role.CLIENT:
        return replace(request, sender=sender.as_sender) if request.kind is _MOVE else request
    fields = request.fields
    if type(fields) is Subscribe:
        fields = replace(fields, replay=False)  # a replay is for members, and names namespaces
    client = _own_id(sender, request.client)
    r = request  # copied field by field, because `replace` takes five times as long
    head = r.kind, r.rid, r.map_version, r.deadline_ms, client, r.retry
    return Request(*head, fields, r.body, r.to, r.prior, r.began_ms, r.slow, sender.as_sender)


def without_denied_claims(sender: Credential, request: Request) -> Request:
    """Remove from a GET the claims on keys that its sender may not write.

    A claim stores a placeholder on a miss, and so is a write. The GET still reads those keys.
    """
    get = request.fields
    if type(get) is not Get or not get.claims:
        return request
    claims = tuple(
        token if sender.rights.allows(_WRITE, key) else 0
        for key, token in zip(get.keys, get.claims, strict=True)
    )
    return request if claims == get.claims else replace(request, fields=replace(get, claims=claims))


def _own_id(sender: Credential, client: bytes) -> bytes:
    return blake2b(encode_text(sender.name) + b"/" + client, digest_size=CLIENT_ID_BYTES).digest()
