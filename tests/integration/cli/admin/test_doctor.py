"""The findings of doctor: one line each, with a remedy."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.harness.memory_cluster import failed
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import UNREACHABLE, StagedCluster, drained, stopped
from tiercluster.cli.admin import doctor
from tiercluster.cli.run.machine import RECORD
from tiercluster.cluster.protocol.node_status import TierNote
from tiercluster.common.ports import reserved_ports
from tiercluster.tiermap import Drain, Event, Tier


def found(cluster: StagedCluster, now: float = 5000.0) -> dict[str, tuple[str, str]]:
    lines = doctor.diagnose_cluster(cluster.view(), cluster.state.events, now)
    return {line.check: (line.level, line.text) for line in lines}


def test_a_healthy_cluster_is_ok_throughout(cluster: StagedCluster) -> None:
    assert {level for level, _ in found(cluster).values()} == {"ok"}


def cold(**said: object) -> dict[str, Any]:
    """A node's status in which its cold tier is like this."""
    return {"tiers": [{"tier": "cold", **said}]}


def trouble(cluster: StagedCluster, what: str) -> None:
    other: dict[str, dict[str, Any]] = {
        "quorum": {"n1": {"quorum": False}, "n2": {"quorum": False}, "n3": {"quorum": False}},
        "behind": {"n3": {"version": 1}},
        "digest": {"n3": {"digest": "other"}},
        "mismatches": {"n2": {"digest_mismatches": 3}},
        "not serving": {"n3": {"serving": False, "serving_reason": "no lease"}},
        "shrunk": {"n3": cold(note=TierNote.SHRUNK, capacity_bytes=5 * 2**20)},
        "read-only": {"n3": cold(note=TierNote.READ_ONLY)},
        "tripped": {"n3": cold(breaker="open")},
        "latched": {"n3": cold(latched=True)},
        "sick voter": {"n3": {"voting": False, "note": "cannot write raft/journal: No space"}},
        "index": {"n3": {"counters": {"index_excess_bytes": 5 * 2**20}}},
        "dropped": {"n3": {"counters": {"dropped_disk_too_slow": 1500}}},
    }
    cluster.said = other.get(what, {})
    match what:
        case "node down":
            cluster.commit(stopped("n3"))
        case "drained":
            cluster.commit(Drain(id="d", by="root@host", node="n3", tiers=(Tier.COLD,)))
            cluster.commit(drained("n3/cold"))
        case "tier down" | "latched":
            cluster.commit(failed("n3/cold"))
        case "suspect":
            cluster.commit(failed("n2/cold"))
            cluster.commit(failed("n3/cold"))
        case "silent":
            cluster.silent = {"n3"}


@pytest.mark.parametrize(
    ("what", "check", "level", "text"),
    [
        ("quorum", "quorum", "fail", "no quorum"),
        ("behind", "map version", "warn", "n3 has version 1"),
        ("digest", "agreement", "fail", "n1, n2 against n3"),
        ("mismatches", "agreement", "fail", "n2 found 3"),
        ("not serving", "node n3", "warn", "no lease"),
        ("node down", "node n3", "fail", "DOWN: stopped"),
        ("tier down", "tier n3/cold", "fail", "DOWN: I/O errors; it returns to service"),
        ("latched", "tier n3/cold", "fail", "no longer probed"),
        ("shrunk", "tier n3/cold", "warn", "UP, but has shrunk to 5.0 MiB"),
        ("read-only", "tier n3/cold", "fail", "its disk is read-only"),
        ("drained", "tier n3/cold", "warn", "n3/cold is DRAINED"),
        ("sick voter", "vote of n3", "fail", "is not voting: cannot write raft/journal"),
        ("index", "memory of n3", "warn", "needs 5.0 MiB more"),
        ("dropped", "disk of n3", "warn", "1,500 entries"),
        ("suspect", "tier n3/cold", "fail", "suspect: it is failing (I/O errors)"),
        ("tripped", "tier n3/cold", "fail", "its node has stopped using it"),
        ("silent", "node n3", "fail", "is not responding at 127.0.0.1:7703"),
    ],
)
def test_doctor_finds_each_kind_of_problem(
    cluster: StagedCluster, what: str, check: str, level: str, text: str
) -> None:
    trouble(cluster, what)
    assert found(cluster)[check][0] == level
    assert text in found(cluster)[check][1]


