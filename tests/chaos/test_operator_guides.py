"""An operator follows the guides, on machines with the guides' addresses and a real systemd.

    ./dev pytest -m "" tests/chaos/test_operator_guides.py

Each test gets the blocks whose comment names it, and does what the prose says between them. A block
is changed only where the page says so, and by `SMALLER`. It downloads wheels with pip.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.harness.certificates import certify
from tests.harness.cluster import wait_until
from tests.harness.etcd import needs_etcd
from tests.harness.lab.hosts import CHECKOUT, COMMAND_S, Host, Hosts, missing
from tests.harness.pages import left_to
from tiercluster.testing.processes import wait_ready

pytestmark = [pytest.mark.slow, pytest.mark.root]

NODES = ("n1", "n2", "n3")
ETCD = ("10.0.1.1", "10.0.1.2", "10.0.1.3")
ASK_ETCD = f"curl --fail --cacert tls.crt https://{ETCD[0]}:2379"
SMALLER = {"64GiB": "64MiB", "14TB": "14GB"}
CONFIG, CREDENTIALS = "/etc/tiercluster/node.toml", "/etc/tiercluster/credentials"
DATA = "/var/lib/tiercluster"
WAIT = "tiercluster status --wait --timeout 300"
APPLICATION = """
import os, tiercluster
nodes = os.environ["TIERCLUSTER_CLUSTER"]
cache = tiercluster.Client(nodes, credentials="credentials/clients/web", timeout=60)
values = {f"user:{number}": number for number in range(500)}
"""
FIRST_STEPS = "test_three_machines_become_a_cluster"
NEW_NODE = "test_a_node_is_added"
SYSTEMD = "test_systemd_starts_reloads_and_revives_a_node"


@pytest.fixture
def blocks(request: pytest.FixtureRequest) -> list[str]:
    return left_to(request.node.name)


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The disk of a machine on which the guide's commands have installed tiercluster."""
    install, _ = left_to(SYSTEMD)
    with fresh_machine(tmp_path_factory.mktemp("image")) as host:
        host.sh(f"cd {CHECKOUT}\n{install}")
    return host.disk


@contextmanager
def fresh_machine(directory: Path, extras: str = "") -> Iterator[Host]:
    """It has no network, so its pip is given the wheels that it will ask for."""
    if reason := missing():
        pytest.skip(reason)
    wheels, pip = directory / "wheels", [sys.executable, "-m", "pip", "--python=/usr/bin/python3"]
    subprocess.run([*pip, "wheel", "-qw", wheels, f"{ROOT}{extras}", "hatchling"], check=True)
    with Hosts(directory) as hosts:
        host = hosts.boot("fresh")
        shutil.copytree(wheels, host.path("/tmp/wheels"))
        host.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/tmp/wheels"}
        yield host


@pytest.fixture
def hosts(image: Path, tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path, image) as hosts:
        hosts.boot("operator", "10.0.0.254")
        for node in (*NODES, "n4"):
            hosts.boot(node, address_of(node))
        yield hosts


@pytest.fixture
def operator(hosts: Hosts) -> Host:
    """Has generated credentials, and set the two variables that the guides assume."""
    keygen, _, verify = left_to(FIRST_STEPS)
    hosts["operator"].sh(keygen)
    hosts["operator"].env |= dict(re.findall(r"^export (\w+)=(.+)$", verify, re.MULTILINE))
    return hosts["operator"]


@pytest.fixture
def cluster(hosts: Hosts, operator: Host) -> Hosts:
    """Three nodes under systemd, which hold an application's values."""
    run_as_services(hosts)
    write_values(operator)
    return hosts


def address_of(node: str) -> str:
    return f"10.0.0.{node[1:]}"


def as_on(node: str, block: str) -> str:
    """A command for the first machine, with another's ID and address."""
    block = re.sub(r"(--id|--advertise) n1", rf"\1 {node}", block)
    block = re.sub(r"(--listen|--direct|--http) 10\.0\.0\.1", rf"\1 {address_of(node)}", block)
    return block.replace(f"--peer {node}={node}.cache", "--peer n1=n1.cache")


