"""A key file that has been edited or packed grants what it did before, or nothing."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from tiercluster.cli.main import cli
from tiercluster.cluster.net.curve_keys import read_public
from tiercluster.node.access.rights import Rights
from tiercluster.node.access.security import find_new_application, load_node_keys

Edit = Callable[[str], str]


def keygen(keys: Path, *flags: str) -> None:
    assert CliRunner().invoke(cli, ["keygen", "--out", str(keys), *flags]).exit_code == 0


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    keygen(tmp_path, "--client=ci", "--write=ci")
    return tmp_path


def rewrite(keys: Path, edit: Edit) -> None:
    file = keys / "clients/ci/client.key"
    file.write_bytes(edit(file.read_text()).encode())


HARMLESS: dict[str, Edit] = {
    "indented": lambda text: textwrap.indent(text, "  "),
    "with tabs": lambda text: textwrap.indent(text, "\t"),
    "not indented": lambda text: text.replace("    ", ""),
    "from Windows": lambda text: "\ufeff" + text.replace("\n", "\r\n"),
    "with comments": lambda text: "# for CI\n" + text.replace("rights", "rights  # see the wiki"),
}
UNCLEAR: dict[str, Edit] = {
    "a capital": lambda text: text.replace("rights", "Rights"),
    "a table": lambda text: text.replace("rights", "[rights]"),
    "a colon": lambda text: text.replace("rights", "rights:"),
    "no heading": lambda text: text.replace("rights", ""),
    "a heading in a comment": lambda text: text.replace("rights", "# rights"),
    "two files in one": lambda text: text.partition("rights")[0] + text,
}


@pytest.mark.parametrize("edit", HARMLESS.values(), ids=HARMLESS)
def test_layout_does_not_change_the_rights(keys: Path, edit: Edit) -> None:
    rewrite(keys, edit)
    assert load_node_keys(keys, "n1").restrictions == {"ci": Rights(write=("ci",))}


@pytest.mark.parametrize("edit", UNCLEAR.values(), ids=UNCLEAR)
def test_a_line_that_is_not_understood_is_named(keys: Path, edit: Edit) -> None:
    rewrite(keys, edit)
    with pytest.raises(ValueError, match=r"ci/client.key: line \d+ is not understood"):
        load_node_keys(keys, "n1")


@pytest.mark.parametrize("place", ["client.key", "nodes/n2.key"])
def test_a_restricted_key_in_a_place_that_grants_everything_is_refused(
    keys: Path, place: str
) -> None:
    shutil.copy(keys / "clients/ci/client.key", keys / place)
    with pytest.raises(ValueError, match="has restricted rights"):
        load_node_keys(keys, "n1")


def test_the_files_that_a_mac_adds_to_an_archive_are_ignored(keys: Path) -> None:
    before = load_node_keys(keys, "n1")
    for path in list(keys.rglob("*")):
        path.with_name(f"._{path.name}").write_bytes(b"\x00\x05\x16\x07Mac OS X")
    assert load_node_keys(keys, "n1") == before


def test_only_the_presented_key_of_a_new_name_is_found(keys: Path) -> None:
    known = load_node_keys(keys, "n1").credentials
    shutil.rmtree(keys / "clients/ci")
    keygen(keys, "--client=ada", "--client=bob", "--client=ci", "--read=shared")
    (keys / "clients/bob/client.key").write_text("half cop")

    ada, ci = (read_public(keys / "clients" / name / "client.key") for name in ("ada", "ci"))
    found = find_new_application(keys, ada, known)
    assert [(credential.name, credential.rights) for credential in found.values()] == [
        ("ada", Rights(("shared",)))
    ]
    assert find_new_application(keys, ci, known) == {}