def test_without_a_quorum_the_silent_voters_are_named(cluster: StagedCluster) -> None:
    cluster.silent, cluster.said = {"n2", "n3"}, {"n1": {"quorum": False}}
    advice = {f.check: f.advice for f in doctor.diagnose_cluster(cluster.view(), [], 0.0)}
    assert advice["quorum"].startswith("start n2, n3, ")
    cluster.silent, cluster.said = set(), {node: {"quorum": False} for node in ("n1", "n2", "n3")}
    advice = {f.check: f.advice for f in doctor.diagnose_cluster(cluster.view(), [], 0.0)}
    assert advice["quorum"].startswith("all voters are running")


def test_doctor_prints_the_worst_first(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n3/cold"))
    lines = run("doctor").out.splitlines()
    assert lines[1].startswith("fail")


def test_default_settings_are_checked_only_if_no_cluster_responds(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def checks() -> set[str]:
        return {line["check"] for line in run("doctor", "--json").json}

    assert checks().isdisjoint({"data", "port listen"})
    assert "pass --config FILE" in run("doctor").out
    with monkeypatch.context() as patch:
        patch.setenv("TIERCLUSTER_ID", "n2")
        assert checks() >= {"data", "port listen"}
    cluster.trouble = UNREACHABLE
    assert checks() >= {"data", "port listen"}


def test_events_from_the_future_mean_that_clocks_differ() -> None:
    cluster = StagedCluster()
    latest = max(event.time for event in cluster.state.events)
    assert found(cluster, now=latest - 60)["clock"] == (
        "warn",
        "the clock of n3 is 60 s ahead of this machine",
    )
    assert found(cluster, now=latest)["clock"][0] == "ok"


def test_the_clock_is_ok_if_there_are_no_events() -> None:
    nothing: list[Event] = []
    levels = [f.level for f in doctor.diagnose_cluster(StagedCluster().view(), nothing, 0.0)]
    assert set(levels) == {"ok"}


@pytest.mark.parametrize(("limit", "level"), [(256, "fail"), (1024, "warn"), (65536, "ok")])
def test_the_file_limit_is_judged(limit: int, level: str) -> None:
    assert doctor.file_limit(limit).level == level


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """A node whose ports are free and whose data directory can be made."""
    with socket.socket() as one, socket.socket() as other:
        one.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        ports = one.getsockname()[1], other.getsockname()[1]
    file = tmp_path / "node.toml"
    file.write_text(
        f'listen = "127.0.0.1:{ports[0]}"\nraft = "127.0.0.1:{ports[1]}"\ndata = "{tmp_path}/d"\n'
    )
    return file


def test_doctor_exits_0_if_nothing_fails(
    run: Run, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (65536, 65536))
    ran = run("doctor", "--config", str(config), "--json")
    assert [line for line in ran.json if line["level"] == "fail"] == []
    assert ran.code == 0
    assert {"configuration", "data", "port listen", "quorum", "agreement", "clock"} <= {
        line["check"] for line in ran.json
    }


def test_doctor_exits_1_if_something_fails_and_says_what_to_do(
    run: Run, cluster: StagedCluster, config: Path
) -> None:
    cluster.trouble = UNREACHABLE
    ran = run("doctor", "--config", str(config))
    assert ran.code == 1
    assert "start a node, or specify a member with --cluster HOST:PORT" in ran.out


@pytest.mark.parametrize("port", ["listen", "direct"])
def test_a_port_that_something_else_uses_is_found(
    run: Run, config: Path, tmp_path: Path, port: str
) -> None:
    with socket.socket() as squatter:
        squatter.bind(("127.0.0.1", 0))
        squatter.listen()
        taken = f"127.0.0.1:{squatter.getsockname()[1]}"
        config.write_text(
            f'advertise = "127.0.0.1:2"\n{port} = "{taken}"\n'
            f'raft = "127.0.0.1:1"\ndata = "{tmp_path}"\n'
        )
        lines = {
            line["check"]: line for line in run("doctor", "--config", str(config), "--json").json
        }
    assert lines[f"port {port}"]["level"] == "fail"
    assert taken in lines[f"port {port}"]["text"]


def test_a_port_of_the_local_node_is_ok_also_with_a_wildcard_address(
    run: Run, config: Path, tmp_path: Path
) -> None:
    with socket.create_server(("0.0.0.0", 0)) as own:
        config.write_text(
            f'listen = "0.0.0.0:{own.getsockname()[1]}"\nadvertise = "127.0.0.1:7702"\n'
            f'raft = "127.0.0.1:1"\ndata = "{tmp_path}"\ninsecure = true\n'
        )
        assert "in use; node n2 runs here" in run("doctor", "--config", str(config)).out


@pytest.mark.parametrize("said", [{"is_log_stuck": True}, {"counters": {"disk_stuck": 1}}])
def test_doctor_does_not_touch_a_local_disk_that_is_stuck(
    run: Run, cluster: StagedCluster, config: Path, said: dict[str, Any]
) -> None:
    config.write_text(f'{config.read_text()}advertise = "127.0.0.1:7702"\n')
    cluster.said = {"n2": said}
    lines = run("doctor", "--config", str(config), "--json").json
    assert [line["level"] for line in lines if line["check"] == "data"] == ["warn"]
    assert "is stuck" in lines[0]["text"]


def test_an_etcd_that_does_not_answer_is_a_finding(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('map = "etcd://127.0.0.1:1/app"')
    said = run("doctor", "--config", str(file)).out
    assert "etcd cannot be used: 127.0.0.1:1: Connection refused" in said


def test_an_inaccessible_data_directory_is_a_finding(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'data = "{tmp_path}/{"d" * 300}"\n')
    lines = {line["check"]: line for line in run("doctor", "--config", str(file), "--json").json}
    assert lines["data"]["level"] == "fail"
    assert "too long" in lines["data"]["text"]
    assert "agreement" in lines, "it ended there"


def test_a_wrong_setting_is_a_finding(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "bad.toml"
    file.write_text("lisen = 1")
    ran = run("doctor", "--config", str(file), "--json")
    assert ran.code == 1
    assert ran.json[0]["level"] == "fail"
    assert "did you mean listen?" in ran.json[0]["text"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("lines", "check", "text"),
    [
        ('credentials = "nowhere"', "credentials", "cannot read"),
        ('credentials = "keys"\nid = "n9"', "credentials", "n9.key_secret"),
        ('credentials = "keys"\npeers = "n2=127.0.0.1:2,n9=127.0.0.1:9"', "credentials", "n9.key"),
        ('map = "etcd://10.0.0.1:1/app"', "etcd secrets", "not encrypted"),
        ('map = "etcd://127.0.0.1:1/app"\nmap_secrets = "keys"', "etcd secrets", "ca.crt"),
        ('data = "damaged"', "shards", "is corrupt"),
        ('shards = 2\nlisten = "127.0.0.1:BELOW"', "port listen of n1.1", "127.0.0.1:"),
    ],
)
def test_doctor_finds_what_start_refuses(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str, check: str, text: str
) -> None:
    monkeypatch.chdir(tmp_path)
    run("keygen", "--out", "keys")
    Path("damaged", RECORD).parent.mkdir(parents=True)
    Path("damaged", RECORD).write_text("{")
    with reserved_ports((0, 1, 100)) as first, socket.create_server(("127.0.0.1", first + 1)):
        Path("node.toml").write_text(lines.replace("BELOW", str(first)))
        said = run("doctor", "--config", "node.toml", "--json").json
        refusal = run("start", "--config", "node.toml")
    assert any(
        (finding["level"], finding["check"]) == ("fail", check) and text in finding["text"]
        for finding in said
    )
    assert (refusal.code != 0, text in refusal.err) == (True, True)


def test_the_credentials_of_the_command_are_not_checked_as_those_of_the_node(
    run: Run, config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("keygen", "--out", str(keys := tmp_path / "keys"), "--client", "web")
    monkeypatch.setenv("TIERCLUSTER_CREDENTIALS", str(keys / "clients/web"))
    config.write_text(f'{config.read_text()}credentials = "{keys}"')
    said = run("doctor", "--config", str(config), "--json").json
    assert "credentials" not in {finding["check"] for finding in said}


def test_each_cold_directory_is_checked(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'data = "{tmp_path}/data"\ncold_dir = ["{tmp_path}/disk", "{file}"]\n')
    lines = run("doctor", "--config", str(file), "--json").json
    failed, passed = (line for line in lines if line["check"] == "cold_dir")
    assert (failed["level"], failed["text"]) == ("fail", f"{file} is not a directory")
    assert passed["level"] == "ok"


def test_one_member_is_counted_in_the_singular(run: Run, cluster: StagedCluster) -> None:
    alone = replace(cluster.map, members=cluster.map.members[:1])
    cluster.state = replace(cluster.state, map=alone)
    assert "c1, 1 member\n" in run("doctor").out


def test_a_disk_of_another_user_is_not_called_read_only(run: Run, cluster: StagedCluster) -> None:
    probe = f"read_only: {PermissionError(13, 'Permission denied')}"
    cluster.commit(replace(failed("n2/cold"), evidence=(("probe", probe),)))
    said = run("doctor").out
    assert "`chown`" in said
    assert "read-only" not in said


def test_the_tiers_are_ok_only_on_nodes_where_all_work(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n1/hot"))
    assert "all in service on n2, n3" in run("doctor").out
    cluster.commit(failed("n2/warm"))
    cluster.commit(failed("n3/cold"))
    assert "all in service" not in run("doctor").out
