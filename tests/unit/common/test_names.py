"""Names are looked up in the background: nobody waits for a name server."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tiercluster.common import names
from tiercluster.common.names import Names


class NameServer:
    """``leads_to``: IP addresses; while ``answers`` is not set, every lookup hangs."""

    def __init__(self) -> None:
        self.leads_to = ["10.0.0.1"]
        self.answers = threading.Event()
        self.answers.set()
        self.lookups = 0

    def getaddrinfo(self, host: str, port: int, type: int) -> list[Any]:
        self.lookups += 1
        assert self.answers.wait(60)
        if not self.leads_to:
            raise socket.gaierror(-2, "Name or service not known")
        return [
            (socket.AF_INET6 if ":" in address else socket.AF_INET, type, 6, "", (address, port))
            for address in self.leads_to
        ]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> NameServer:
    server = NameServer()
    monkeypatch.setattr(names.socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(names, "AGAIN_S", 0.0)
    return server


def leads_to(known: Names, *endpoints: str) -> bool:
    return known.endpoints("n1.cache:7701") == endpoints


def test_an_ip_address_needs_no_lookup(server: NameServer) -> None:
    for address in ("10.0.0.9:7701", "[::1]:7701"):
        assert Names().endpoints(address) == (address,)
    assert server.lookups == 0


def test_a_name_resolves_to_its_current_addresses_ipv4_first(server: NameServer) -> None:
    known = Names()
    wait_until(lambda: leads_to(known, "10.0.0.1:7701"), "found")
    server.leads_to = ["fd00::2", "10.0.0.2"]
    wait_until(lambda: leads_to(known, "10.0.0.2:7701", "[fd00::2]:7701"), "resolved again")


def test_while_the_name_server_is_away_the_last_answer_holds(server: NameServer) -> None:
    known = Names()
    wait_until(lambda: leads_to(known, "10.0.0.1:7701"), "found")
    server.leads_to = []
    before = server.lookups
    wait_until(lambda: leads_to(known, "10.0.0.1:7701") and server.lookups > before + 2, "asked")
    assert leads_to(known, "10.0.0.1:7701")


def test_a_lookup_that_hangs_is_made_once_and_holds_up_nobody(server: NameServer) -> None:
    known = Names()
    server.answers.clear()
    for _ in range(100):
        assert known.endpoints("n1.cache:7701") == ()
    wait_until(lambda: server.lookups == 1, "asked")
    server.answers.set()
    wait_until(lambda: leads_to(known, "10.0.0.1:7701"), "found")
