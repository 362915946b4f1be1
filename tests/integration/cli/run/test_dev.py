"""A local cluster: the flags of its nodes, and processes that end when they should."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until
from tests.integration.cli.conftest import Run
from tiercluster.cli.exit_codes import Stop
from tiercluster.cli.run import dev, dev_nodes
from tiercluster.cli.run.children import MAX_EVENTS, Children, Ended, StopRequested
from tiercluster.cli.run.dev_nodes import Nodes, describe_saved_data
from tiercluster.cli.run.dev_plans import NodePlan, plans
from tiercluster.common.ports import HIGHEST
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.process import END_OF_INPUT
from tiercluster.operations.options import DEFAULT_PORT
from tiercluster.tiermap.raft.data_directory import DataDirectory, Marker

# A node as its parent sees it: ready, then running until its input ends or it is told to stop.
NODE = "import sys; print('ready id=x', flush=True); sys.stdin.read()"
SICK = "import sys; print('no such disk', file=sys.stderr); sys.exit(3)"


def test_names_and_ports_are_those_of_the_contract() -> None:
    n1, n2, n3 = plans(3, 7701, Path("/d"))
    assert [p.id for p in (n1, n2, n3)] == ["n1", "n2", "n3"]
    assert n2.listen == "127.0.0.1:7702"
    assert n2.http == "127.0.0.1:7902"
    assert n2.data == Path("/d/n2")
    arguments = " ".join(n2.arguments)
    assert "--raft 127.0.0.1:7802" in arguments
    assert "--peer n1=127.0.0.1:7801 --peer n3=127.0.0.1:7803" in arguments
    assert "n2=" not in arguments


def test_h19_default_ports_are_below_the_range_of_outgoing_connections() -> None:
    """A port in it may be taken when its node comes back, which cost a failover of ten seconds."""
    most = plans(dev.MAX_NODES, DEFAULT_PORT, Path("/d"))
    alone = NodeSettings()
    named = [address for plan in most for address in re.findall(r"127\.0\.0\.1:(\d+)", str(plan))]
    named += [alone.listen.rpartition(":")[2], alone.raft.rpartition(":")[2], str(HIGHEST)]
    assert len(named) > 3 * dev.MAX_NODES
    assert max(map(int, named)) < 32768


@pytest.mark.slow
def test_a_data_directory_keeps_its_sizes_until_others_are_given(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    made: list[NodePlan] = []
    monkeypatch.setattr(dev, "port_problem", lambda _: "")
    monkeypatch.setattr(dev_nodes, "COMMAND", (sys.executable, "-c", NODE))
    monkeypatch.setattr(dev, "_watch", lambda _, cluster: made.extend(cluster))

    def sizes_with(*flags: str) -> dict[str, str]:
        assert run("dev", "--data", str(tmp_path / "new"), *flags).code == 0
        return dict(re.findall(r"--(hot|warm|cold) (\S+)", " ".join(made[-1].arguments)))

    assert sizes_with() == {}
    assert sizes_with("--cold", "1GiB") == sizes_with() == {"cold": "1GiB"}
    with monkeypatch.context() as refused:
        refused.setattr(dev_nodes, "COMMAND", (sys.executable, "-c", SICK))
        assert run("dev", "--data", str(tmp_path / "new"), "--cold", "4MiB").code == 1
    assert sizes_with("--hot", "8MiB") == {"hot": "8MiB", "cold": "1GiB"}
    monkeypatch.setenv("TIERCLUSTER_COLD", "2GiB")
    assert sizes_with() == {"hot": "8MiB", "cold": "2GiB"}
    (tmp_path / "new" / f"{dev.SIZES}.new").mkdir()  # it runs even if it cannot keep them
    assert sizes_with("--hot", "9MiB")["hot"] == "9MiB"
    (tmp_path / "new" / dev.SIZES).write_text("damaged")
    assert dev.SIZES in run("dev", "--data", str(tmp_path / "new")).err


def test_only_the_first_five_nodes_vote() -> None:
    seven = plans(7, 7701, Path("/d"))
    assert [" ".join(p.arguments).count("--peer") for p in seven] == [4, 4, 4, 4, 4, 0, 0]
    assert all("--join" in p.arguments for p in seven[5:])


@pytest.mark.parametrize(
    ("flags", "places", "voters"),
    [
        ("--nodes 6 --zones 3", "h1z1 h2z2 h3z3 h4z1 h5z2 h6z3", 5),
        ("--nodes 6 --hosts 3", "h1 h2 h3 h1 h2 h3", 3),
        ("--nodes 5 --hosts 4 --zones 3", "h1z1 h2z2 h3z3 h4z1 h1z1", 3),
        ("--hosts 2", "h1 h2 h1", 3),
    ],
)
def test_nodes_and_votes_are_spread_over_the_pretended_domains(
    run: Run, monkeypatch: pytest.MonkeyPatch, flags: str, places: str, voters: int
) -> None:
    made: list[NodePlan] = []
    monkeypatch.setattr(dev, "run", lambda cluster, is_kept: made.extend(cluster) or 0)
    assert run("dev", *flags.split()).code == 0
    assert " ".join(re.sub(r"\w+=| ", "", plan.domains) for plan in made) == places
    assert ["--raft" in plan.arguments for plan in made] == [i < voters for i in range(len(made))]


@pytest.mark.parametrize(
    ("flags", "advice"),
    [("--hosts 4", "--nodes 4"), ("--zones 4", "--nodes 4"), ("--hosts 2 --zones 3", "--hosts 3")],
)
def test_a_domain_without_a_node_is_refused(run: Run, flags: str, advice: str) -> None:
    ran = run("dev", *flags.split())
    assert (ran.code, advice in ran.err) == (2, True)


def test_addresses_are_distinct_for_any_number_of_nodes() -> None:
    for count in (1, 3, dev.MAX_NODES):
        made = plans(count, 7701, Path("/d"))
        used = [word for p in made for word in p.arguments if word.startswith("127.0.0.1:")]
        mine = [where for p in made for where in (p.listen, p.http)]
        assert len(set(mine)) == 2 * count
        assert set(mine) <= set(used)


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    return Nodes(command=(sys.executable, "-c", NODE))


def test_a_node_is_ready_and_stops_when_asked(nodes: Nodes, tmp_path: Path) -> None:
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.wait_until_ready([plan], 20)
    assert nodes.stop_all() == []
    assert os.listdir(tmp_path) == ["n1"]
    assert nodes.processes["n1"].wait() == 0


def test_a_node_ends_when_our_end_of_its_input_is_closed(nodes: Nodes, tmp_path: Path) -> None:
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.wait_until_ready([plan], 20)
    nodes.inputs["n1"].close()  # the kernel does this for us when we are killed
    assert nodes.processes["n1"].wait() == 0


@pytest.mark.parametrize(
    ("code", "lost", "said"),
    [(0, 0, "data is kept: 7 entries"), (0, 2, "n1 could not save 2"), (1, 0, "saved nothing")],
)
def test_dev_says_that_data_is_kept_only_if_it_is(
    tmp_path: Path, code: int, lost: int, said: str
) -> None:
    line = f'{{"event": "saved", "entries": 7, "lost": {lost}}}'
    nodes = Nodes(command=("sh", "-c", f"echo '{line}' >&2; exit {code}"))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.processes["n1"].wait() == code
    nodes.stop_all(has_no_deadline=True)
    assert said in describe_saved_data([plan], nodes)[0]


@pytest.mark.parametrize(
    ("events", "said"),
    [
        ([("saved", 0)], "data is kept: 14 entries"),
        ([("saved", 2)], "n1.1 could not save 2"),
        ([("saved", 0), ("shard_started", 0), ("shard_died", 0)], "n1.1 saved nothing"),
        ([("shard_started", 0)], "data is kept in"),
        ([("shard_started", 0), ("shard_died", 0), ("shard_started", 0)], "n1.1 saved nothing"),
        ([("shard_removed", 0), ("saved", 2)], "data is kept: 7 entries"),
    ],
)
def test_dev_counts_what_each_shard_has_saved(
    tmp_path: Path, events: list[tuple[str, int]], said: str
) -> None:
    nodes = Nodes(command=("sh", "-c", "exit 0"))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.processes["n1"].wait() == 0
    nodes.stop_all(has_no_deadline=True)
    lines = [*(("n1.1", *event) for event in events), ("n1", "saved", 0)]
    facts = ({"shard": s, "event": event, "entries": 7, "lost": lost} for s, event, lost in lines)
    plan.log.write_text("\n".join(map(json.dumps, facts)))
    assert said in describe_saved_data([plan], nodes)[0]


def test_a_node_that_is_stopped_before_it_opens_its_disk_has_lost_nothing(tmp_path: Path) -> None:
    nodes = Nodes(command=("sh", "-c", f"cat; kill -{END_OF_INPUT:d} $$"))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    nodes.stop_all(has_no_deadline=True)
    assert describe_saved_data([plan], nodes) == [f"data is kept in {tmp_path}"]


def said_after(tmp_path: Path, script: str) -> str:
    nodes = Nodes(command=("sh", "-c", script))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.processes["n1"].wait() == 0
    nodes.stop_all(has_no_deadline=True)
    return describe_saved_data([plan], nodes)[0]


def test_dev_tells_of_a_loss_however_much_was_logged_after_it(tmp_path: Path) -> None:
    lossy = {"shard": "n1.1", "event": "saved", "entries": 7, "lost": 2}
    lines = [lossy, *[{"event": "noise" * 200}] * 100, {**lossy, "shard": "n1", "lost": 0}]
    (tmp_path / "lines").write_text("\n".join(map(json.dumps, lines)))
    assert said_after(tmp_path, f"cat {tmp_path}/lines >&2") == "n1.1 could not save 2 entries"


def test_what_an_earlier_run_has_saved_does_not_count(tmp_path: Path) -> None:
    line = '{"event": "saved", "entries": 7, "lost": 0}'
    assert "data is kept" in said_after(tmp_path, f"echo '{line}' >&2")
    assert "saved nothing" in said_after(tmp_path, "true")


def test_neither_the_end_of_a_node_nor_a_signal_is_lost_among_too_many_lines() -> None:
    lines = 3 * MAX_EVENTS
    children = Children()
    children.spawn("n1", ("sh", "-c", f"yes | head -n {lines}"))
    children.running["n1"].wait()
    wait_until(lambda: len(children.events) >= MAX_EVENTS, "the lines fill the inbox")
    assert children.events.tell(StopRequested())
    assert Ended("n1", 0) in [children.events.receive(20) for _ in range(lines + 2)]
    with children.running["n1"]:
        pass  # this closes its pipes


def test_a_node_that_does_not_stop_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dev_nodes, "STOP_S", 0.2)
    deaf = f"{NODE}; import signal; signal.pause()"
    nodes = Nodes(command=(sys.executable, "-c", deaf))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    assert nodes.wait_until_ready([plan], 20)
    assert nodes.stop_all() == ["n1"]
    assert nodes.processes["n1"].wait() == -signal.SIGKILL


def test_a_node_that_ends_before_it_is_ready_ends_dev_with_its_last_log_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dev, "port_problem", lambda _: "")
    monkeypatch.setattr(dev_nodes, "COMMAND", (sys.executable, "-c", SICK))
    with pytest.raises(Stop) as caught:
        dev.run(plans(1, 7701, tmp_path), is_kept=True)
    assert caught.value.message == "n1 exited with code 3: no such disk"
    assert "ready" not in capfd.readouterr().out


def test_dev_says_ready_reports_a_death_and_stops_on_sigterm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dev, "port_problem", lambda _: "")
    monkeypatch.setattr(dev_nodes, "COMMAND", (sys.executable, "-c", NODE))
    told: list[str] = []
    words = dev.print_note

    def listen(text: str) -> None:
        words(text)
        told.append(text)
        if text.startswith("ctrl-c"):
            pid = int(told[0].split("pid=")[1].split()[0])
            os.kill(pid, signal.SIGKILL)
        if "the others keep running" in text:
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(dev, "print_note", listen)
    assert dev.run(plans(2, 7701, tmp_path), is_kept=True) == 0
    out = capfd.readouterr().out
    cluster = "127.0.0.1:7701,127.0.0.1:7702"
    assert out == f"ready nodes=n1,n2 cluster={cluster} data={tmp_path}\n"
    assert any(t.startswith("n1 was killed by signal 9; the others keep running") for t in told)
    assert told[told.index("stopping; a second ctrl-c discards unsaved entries") + 1 :] == [
        "n1 was killed by signal 9 and saved nothing",
        "n2 exited with code 0 and saved nothing",
        "values that no other node saved are lost",
    ]


def test_a_stop_before_ready_is_no_error(tmp_path: Path) -> None:
    nodes = Nodes(command=("sh", "-c", "exec cat"))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    nodes.request_stop()
    assert nodes.wait_until_ready([plan], 20.0) is False
    nodes.stop_all()


def test_a_node_that_is_not_ready_in_time_is_named_with_its_log(tmp_path: Path) -> None:
    nodes = Nodes(command=("sh", "-c", "exec cat"))
    [plan] = plans(1, 7701, tmp_path)
    nodes.start(plan)
    with pytest.raises(Stop) as caught:
        nodes.wait_until_ready([plan], 0.01)
    nodes.stop_all()
    assert caught.value.message == f"not ready after 0.01 s: n1 (see {plan.log})"


def test_a_port_in_use_is_reported_before_any_node_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev, "port_problem", lambda _: "address already in use;")
    with pytest.raises(Stop, match="address already in use"):
        dev.run(plans(1, 7701, Path("/d")), is_kept=True)


def test_nodes_with_shards_have_room_for_their_ports() -> None:
    n1, n2 = plans(2, 7701, Path("/d"), ["--shards", str(dev.MAX_SHARDS)])
    assert (n2.listen, n2.http) == ("127.0.0.1:7711", "127.0.0.1:7911")
    assert "--peer n2=127.0.0.1:7811" in n1.command


def test_data_with_shards_is_not_started_on_the_ports_of_nodes_without(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dev, "run", lambda *_, **__: 0)
    (tmp_path / "n1/shards/1").mkdir(parents=True)
    assert run("dev", "--data", str(tmp_path)).code == 2
    assert run("dev", "--data", str(tmp_path), "--shards", "1").code == 0


def test_kept_data_keeps_its_voters_on_other_hosts(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node would vote with other --peer flags, and the cluster would never be ready."""
    commands: list[str] = []
    monkeypatch.setattr(dev, "run", lambda nodes, **_: commands.extend(n.command for n in nodes))
    marker = Marker("default", "n1", peers=(("n2", "h:2"), ("n3", "h:3")))
    DataDirectory(tmp_path / "n1/raft", marker, fsync=False).close()
    run("dev", "--data", str(tmp_path), "--nodes", "4", "--hosts", "2")
    assert ["--raft" in command for command in commands] == [True, True, True, False]


