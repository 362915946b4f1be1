"""Which test carries out which procedure of the operator's guides."""

from __future__ import annotations

import re

import pytest

from tests import ROOT

DISKS = "chaos/test_disk_runbooks.py"
NODES = "chaos/test_node_runbooks.py"
VOTERS = "chaos/test_voter_runbooks.py"
# In these three files, a runbook's tests stand below a comment with its heading.
SECTION = re.compile(r"^# --- (.+?) -+\n(?:(?!# --- ).*\n)*?def test_", re.MULTILINE)
ELSEWHERE = {
    "Back up and restore": [
        "integration/archives/test_backups.py::test_a_second_user_gets_a_model_before_and_after"
    ],
    "Credentials and certificates": [
        "integration/cluster/test_new_node.py::test_a_new_key_is_asked_for_on_both_sides",
        "chaos/test_rotation.py::test_all_keys_are_rotated",
    ],
    "Nodes are too far apart": ["chaos/test_slow_links.py::test_doctor_names_a_node_that_is_too"],
    "A saturated disk": ["chaos/test_busy_disks.py::test_a_job_that_saturates_the_disks"],
    "A stuck disk": ["chaos/test_raft_disk.py::test_a_member_whose_journal_hangs"],
    "Start a cluster": [
        "integration/security/test_secrets.py::test_no_secret_is_shown_by_a_running"
    ],
    "Two clusters share an address": ["chaos/test_directories.py::test_a_stranger_is_critical"],
    "Add a node": [
        "integration/cluster/test_new_node.py::test_a_new_key_is_asked_for_on_both_sides",
        "integration/cluster/test_cluster_members.py::test_a_non_voter_joins_owns_keys_and_leaves",
    ],
    "Replace a disk": ["chaos/test_operator_guides.py::test_a_disk_is_replaced_under_a_service"],
    "Unequal disks": [
        "integration/cli/run/test_disk_size.py::test_the_default_weight_follows_the_size",
        "integration/cli/run/test_foreign_disks.py"
        "::test_a_swapped_disk_is_refused_but_not_a_new_one",
    ],
    "Remove a node": [
        "integration/cluster/test_cluster_members.py::test_a_non_voter_joins_owns_keys"
    ],
    "Change the number of shards": [
        "chaos/test_shards.py::test_a_machine_that_is_the_whole_cluster_changes_its_shards",
    ],
    "Use many cores and disks": [
        "chaos/test_shards.py::test_one_machine_has_one_door_of_each_kind",
        "chaos/test_shards.py::test_only_the_cold_tiers_on_a_failed_disk_fail_over",
    ],
    "Spread replicas across hosts and zones": [
        "chaos/test_lost_domain.py::test_six_nodes_in_three_zones_lose_no_value_with_a_zone",
        "chaos/test_lost_domain.py::test_three_hosts_of_four_shards_lose_no_value_with_a_host",
    ],
    "Open the ports": [
        "integration/security/test_direct_with_keys.py"
        "::test_values_of_every_size_take_the_direct_connection",
        "integration/security/test_direct_with_keys.py"
        "::test_calls_take_zeromq_while_the_port_does_not_answer",
    ],
    "Use etcd instead of Raft": [
        "integration/cluster/test_map_on_etcd.py::test_nodes_go_on_while_etcd_is_away",
        f"{VOTERS}::test_most_nodes_die_while_etcd_has_a_quorum",
    ],
    "Take a machine out of service": [
        "chaos/test_rolling_restart.py::test_one_after_the_other_goes_and_returns",
        "integration/cli/admin/test_machines.py::test_a_machine_is_drained_and_restored",
    ],
    "Stop and start the whole cluster": [
        "chaos/test_stop_of_all.py::test_the_command_keeps_every_value",
        "chaos/test_stop_of_all.py::test_the_keys_of_a_node_that_stays_away",
    ],
    "Rolling restart": [
        "integration/cluster/test_planned_work.py::test_a_rolling_restart_by_status_wait"
    ],
}
NOTHING_TO_DO = {
    "Size the cluster",
    "Use DNS names and changing addresses",
    # These need a service manager or a scheduler. Each says what was tested instead.
    "Run with systemd",
    "Run with Kubernetes",
}
ELSEWHERE |= {
    "Upgrade": ELSEWHERE["Rolling restart"],
    "The cluster is stopped": ELSEWHERE["Stop and start the whole cluster"],
    "Replicas or voters share a host or zone": ELSEWHERE["Spread replicas across hosts and zones"],
    "Run with Docker Compose": ["chaos/test_containers.py::test_a_cluster_in_containers_survives"],
    "The index does not fit in memory": [
        "unit/node/store/tables/test_packed_index.py::test_the_index_takes_its_room_from_the_tiers"
    ],
}
GUIDES = "".join(
    (ROOT / "docs" / name).read_text()
    for name in (
        "operate/troubleshooting.md",
        "operate/deployment.md",
        "operate/maintenance.md",
    )
)
HEADINGS = re.findall(r"^## (.+)$", GUIDES, re.MULTILINE)


def source(name: str) -> str:
    return (ROOT / "tests" / name).read_text()


@pytest.mark.parametrize(
    "heading", [heading for heading in HEADINGS if heading not in NOTHING_TO_DO]
)
def test_a_test_carries_out_the_runbook(heading: str) -> None:
    sections = [
        heading for name in (DISKS, NODES, VOTERS) for heading in SECTION.findall(source(name))
    ]
    assert heading in ELSEWHERE or any(section.startswith(heading) for section in sections)
    for test in ELSEWHERE.get(heading, ()):
        name, _, beginning = test.partition("::")
        assert f"def {beginning}" in source(name)
