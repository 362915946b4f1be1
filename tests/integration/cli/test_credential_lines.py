"""A client's credentials as one line: where it works, and where it must not show."""

from __future__ import annotations

import pickle
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from tiercluster import Client
from tiercluster.cli.main import cli
from tiercluster.client.setup import connection_of
from tiercluster.cluster.net.curve_keys import CurveKeys, load_client_keys
from tiercluster.common.credentials import MAX_LINE_CHARS, VARIABLE, parse_line
from tiercluster.contrib.settings import client_arguments
from tiercluster.errors import SerializationError
from tiercluster.node.access.security import load_node_keys

from .conftest import Run

MakeLine = Callable[..., str]
HMAC_KEY = "TIERCLUSTER_HMAC_KEY"


@pytest.fixture
def make_line(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeLine:
    monkeypatch.chdir(tmp_path)

    def make(*flags: str, client: str = "web") -> str:
        (line,) = run("keygen", "--out=keys", f"--client={client}", "--token", *flags).out.split()
        return line

    return make


def keys_of(client: Client) -> tuple[bytes, ...]:
    with client:
        keys = connection_of(client).keys
        return (keys.public, keys.secret, keys.server) if keys else ()


def secrets_of(client: Client) -> tuple[bytes, ...]:
    with client:
        secret = client._options.secret  # noqa: SLF001 - only a cluster would show it
        return secret.keys() if secret else ()


def test_a_line_works_wherever_its_directory_does(
    make_line: MakeLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = make_line()
    monkeypatch.setenv(VARIABLE, line + "\n")
    clients = (
        Client(credentials=line),
        Client(credentials=f" {line[:70]}\r\n{line[70:]}"),
        Client(credentials=Path(line)),
        Client.from_env(),
        Client.from_url(f"tier://a:1?credentials={line}"),
    )
    assert set(map(keys_of, clients)) == {keys_of(Client(credentials="keys/clients/web"))}


def test_all_lines_share_one_secret_for_pickles_which_no_node_gets(
    make_line: MakeLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    web, ci = make_line(), make_line("--export=nodes", client="ci")
    shared = Path("keys/hmac_key").read_bytes().strip()
    assert secrets_of(Client(credentials=web)) == secrets_of(Client(credentials=ci)) == (shared,)
    assert not list(Path("nodes").rglob("hmac_key"))
    assert secrets_of(Client(credentials=make_line("--no-pickles"))) == ()
    monkeypatch.setenv(HMAC_KEY, "the team's own secret")
    assert secrets_of(Client(credentials=web)) == (b"the team's own secret",)
    assert parse_line(make_line()).hmac_key == b"the team's own secret"


@pytest.mark.parametrize("variable", ["", "the team's own secret"], ids=["random", "given"])
def test_a_directory_has_the_secret_of_its_line(
    make_line: MakeLine, run: Run, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(HMAC_KEY, variable)
    run("keygen", "--out=keys", "--client=web")
    copy = shutil.copytree("keys/clients/web", Path("copy"))
    monkeypatch.delenv(HMAC_KEY)

    expected = (variable.encode() or parse_line(make_line()).hmac_key,)
    for credentials in (copy, "keys", make_line(client="ci")):
        assert secrets_of(Client(credentials=credentials)) == expected
    assert stat.S_IMODE((copy / "hmac_key").stat().st_mode) == 0o600


@pytest.mark.usefixtures("make_line")
def test_the_operator_has_a_secret_without_any_application(run: Run) -> None:
    run("keygen", "--out=keys")
    assert secrets_of(Client(credentials="keys"))


@pytest.mark.usefixtures("make_line")
def test_a_secret_from_the_variable_is_saved_only_for_an_application_that_gets_it(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(HMAC_KEY, "the team's own secret")
    run("keygen", "--out=keys")
    run("keygen", "--out=keys", "--client=web", "--no-pickles")
    assert not list(Path("keys").rglob("hmac_key"))
    assert "was saved" in run("keygen", "--out=keys", "--client=web").err


def test_one_command_adds_the_secret_to_an_existing_directory_or_removes_it(
    make_line: MakeLine, run: Run
) -> None:
    line, folder = make_line(), Path("keys/clients/web")
    assert "removed from" in run("keygen", "--out=keys", "--client=web", "--no-pickles").err
    run("keygen", "--out=keys", "--client=other")
    assert secrets_of(Client(credentials=folder)) == ()

    assert "written to" in run("keygen", "--out=keys", "--client=web").err
    assert secrets_of(Client(credentials=folder)) == secrets_of(Client(credentials=line))
    assert keys_of(Client(credentials=folder)) == keys_of(Client(credentials=line))
    assert "written to" not in run("keygen", "--out=keys", "--client=web").err


def test_a_mounted_directory_gives_its_secret_to_workers_without_pickling_it(
    make_line: MakeLine,
) -> None:
    secret = parse_line(make_line()).hmac_key
    file = Path("keys/clients/web/hmac_key")
    file.symlink_to(file.rename("mounted").absolute())  # as in a Kubernetes volume
    file.chmod(0o644)

    with Client(**client_arguments({"credentials": "keys/clients/web"}, "shop")) as client:
        pickled = pickle.dumps(client)
    assert secret not in pickled
    assert secrets_of(pickle.loads(pickled)) == (secret,)


def test_a_damaged_secret_file_is_named_when_it_is_needed(make_line: MakeLine) -> None:
    make_line()
    Path("keys/clients/web/hmac_key").write_text("short")
    assert keys_of(Client(credentials="keys/clients/web"))
    with pytest.raises(SerializationError, match="web/hmac_key cannot be used"):
        secrets_of(Client(credentials="keys/clients/web"))


def test_a_full_rotation_replaces_the_secret_in_the_directories_that_have_it(
    make_line: MakeLine, run: Run
) -> None:
    old = secrets_of(Client(credentials=make_line()))
    make_line("--no-pickles", client="fork")
    for step in ("start", "switch", "finish"):
        run("keygen", "--out=keys", f"--rotate={step}")

    new = secrets_of(Client(credentials="keys/clients/web"))
    assert new not in (old, ())
    assert secrets_of(Client(credentials="keys")) == new
    assert secrets_of(Client(credentials="keys/clients/fork")) == ()
    assert secrets_of(Client(credentials=make_line())) == new


def test_an_adapter_signs_with_the_secret_of_its_line(make_line: MakeLine) -> None:
    line = make_line()
    ways = {"credentials": line}, {"url": f"tier://a:1?credentials={line}"}
    expected = client_arguments({"hmac_key": parse_line(line).hmac_key}, "")["serializer"]
    for options in ways:
        codec = client_arguments(options, "")["serializer"]
        assert codec.encode("value", b"key") == expected.encode("value", b"key")


def test_a_secret_that_is_too_long_for_a_line_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(HMAC_KEY, "x" * MAX_LINE_CHARS)
    ran = run("keygen", f"--out={tmp_path}", "--client=web", "--token")
    assert (ran.code, "too long" in ran.err) == (1, True)


@pytest.mark.parametrize("flags", [("--token",), ("--token", "--client=a", "--client=b")])
def test_a_line_is_for_one_client(run: Run, tmp_path: Path, flags: tuple[str, ...]) -> None:
    assert run("keygen", f"--out={tmp_path}", *flags).code == 2
    assert "--token" in run("keygen", f"--out={tmp_path}").err


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "damage",
    [
        lambda line: line[:-1],
        lambda line: line[:40],
        lambda line: line[5:],
        lambda line: line[:30] + line[30:].swapcase(),
        lambda line: f'"{line}"',
        lambda line: f"{VARIABLE}={line}",
        lambda line: line + "é",
        lambda line: line * 100,
    ],
)
def test_a_damaged_line_is_refused_and_not_quoted(
    make_line: MakeLine, damage: Callable[[str], str]
) -> None:
    damaged = damage(make_line())
    with pytest.raises(ValueError, match="damaged token: copy the whole token") as refused:
        Client(credentials=damaged)
    ran = CliRunner().invoke(cli, ["status", "--credentials", damaged])
    assert "damaged token" in ran.stderr
    assert damaged[25:40] not in f"{refused.value}{ran.stderr}"


@pytest.mark.parametrize("command", ["start", "dev", "config check node.toml", "doctor"])
def test_no_command_of_a_node_takes_or_shows_a_line(
    make_line: MakeLine, run: Run, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv(VARIABLE, line := make_line())
    Path("node.toml").touch()
    ran = run(*command.split())
    assert line[20:40] not in ran.out + ran.err
    assert ("a node needs a credentials directory" in ran.out + ran.err) == (command != "doctor")


def test_a_pickle_holds_keys_only_if_a_worker_cannot_get_them_from_its_environment(
    make_line: MakeLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(credentials=(line := make_line())) as client:
        assert line[20:40] not in repr(client) + repr(vars(client)) + repr(parse_line(line))
        carrying = pickle.dumps(client)
        monkeypatch.setenv(VARIABLE, line)
        referring = pickle.dumps(client)
    expected = keys_of(Client(credentials=line))
    assert line[20:40].encode() not in referring
    assert keys_of(pickle.loads(referring)) == expected
    assert secrets_of(pickle.loads(referring)) == (parse_line(line).hmac_key,)
    monkeypatch.delenv(VARIABLE)
    assert keys_of(pickle.loads(carrying)) == expected
    assert secrets_of(pickle.loads(carrying)) == ()


@pytest.mark.parametrize("empty", ["", "\n"])
def test_an_empty_secret_counts_as_no_credentials(
    empty: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, empty)
    assert keys_of(Client(credentials=empty)) == keys_of(Client.from_env()) == ()


def test_a_line_from_after_the_start_of_a_rotation_outlasts_it(
    make_line: MakeLine, run: Run
) -> None:
    def works(keys: CurveKeys) -> bool:
        node = load_node_keys(Path("keys"), "n1")
        return keys.public in node.credentials and node.server.public in (keys.server, *keys.others)

    before = load_client_keys(make_line())
    assert "--token" in run("keygen", "--out=keys", "--rotate=start").err
    during = load_client_keys(make_line())
    assert works(before)
    assert works(during)
    for step in ("switch", "finish"):
        run("keygen", "--out=keys", f"--rotate={step}")
        assert works(during)
        assert not works(before)


def test_a_line_in_place_of_an_address_is_refused_and_not_shown(
    make_line: MakeLine, run: Run
) -> None:
    line = make_line()
    for address in (line, f"{line}:7701", f"a:1,{line}", f"'{line}'"):
        with pytest.raises(ValueError, match="token, not an address") as raised:
            Client(address)
        said = [run("status", "--cluster", address).err, run("start", "--join", address).err]
        assert all("token, not an address" in text for text in said)
        assert not any(line[20:40] in text for text in (*said, str(raised.value)))


def test_a_full_rotation_replaces_the_secret_for_pickles_once(
    make_line: MakeLine, run: Run
) -> None:
    old = parse_line(make_line()).hmac_key
    assert "computed again" in run("keygen", "--out=keys", "--rotate=start").err
    new = parse_line(make_line()).hmac_key
    assert new != old
    for step in ("start", "switch", "finish"):
        run("keygen", "--out=keys", f"--rotate={step}")
        assert parse_line(make_line()).hmac_key == new


def test_a_rotation_says_which_secret_for_pickles_it_leaves(
    make_line: MakeLine, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = parse_line(make_line()).hmac_key
    assert "pickles stays" in run("keygen", "--out=keys", "--rotate=start", "--client=web").err
    assert parse_line(make_line()).hmac_key == old
    monkeypatch.setenv(HMAC_KEY, "the team's own secret")
    assert f"set {HMAC_KEY} to a" in run("keygen", "--out=keys", "--rotate=start").err


def test_line_is_another_name_for_the_token_option(run: Run, tmp_path: Path) -> None:
    command = ("keygen", f"--out={tmp_path}", "--client=web")
    token = run(*command, "--token").out
    assert parse_line(token) == parse_line(run(*command, "--line").out)