@pytest.mark.parametrize("flags", [(), ("--shards", "2")])
def test_port_zero_chooses_ports_that_are_free(
    run: Run, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...]
) -> None:
    made: list[NodePlan] = []
    tried: list[int] = []
    monkeypatch.setattr(dev, "run", lambda cluster, is_kept: made.extend(cluster) or 0)
    monkeypatch.setattr("tiercluster.common.ports.is_free", lambda port: not tried.append(port))
    assert run("dev", "--port", "0", *flags).code == 0
    used = {int(port) for plan in made for port in re.findall(r"127\.0\.0\.1:(\d+)", str(plan))}
    assert len(used) == 9
    assert used <= set(tried)


def test_kept_data_is_not_started_on_ports_that_its_voters_do_not_know(
    run: Run, tmp_path: Path
) -> None:
    marker = Marker("default", "n1", peers=(("n2", "h:2"), ("n3", "h:3")))
    DataDirectory(tmp_path / "n1/raft", marker, fsync=False).close()
    ran = run("dev", "--data", str(tmp_path), "--port", "0")
    assert (ran.code, "the port that n1 had on its first run" in ran.err) == (2, True)


def test_a_node_that_was_started_again_by_hand_stops_with_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dev, "port_problem", lambda _: "")
    monkeypatch.setattr(dev_nodes, "COMMAND", ("sh", "-c", "echo ready; exec cat"))
    # As a node does, it runs until it is told to watch its input, and that ends.
    shim = 'tiercluster() { echo; case "$*" in *--until-eof*) cat; touch saved;; esac; }; '
    told: list[str] = []
    pasted: list[subprocess.Popen[bytes]] = []

    def listen(text: str) -> None:
        told.append(text)
        if text.startswith("ctrl-c"):
            os.kill(int(told[0].split("pid=")[1].split()[0]), signal.SIGKILL)
        if command := text.partition("to restart it: ")[2]:
            shell = subprocess.Popen(
                ["sh", "-c", shim + command],
                cwd=tmp_path,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            pasted.append(shell)
            assert shell.stdout is not None
            assert shell.stdout.readline()
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(dev, "print_note", listen)
    try:
        assert dev.run(plans(2, 7701, tmp_path), is_kept=True) == 0
        assert (tmp_path / "saved").exists()
    finally:
        pasted[0].communicate()
    assert "n1 was started again by hand; see its own log for what it saved" in told


def test_a_node_that_ran_again_is_said_neither_to_have_kept_nor_to_have_lost_its_data(
    tmp_path: Path,
) -> None:
    nodes, [plan] = Nodes(), plans(1, 7701, tmp_path)
    nodes.restart_command(plan)
    with nodes.lifelines["n1"].path.open("rb"):
        assert nodes.running_again == ["n1"]
        nodes.note_restarted()
    nodes.stop_all()
    assert describe_saved_data([plan], nodes) == [
        "n1 was started again by hand; see its own log for what it saved",
        f"what the nodes have saved is in {tmp_path}",
    ]


def test_the_last_node_to_die_gets_no_restart_command_that_cannot_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dev, "port_problem", lambda _: "")
    monkeypatch.setattr(dev_nodes, "COMMAND", ("sh", "-c", "echo ready; exit 1"))
    with pytest.raises(Stop, match="run `tiercluster dev` again"):
        dev.run(plans(1, 7701, tmp_path), is_kept=False)
    assert "to restart it" not in capsys.readouterr().err
