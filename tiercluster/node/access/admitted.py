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
        """Compare the credentials after a reload with those from ``before``, to find revoked ones.

        Both arguments map public keys to credentials. Each credential belongs to a named
        application.
        """
        self._credentials = credentials
        self._rights_by_application = {
            credential.application: credential.rights for credential in credentials.values()
        }

        # In a key rotation, an application's old and new keys overlap. If none of its old keys is
        # left, it was replaced instead, and loses whatever it has acquired with the old keys.
        old_applications = {credential.application for credential in before.values()}
        surviving_applications = old_applications.intersection(self._rights_by_application)
        applications_with_old_key = {
            credential.application for key, credential in before.items() if key in credentials
        }
        replaced_applications = surviving_applications - applications_with_old_key
        # TRUSTED stands for the nodes and operators, who keep everything.
        self._replaced = frozenset(replaced_applications - {TRUSTED})

    def knows(self, application: int) -> bool:
        """Return whether this application is still accepted after the reload."""
        if application == TRUSTED:
            return True
        return application in self._rights_by_application and application not in self._replaced

    def may_write(self, application: int, key: bytes) -> bool:
        """Return whether the reloaded credentials let this application write the cache key."""
        if application == TRUSTED:
            return True

        rights = self._rights_by_application.get(application)
        return rights is not None and rights.allows(Right.WRITE, key)

    def allows(self, sender: Sender, needed: Right, key: bytes) -> bool:
        """Whether the public key that made a request still has this right to the encoded key."""
        if not sender.public_key:
            return True  # The request was made without credentials.

        credential = self._credentials.get(sender.public_key)
        return credential is not None and credential.rights.allows(needed, key)
