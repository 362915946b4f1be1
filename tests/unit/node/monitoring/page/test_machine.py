"""The answers of a machine's shards, put together for monitors."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from tiercluster.node.monitoring.page.machine import merged_metrics, verdict

METRICS = b"""# HELP tiercluster_quorum Whether
# TYPE tiercluster_quorum gauge
tiercluster_quorum 1.0
# HELP tiercluster_finding 1 for each
# TYPE tiercluster_finding gauge
tiercluster_finding{kind="node_down",subject="n1.2"} 1.0
# HELP tiercluster_named Of a name
# TYPE tiercluster_named gauge
tiercluster_named{name="a {b} c"} 2.0
"""


def test_metrics_name_their_shard_unless_they_describe_the_cluster() -> None:
    text = merged_metrics({"n1": (200, METRICS), "n1.1": (200, METRICS), "n1.2": None}, {}, 0)
    found = {
        family.name.removeprefix("tiercluster_"): [(s.labels, s.value) for s in family.samples]
        for family in text_string_to_metric_families(text.decode())
    }
    assert found["quorum"] == [({"shard": "n1"}, 1), ({"shard": "n1.1"}, 1)]
    assert found["named"][1] == ({"shard": "n1.1", "name": "a {b} c"}, 2)
    assert found["finding"] == [({"kind": "node_down", "subject": "n1.2"}, 1)]
    assert [value for _, value in found["shard_up"]] == [1, 1, 0]


def test_a_machine_is_well_while_any_shard_is_and_says_which_are_not() -> None:
    assert verdict({"a": None, "b": (200, b"ok\n")}) == (200, b"a: is not responding\nb: ok\n")
    assert verdict({"a": None, "b": (503, b"drained\n")})[0] == 503
    assert verdict({"b": (200, b"ok\n")}, can_succeed=False)[0] == 503
