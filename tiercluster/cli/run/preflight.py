"""The checks before a node starts: `start` stops at the first problem, and `doctor` lists them all.

They change nothing, and may run beside the node.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.process import StartError, WrongSettings, start_errors
from tiercluster.platforms.socket_owners import why_users_look_alike

from .config import exposed_addresses, unencrypted_etcd_endpoints
from .foreign_disks import foreign_disks
from .machine import read_layout

_OR_INSECURE = "(or --insecure, if the network is trusted)"


class Problem(NamedTuple):
    """A reason why a node cannot start.

    Attributes:
        check: What was checked, such as "credentials".
        code: The exit code of `start`.
        text: What is wrong.
        advice: What to do; empty if the text already says so.
    """

    check: str
    code: Code
    text: str
    advice: str = ""

    def stop(self) -> Stop:
        return Stop(self.code, f"{self.text}: {self.advice}" if self.advice else self.text)


class Port(NamedTuple):
    """An address that a node needs to listen on.

    Attributes:
        name: The name of the setting, such as "raft".
        address: ``HOST:PORT``.
        node: The ID of the shard that binds the port; empty if no supervised shard does.
    """

    name: str
    address: str
    node: str


def problems(settings: NodeSettings) -> Iterator[Problem]:
    """Yield the reasons why a node with these settings cannot start, apart from busy ports."""
    yield from _find_insecure_connections(settings)

    try:
        layout = read_layout(settings)
    except Stop as error:
        yield Problem("shards", error.code, error.message)
        return

    first_shard = layout.nodes[0] if layout else settings
    for check, failure in start_errors(first_shard):
        yield Problem(check, code_of(failure), str(failure))
    for text in foreign_disks(settings, layout):
        yield Problem("cold_dir", Code.FAILED, text)


def code_of(error: StartError) -> Code:
    return Code.USAGE if isinstance(error, WrongSettings) else Code.FAILED


def _find_insecure_connections(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem if the node's ports lack authentication, or its etcd link lacks TLS."""
    open_to_all = " and ".join(exposed_addresses(settings))
    advice = "create them with `tiercluster keygen --out DIR` and add `--credentials DIR`"
    obstacle = why_users_look_alike() if settings.is_private else None
    if open_to_all:
        text = f"{open_to_all} would be open to the network, and there are no credentials"
        yield Problem("credentials", Code.REFUSED, text, f"{advice} {_OR_INSECURE}")
    elif obstacle:
        text = f"{obstacle}, and there are no credentials"
        or_insecure = "(or --insecure, if you trust all users of this machine)"
        yield Problem("credentials", Code.REFUSED, text, f"{advice} {or_insecure}")

    with suppress(ValueError):  # `start_errors` reports unusable secrets
        endpoints = ", ".join(unencrypted_etcd_endpoints(settings))
        if endpoints:
            text = f"the connection to etcd at {endpoints} is not encrypted"
            advice = "add `--map-secrets DIR`, with the file ca.crt"
            yield Problem("etcd secrets", Code.REFUSED, text, f"{advice} {_OR_INSECURE}")


def shard_settings(settings: NodeSettings) -> list[NodeSettings]:
    """Return the settings of each shard; none if the node runs as a single plain process."""
    with suppress(Stop):  # `problems` reports it
        layout = read_layout(settings)
        if layout is not None and layout.is_supervised:
            return list(layout.nodes.values())
    return []


def ports(settings: NodeSettings) -> list[Port]:
    """Return the ports that must be free: first those of the shards, then the machine's own."""
    port_by_address: dict[str, Port] = {}
    for node in (*shard_settings(settings), settings):
        shard_id = node.id if node.shard_of else ""
        address_by_setting = {
            "listen": node.listen,
            "http": node.http,
            "direct": node.direct,
            "raft": node.raft if node.has_vote else "",
        }
        for name, address in address_by_setting.items():
            accepts_any_port = address.endswith(":0")
            if address and not accepts_any_port:
                port_by_address.setdefault(address, Port(name, address, shard_id))

    return list(port_by_address.values())
