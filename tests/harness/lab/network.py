"""Hosts in network namespaces, each with an address of its own, whose links can be cut.

`Bridge` joins them by a bridge, where nft drops what is cut: fast, and exact to the direction.
`BadLinks` joins them by a switch in user space (`switch.py`), which loses, delays, reorders and
duplicates packets. This process is a host on both, the operator, and is never cut off.

    network.cut(between({"n1"}, {"n2", "n3"}))      # both ways; `one_way` for one
    network.mend()
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from itertools import combinations, permutations

from .emulator import Link
from .sandbox import ip, run

OPERATOR = "operator"
OPERATOR_NUMBER = 254
BRIDGE_RULES = """
table bridge lab {
  set cut { type ifname . ifname; }
  chain cross {
    type filter hook forward priority 0; policy accept;
    ether type ip iifname . oifname @cut drop
  }
}
"""  # not ARP: without it a cut in one direction would be one in both

Pairs = Iterable[tuple[str, str]]


def number_of(host: str) -> int:
    """Return the last byte of a host's address: 1 for node n1, 101 for client c1."""
    if host == OPERATOR:
        return OPERATOR_NUMBER
    return int(host[1:]) + (100 if host.startswith("c") else 0)


def address_of(host: str) -> str:
    return f"10.77.0.{number_of(host)}"


def one_way(sources: Iterable[str], targets: Iterable[str]) -> list[tuple[str, str]]:
    """Return the paths from the sources to the targets."""
    goals = list(targets)
    return [(source, target) for source in sources for target in goals]


def between(some: Iterable[str], others: Iterable[str]) -> list[tuple[str, str]]:
    """Return the paths between two groups of hosts, in both directions."""
    left = list(some)
    right = list(others)
    return one_way(left, right) + one_way(right, left)


class Network:
    """The namespaces, one for each host. ``seed``: for links that are left to chance."""

    def __init__(self, hosts: Sequence[str], seed: int) -> None:
        self.hosts = list(hosts)
        for host in self.hosts:
            ip(f"netns add {host}")
            ip(f"-n {host} link set lo up")

    def entry(self, host: str) -> list[str]:
        """Return a prefix by which a command runs on this host and keeps its pid."""
        return ["nsenter", f"--net=/run/netns/{host}", "--"]

    def cut(self, pairs: Pairs) -> None:
        """Drop packets from the first host of each pair to the second."""
        raise NotImplementedError

    def mend(self) -> None:
        """Restore all links."""
        raise NotImplementedError

    def close(self) -> None:
        """Release the network's resources. The namespaces end with the sandbox."""


class Bridge(Network):
    """A network whose hosts are connected by a Linux bridge."""

    def __init__(self, hosts: Sequence[str], seed: int) -> None:
        super().__init__(hosts, seed)
        ip("link add br0 type bridge stp_state 0 forward_delay 0")
        ip(f"addr add {address_of(OPERATOR)}/24 dev br0")
        ip("link set br0 up")
        for host in self.hosts:
            self._plug_in(host)
        run("nft", "-f", "-", text=BRIDGE_RULES)

    def _plug_in(self, host: str) -> None:
        port = f"h_{host}"
        ip(f"link add {port} type veth peer name eth0 netns {host}")
        ip(f"link set {port} master br0 up")
        ip(f"-n {host} addr add {address_of(host)}/24 dev eth0")
        ip(f"-n {host} link set eth0 up")

    def cut(self, pairs: Pairs) -> None:
        elements = ", ".join(f'"h_{source}" . "h_{target}"' for source, target in pairs)
        run("nft", "-f", "-", text=f"add element bridge lab cut {{ {elements} }}\n")

    def mend(self) -> None:
        run("nft", "flush", "set", "bridge", "lab", "cut")


class BadLinks(Network):
    """A network whose switch can lose, delay, reorder and duplicate packets."""

    def __init__(self, hosts: Sequence[str], seed: int) -> None:
        super().__init__(hosts, seed)
        everyone = [*self.hosts, OPERATOR]
        plugs = [f"{host}={number_of(host)}" for host in everyone]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.harness.lab.switch", str(seed), *plugs],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._answer()

    def link(self, link: Link, pairs: Pairs) -> None:
        """Use this link for packets from the first host of each pair to the second."""
        numbers = [(number_of(source), number_of(target)) for source, target in pairs]
        self._tell({"link": asdict(link), "pairs": numbers})

    def move_away(self, host: str, link: Link) -> None:
        """Put a host behind one such link, in each direction, to all the others."""
        others = [other for other in (*self.hosts, OPERATOR) if other != host]
        self.link(link, one_way([host], others))
        self.link(link, one_way(others, [host]))

    def wire_hosts(self) -> None:
        """Connect the hosts directly, so that only the operator's packets pass the switch.

        On a busy machine the switch carries only a few MB a second, unlike a local network.
        """
        for host, other in combinations(self.hosts, 2):
            ip(f"-n {host} link add to_{other} type veth peer name to_{host} netns {other}")
            for source, target in between([host], [other]):
                device = f"to_{target}"
                ip(f"-n {source} link set {device} up")
                ip(f"-n {source} route add {address_of(target)} dev {device}")

    def throttle_wires(self, bytes_per_s: float) -> None:
        """Have the kernel limit the rate of each direct connection (`wire_hosts`)."""
        limit = f"tbf rate {bytes_per_s:.0f}bps burst 64k latency 20ms"
        for source, target in permutations(self.hosts, 2):
            run(*f"tc -n {source} qdisc add dev to_{target} root {limit}".split())

    def cut(self, pairs: Pairs) -> None:
        self.link(Link(loss=1.0), pairs)

    def mend(self) -> None:
        self._tell({})

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()

    def _tell(self, order: dict[str, object]) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(order) + "\n")
        self._process.stdin.flush()
        self._answer()

    def _answer(self) -> None:
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise RuntimeError(f"the switch ended with {self._process.wait()}")
