"""Manifests and records whose values have gone leave the listings at once, and the ledger soon."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.harness.memory_cluster import failed
from tests.harness.memory_parts import PIECE, SOON_S, Make, Nodes, make, three, value
from tests.harness.records import put_record
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import Retire
from tiercluster.memoize.calls import claims
from tiercluster.memoize.catalog import catalog
from tiercluster.memoize.catalog.records import NO_TOKENS, Record
from tiercluster.memoize.catalog.result_lists import list_results
from tiercluster.node.settings import MiB
from tiercluster.node.store.ledger import orphans
from tiercluster.operations.operations import Attachment, PeekOp
from tiercluster.operations.parts import ID_BYTES, Manifest
from tiercluster.values.encodings import ENVELOPE, MANIFEST, PERSISTENT, RAW
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.keys import CATALOG, Space
from tiercluster.values.limits import CLAIM_S

from .world import Node

__all__ = ["make", "three"]

SMALL, LARGE = b"small", value(1, 10 * PIECE)


@pytest.fixture(autouse=True)
def _clock(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The catalog's deadlines must lie ahead on the clock of these nodes."""
    monkeypatch.setattr(catalog, "monotonic", lambda: 1e9)


def store_result(nodes: Nodes, name: str, data: bytes, namespace: bytes = b"") -> None:
    """``namespace``: the one that its record names."""
    assert nodes.run(nodes.api.set(name, data, None, (), None, True))
    tokens = in_envelope(b"", RAW, Metadata())
    record = Record(namespace, "f", name.encode(), "", name, len(data), 0.0, 1.0, None, tokens, ())
    nodes.run(put_record(nodes.api, "f", record, PERSISTENT))


def listed(nodes: Nodes) -> list[str]:
    return [result.key for result in nodes.run(list_results(catalog.Catalog(nodes.api, "f:"), ""))]


def peeked(nodes: Nodes, name: str) -> PeekOp:
    nodes.send(peek := PeekOp((key(name),)))
    return peek


def lose_all(nodes: Nodes) -> None:
    for part in nodes.sent_parts():
        nodes.lose(part)


def load(nodes: Nodes, meanwhile: Callable[[], object]) -> bool:
    """Whether the result of a function for "k" is stored."""
    claim = claims.Claim(nodes.api, "k")
    nodes.run(claims.take(nodes.api, [claim]))
    assert claim.is_taken
    meanwhile()
    record = Attachment(b"\0{k}record", b"", 0.0)
    entry = claims.Entry(claim, *nodes.api.values.encode(SMALL), record)
    nodes.run(claims.store(nodes.api, [entry], None))
    return claim.state is claims.State.STORED


@pytest.mark.slow
def test_evicted_results_leave_the_listing_and_the_ledger(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=MiB)
    names = [f"k{number}" for number in range(14)]
    for name in names:
        store_result(one, name, LARGE)
    kept = [*filter(one.has, names)]
    assert len(kept) < len(names)
    assert sorted(listed(one)) == sorted(kept)
    one.wait(2 * SOON_S)
    assert one.count("persistent_entries") == 2 * len(kept)


@pytest.mark.slow
@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
def test_a_result_that_has_gone_leaves_the_ledgers_of_all_holders(
    three: Nodes, data: bytes
) -> None:
    store_result(three, "k", data)
    if data is SMALL:
        three.run(three.api.delete("k", None))
    lose_all(three)
    store_result(three, "stays", data)
    assert listed(three) == ["stays"]
    three.wait(2 * SOON_S)
    assert three.count("persistent_entries") == 2 * 2
    assert three.run(catalog.Catalog(three.api, "f:").read_record("k")), "to explain the miss"


def test_a_claim_is_not_listed_as_a_result(three: Nodes) -> None:
    store_result(three, "k", SMALL)
    three.run(three.api.delete("k", None))
    during: list[str] = []
    assert load(three, lambda: during.extend(listed(three)))
    assert during == []


