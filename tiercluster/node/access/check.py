"""Checks each request against the role and the rights of its sender's credential.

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

# A right, to each of these encoded keys or prefixes. This is a plain tuple because one is made for
# every request of a restricted credential.
Need = tuple[Right, Sequence[bytes]]
Verdict = tuple[Status, Refusal] | None  # None: the request may go on

_READ = Right.READ
_WRITE = Right.WRITE
_MOVE = Kind.MOVE_PART
_NO_CLAIM = 0  # the token in `Get.claims` for a key that is only read


def _need_to_find(request: FindParts) -> Need:
    """Return the right, and the keys, that a request to locate parts of large values needs."""
    changes_state = request.hits or request.ends_lease
    right = _WRITE if changes_state else _READ
    return right, [read_part(part).key for part in request.parts]


def _need_to_move(request: MovePart) -> Need:
    """Return the right and the key that are needed to read or write a part of a large value.

    Raises:
        SerializationError: The part to be written has an id that was made for another key.
    """
    part = read_part(request.part)
    if not request.is_write:
        return _READ, (part.key,)

    # Rights apply to keys, but nodes identify a large value by its id. So an id is derived from the
    # key and a random number, and must be checked here. Otherwise:
    # 1. A writer stores a part under its own key, with the id of somebody else's value.
    # 2. That part is evicted, and the node tells all others to drop the value with this id.
    expected_id = value_id(part.key, random=part.id)  # takes the random number from the given id
    if part.id != expected_id:
        raise SerializationError("this part of a large value has an id that does not match its key")
    return _WRITE, (part.key,)


def _guarded_prefix(selector: bytes) -> bytes:
    """Return the prefix whose rights a delete needs. The whole catalog needs those to all keys."""
    return prefix_of(selector) or namespaced_key(CATALOG, b"")


# Every kind that an application may send.
REQUIRED_RIGHTS: dict[Kind, Callable[[Any], Need]] = {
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
_AUDITED_KINDS = frozenset((Kind.PROPOSE, Kind.DELETE_PREFIX))
# See `bind`.
KINDS_WITH_SENDER = WRITES | {Kind.SUBSCRIBE, Kind.USAGE, Kind.MOVE_PART}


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
        kinds = self.forbidden | self.restricted
        if self.role is Role.CLIENT:
            kinds |= KINDS_WITH_SENDER
        else:
            kinds |= {Kind.MOVE_PART}

        is_authenticated = bool(self.name)
        if is_authenticated:
            kinds |= _AUDITED_KINDS
        return kinds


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
        if kind in sender.forbidden:  # The sender's role never allows this kind of request.
            return self._refuse_role(sender, kind)

        if kind in sender.restricted:  # This kind is allowed only for certain namespaces.
            try:
                needed_right, keys = REQUIRED_RIGHTS[kind](fields)
            except SerializationError as error:
                return Status.BAD_REQUEST, Refusal(str(error))

            for key in keys:
                if not sender.rights.allows(needed_right, key):
                    return self._refuse_namespace(sender, kind, needed_right, scope_of(key))

        if kind in _AUDITED_KINDS:
            self._audit_request(sender, fields)
        return None

    def _refuse_role(self, sender: Credential, kind: Kind) -> Verdict:
        """Log and refuse a request that needs a higher role than its sender has."""
        needed_role = KINDS[kind].role.name.lower()
        sender_role = sender.role.name.lower()
        self._audit.note("access_denied", sender.name, request=kind.name, needs=needed_role)

        message = f"this requires {needed_role} credentials, not {sender_role} credentials"
        return Status.FORBIDDEN, Refusal(message)

    def _refuse_namespace(
        self, sender: Credential, kind: Kind, needed_right: Right, namespace: bytes | None
    ) -> Verdict:
        """Log and refuse a request for a namespace to which its sender does not have this right.

        ``namespace`` is None if the request concerns all namespaces.
        """
        verb = needed_right.name.lower()
        label = _namespace_label(namespace)
        self._denials.note(namespace)
        self._audit.note(
            "access_denied", sender.name, request=kind.name, needs=verb, namespace=label
        )

        target = "all namespaces" if namespace is None else f"the namespace '{label}'"
        advice = f"name a namespace that it may {verb}, or ask the operator for permission"
        message = f"the credential '{sender.name}' may not {verb} {target}: {advice}"
        return Status.DENIED, Refusal(message)

    def _audit_request(self, sender: Credential, fields: Fields) -> None:
        """Write a change of the tier map, or the start of a prefix delete, to the audit log."""
        match fields:
            case Propose(command):
                description = _describe_command(command)
                self._audit.note("map_change_requested", sender.name, command=description)
            case DeletePrefix(selector, cursor=0):
                self._audit_prefix_delete(sender, selector)

    def _audit_prefix_delete(self, sender: Credential, selector: bytes) -> None:
        """Write to the audit log that a client has asked to delete all keys with some prefix.

        ``selector`` is the encoded form in which the request names that prefix.
        """
        # Skip a delete within one slot. Each `invalidate` of a cached function makes such a delete,
        # and they would flood the log.
        affected_slots = slots_with(prefix_of(selector))
        if len(affected_slots) <= 1:
            return

        # The full prefix is: the namespace's length (one byte) | the namespace | the user's prefix.
        full_prefix = _guarded_prefix(selector)
        namespace_length = full_prefix[0]
        user_prefix_length = len(full_prefix) - 1 - namespace_length
        deletes_internal_keys = selector != EVERYTHING and is_internal(full_prefix)

        self._audit.note(
            "prefix_delete_requested",
            sender.name,
            namespace=_namespace_label(scope_of(full_prefix)),
            prefix_bytes=user_prefix_length,  # The prefix itself may contain a secret.
            internal=deletes_internal_keys,
        )


def _namespace_label(scope: bytes | None) -> str:
    return "(all)" if scope is None else label_of(scope)


def _describe_command(command: bytes) -> str:
    """Return an encoded tier map command as a short text for the audit log."""
    try:
        return repr(decode_command(command))[:MAX_LOGGED_CHARS]
    except ValueError:
        return "(invalid)"


def bind(sender: Credential, request: Request) -> Request:
    """Return a copy of a request that names its authenticated sender, and is safe to carry out.

    A node saves its answers by client id, so that a retry gets the same answer. Clients choose
    their own ids, so one application could fetch another's answers. To prevent that, the id is
    replaced by one that is private to the sender's credential.
    """
    if sender.role is not Role.CLIENT:
        # Nodes and operators are trusted. Only a transfer of a large value needs their identity.
        if request.kind is _MOVE:  # reads or writes a part of a large value
            return replace(request, sender=sender.as_sender)
        return request

    fields = request.fields
    if type(fields) is Subscribe:
        # Only nodes may replay old tier maps, which reveal the names of namespaces.
        fields = replace(fields, replay=False)

    # Do this even if the sender has all rights. Otherwise its id would change when its rights are
    # restricted, and a write that it retries just then would be applied twice.
    private_client_id = _private_client_id(sender, request.client)

    # Hot path: copied field by field, because `replace` takes five times as long.
    return Request(
        request.kind,
        request.rid,
        request.map_version,
        request.deadline_ms,
        private_client_id,
        request.retry,
        fields,
        request.body,
        request.to,
        request.prior,
        request.began_ms,
        request.slow,
        sender.as_sender,
    )


def without_denied_claims(sender: Credential, request: Request) -> Request:
    """Remove from a GET request the claims on keys that its sender may not write.

    A claim says "if this key is missing, I will compute it". The node then stores the claim, so
    a claim needs the right to write. The GET still reads all of its keys.
    """
    fields = request.fields
    if type(fields) is not Get or not fields.claims:
        return request

    allowed_claims = tuple(
        claim if sender.rights.allows(_WRITE, key) else _NO_CLAIM
        for key, claim in zip(fields.keys, fields.claims, strict=True)
    )
    if allowed_claims == fields.claims:
        return request

    return replace(request, fields=replace(fields, claims=allowed_claims))


def _private_client_id(sender: Credential, client: bytes) -> bytes:
    """Derive from the id that a client has chosen one that no other credential can produce."""
    return blake2b(encode_text(sender.name) + b"/" + client, digest_size=CLIENT_ID_BYTES).digest()
