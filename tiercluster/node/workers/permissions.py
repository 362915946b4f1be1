"""Access control: CURVE keys checked by ZAP, and a role for each key.

Without keys (loopback, or --insecure) everybody may do everything.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path

import structlog
import zmq
from zmq.auth.thread import ThreadAuthenticator

from tiercluster.cluster.protocol.messages import Role
from tiercluster.node.security import NodeKeys, load_node_keys

SAY_EACH_S = 10.0

log = structlog.get_logger("tiercluster.access")


class Strangers:
    """Logs keys that are not known, and what to do about them. Any thread may use it; ``directory``
    and ``node`` are those of this node's keys."""

    def __init__(self, directory: Path, node: str) -> None:
        self._directory, self._node = directory, node
        self._say_at = 0.0

    def came(self, key: bytes) -> None:
        """Log an unknown key, but rarely enough not to flood the log."""
        if (now := time.monotonic()) < self._say_at:
            return
        self._say_at = now + SAY_EACH_S
        whose = self._whose(key)
        missing = "" if whose else f"copy its .key file into {self._directory}, then "
        log.warning(
            "key_not_known",
            whose=whose or "somebody",
            key=key.decode(),
            remedy=f"{missing}kill -HUP {os.getpid()}",
        )

    def _whose(self, key: bytes) -> str:
        """The node with this key, if the key was added to the directory after this node last read
        it."""
        try:
            known = load_node_keys(self._directory, self._node).nodes
        except ValueError:
            return ""
        return next((node for node, public in known if public == key), "")


class Access:
    """The roles of the known public keys. As a ZAP credentials provider it admits only those
    keys."""

    def __init__(self, keys: NodeKeys, strangers: Strangers) -> None:
        self._roles = _roles(keys)
        self._strangers = strangers

    def use_keys(self, keys: NodeKeys) -> None:
        """Accept exactly these keys from now on. This is one assignment, so the authenticator's
        thread never sees half of it."""
        self._roles = _roles(keys)

    def role(self, public: bytes) -> Role | None:
        return self._roles.get(public)

    def callback(self, domain: str, key: bytes) -> bool:
        """Called by the authenticator for each new connection."""
        is_known = key in self._roles
        if not is_known:
            self._strangers.came(key)
        return is_known

    def guard(self, context: zmq.Context[zmq.Socket[bytes]]) -> ThreadAuthenticator:
        """Start to check the CURVE sockets of this context; stop() ends that."""
        authenticator = ThreadAuthenticator(context)
        authenticator.start()
        authenticator.configure_curve_callback(domain="*", credentials_provider=self)
        return authenticator


def _roles(keys: NodeKeys) -> Mapping[bytes, Role]:
    roles = dict.fromkeys(keys.clients, Role.CLIENT)
    roles |= dict.fromkeys(keys.admins, Role.ADMIN)
    return roles | {public: Role.NODE for _, public in keys.nodes}