def hand_out(hosts: Hosts, node: str, where: str = "credentials", export: str = "nodes") -> None:
    """The node's directory of a `keygen --export`, in place of the one that it had."""
    hosts[node].sh(f"rm -rf {where}")
    shutil.copytree(hosts["operator"].path(f"{export}/{node}"), hosts[node].path(where))


def start_by_hand(hosts: Hosts, block: str) -> None:
    for node in NODES:
        hand_out(hosts, node)
    wait_ready([hosts[node].start(as_on(node, block)) for node in NODES], COMMAND_S)
    hosts["operator"].sh(WAIT)


def run_as_service(hosts: Hosts, node: str) -> None:
    _, enable = left_to(SYSTEMD)
    config = hosts[node].path(CONFIG)
    peers = [f"{other}={address_of(other)}:7801" for other in NODES if other != node]
    others = f"peers = {json.dumps(peers)}" if node in NODES else 'join = "10.0.0.1:7701"'
    text = config.read_text().replace('"n1"', f'"{node}"').replace("10.0.0.1", address_of(node))
    config.write_text(re.sub(r"peers = .*", others, text))
    hand_out(hosts, node, CREDENTIALS)
    hosts[node].sh(enable)


def run_as_services(hosts: Hosts) -> None:
    for node in NODES:
        run_as_service(hosts, node)
    for node in NODES:
        hosts[node].sh("systemctl start tiercluster")  # returns when it has joined
    hosts["operator"].sh(WAIT)


def distribute_and_reload(hosts: Hosts) -> None:
    export(hosts["operator"])
    for node in NODES:
        hand_out(hosts, node, CREDENTIALS)
        reload(hosts[node])


def export(operator: Host) -> None:
    operator.sh("rm -rf nodes && tiercluster keygen --out credentials --export nodes")


def reload(host: Host) -> None:
    before = log_of(host).count("keys_renewed")
    host.sh(f"chown -R tiercluster: {CREDENTIALS} && systemctl reload tiercluster")
    wait_until(lambda: log_of(host).count("keys_renewed") > before, f"{host.name} has reloaded")


def admit_n4(hosts: Hosts) -> None:
    keygen, _ = left_to(NEW_NODE)
    hosts["operator"].sh(keygen)
    for node in NODES:
        key = hosts["operator"].path("credentials/nodes/n4.key")
        shutil.copy(key, hosts[node].path(f"{CREDENTIALS}/nodes"))
        reload(hosts[node])
    hand_out(hosts, "n4", export="with-n4")


def add_n4(hosts: Hosts) -> None:
    admit_n4(hosts)
    export(hosts["operator"])
    run_as_service(hosts, "n4")
    hosts["n4"].sh("systemctl start tiercluster")
    hosts["operator"].sh(WAIT)


def run_lines(block: str, operator: Host, node: Host) -> str:
    """Those with a comment such as `# on n4` on the node. Returns the output of the last."""
    return [(node if "# on " in line else operator).sh(line) for line in block.splitlines()][-1]


def confirmed(block: str) -> str:
    """In a terminal, where the answer is yes."""
    return f"echo y | script --quiet --return --command {shlex.quote(block)} /dev/null"


def write_values(operator: Host) -> None:
    operator.sh(f"/opt/tiercluster/bin/python -c '{APPLICATION}cache.set_many(values)'")


def values_kept(operator: Host) -> float:
    """The share of them."""
    count = "print(sum(cache.get(key) == values[key] for key in values) / len(values))"
    return float(operator.sh(f"/opt/tiercluster/bin/python -c '{APPLICATION}{count}'"))


def members(operator: Host, field: str = "state") -> dict[str, Any]:
    return {
        member["id"]: member[field]
        for member in json.loads(operator.sh("tiercluster node list --json"))
    }


