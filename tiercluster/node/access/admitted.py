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
        self._replaced = _find_replaced_applications(credentials, before)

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


def _find_replaced_applications(
    credentials: Mapping[bytes, Credential], before: Mapping[bytes, Credential]
) -> frozenset[int]:
    """Return the applications that still exist after a reload, but have none of their old keys.

    In a key rotation, the old and the new keys overlap. Without an overlap, the application was
    replaced instead, and loses whatever it has acquired with the old keys.
    """
    old_applications = {credential.application for credential in before.values()}
    new_applications = {credential.application for credential in credentials.values()}
    kept_keys = before.keys() & credentials.keys()
    applications_with_old_key = {before[key].application for key in kept_keys}

    replaced = (old_applications & new_applications) - applications_with_old_key
    replaced.discard(TRUSTED)  # It stands for the nodes and operators, who keep everything.
    return frozenset(replaced)
