"""`tiercluster export` and `import` with real nodes, and the two guides that use them."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.pages import left_to
from tests.harness.process import environment
from tiercluster import export_archive, import_archive, local

from .archive_machines import MEASURED, Machine, steps_of


@pytest.fixture
def machines() -> Iterator[tuple[Machine, Machine]]:
    """The second is another user's, if this one is root."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        yield Machine(Path(folder, "one")), Machine(Path(folder, "two"), is_stranger=True)


class Server(ClusterUnderTest):
    def __init__(self, directory: Path) -> None:
        self.keys = directory / "credentials"
        env = {"TIERCLUSTER_CREDENTIALS": str(self.keys)}
        super().__init__(directory, nodes=1, flags=["--cold=256MiB"], env=env)
        assert self.cli("keygen", f"--out={self.keys}", "--node=n1").code == 0

    def variables(self, client: str, *flags: str) -> dict[str, str]:
        made = self.cli("keygen", f"--out={self.keys}", f"--client={client}", "--token", *flags)
        return {"TIERCLUSTER_CLUSTER": self.address(), "TIERCLUSTER_CREDENTIALS": made.out.strip()}


def test_export_and_import_move_a_value_and_refuse_a_cut_file(tmp_path: Path) -> None:
    def run(*words: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "tiercluster", *words]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, done.stderr

    file, value = tmp_path / "results.zip", os.urandom(9 * 2**20)
    with local(tmp_path / "cache") as cache:
        cache.set("large", value)
        assert export_archive(cache, file).values == 1
        cache.delete("large")
        assert [import_archive(cache, file).imported for _ in range(2)] == [1, 0]
        assert cache.get("large") == value
    os.truncate(file, file.stat().st_size - 1)
    code, said = run("import", "results.zip", "--local=new")
    assert (code, said.count("\n")) == (1, 1)
    assert said.startswith("error: results.zip is damaged, truncated")
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
def test_the_guide_for_ci(machines: tuple[Machine, Machine], tmp_path: Path) -> None:
    carrying, keygen, sharing = left_to("test_the_guide_for_ci")
    first, second = machines
    (secret,) = re.findall(r"(\w+): \$\{\{ secrets", carrying)
    assert first.run(steps_of(carrying), **{secret: "0" * 64}).stdout.count("computed") == 6
    os.link(first.home / "results.zip", second.home / "results.zip")  # with its owner and mode
    without = second.run("tiercluster import ~/results.zip --local", code=1).stderr
    assert "imported: 3, already there: 0, expired: 0, refused: 3" in without
    assert secret in without
    assert "computed" not in second.run(steps_of(carrying), **{secret: "0" * 64}).stdout

    with Server(tmp_path) as server:
        line = first.run(f"cd {tmp_path}; {keygen}").stdout.strip()
        server.processes["n1"].send(signal.SIGHUP)
        env = dict(zip(re.findall(r"(TIER\w+):", sharing), (server.address(), line), strict=True))
        ping = "tiercluster ping >/dev/null && echo up || true"
        wait_until(lambda: first.run(ping, **env).stdout, "the node accepts the credential")
        assert first.run(steps_of(sharing), **env).stdout.count("computed") == 6
        assert "computed" not in second.run(steps_of(sharing), **env).stdout


@pytest.mark.slow
def test_the_guide_for_slurm(tmp_path: Path) -> None:
    (script,) = left_to("test_the_guide_for_slurm")
    machine = Machine(tmp_path / "home")
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    for computed in (6, 0):
        assert machine.run(script, TMPDIR=str(scratch)).stdout.count("computed") == computed
        assert not [*scratch.iterdir()]


@pytest.mark.slow
def test_results_go_from_a_laptop_to_a_server_and_back(
    machines: tuple[Machine, Machine], tmp_path: Path
) -> None:
    (commands,) = left_to("test_results_go_from_a_laptop_to_a_server_and_back")
    there, back = commands.splitlines()[:2], commands.splitlines()[2:]
    laptop, colleague = machines
    server = Server(tmp_path)
    team, reader = server.variables("team"), server.variables("reader", "--read=*")
    with server:
        laptop.run("python pipeline.py")
        laptop.run(there[0], **team)
        denied = laptop.run(f"{there[1]} --json", code=6, **reader)
        assert json.loads(denied.stdout)["denied"] == 6
        assert "may not write" in denied.stderr
        said = laptop.run(there[1], TIERCLUSTER_NAMESPACE="mine", **team).stderr
        assert "imported: 6," in said
        assert "pass --into mine" in said
        assert "computed" not in colleague.run("python pipeline.py", **team).stdout
        assert "already there: 6," in laptop.run(there[1], **reader).stderr
        assert "imported: 3," in colleague.run("\n".join(back), **reader).stderr
        assert colleague.run("python pipeline.py local", **reader).stdout.count("computed") == 3

        assert server.cli("namespace", "limit", "small", "20MiB").code == 0
        full = laptop.run(f"{there[1]} --into small --json", code=1, **team)
        assert [json.loads(full.stdout)[name] for name in ("imported", "no_room")] == [4, 2]
        assert "quota" in full.stderr


@pytest.mark.slow
@pytest.mark.linux
def test_a_large_value_is_streamed_and_a_terminal_shows_progress(tmp_path: Path) -> None:
    file, source, target = (str(tmp_path / name) for name in ("large.zip", "source", "target"))
    with local(source) as cache, cache.open("large", "wb") as writer:
        for number in range(200):
            writer.write(bytes([number]) * 2**20)
    for call, directory in (("export_archive", source), ("import_archive", target)):
        command = [sys.executable, "-c", MEASURED, call, directory, file]
        assert int(subprocess.check_output(command)) < 130_000  # KiB
    with local(target) as cache, cache.open("large") as reader:
        assert all(reader.read(2**20) == bytes([number]) * 2**20 for number in range(200))
        ours, theirs = pty.openpty()
        command = [sys.executable, "-m", "tiercluster", "export", file, f"--local={target}"]
        with subprocess.Popen(command, stderr=theirs, env=environment(TERM="xterm")):
            os.close(theirs)
            shown = b""
            with open(ours, "rb", buffering=0) as terminal, suppress(OSError):
                while some := terminal.read(4096):
                    shown += some
    assert re.search(rb"exporting.*100%", shown)


@pytest.mark.slow
def test_an_export_gets_one_whole_value_of_a_key_that_is_overwritten(tmp_path: Path) -> None:
    file, keys = tmp_path / "results.zip", ("a", "b")

    def overwrite(stage: str, fraction: float) -> None:
        if 0 < fraction < 1 and cache.get("a")[0] == 1:
            old = {*(tmp_path / "cache").rglob("*.part")}
            cache.set_many(dict.fromkeys(keys, b"\2" * 9 * 2**20))
            wait_until(lambda: not any(map(Path.exists, old)), "the old parts are removed")

    with local(tmp_path / "cache") as cache:
        cache.set_many(dict.fromkeys(keys, b"\1" * 9 * 2**20))
        assert export_archive(cache, file, progress=overwrite).values == 2
        cache.clear()
        import_archive(cache, file)
        assert {frozenset(cache.get(key)) for key in keys} == {frozenset([1]), frozenset([2])}