def voters(operator: Host) -> set[str]:
    return {node for node, address in members(operator, "raft").items() if address}


def log_of(host: Host) -> str:
    return host.sh("journalctl --unit tiercluster --output cat")


def service(host: Host, field: str) -> str:
    return host.sh(f"systemctl show --value --property {field} tiercluster").strip()


# The first steps of the README and the tutorials


def test_a_laptop_runs_a_cluster(tmp_path: Path, blocks: list[str]) -> None:
    install, start = blocks
    with fresh_machine(tmp_path, "[pandas]") as host:
        all_up = "until tiercluster status | grep 'nodes 3/3 UP'; do :; done"
        without_n1 = "kill %1; wait %1; tiercluster events"
        host.sh(f"cd {CHECKOUT}\n{install}{start}{all_up}; {without_n1} && kill %2 %3 && wait")


def test_the_tutorial_installs_and_starts(tmp_path: Path, blocks: list[str]) -> None:
    (start,) = blocks
    with fresh_machine(tmp_path) as host:
        host.start(f"cd {CHECKOUT}\n{start}").wait_ready(COMMAND_S)
        host.sh(f"cd {CHECKOUT} && . venv/bin/activate && tiercluster status --wait")


def test_the_extra_for_pandas_installs(tmp_path: Path, blocks: list[str]) -> None:
    (install,) = blocks
    with fresh_machine(tmp_path, "[pandas]") as host:
        host.sh(f"cd {CHECKOUT}\n{install}cd / && python -c 'import pandas, tiercluster'")


# Deploy a cluster


def test_three_machines_become_a_cluster(hosts: Hosts, blocks: list[str]) -> None:
    keygen, start, verify = blocks
    operator = hosts["operator"]
    operator.sh(keygen)
    for node in NODES:
        hand_out(hosts, node)
    wait_ready([hosts[node].start(as_on(node, start)) for node in NODES])
    said = operator.sh(verify)
    assert all(node in said for node in NODES)


@pytest.mark.alone  # twelve shards take all cores
def test_machines_with_four_disks_run_shards(
    hosts: Hosts, operator: Host, blocks: list[str]
) -> None:
    (start,) = blocks
    for node in NODES:
        hosts[node].sh("for n in 0 1 2 3; do mount --mkdir -t tmpfs disk /mnt/cache/$n; done")
    small = re.sub("|".join(SMALLER), lambda size: SMALLER[size[0]], start)
    start_by_hand(hosts, f"taskset --cpu-list 0-3 {small}")  # a shard for each core
    shards = {f"{node}{shard}" for node in NODES for shard in ("", ".1", ".2", ".3")}
    assert members(operator) == dict.fromkeys(shards, "UP")
    assert hosts["n1"].sh("cd /mnt/cache; echo */n1*") == "0/n1 1/n1.1 2/n1.2 3/n1.3\n"


