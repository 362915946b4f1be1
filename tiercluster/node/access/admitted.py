"""Who may keep what it holds on this node: only a credential that could also take it now."""

from __future__ import annotations

from collections.abc import Mapping

from tiercluster.cluster.protocol.messages import TRUSTED, Sender
from tiercluster.values.keys import scope_of

from .check import Credential
from .rights import Right, Rights


class Admitted:
    """The credentials that a node accepts, by public key. ``before``: those up to this reload.

    ``replaced``: the applications that have kept their name but none of their keys. Unlike a
    rotation, that is a revocation."""

    def __init__(
        self, credentials: Mapping[bytes, Credential], before: Mapping[bytes, Credential]
    ) -> None:
        self._credentials = credentials
        self._rights = {one.application: one.rights for one in credentials.values()}
        kept = {one.application for key, one in before.items() if key in credentials}
        known = {one.application for one in before.values()}
        self.replaced = frozenset(known.intersection(self._rights) - kept - {TRUSTED})

    def knows(self, application: int) -> bool:
        return application == TRUSTED or (
            application in self._rights and application not in self.replaced
        )

    def may_write(self, application: int, key: bytes) -> bool:
        """Whether an application of this name may write the encoded key."""
        rights = self._rights.get(application)
        return application == TRUSTED or (rights is not None and _allow(rights, Right.WRITE, key))

    def allows(self, sender: Sender, needed: Right, key: bytes) -> bool:
        """Whether the public key that made a request still has this right to the encoded key."""
        if not sender.public_key:
            return True
        credential = self._credentials.get(sender.public_key)
        return credential is not None and _allow(credential.rights, needed, key)


def _allow(rights: Rights, needed: Right, key: bytes) -> bool:
    return rights.to_prefix(key[: 1 + key[0]]) >= needed or rights.to(scope_of(key)) >= needed
