"""The indirect ways into another namespace, the files of rights, and the audit log's limits."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from xxhash import xxh3_64_intdigest

from tests.unit.node.shard_world import ShardUnderTest, key, only
from tiercluster.cli.run.keygen import keygen
from tiercluster.cluster.protocol.messages import (
    DeletePrefix,
    Kind,
    MovePart,
    Request,
    Role,
    Scan,
    Status,
    Subscribe,
)
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, Usage
from tiercluster.node.access.audit import MAX_LINES, WINDOW_S, AuditLog, Denials
from tiercluster.node.access.check import AccessCheck, Credential, bind
from tiercluster.node.access.rights import MAX_PATTERNS, MAX_REMEMBERED, Right, Rights, parse_rights
from tiercluster.node.access.security import load_node_keys
from tiercluster.node.store.tables import key_hashes
from tiercluster.operations.parts import PREFIX, Part, lease_key, value_id
from tiercluster.operations.selectors import EVERYTHING, Selection
from tiercluster.tiermap import Tier
from tiercluster.values.keys import CATALOG, UPLOADS, Space, scope_prefix

CI = Credential("ci", Role.CLIENT, Rights(("team",), ("ci", "*s")))


def may_scan(prefix: bytes) -> bool:
    return AccessCheck().refusal(CI, Kind.SCAN, Scan(prefix, 0, 1)) is None


@pytest.mark.parametrize("name", [b"ci", b"c", b"ci2", b"", b"x:ci"])
def test_internal_keys_belong_to_their_namespace(name: bytes) -> None:
    space = Space(name)
    prefixes = [subspace.prefix for subspace in (space, space.locks(), space.tags())]
    prefixes += Space(CATALOG).starting_with(scope_prefix(name)), lease_key(bytes(16), space.prefix)
    assert set(map(may_scan, prefixes)) == {name == b"ci"}


def test_no_prefix_spans_namespaces() -> None:
    catalog = Space(CATALOG)
    prefixes = PREFIX, catalog.prefix, catalog.starting_with(b"ci".hex()), Space(b"\0others").prefix
    assert not any(map(may_scan, prefixes))


@pytest.mark.parametrize("space", [Space(CATALOG), Space(UPLOADS)])
def test_the_companions_of_a_shared_namespace_are_no_way_around_a_quota(space: Space) -> None:
    for companion in space.locks(), space.tags():
        assert not may_scan(companion.starting_with(scope_prefix(b"ci")))


def test_a_part_cannot_be_written_under_the_id_of_another_key() -> None:
    for part in (Part(value_id(b"\4teamk", bytes(16)), 0, 0, 1, b"\2cik").pack(), b"junk"):
        refusal = AccessCheck().refusal(CI, Kind.MOVE_PART, MovePart(part, 0, 1, 0, True))
        assert refusal[0] is Status.BAD_REQUEST


def test_client_ids_depend_on_the_credential_but_not_on_its_rights() -> None:
    request = Request(Kind.SUBSCRIBE, 1, 1, 0, b"12345678", False, Subscribe(0))
    ours, same, other = (
        bind(credential, request)
        for credential in (CI, Credential("ci", CI.role), Credential("web", CI.role))
    )
    assert ours.client == same.client
    assert len({ours.client, other.client, request.client}) == 3


@pytest.mark.parametrize("may_delete_by_hash", [True, False])
def test_a_clear_spares_a_namespace_with_the_same_hash_unless_hashes_are_trusted(
    monkeypatch: pytest.MonkeyPatch, may_delete_by_hash: bool
) -> None:
    def colliding(data: bytes) -> int:
        return xxh3_64_intdigest(key("") if data == b"\2ci" else data)

    monkeypatch.setattr(key_hashes, "xxh3_64_intdigest", colliding)
    world = only(Tier.WARM)
    world.shard.store.may_delete_by_hash = may_delete_by_hash
    world.store("k", b"v")
    assert not world.ask(Scan(b"\2ci", 0, 9)).keys
    world.ask(DeletePrefix(b"\2ci", 0))
    world.tick(times=10)
    assert world.get("k") == (None if may_delete_by_hash else b"v")


def test_the_cursor_of_a_prefix_delete_counts_only_for_its_prefix() -> None:
    world = ShardUnderTest()
    world.store("k", b"v")
    cursor = world.ask(DeletePrefix(key(""), 0)).cursor
    world.tick(times=10)
    assert [world.ask(DeletePrefix(prefix, cursor)).count for prefix in (b"\2ci", key(""))] == [
        0,
        1,
    ]


# --- files ----------------------------------------------------------------------------------------


def run_keygen(out: Path, flags: str) -> int:
    return CliRunner().invoke(keygen, [f"--out={out}", *shlex.split(flags)]).exit_code


def test_rights_last_through_a_rotation_until_they_are_replaced(tmp_path: Path) -> None:
    out, steps = tmp_path / "keys", ("--rotate=start", "--rotate=switch", "--rotate=finish")
    first = "--node=n1 --client=ci --read=team --write=ci --write=*s"
    for number, flags in enumerate((first, "--client=ci", *steps)):
        assert run_keygen(out, f"{flags} --export={tmp_path}/{number}") == 0
        assert set(load_node_keys(tmp_path / f"{number}/n1", "n1").clients.values()) == {CI}
    shutil.copytree(out / "clients/ci", tmp_path / "copy")
    assert run_keygen(out, "--client=ci --write=*") == 0
    assert not load_node_keys(out, "n1").restrictions
    shutil.move(tmp_path / "copy", out / "clients")
    with pytest.raises(
        ValueError, match="has the same key as the credential ci, but different rights"
    ):
        load_node_keys(out, "n1")


def test_the_example_of_the_guide_gives_its_rights(tmp_path: Path) -> None:
    page = (Path(__file__).parents[4] / "docs/operate/teams.md").read_text()
    assert run_keygen(tmp_path, page.partition("keygen --out credentials")[2].splitlines()[0]) == 0
    assert load_node_keys(tmp_path, "n1").restrictions == {"ci": Rights(("team-a*",), ("ci",))}


def test_keygen_refuses_rights_that_it_would_not_apply(tmp_path: Path) -> None:
    too_many = "--client=a" + " --read=a" * (MAX_PATTERNS + 1)
    for flags in ("--read=a", "--client=a --read=a --rotate=start", too_many):
        assert run_keygen(tmp_path, flags) == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("text", [b'write = "a*"', b'reed = ["a"]', b"read = [1]", b"read = ["])
def test_a_mistake_in_a_file_of_rights_is_an_error(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"expected only|printable|end of document"):
        parse_rights(text)


# --- limits ---------------------------------------------------------------------------------------


def test_a_flood_in_the_audit_log_is_counted_and_hides_nothing_else() -> None:
    audit = AuditLog(log := Mock())
    for _ in range(MAX_LINES + 5):
        audit.tick(0.0)
        audit.note("denied", "ci")
    audit.note("denied", "web")
    audit.note("deleted", "ci")
    assert log.call_count == MAX_LINES + 2
    audit.tick(WINDOW_S)
    log.assert_called_with("audit_lines_omitted", credential="ci", of="denied", count=5)
    audit.note("denied", "ci")
    log.assert_called_with("denied", credential="ci")


def test_invented_namespaces_take_bounded_room() -> None:
    denials, count = Denials(), MAX_REMEMBERED + 1
    for number in range(count):
        denials.note(name := b"%d" % number)
        assert CI.rights.to_prefix(Space(name).prefix) is Right.NONE
    assert denials.usages()[MAX_NAMESPACES:] == (Usage(None, denied=count - MAX_NAMESPACES),)
    assert CI.rights.to_prefix.cache_info().currsize == MAX_REMEMBERED


def test_only_the_right_to_all_namespaces_allows_a_delete_of_everything() -> None:
    def is_allowed(selector: bytes, *write: str) -> bool:
        sender = Credential("app", Role.CLIENT, Rights(read=("*",), write=write))
        return AccessCheck().refusal(sender, Kind.DELETE_PREFIX, DeletePrefix(selector, 0)) is None

    assert is_allowed(EVERYTHING, "*")
    assert not is_allowed(EVERYTHING, "", "?*")
    pattern = Selection(Space(b"mine").prefix, "*:name").encode()
    assert is_allowed(pattern, "mine")
    assert not is_allowed(pattern, "other")
