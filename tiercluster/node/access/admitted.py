"""Decides, after credentials were reloaded, which clients may keep their resources on this node.

A client keeps a resource only if its credential could also acquire that resource now.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiercluster.cluster.protocol.messages import TRUSTED, Sender

from .check import Credential
from .rights import Right


class Admitted:
    """The credentials that a node accepts after a reload.

    Args:
        credentials: The credentials that are accepted now, by public key.
        before: The credentials that were accepted until this reload.
    """

    def __init__(
        self, credentials: Mapping[bytes, Credential], before: Mapping[bytes, Credential]
    ) -> None:
        self._credentials = credentials
        self._rights = {
            credential.application: credential.rights for credential in credentials.values()
        }
        kept = {credential.application for key, credential in before.items() if key in credentials}
        known = {credential.application for credential in before.values()}
        # These have kept their name but none of their keys. Unlike a rotation, that revokes them.
        self._replaced = frozenset(known.intersection(self._rights) - kept - {TRUSTED})

    def knows(self, application: int) -> bool:
        return application == TRUSTED or (
            application in self._rights and application not in self._replaced
        )

    def may_write(self, application: int, key: bytes) -> bool:
        """Return whether the reloaded credentials let this application write the cache key."""
        rights = self._rights.get(application)
        return application == TRUSTED or (rights is not None and rights.allows(Right.WRITE, key))

    def allows(self, sender: Sender, needed: Right, key: bytes) -> bool:
        """Whether the public key that made a request still has this right to the encoded key."""
        if not sender.public_key:
            return True
        credential = self._credentials.get(sender.public_key)
        return credential is not None and credential.rights.allows(needed, key)