@pytest.mark.slow
def test_a_retired_manifest_keeps_its_version_for_as_long_as_a_claim_lasts(three: Nodes) -> None:
    three.set("k", LARGE)
    assert load(three, lambda: (lose_all(three), three.wait(SOON_S)))
    assert three.count("orphans_retired") == 1
    assert orphans.MANIFEST_KEPT_S >= CLAIM_S


@pytest.mark.slow
def test_a_retired_manifest_that_is_about_to_expire_is_not_used_as_a_claim(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphans, "MANIFEST_KEPT_S", 2.0)
    three.set("k", LARGE)
    lose_all(three)
    three.wait(SOON_S)
    assert peeked(three, "k").ttls[0] < 2.0
    assert load(three, lambda: three.wait(2.0))


@pytest.mark.slow
@pytest.mark.parametrize("away", ["member", "disk"])
def test_a_manifest_stays_while_its_parts_may_come_back(three: Nodes, away: str) -> None:
    three.set("k", LARGE)
    other = next(node for node in three.cluster.nodes if node != three.cluster.owner("k"))
    three.cluster.down(other) if away == "member" else three.cluster.commit(failed(f"{other}/cold"))
    lose_all(three)
    three.wait(SOON_S)
    assert peeked(three, "k").ttls == [None]
    three.table(three.cluster.owner("k")).mark_dead(three.sent_parts()[0].id)  # as by an eviction
    three.wait(SOON_S)
    assert three.count("orphans_retired") == 1


def test_an_entry_that_was_written_again_is_not_retired(three: Nodes) -> None:
    store_result(three, "k", SMALL)
    (version,) = peeked(three, "k").versions
    store_result(three, "k", SMALL)
    retire = Retire((key("k"),), (version,), (1.0,))
    assert three.cluster[three.cluster.owner("k")].ask(retire).fields.found == (False,)
    assert peeked(three, "k").ttls == [None]


@pytest.mark.slow
def test_a_record_cannot_ask_about_another_namespace(three: Nodes) -> None:
    store_result(three, "k", SMALL, namespace=b"other")
    three.wait(SOON_S)
    assert three.count("orphans_retired") == 0


def test_the_record_by_which_version_0_1_lists_quick_rows_stays(make: Make) -> None:
    nodes = make(nodes=1, replicas=1)
    version = "1" * 16
    for arguments in ("2" * 32, "0" * 32):
        key = f"f:{{{arguments}}}:{version}:{'0' * 32}".encode()
        record = Record(b"", "f", key, version, "", 1, 0.0, 0.0, None, NO_TOKENS, ())
        nodes.run(put_record(nodes.api, "f", record, PERSISTENT))

    nodes.wait(3 * SOON_S)
    assert nodes.count("orphans_retired") == 1


def test_pages_cover_the_whole_ledger(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphans, "PAGE_ROWS", 4)
    one = make(nodes=1, replicas=1)
    for number in range(14):
        store_result(one, f"k{number}", SMALL)
        if number % 2:
            one.run(one.api.delete(f"k{number}", None))
    one.wait(3 * SOON_S)
    assert one.count("persistent_entries") == 2 * 7


@pytest.mark.slow
def test_short_processes_do_not_all_check_the_same_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphans, "PAGE_ROWS", 16)
    node, manifest = Node(), Manifest(RAW, PIECE, PIECE, bytes(ID_BYTES)).pack()
    for number in range(200):  # these stay
        node.set(number, b"", keys=(Space(CATALOG).encode_key(str(number)),))
    for number in range(40):
        node.set(number, in_envelope(manifest, MANIFEST, Metadata()), flags=ENVELOPE | PERSISTENT)
    node.wait(0.3)
    before = node.count("persistent_entries")
    for _ in range(10):
        node.start()
        node.wait(1.2)
    assert before - node.count("persistent_entries") > 12
