"""Scans and prefix deletes as scripts: no key is passed over, whoever owns it meanwhile."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.harness.options import cluster_options
from tiercluster import local
from tiercluster.cluster.protocol.messages import Count, DeletePrefix, Page, Scan
from tiercluster.cluster.protocol.routing import POSITION_BITS, Router, slot_of
from tiercluster.cluster.session.operations import DeletePrefixOp, MapOp, ScanOp
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.steps import Procedure, run
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.procedures.scans import KeyScan, delete_pattern, delete_prefix
from tiercluster.tiermap import Member, TierMap
from tiercluster.values.keys import Space


def map_of(*nodes: str) -> TierMap:
    version = 10 + len(nodes)
    return TierMap("c", version, version, tuple(Member(n, f"{n}:1") for n in nodes))


def api() -> Api:
    options = cluster_options("", None, "cbor", 1.0, "raise")
    return Api(options, Space(b""), Swallowed())


class Members:
    """Answers a script's steps. Successive map requests get these maps; the members know the last
    one. Members in ``gone`` go down when they are asked."""

    def __init__(self, *looks: TierMap, gone: tuple[str, ...] = ()) -> None:
        self.looks = list(looks)
        self.newest = Router(looks[-1])
        self.gone = gone
        self.asked: list[str] = []

    def run(self, procedure: Procedure[int]) -> int:
        error: TierclusterError | None = None
        while True:
            try:
                step = procedure.throw(error) if error else procedure.send(None)
            except StopIteration as end:
                return int(end.value)
            error = self.carry_out(step)

    def carry_out(self, step: object) -> TierclusterError | None:
        if isinstance(step, MapOp):
            step.router = Router(self.looks.pop(0) if self.looks[1:] else self.looks[0])
            return None
        assert isinstance(step, DeletePrefixOp)
        self.asked.append(str(step.node))
        if step.node in self.gone:
            self.newest = Router(self.looks[-1])
            return Unavailable(f"{step.node} went down")
        step.result, step.router = Count(1, -1), self.newest
        return None


def test_a_member_that_the_old_map_did_not_show_is_cleared_too() -> None:
    """The first look came from a member that was behind; n1 refused the old map, so the second
    look knows n3, which holds keys that were stored before the clear began."""
    members = Members(map_of("n1", "n2"), map_of("n1", "n2", "n3"))
    assert members.run(delete_prefix(api(), "")) == 4
    assert members.asked == ["n1", "n1", "n2", "n3"]


def test_slots_that_a_member_takes_over_after_its_clear_are_cleared_too() -> None:
    """n2 goes before it is asked: n1, which is done, has had copies of its keys."""
    before, after = map_of("n1", "n2"), map_of("n1")
    members = Members(before, after, after, gone=("n2",))
    members.newest = Router(before)
    assert members.run(delete_pattern(api(), "*0")) == 2
    assert members.asked == ["n1", "n2", "n1"]


class SlowToCount(Members):
    """Each answer counts one key, and the time is over after ``answers`` of them."""

    def __init__(self, tier_map: TierMap, answers: int) -> None:
        super().__init__(tier_map)
        self.answers = answers

    def carry_out(self, step: object) -> TierclusterError | None:
        if not isinstance(step, DeletePrefixOp):
            return super().carry_out(step)
        assert isinstance(step.fields, DeletePrefix)
        if len(self.asked) == self.answers:
            return DeadlineExceeded("no response in time")
        self.asked.append(f"{step.node}@{step.fields.cursor}")
        step.result, step.router = Count(1, 7), self.newest
        return None


def test_a_prefix_is_deleted_everywhere_before_anything_is_counted() -> None:
    members = SlowToCount(map_of("n1", "n2", "n3"), answers=5)
    assert members.run(delete_prefix(api(), "")) == 5, "a lower bound, and no error"
    assert members.asked == ["n1@0", "n2@0", "n3@0", "n1@7", "n1@7"]


def test_a_prefix_delete_that_has_not_reached_all_members_raises() -> None:
    members = SlowToCount(map_of("n1", "n2", "n3"), answers=2)
    with pytest.raises(DeadlineExceeded):
        members.run(delete_prefix(api(), ""))


# --- scans --------------------------------------------------------------------------------------

KEYS = [f"k{i}" for i in range(300)] + [f"{{one slot}}{i}" for i in range(50)]
PAGE = 20


class Owners:
    """Members that list the keys of their slots. The map changes before page ``changes_at``."""

    def __init__(self, before: TierMap, after: TierMap, changes_at: int) -> None:
        self.router, self._after, self._left = Router(before), Router(after), changes_at
        encoded_keys = sorted(api().space.encode_keys(KEYS))
        self.keys = {slot_of(key) << POSITION_BITS | at: key for at, key in enumerate(encoded_keys)}

    def carry_out(self, step: object) -> None:
        assert isinstance(step, MapOp | ScanOp)
        if isinstance(step, ScanOp):
            self.router, self._left = (
                self._after if self._left <= 0 else self.router,
                self._left - 1,
            )
            step.result = self._page(step)
        step.router = self.router

    def _page(self, step: ScanOp) -> Page:
        assert isinstance(step.fields, Scan)
        if self.router.tier_map.member(step.node or "") is None:
            raise Unavailable(f"{step.node} went down")
        own = [
            at for at, key in sorted(self.keys.items()) if self.router.owner_of(key) == step.node
        ]
        own = [at for at in own if at >= step.fields.cursor]
        return Page(tuple(self.keys[at] for at in own[:PAGE]), [*own[PAGE:], -1][0])

    def scan(self) -> list[str]:
        scanning, found = KeyScan(api(), "", None, None), []
        while not scanning.is_done:
            found += run(scanning.page(), self.carry_out)
        return found


THREE = map_of("n1", "n2", "n3")
CHANGES = {
    "none": THREE,
    "failover": replace(map_of("n1", "n2"), version=20, ring_version=20),
    "join": map_of("n1", "n2", "n3", "n4"),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_a_scan_lists_each_key_once_whenever_the_owners_change(change: str) -> None:
    for page in range(len(KEYS) // PAGE + 3):
        assert sorted(Owners(THREE, CHANGES[change], page).scan()) == sorted(KEYS), page


@pytest.mark.parametrize("namespace", ["", "ten bytes!", "n" * 150])
@pytest.mark.parametrize("odd_key", ["plain", "two\nlines", "\n", "cut \udce2\udc82"])
def test_a_scan_returns_keys_as_they_were_written(
    tmp_path: Path, namespace: str, odd_key: str
) -> None:
    keys = [odd_key, "grüße", "\0", "\udcac"]
    with local(tmp_path, namespace=namespace) as cache:
        assert list(cache.scan()) == []
        cache.set_many(dict.fromkeys(keys, 1))
        assert sorted(cache.scan()) == sorted(keys)


def test_keys_without_an_owner_are_not_reported_as_absent() -> None:
    with pytest.raises(Unavailable):
        Owners(map_of(), map_of(), 0).scan()
    with pytest.raises(Unavailable):
        Members(map_of()).run(delete_prefix(api(), ""))
