"""`export` and `import` against MinIO, a real S3 server (conda-forge's `minio-server`)."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.harness.cluster import wait_until
from tests.harness.pages import left_to
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.tunnel import UP, Tunnel
from tiercluster import local

from .archive_machines import MEASURED, Machine, steps_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.linux,
    pytest.mark.skipif(not shutil.which("minio"), reason="needs minio"),
]

USER = "tester"
PASSWORD = "hush-hush-hush"
URL = "s3://team/results.zip"
EXPORT = f"tiercluster export {URL} --local=cache"
IMPORT = f"tiercluster import {URL} --local=other"
MIB = 2**20


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install s3fs apart, because its pins would hold back the versions in constraints.txt."""
    folder = tmp_path_factory.mktemp("s3fs")
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", f"--target={folder}"]
    subprocess.run([*install, "s3fs>=2026.9"], check=True)
    return folder


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    """Run a server with the empty bucket "team", and yield its address."""

    def is_ready() -> bool:
        with suppress(OSError), urlopen(f"http://{address}/minio/health/cluster"):
            return True
        return False

    address = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "minio" / "team").mkdir(parents=True)
    env = environment(MINIO_ROOT_USER=USER, MINIO_ROOT_PASSWORD=PASSWORD, HOME=str(tmp_path))
    env |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    command = ["minio", "server", "--quiet", "--address", address, str(tmp_path / "minio")]
    with subprocess.Popen(command, env=env) as process:
        try:
            wait_until(is_ready, "MinIO is ready")
            yield address
        finally:
            process.kill()
    shutil.rmtree(tmp_path)  # up to several GB


@pytest.fixture
def machine(tmp_path: Path, server: str, driver: Path) -> Machine:
    made = Machine(tmp_path / "home")
    made.env = {name: value for name, value in made.env.items() if not name.startswith("AWS_")}
    made.env |= {
        "PYTHONPATH": str(driver),
        "AWS_ENDPOINT_URL": f"http://{server}",
        "AWS_ACCESS_KEY_ID": USER,
        "AWS_SECRET_ACCESS_KEY": PASSWORD,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_MAX_ATTEMPTS": "1",
        "no_proxy": "*",
    }
    return made


def store_value(machine: Machine, size_mib: int) -> None:
    chunk = os.urandom(MIB)
    with local(machine.checkout / "cache", size="4GiB") as cache, cache.open("key", "wb") as file:
        for _ in range(size_mib):
            file.write(chunk)


def ask_s3fs(machine: Machine, call: str) -> str:
    return machine.run(f'python -c "import s3fs; print(s3fs.S3FileSystem().{call})"').stdout.strip()


def test_the_guides_share_results_through_a_bucket(machine: Machine) -> None:
    commands, workflow = left_to("test_the_guides_share_results_through_a_bucket")
    for computed in (6, 0):
        shutil.rmtree(machine.home / ".cache", ignore_errors=True)
        assert machine.run(steps_of(workflow)).stdout.count("computed") == computed
    assert "already there: 6," in machine.run(commands).stderr
    assert ask_s3fs(machine, "ls('team')") == "['team/ci.zip', 'team/results.zip']"


@pytest.mark.parametrize("fault", ["cut", "SIGINT", "SIGKILL"])
def test_an_upload_that_breaks_off_leaves_only_the_old_archive(
    machine: Machine, server: str, fault: str
) -> None:
    store_value(machine, 1)
    machine.run(EXPORT)
    before = ask_s3fs(machine, "ls('team', detail=True)")
    store_value(machine, 150)
    with Tunnel(server, bytes_per_s=20 * MIB) as link:
        env = machine.env | {"AWS_ENDPOINT_URL": f"http://{link.address}"}
        export = subprocess.Popen(
            EXPORT.split(), cwd=machine.checkout, env=env, stderr=subprocess.PIPE, text=True
        )
        wait_until(lambda: link.carried[UP] > 65 * MIB, "the second part is on its way")
        if fault != "cut":
            export.send_signal(signal.Signals[fault])
            export.wait(WAIT_TIMEOUT_S)
    _, message = export.communicate(timeout=4 * WAIT_TIMEOUT_S)
    assert export.returncode == {"cut": 1, "SIGINT": 130, "SIGKILL": -9}[fault]
    assert len(message.splitlines()) <= 1, message
    assert message.startswith(f"error: cannot write {URL}") == (fault == "cut")
    assert ask_s3fs(machine, "ls('team', detail=True)") == before
    has_unfinished_upload = ask_s3fs(machine, "list_multipart_uploads('team')") != "[]"
    assert has_unfinished_upload == (fault != "SIGINT")


def test_a_large_archive_is_not_held_in_memory(machine: Machine) -> None:
    store_value(machine, 800)
    (machine.checkout / "measured.py").write_text(MEASURED)
    for call in ("export_archive cache", "import_archive other"):
        peak_mib = int(machine.run(f"python measured.py {call} {URL}").stdout) // 1024
        print(f"{call}: {peak_mib} MiB")
        assert peak_mib < 400
    assert machine.run("tiercluster scan --local=other").stdout == "key\n"


def test_thousands_of_values_are_imported_with_a_few_requests(machine: Machine) -> None:
    with local(machine.checkout / "cache") as cache:
        cache.set_many({f"key{number}": os.urandom(1000) for number in range(5000)})
    machine.run(EXPORT)
    log = machine.run(IMPORT, S3FS_LOGGING_LEVEL="DEBUG").stderr
    assert "imported: 5,000," in log
    assert 1 <= log.count("CALL: ") <= 3


def test_a_presigned_url_is_imported_and_its_signature_is_not_shown(machine: Machine) -> None:
    store_value(machine, 1)
    machine.run(EXPORT)
    url = ask_s3fs(machine, f"sign('{URL}')")
    command = 'tiercluster import "$URL" --local=other'
    assert "imported: 1," in machine.run(command, URL=url).stderr
    message = machine.run(command, code=1, URL=url.replace("results", "forged")).stderr
    assert message.endswith("forged.zip?***: the server answered with HTTP status 403\n")


def test_each_mistake_gets_one_clear_line(machine: Machine) -> None:
    store_value(machine, 1)
    for command, reason in {
        IMPORT: "no such file",
        EXPORT.replace("team", "typo"): "no such file, folder or bucket",
        EXPORT.replace("/results.zip", ""): "is a folder",
        EXPORT.replace("team", f"{USER}:{PASSWORD}@team"): "s3://***@team/results.zip",
        f"AWS_SECRET_ACCESS_KEY=wrong {EXPORT}": "check your credentials",
        f"AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY= {IMPORT}": "Unable to locate credentials",
    }.items():
        (line,) = machine.run(command, code=1).stderr.splitlines()
        assert reason in line
        assert PASSWORD not in line
