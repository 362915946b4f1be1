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
        """Compare the new ``credentials`` with those from ``before``. Both are by public key."""
        self._credentials = credentials
        self._rights = {
            credential.application: credential.rights for credential in credentials.values()
        }

        # An application that has kept its name but none of its keys was replaced, not rotated. What
        # it has acquired with the old keys is revoked.
        old_applications = {credential.application for credential in before.values()}
        still_listed = old_applications.intersection(self._rights)
        with_a_kept_key = {
            credential.application for key, credential in before.items() if key in credentials
        }
        with_only_new_keys = still_listed - with_a_kept_key
        self._replaced = frozenset(with_only_new_keys - {TRUSTED})

    def knows(self, application: int) -> bool:
        """Return whether this application is still accepted after the reload."""
        if application == TRUSTED:
            return True
        return application in self._rights and application not in self._replaced

    def may_write(self, application: int, key: bytes) -> bool:
        """Return whether the reloaded credentials let this application write the cache key."""
        if application == TRUSTED:
            return True

        rights = self._rights.get(application)
        return rights is not None and rights.allows(Right.WRITE, key)

    def allows(self, sender: Sender, needed: Right, key: bytes) -> bool:
        """Whether the public key that made a request still has this right to the encoded key."""
        if not sender.public_key:
            return True  # The request was made without credentials.

        credential = self._credentials.get(sender.public_key)
        return credential is not None and credential.rights.allows(needed, key)
