"""The nodes' reports put together, and names as people and monitors see them."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from tests.unit.node.monitoring.page.monitored import Monitored
from tiercluster.cluster.protocol.usage import NodeUsage, Usage
from tiercluster.node.common.messages import ShardStats, TierStats
from tiercluster.node.monitoring.page.document import usage_document
from tiercluster.node.monitoring.usage import summarize
from tiercluster.tiermap import Member, NodeState, TierMap
from tiercluster.values.labels import label_of

HOSTILE = (
    b'"} 1\nevil{a="',
    b"\x1b[2J\xc2\x9b",
    b"<img src=x>",
    b"\xff\\",
    "\u202e".encode(),
    b" ",
)
NAMES = (None, b"", b"other", b"(other)", b"(default)", b"\\x28other)", *HOSTILE)
MEMBERS = tuple(Member(f"n{n:02}", f"h:{n}") for n in range(96))
MAP = TierMap("c", 9, 7, MEMBERS, "")
HELD = Usage(b"a", 1, 10, 10), Usage(b"b", 2, 30, 20), Usage(None, 1, 1, 1)
REPORT = NodeUsage(7, 0.0, held=HELD, read=(Usage(b"a", hits=3, misses=1),))


def test_the_figures_of_96_members_add_up_and_those_beyond_the_limit_are_other() -> None:
    summary = summarize(MAP, {member.id: REPORT for member in MEMBERS}, 1)
    assert summary.usages == (Usage(b"b", 192, 2880, 20), Usage(None, 192, 1056, 10, 288, 96))
    assert summary.gaps == ()


def test_every_node_whose_figures_are_missing_is_named_and_another_ring_is_not_counted() -> None:
    tier_map = replace(MAP, members=(replace(MEMBERS[0], state=NodeState.DOWN), *MEMBERS[1:]))
    reports = {
        "n01": replace(REPORT, ring_version=6),
        "n02": NodeUsage(7),
        "n03": replace(REPORT, is_lacking=True),
    }
    summary = summarize(tier_map, reports, 9)
    assert summary.usages[1] == Usage(b"a", 1, 10, 10, 6, 2)
    assert [gap.partition(", so")[0] for gap in summary.gaps] == [
        "n00: down",
        "n04, n05, n06, n07, n08, and 87 more: no response",
        "n01, n02: not counted yet",
        "n03: some entries are in a failed tier, or still being copied",
    ]


@pytest.mark.slow
@given(st.lists(st.binary(max_size=4) | st.sampled_from(NAMES), unique=True))
def test_labels_are_visible_and_differ_as_their_namespaces_do(names: list[bytes | None]) -> None:
    labels = {label_of(name) for name in names}
    assert len(labels) == len(names)
    assert all(label.isprintable() and label == label.strip() != "" for label in labels)


def test_a_label_keeps_a_joiner_only_where_it_joins_something() -> None:
    for joined in ("👩\u200d🔬", "🏳\ufe0f\u200d🌈", "می\u200cرود"):
        assert label_of(joined.encode()) == joined
    for invisible in ("te\u200dam", "\u200d🔬", "🔬\u200d", "👩\u200d\u200d🔬"):
        assert "\u200d" not in label_of(invisible.encode())


def test_hostile_names_are_one_series_each_and_valid_json() -> None:
    scraped, usages = Monitored(), tuple(Usage(name, 1, 2, 3, 4, 5, 6.0) for name in NAMES)
    usage = NodeUsage(scraped.state.map.ring_version, 0.0, held=usages, read=usages)
    scraped.tell(ShardStats((TierStats(1, 2, 3, 4, 5),) * 3, (), ("closed",) * 3, usage=usage))
    families = {
        family.name: family.samples for family in text_string_to_metric_families(scraped.metrics())
    }
    for name, value in (("entries", 1), ("bytes", 2), ("hits", 4), ("misses", 5)):
        series = [
            (sample.labels, sample.value) for sample in families[f"tiercluster_namespace_{name}"]
        ]
        assert series == [({"name": label_of(namespace)}, value) for namespace in NAMES]
    assert scraped.metric("largest_entry_bytes") == 3
    assert scraped.metric("hottest_key_reads_per_second") == 6
    document = json.loads(usage_document(scraped.node.view(), {}).decode("ascii"))
    assert len(document["namespaces"]) == len(NAMES) - 1
