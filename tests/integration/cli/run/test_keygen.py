"""Keys: made once, kept for good, readable by nodes and clients."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.cli.conftest import Run
from tiercluster.cli.run.keygen import STEPS
from tiercluster.cluster.net.curve_keys import (
    load_client_keys,
    read_generations,
    renewed,
    server_keys,
)
from tiercluster.node.access.security import load_node_keys


@pytest.fixture
def keys(run: Run, tmp_path: Path) -> Path:
    out = tmp_path / "keys"
    assert run("keygen", "--out", str(out), "--client", "web").code == 0
    return out


def test_a_node_finds_its_own_keys_and_those_of_the_others(keys: Path) -> None:
    found = load_node_keys(keys, "n2")
    assert [node for node, _ in found.nodes] == ["n1", "n2", "n3"]
    assert found.own.public == dict(found.nodes)["n2"]
    assert len(found.clients) == len(found.admins) == 1
    assert "secret" not in repr(found.server)


def test_an_export_has_all_that_a_node_needs_and_only_two_secrets(run: Run, keys: Path) -> None:
    for number, step in enumerate([(), *(("--rotate", step) for step in STEPS)]):
        export = keys.with_name(f"export{number}")
        assert run("keygen", "--out", str(keys), *step, "--export", str(export)).code == 0
        assert {folder.name for folder in export.iterdir()} == {"n1", "n2", "n3"}
        assert load_node_keys(export / "n2", "n2") == load_node_keys(keys, "n2")
        secrets = {f.name: f.stat().st_mode & 0o777 for f in export.glob("n2/**/*.key_secret")}
        assert secrets == {"cluster.key_secret": 0o600, "n2.key_secret": 0o600}


def test_a_revoked_node_gets_no_export(run: Run, keys: Path) -> None:
    (keys / "nodes" / "n2.key").unlink()
    run("keygen", "--out", str(keys), "--export", str(export := keys.with_name("export")))
    assert {folder.name for folder in export.iterdir()} == {"n1", "n3"}


@pytest.mark.parametrize("stem", ["nodes/n3", "clients/web/client"])
@pytest.mark.parametrize("is_made_anew", [False, True])
@pytest.mark.parametrize("done", [1, 2])
@pytest.mark.slow_after_first
def test_what_is_revoked_during_a_rotation_stays_out_and_the_rotation_ends(
    run: Run, keys: Path, stem: str, is_made_anew: bool, done: int
) -> None:
    for step in STEPS[:done]:
        run("keygen", "--out", str(keys), "--rotate", step)
    before = load_node_keys(keys, "n1").credentials.keys()
    for suffix in (".key", ".key_secret"):
        (keys / stem).with_suffix(suffix).unlink()
    revoked = before - load_node_keys(keys, "n1").credentials.keys()
    assert len(revoked) == 2
    anew = [("--node", "n3", "--client", "web")] if is_made_anew else []
    for arguments in [*anew, *(("--rotate", step) for step in STEPS[done:])]:
        assert run("keygen", "--out", str(keys), *arguments).code == 0
        assert not revoked & load_node_keys(keys, "n1").credentials.keys()


def test_a_rotation_of_one_key_ends_although_that_is_revoked(run: Run, keys: Path) -> None:
    for step in ("start", "switch"):
        run("keygen", "--out", str(keys), "--rotate", step, "--node", "n3")
    (keys / "nodes" / "n3.key").unlink()
    assert run("keygen", "--out", str(keys), "--rotate", "finish").code == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("stem", ["nodes/n3", "clients/web/client", "client", "cluster"])
@pytest.mark.parametrize("done", [1, 2])
def test_a_revoked_key_that_is_left_on_a_node_stays_out_when_its_name_is_reused(
    run: Run, keys: Path, stem: str, done: int
) -> None:
    def accepted() -> set[bytes]:
        found = load_node_keys(copy, "n1")
        return {*found.credentials, *found.servers}

    for step in STEPS[:done]:
        run("keygen", "--out", str(keys), "--rotate", step)
    copy = shutil.copytree(keys, keys.with_name("copy"))
    revoked = set(read_generations((keys / stem).with_suffix(".key")))
    assert len(revoked & accepted()) == 2
    for suffix in (".key", ".key_secret"):
        (keys / stem).with_suffix(suffix).unlink()
    assert run("keygen", "--out", str(keys), "--node", "n3", "--client", "web").code == 0
    shutil.copytree(keys, copy, dirs_exist_ok=True)
    assert not revoked & accepted()


def test_the_folder_of_an_application_need_not_be_listable(
    run: Run, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def iterdir(folder: Path) -> Iterator[Path]:
        if folder.is_relative_to(keys / "clients/web"):  # modes would not stop root
            raise PermissionError
        return listed(folder)

    for step in STEPS[:2]:
        run("keygen", "--out", str(keys), "--rotate", step)
    before, listed = load_node_keys(keys, "n1"), Path.iterdir
    monkeypatch.setattr(Path, "iterdir", iterdir)
    assert load_node_keys(keys, "n1") == before


def test_old_keys_that_a_copy_has_left_behind_are_reported(run: Run, keys: Path) -> None:
    copy = keys.with_name("copy")
    for step in STEPS:
        run("keygen", "--out", str(keys), "--rotate", step, "--node", "n3")
        shutil.copytree(keys, copy, dirs_exist_ok=True)
    assert load_node_keys(copy, "n1").old_folders == ("nodes/old",)
    (copy / "nodes" / "n3.key").unlink()
    assert load_node_keys(copy, "n1").old_folders == ()


def test_the_keys_of_other_programs_are_neither_changed_nor_exported(
    run: Run, tmp_path: Path
) -> None:
    out = tmp_path / "secrets"
    foreign = [out / folder / "tls.key" for folder in ("", "old", "next")]
    for file in foreign:
        file.parent.mkdir()
        file.write_text("private")
    for number, step in enumerate([(), *(("--rotate", step) for step in STEPS)]):
        export = tmp_path / str(number)
        assert run("keygen", "--out", str(out), *step, "--export", str(export)).code == 0
        assert not list(export.rglob("tls.key"))
    assert [file.read_text() for file in foreign] == ["private"] * 3
    assert load_node_keys(out, "n1").old_folders == ()


def test_a_key_whose_secret_is_kept_elsewhere_is_not_replaced(run: Run, keys: Path) -> None:
    (keys / "cluster.key_secret").unlink()
    ran = run("keygen", "--out", str(keys), "--client", "api")
    assert (ran.code, "cluster.key has no secret key here" in ran.err) == (0, True)
    assert server_keys(keys / "clients" / "api") == server_keys(keys / "clients" / "web")


def test_a_client_follows_a_rotation_after_it_has_changed_its_directory(
    run: Run, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(keys)
    before = load_client_keys("clients/web")
    monkeypatch.chdir(keys.parent)
    run("keygen", "--out", str(keys), "--rotate", "start")
    assert renewed(before).others


def test_half_a_next_pair_does_not_keep_a_key_from_being_rotated(run: Run, keys: Path) -> None:
    before = load_node_keys(keys, "n1").credentials.keys()
    run("keygen", "--out", str(keys), "--rotate", "start")
    (keys / "nodes/next/n2.key").unlink()
    for step in STEPS:
        run("keygen", "--out", str(keys), "--rotate", step)
    assert not before & load_node_keys(keys, "n1").credentials.keys()


def test_a_revoked_key_is_not_said_to_be_kept(run: Run, keys: Path) -> None:
    (keys / "nodes" / "n2.key").unlink()
    ran = run("keygen", "--out", str(keys), "--node", "n2")
    assert (ran.code, "n2.key_secret" in ran.err) == (6, True)


@pytest.mark.parametrize("folder", ["next", "nodes/old", "clients", "clients/web/next"])
def test_an_unreadable_folder_is_not_taken_for_an_empty_one(
    run: Run, keys: Path, folder: str
) -> None:
    shutil.rmtree(keys / folder, ignore_errors=True)
    (keys / folder).symlink_to(keys / folder)  # which not even root can read
    with pytest.raises(ValueError, match=f"cannot read {keys / folder}"):
        load_node_keys(keys, "n1")
    ran = run("keygen", "--out", str(keys), "--export", str(keys.with_name("export")))
    assert (ran.code, ran.err.startswith("error: cannot read")) == (1, True)


def test_a_client_keeps_its_keys_while_the_next_ones_are_unreadable(keys: Path) -> None:
    before = load_client_keys(keys)
    (keys / "next").symlink_to("x" * 300)  # an error that `Path.exists` raises, even for root
    assert renewed(before) is before


def test_no_secret_is_exported_into_the_directory_of_an_application(run: Run, keys: Path) -> None:
    assert run("keygen", "--out", str(keys), "--export", str(keys / "clients/web/n")).code == 2


def test_an_empty_directory_gets_the_default_nodes(run: Run, tmp_path: Path) -> None:
    (out := tmp_path / "empty").mkdir()
    assert "nodes/n3" in run("keygen", "--out", str(out), "--json").json["made"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("after", STEPS)
def test_an_application_that_is_added_during_a_rotation_knows_the_nodes_throughout(
    run: Run, keys: Path, after: str
) -> None:
    late = keys / "clients" / "late"
    for step in STEPS:
        assert run("keygen", "--out", str(keys), "--rotate", step).code == 0
        if step == after:
            run("keygen", "--out", str(keys), "--client", "late")
        assert not late.exists() or server_keys(late) == server_keys(keys)


def test_an_export_is_refused_before_anything_changes_if_it_exists(run: Run, keys: Path) -> None:
    ran = run("keygen", "--out", str(keys), "--rotate", "start", "--export", str(keys))
    assert (ran.code, "already exists" in ran.err) == (6, True)
    assert not (keys / "next").exists()


def test_every_secret_that_is_created_is_listed(run: Run, tmp_path: Path) -> None:
    out = tmp_path / "keys"
    listed = run("keygen", "--out", str(out), "--client", "web").out.split()
    assert {str(file) for file in out.rglob("*.key_secret")} <= set(listed)


def test_an_application_gets_a_directory_that_is_complete(keys: Path) -> None:
    web, operator = load_client_keys(keys / "clients" / "web"), load_client_keys(keys)
    node = load_node_keys(keys, "n1")
    assert web.server == operator.server == node.server.public
    assert {web.public} == node.clients.keys()
    assert {operator.public} == node.admins
    assert not list((keys / "clients" / "web").glob("cluster.key_secret"))


def test_secrets_are_for_their_owner_only(keys: Path) -> None:
    secrets = list(keys.rglob("*.key_secret"))
    assert len(secrets) == 6
    assert {file.stat().st_mode & 0o077 for file in secrets} == {0}


def test_existing_keys_are_kept_and_missing_ones_added(run: Run, keys: Path) -> None:
    before = load_node_keys(keys, "n1")
    document = run("keygen", "--out", str(keys), "--node", "n4", "--json").json
    assert document["made"] == ["nodes/n4"]
    assert document["kept"] == ["cluster", "client"]
    after = load_node_keys(keys, "n1")
    assert after.own == before.own
    assert [node for node, _ in after.nodes] == ["n1", "n2", "n3", "n4"]


@pytest.mark.parametrize("name", ["", "../n1", ".n1", "a/b"])
def test_a_name_that_is_a_path_is_refused(run: Run, tmp_path: Path, name: str) -> None:
    out = tmp_path / "keys"
    assert run("keygen", "--out", str(out), "--node", name).code == 2
    assert not out.exists()


def test_a_node_without_keys_is_told_how_to_make_them(keys: Path) -> None:
    with pytest.raises(ValueError, match="tiercluster keygen"):
        load_node_keys(keys, "n9")


# --- rotation -------------------------------------------------------------------------------------


def test_while_keys_are_rotated_a_node_knows_both_and_shows_one(run: Run, keys: Path) -> None:
    before, web = load_node_keys(keys, "n1"), load_client_keys(keys / "clients" / "web")
    assert run("keygen", "--out", str(keys), "--rotate", "start").code == 0
    started = load_node_keys(keys, "n1")
    assert started.own == before.own
    assert started.server == before.server
    assert len(started.credentials) == 2 * len(before.credentials)
    assert len(started.servers) == 2

    assert run("keygen", "--out", str(keys), "--rotate", "switch").code == 0
    switched, new_web = load_node_keys(keys, "n1"), load_client_keys(keys / "clients" / "web")
    assert switched.credentials.keys() == started.credentials.keys()
    assert set(switched.servers) == set(started.servers)
    assert switched.own != before.own
    assert switched.server.public == switched.servers[0] == new_web.server
    assert new_web.others == (web.server,)
    assert {web.public, new_web.public} == switched.clients.keys()
    assert not list((keys / "old").glob("*_secret"))

    assert run("keygen", "--out", str(keys), "--rotate", "finish").code == 0
    finished = load_node_keys(keys, "n1")
    assert finished.credentials.keys() == started.credentials.keys() - before.credentials.keys()
    assert finished.servers == (switched.server.public,)
    assert load_client_keys(keys / "clients" / "web").others == ()


def test_one_key_can_be_replaced_alone(run: Run, keys: Path) -> None:
    before = load_node_keys(keys, "n1")
    for step in ("start", "switch", "finish"):
        assert run("keygen", "--out", str(keys), "--rotate", step, "--client", "web").code == 0
    after = load_node_keys(keys, "n1")
    assert after.credentials.keys() - before.credentials.keys() == after.clients.keys()
    assert before.credentials.keys() - after.credentials.keys() == before.clients.keys()
    assert after.server == before.server


def test_rotation_steps_out_of_order_are_refused_in_one_line(run: Run, keys: Path) -> None:
    def rotate(step: str, *more: str) -> tuple[int, str]:
        done = run("keygen", "--out", str(keys), "--rotate", step, *more)
        return done.code, done.err

    assert rotate("switch") == (
        6,
        "error: no rotation is in progress: begin with `--rotate start`\n",
    )
    assert rotate("finish") == (
        6,
        "error: there are no old credentials to remove: `--rotate finish` must follow "
        "`--rotate switch`\n",
    )
    assert rotate("start", "--node", "n9")[0] == 6
    rotate("start")
    rotate("switch")
    assert rotate("start")[0] == rotate("switch")[0] == 6


@pytest.mark.parametrize("step", ["start", "switch", "finish"])
def test_every_rotation_step_is_refused_without_keys(run: Run, tmp_path: Path, step: str) -> None:
    ran = run("keygen", "--out", str(tmp_path), "--rotate", step)
    assert (ran.code, ran.out) == (6, "")
    assert not list(tmp_path.iterdir())


def test_a_second_start_says_that_it_made_nothing(run: Run, keys: Path) -> None:
    start = ("keygen", "--out", str(keys), "--rotate", "start")
    assert run(*start).err.startswith("the new credentials have a new secret")
    assert run(*start).err.startswith("the next credentials already exist")


def test_new_secrets_are_for_their_owner_only(run: Run, keys: Path) -> None:
    run("keygen", "--out", str(keys), "--rotate", "start")
    secrets = list(keys.rglob("*.key_secret"))
    assert len(secrets) == 12
    assert {file.stat().st_mode & 0o077 for file in secrets} == {0}


@pytest.mark.parametrize(
    "text",
    [
        "",
        f'public-key = "{"#" * 40}"',
        f'public-key = "{"~" * 40}"',
        "public-key",
        'curve\n public-key = "short"\n',
        "x" * 2**17,
    ],
)
def test_a_file_that_is_no_key_is_named_and_not_quoted(keys: Path, text: str) -> None:
    (keys / "nodes" / "n2.key").write_text(text)
    with pytest.raises(ValueError, match=r"n2\.key is not a key file"):
        load_node_keys(keys, "n1")


def test_a_pair_that_does_not_belong_together_is_refused(keys: Path) -> None:
    file, other = keys / "nodes" / "n1.key_secret", keys / "nodes" / "n2.key_secret"
    secret = other.read_text().partition("secret-key = ")[2]
    file.write_text(file.read_text().partition("secret-key = ")[0] + "secret-key = " + secret)
    with pytest.raises(ValueError, match="does not match its secret key") as error:
        load_node_keys(keys, "n1")
    assert secret.strip().strip('"') not in str(error.value)


def test_an_earlier_export_is_brought_up_to_date(run: Run, keys: Path) -> None:
    def files(folder: Path) -> dict[Path, bytes | None]:
        return {
            path.relative_to(folder): path.read_bytes() if path.is_file() else None
            for path in folder.rglob("*")
        }

    kept = keys.with_name("kept")
    run("keygen", "--out", str(keys), "--export", str(kept))
    shutil.rmtree(keys / "clients/web")
    (keys / "nodes/n3.key").unlink()

    for number, flags in enumerate([("--client=ada",), *(("--rotate", step) for step in STEPS)]):
        assert run("keygen", "--out", str(keys), *flags, "--export", str(kept)).code == 0
        fresh = keys.with_name(f"fresh{number}")
        run("keygen", "--out", str(keys), "--export", str(fresh))
        assert files(kept) == files(fresh)


def test_the_export_of_another_cluster_is_not_overwritten(run: Run, keys: Path) -> None:
    export = keys.with_name("export")
    run("keygen", "--out", str(keys.with_name("other")), "--export", str(export))
    before = load_node_keys(export / "n1", "n1")
    assert run("keygen", "--out", str(keys), "--export", str(export)).code == 6
    assert load_node_keys(export / "n1", "n1") == before


def test_patterns_are_split_and_trimmed(run: Run, keys: Path) -> None:
    rights = ["--read", "team-a*, x,", "--write", " bob"]
    assert run("keygen", "--out", str(keys), "--client", "ci", *rights).code == 0
    text = (keys / "clients" / "ci" / "client.key").read_text()
    assert '["team-a*", "x"]' in text
    assert '["bob"]' in text
