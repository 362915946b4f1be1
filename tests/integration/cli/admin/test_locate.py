"""`locate`: where a key lives, or would, and why."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf

import pytest

from tests.harness.joins import joined
from tests.harness.memory_cluster import failed
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tests.integration.cli.conftest import Run
from tiercluster import Client
from tiercluster.cli.admin.locate import STATE_DESCRIPTIONS
from tiercluster.node.store.slot_states import LEGAL_STATES
from tiercluster.operations.key_slots import slot_of
from tiercluster.values.encodings import ENVELOPE, MANIFEST
from tiercluster.values.envelopes import NO_METADATA, in_envelope
from tiercluster.values.keys import encode_key, namespaced_key
from tiercluster.values.serialization import ValueCodec

KEY = "user:42"  # its preference is n2, n3, n1
SLOT = slot_of(namespaced_key(b"", encode_key(KEY)))
HEALTHY = {"backfill": "complete", "index": "loaded", "validation": "current"}


@pytest.fixture
def served() -> Iterator[ServedCluster]:
    with ServedCluster(3, replicas=2) as cluster:
        cluster.commit(failed("n2/cold"))
        yield cluster


@pytest.fixture
def namespace() -> str:
    return ""


def test_locate_prints_the_document_of_the_contract(run: Run, served: ServedCluster) -> None:
    assert run("locate", KEY, "--json").json == {
        "key": KEY,
        "owner": "n2",
        "preference": ["n2", "n3", "n1"],
        "tiers": {"hot": "n2/hot", "warm": "n2/warm", "cold": None},
        "version": served.map.version,
        "slot": SLOT,
        "slot_states": {"n2": HEALTHY, "n3": HEALTHY},
    }


def test_locate_escapes_the_key(run: Run) -> None:
    said = run("locate", "a\x1b[2Jb").out
    assert (r"a\x1b[2Jb" in said, "\x1b" in said) == (True, False)


def test_locate_shows_the_state_of_the_slot_on_each_holder(run: Run, served: ServedCluster) -> None:
    served["n3"].core.engine.store.completeness.postpone([SLOT], until=inf)
    rows = [line.split(maxsplit=1) for line in run("locate", KEY).out.splitlines()]
    assert ["n2", "complete and up to date"] in rows
    assert ["n3", "lacks entries, and has no room for them"] in rows
    assert run("locate", KEY, "--json").json["slot_states"]["n3"]["backfill"] == "postponed"


@pytest.mark.slow
def test_locate_says_which_holder_does_not_answer(run: Run, served: ServedCluster) -> None:
    served.kill("n3")
    rows = [line.split(maxsplit=1) for line in run("locate", KEY).out.splitlines()]
    assert ["n3", "unknown: the node did not answer"] in rows


def test_locate_has_words_for_every_state_but_the_normal_ones() -> None:
    assert set(LEGAL_STATES) - set(STATE_DESCRIPTIONS) == set(HEALTHY.values())


@pytest.mark.slow
def test_locate_says_whether_the_key_exists_in_which_tier_and_on_which_replicas(
    run: Run, client: Client
) -> None:
    out = run("locate", KEY).out
    assert out.startswith(f"{KEY} does not exist; n2 would own it; replicas: n3\n")
    assert "STORED IN" in out
    client.set(KEY, "Ada")
    assert run("locate", KEY).out.startswith(f"{KEY} is in n2/hot; replicas: n3\n")


def test_locate_says_why_a_tier_is_passed_over(run: Run) -> None:
    out = run("locate", KEY).out
    assert "n2/cold" in out
    assert "DOWN: 15 of 15 operations failed: io_error" in out


@pytest.mark.slow
def test_locate_names_the_hosts_and_zones_of_the_holders(run: Run, served: ServedCluster) -> None:
    assert "ZONE" not in run("locate", KEY).out
    n3 = served.map.members[2]
    again = replace(joined("n3"), id="again", cluster=served.map.cluster, address=n3.address)
    served.commit(replace(again, incarnation="b", expected=n3.incarnation, host="h3", zone="z3"))
    rows = [line.split() for line in run("locate", KEY).out.splitlines()]
    assert ["n2", "-", "-"] in rows
    assert ["n3", "h3", "z3"] in rows


@pytest.mark.slow
def test_locate_shows_the_size_of_a_value_that_it_cannot_decode(
    run: Run, served: ServedCluster
) -> None:
    with Client(served.address, serializer="pickle", timeout=WAIT_TIMEOUT_S) as pickling:
        pickling.set(KEY, ["x" * 2048], tags=["users"])
        assert run("locate", KEY).out.splitlines()[1] == "size: 2.0 KiB"
        pickling.invalidate_tag("users")
    assert run("locate", KEY).out.startswith(f"{KEY} does not exist")


def test_locate_shows_an_entry_that_only_claims_to_be_a_manifest(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = in_envelope(b"junk", MANIFEST, NO_METADATA), ENVELOPE
    monkeypatch.setattr(ValueCodec, "encode", lambda *_: forged)
    client.set(KEY, None)
    ran = run("locate", KEY)
    assert (ran.code, ran.out.splitlines()[1]) == (0, "size: 4 B")