def test_a_node_joins_in_a_zone(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    start, locate = blocks
    admit_n4(cluster)
    cluster["n4"].start(start).wait_ready()
    assert members(operator, "zone")["n4"] == "eu-1a"
    assert re.search(r"\bn[1-4]\b", operator.sh(locate))


def test_nodes_find_each_other_by_name(hosts: Hosts, operator: Host, blocks: list[str]) -> None:
    (start,) = blocks
    for name in ("operator", *NODES):
        hosts[name].sh("for n in 1 2 3; do echo 10.0.0.$n n$n.cache; done >> /etc/hosts")
    start_by_hand(hosts, start)
    assert members(operator, "address") == {node: f"{node}.cache:7701" for node in NODES}


def test_systemd_starts_reloads_and_revives_a_node(cluster: Hosts, operator: Host) -> None:
    """Its blocks are run by `image` and `run_as_service`."""
    n2 = cluster["n2"]
    assert (service(n2, "ActiveState"), service(n2, "UnitFileState")) == ("active", "enabled")
    assert "Seccomp:\t2" in n2.path(f"/proc/{service(n2, 'MainPID')}/status").read_text()
    reload(n2)
    n2.sh("systemctl kill --signal STOP tiercluster")
    wait_until(lambda: "Watchdog timeout" in log_of(n2), "the watchdog has noticed")
    wait_until(lambda: service(n2, "NRestarts") == "1", "systemd has restarted n2")
    operator.sh(WAIT)
    assert [service(cluster[node], "NRestarts") for node in NODES] == ["0", "1", "0"]
    assert values_kept(operator) == 1


@needs_etcd
def test_a_cluster_keeps_its_map_in_etcd(
    hosts: Hosts, operator: Host, blocks: list[str], tmp_path: Path
) -> None:
    (start,) = blocks
    certify(tmp_path, "etcd", names=",".join(f"IP:{member}" for member in ETCD))
    etcd = hosts.boot("etcd", *ETCD)
    for file in ("tls.crt", "tls.key"):
        shutil.copy(tmp_path / file, etcd.path(file))
    start_etcd(etcd)
    restrict_etcd(etcd, "tiercluster/prod/", user="cache", password="secret")
    for node in NODES:
        secrets = hosts[node].path("/etc/tiercluster/etcd")
        secrets.mkdir()
        shutil.copy(tmp_path / "tls.crt", secrets / "ca.crt")
        (secrets / "username").write_text("cache")
        (secrets / "password").write_text("secret")
    start_by_hand(hosts, start)
    write_values(operator)
    etcd.power_off()
    drain = "! tiercluster tier drain n2/cold 2>&1"
    wait_until(lambda: "etcd" in operator.sh(drain), "a refused command names etcd")
    assert values_kept(operator) == 1


def start_etcd(host: Host) -> None:
    peers = ",".join(f"{member}=http://{member}:2380" for member in ETCD)
    for member in ETCD:
        host.start(
            f"etcd --name {member} --initial-cluster {peers} --auto-compaction-retention=1h"
            f" --{{listen,advertise}}-client-urls=https://{member}:2379"
            f" --{{listen,initial-advertise}}-peer-urls=http://{member}:2380"
            " --cert-file tls.crt --key-file tls.key"
        )
    host.sh(f"{ASK_ETCD}/health --retry 60 --retry-delay 1 --retry-all-errors")


def restrict_etcd(host: Host, prefix: str, user: str, password: str) -> None:
    """To root, and a user who has access to nothing but the prefix."""
    first, end = (b64encode(key.encode()).decode() for key in (prefix, f"{prefix[:-1]}0"))
    access = {"permType": "READWRITE", "key": first, "range_end": end}
    for path, body in [
        *(("user/add", {"name": name, "password": password}) for name in ("root", user)),
        *(("role/add", {"name": name}) for name in ("root", user)),
        *(("user/grant", {"user": name, "role": name}) for name in ("root", user)),
        ("role/grant", {"name": user, "perm": access}),
        ("enable", {}),
    ]:
        host.sh(f"{ASK_ETCD}/v3/auth/{path} -d '{json.dumps(body)}'")


# Maintain a cluster


def test_a_node_is_added(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    _, start = blocks
    admit_n4(cluster)
    cluster["n4"].start(start).wait_ready()
    operator.sh(WAIT)
    assert (members(operator)["n4"], voters(operator)) == ("UP", {*NODES})
    assert values_kept(operator) == 1


def test_a_node_is_removed(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (remove,) = blocks
    add_n4(cluster)
    assert "n4" not in run_lines(remove, operator, cluster["n4"])
    assert (service(cluster["n4"], "Result"), values_kept(operator)) == ("success", 1)


def test_a_vote_is_given_and_one_taken(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (change,) = blocks
    add_n4(cluster)
    operator.sh(change)
    assert (members(operator)["n1"], voters(operator)) == ("UP", {"n2", "n3", "n4"})


def test_the_nodes_restart_in_turn(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (restart,) = blocks
    for node in NODES:
        before = service(cluster[node], "MainPID")
        run_lines(restart, operator, cluster[node])
        assert service(cluster[node], "MainPID") != before
    assert values_kept(operator) == 1


def test_a_disk_is_replaced_under_a_service(
    hosts: Hosts, operator: Host, blocks: list[str]
) -> None:
    drain, restore = blocks
    mount = f"mount --mkdir -t tmpfs disk {DATA}/cold && chown -R tiercluster: {DATA}"
    hosts["n2"].sh(mount)
    run_as_services(hosts)
    write_values(operator)
    operator.sh(drain)
    hosts["n2"].sh(f"umount {DATA}/cold && {mount}")
    operator.sh(restore)
    assert hosts["n2"].sh(f"ls {DATA}/cold"), "the node uses the new disk"
    assert values_kept(operator) == 1


def test_a_machine_is_off_for_a_while(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    drain, restore = blocks
    operator.sh(drain)
    assert {*members(operator, "tiers")["n2"].values()} == {"DRAINED"}
    cluster["n2"].sh("systemctl stop tiercluster")
    assert values_kept(operator) == 1
    cluster["n2"].sh("systemctl start tiercluster")
    operator.sh(restore)
    assert {*members(operator, "tiers")["n2"].values()} == {"UP"}
    assert values_kept(operator) == 1


def test_the_cluster_stops_and_starts(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (stop,) = blocks
    operator.sh(confirmed(stop))
    wait_until(lambda: {service(cluster[n], "ActiveState") for n in NODES} == {"inactive"}, "stop")
    for node in NODES:
        cluster[node].sh("systemctl start --no-block tiercluster")
    wait_until(lambda: {service(cluster[n], "ActiveState") for n in NODES} == {"active"}, "start")
    operator.sh(WAIT)
    assert values_kept(operator) == 1


# Troubleshooting


def test_a_dead_voter_makes_way(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (replace,) = blocks
    add_n4(cluster)
    cluster["n3"].power_off()
    wait_until(lambda: members(operator)["n3"] == "DOWN", "n3 is DOWN")
    operator.sh(replace)
    assert {*members(operator)} == voters(operator) == {"n1", "n2", "n4"}
    assert values_kept(operator) == 1


def test_the_last_voter_recovers(cluster: Hosts, operator: Host, blocks: list[str]) -> None:
    (recover,) = blocks
    cluster["n2"].power_off()
    cluster["n3"].power_off()
    wait_until(lambda: "quorum NO" in operator.sh("tiercluster status || true"), "no quorum")
    preview, force = recover.splitlines()
    with pytest.raises(AssertionError, match="nothing was changed"):
        operator.sh(preview)
    wait_until(lambda: "try again" not in operator.sh(f"{force} 2>&1 || true"), "it is taken")
    assert voters(operator) == {"n1"}
    assert 0 < values_kept(operator) < 1


# Security and the dashboard


def test_credentials_are_made_and_rotated(hosts: Hosts, operator: Host, blocks: list[str]) -> None:
    keygen, rotate = blocks
    operator.sh(f"rm -r credentials\n{keygen}cp -r credentials before")
    export(operator)
    run_as_services(hosts)
    write_values(operator)
    for line in rotate.splitlines():
        if line.startswith("# distribute and reload"):
            distribute_and_reload(hosts)
        else:
            operator.sh(line)
    assert values_kept(operator) == 1
    with pytest.raises(AssertionError, match="credentials"):
        operator.sh("tiercluster status --credentials before")


def test_a_script_lists_the_tiers_that_are_out(
    hosts: Hosts, operator: Host, blocks: list[str]
) -> None:
    (script,) = blocks
    hosts["n1"].sh(f"sed -i s/127.0.0.1:7901/10.0.0.1:7901/ {CONFIG}")
    run_as_services(hosts)
    assert operator.sh(script) == ""
    operator.sh("tiercluster tier drain n2/cold --wait")
    wait_until(lambda: '"DRAINED"' in operator.sh(script), "the drained tier is listed")
