"""Machines for an operator to work on, each with its own address, disk, processes and systemd.

A machine is a sandbox whose root is an overlay of the real one, so whatever is installed or written
there ends up in a directory of the test. The first machine is the switch, and no route leads out.
All that a killed test run leaves behind is empty cgroups named `tiercluster-test-*`.

    with Hosts(tmp_path) as hosts:
        hosts.boot("n1", "10.0.0.1").sh("systemctl status")
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.process import NodeProcess, output_of

from . import sandbox

BOOT = Path(__file__).with_name("boot.sh")
CHECKOUT = "/srv/checkout"
COMMAND_S = 900.0
ENV = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}


def missing() -> str | None:
    """Return why no machine can boot here; None if one can."""
    if not Path("/lib/systemd/systemd").exists() or not _cgroups():
        return "needs systemd and cgroup2"
    return sandbox.missing()


def _cgroups() -> str:
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return next((where for _, where, kind, *_ in mounts if kind == "cgroup2"), "")


class Host:
    """One machine, whose commands run with the variables in ``env``."""

    def __init__(self, name: str, disk: Path, image: Path | None) -> None:
        self.name = name
        self.disk = disk
        self.env = dict(ENV)
        self._cgroup = Path(_cgroups(), f"tiercluster-test-{os.getpid()}-{name}")
        self._cgroup.mkdir()
        self._started: list[NodeProcess] = []
        enter = ["sh", "-c", f'echo $$ > {self._cgroup}/cgroup.procs && exec "$@"', "sh"]
        unshare = ["unshare", "--uts", "--ipc", "--cgroup", *sandbox.UNSHARE[1:]]
        boot = ["sh", str(BOOT), name, str(disk), str(ROOT), str(image or "")]
        disk.mkdir()
        self._power = NodeProcess([*enter, *unshare, *boot], disk / "boot", ENV)

    def wait_booted(self) -> None:
        init = self._cgroup / "init.scope/cgroup.procs"

        def runs_systemd() -> bool:
            assert self._power.is_alive, self._power.tail()
            return init.exists() and init.read_text() != ""

        wait_until(runs_systemd, f"{self.name} runs systemd")
        self.pid = int(init.read_text().split()[0])
        wait_until(self.path("/run/systemd/private").exists, f"{self.name} has booted")

    def path(self, path: str) -> Path:
        """Return the path by which the test reaches one of this machine's files.

        Relative paths start at /srv. Never resolve the result, or pass it to a program that does:
        that gives the real machine's file.
        """
        return Path(f"/proc/{self.pid}/root{Path('/srv', path)}")

    def sh(self, commands: str) -> str:
        """Run commands and return their output. AssertionError with that output if one fails."""
        return output_of(self._shell(commands), self.env, COMMAND_S)

    def start(self, commands: str) -> NodeProcess:
        """Leave commands running, as in a terminal of their own."""
        log = self.disk / f"terminal-{len(self._started)}"
        self._started.append(NodeProcess(self._shell(commands), log, self.env))
        return self._started[-1]

    def _shell(self, commands: str) -> list[str]:
        """Return the command line that runs shell commands on this machine.

        They get their own session, as in a terminal, because the kernel shares the CPU among
        sessions.
        """
        enter = ["nsenter", f"--target={self.pid}", "--all", "--", "setsid", "--wait"]
        return [*enter, "bash", "-eo", "pipefail", "-c", f"cd /srv\n{commands}"]

    def power_off(self) -> None:
        """Stop the machine at once, as if the plug were pulled."""
        self._power.kill()
        if self._cgroup.exists():
            events = self._cgroup / "cgroup.events"
            wait_until(lambda: "populated 0" in events.read_text(), f"{self.name} is off")
            for group, _, _ in os.walk(self._cgroup, topdown=False):
                Path(group).rmdir()
        for process in self._started:
            process.kill()


class Hosts(ExitStack):
    """Machines by name. Each gets a copy of ``image``, which is another machine's `disk`."""

    def __init__(self, directory: Path, image: Path | None = None) -> None:
        super().__init__()
        self._directory = directory
        self._image = image
        self._hosts: dict[str, Host] = {}

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    def boot(self, name: str, *addresses: str) -> Host:
        host = self._hosts[name] = Host(name, self._directory / name, self._image)
        self.callback(host.power_off)
        host.wait_booted()
        self._plug_in(host)
        host.sh("".join(f"ip addr add {address}/16 dev eth0\n" for address in addresses))
        return host

    def _plug_in(self, host: Host) -> None:
        switch = next(iter(self._hosts.values()))
        if host is switch:
            host.sh("ip link add eth0 type bridge")
        else:
            link = f"link add {host.name} master eth0 up type veth peer name eth0 netns {host.pid}"
            sandbox.run("nsenter", f"--target={switch.pid}", "--net", "ip", *link.split())
        host.sh("ip link set eth0 up")
