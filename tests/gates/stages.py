"""Which tests each gate runs.

A test's marks narrow the choice of stages. Among those, the stage with the longest prefix of the
test's ID owns it. Each choice includes the empty prefix, so no test is left without a stage.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

SUBJECT_OF_ALL = ("constraints.txt", "tiercluster/common/", "tiercluster/platforms/")


class Marks(StrEnum):
    """Expressions for pytest's ``-m``, of which each test matches exactly one."""

    QUICK = "not slow"
    SLOW = "slow and not extra_seed"
    EXTRA_SEED = "extra_seed"


@dataclass(frozen=True, slots=True)
class Stage:
    """Tests that may run beside each other. Those marked ``alone`` follow them, one at a time.

    Attributes:
        prefixes: How the IDs of its tests begin, after ``tests/``.
        workers: The number of processes. Tests that mostly wait can use more than there are cores.
        timeout_s: A test that takes longer is taken to hang.
        subject: How the paths begin whose change calls for this stage, besides its own tests.
    """

    name: str
    prefixes: tuple[str, ...]
    marks: Marks = Marks.SLOW
    workers: int = 2
    timeout_s: int = 1200
    subject: tuple[str, ...] = ("",)

    def owns(self, test: str) -> bool:
        """Return whether the test with this ID belongs here, provided that it has these marks."""
        rivals = (stage for stage in STAGES.values() if stage.marks is self.marks)
        return max(rivals, key=lambda stage: _longest_match(stage, test)) is self

    def may_have_tests_in(self, file: str) -> bool:
        return self.owns(file) or any(f"tests/{start}".startswith(file) for start in self.prefixes)

    def is_about(self, file: str) -> bool:
        is_own = file.startswith("tests/") and self.may_have_tests_in(file)
        return is_own or file.startswith((*self.subject, *SUBJECT_OF_ALL))


def _longest_match(stage: Stage, test: str) -> int:
    matching = (prefix for prefix in stage.prefixes if test.startswith(f"tests/{prefix}"))
    return max(map(len, matching), default=-1)


def _rows(test: str, *rows: str) -> list[str]:
    return [f"{test}[{row}]" for row in rows]


def _function_tests(initials: str) -> tuple[str, ...]:
    return tuple(f"unit/memoize/test_{initial}" for initial in initials)


# These run side by side, each in one process, so that every file is imported only once. The longest
# come first. The tests of cached functions are divided because many of them examine all modules of
# the user that are loaded, and each test file is such a module.
MERGE = [
    Stage("quick-node", ("unit/node/", "simulation/"), Marks.QUICK),
    Stage("quick-tools", ("gates/",), Marks.QUICK),
    Stage("quick-functions-1", _function_tests("abc"), Marks.QUICK),
    Stage("quick-functions-2", _function_tests("dfghil"), Marks.QUICK),
    Stage("quick-functions-3", ("unit/memoize/",), Marks.QUICK),
    Stage("quick-unit", ("unit/",), Marks.QUICK),
    Stage(
        "quick-client",
        ("integration/client/", "integration/contrib/", "integration/cli/"),
        Marks.QUICK,
    ),
    Stage("quick-processes", ("",), Marks.QUICK),
]

EACH_FAULT_ONCE = (
    *_rows(
        "chaos/test_network.py::test_no_fault_makes_anything_old_visible",
        *("partition-1", "partition_one_pair-1", "loss_5_percent-1", "sigstop-1"),
        *("power_cut_of_all-1", "clock_minus_1_h-1", "disk_full-1", "disk_corrupt-1"),
    ),
    *_rows(
        "chaos/test_slow_links.py::test_no_call_fails_and_a_read_moves_its_value_once", "40-0.01"
    ),
    *_rows(
        "chaos/crashes/test_crashes.py::test_nothing_is_stale_or_lost",
        *("node-kill-8-0", "cluster-power-3-0"),
    ),
    "chaos/embedded/test_crowd.py::test_a_full_disk",
    "chaos/embedded/test_crowd.py::test_kills[100]",
    "chaos/embedded/test_crowd.py::test_power_cuts[5]",
    "chaos/embedded/test_crowd.py::test_the_last_call",
    "chaos/test_busy_disks.py",
    "chaos/test_computed_once.py::test_it_runs_once_although_a_node_is_lost[the lock-killed]",
    "chaos/test_demo_disk.py",
    "chaos/test_hostile.py::test_noise_on_every_port",
    "chaos/test_linearizable.py::test_the_history_is_linearizable_with_one_fault_at_a_time",
    "chaos/test_memory_limit.py",
    "chaos/test_outages.py::test_an_outage_costs_a_job_one_timeout[frozen]",
    "chaos/test_quorum_lost.py",
    "chaos/test_raft_disk.py",
    "chaos/test_rotation.py::test_all_keys_are_rotated",
    "chaos/test_single_server.py::test_changes_cost_only_their_results[2-unplugged]",
    "chaos/test_stop_of_all.py::test_the_command_keeps_every_value",
    "chaos/test_voters.py::test_a_dead_voter_is_replaced",
)
ON_A_FULL_CLUSTER = _rows(
    "chaos/test_full_cluster.py::test_a_full_cluster_keeps_its_costly_and_much_read_values",
    *("healthy-disk_failure", "healthy-node_drain", "dead_disk-kill"),
)
TEN_BUDGETS = _rows(
    "integration/performance/test_budgets.py::test_the_largest_request_stays_within_its_budget",
    *("GET-direct", "GET-zmq", "STORE-direct", "STORE-zmq", "DELETE_PREFIX-direct", "SCAN-zmq"),
    *("MOVE_PART-direct", "INSPECT-zmq", "REPLICATE-zmq", "TOP_KEYS-zmq"),
)

# These follow the merge gate in turn, so that a simulation never competes with real nodes.
RELEASE = [
    Stage(
        "unit",
        (
            "unit/",
            "simulation/scenarios/test_dead_disk.py",
            "simulation/scenarios/test_verbs_by_state.py",
        ),
    ),
    Stage("processes", ("",), workers=3),
    Stage(
        "browser",
        (
            "integration/monitoring/test_page.py",
            "integration/monitoring/test_page_as_operator.py",
            "integration/monitoring/test_page_figures.py",
        ),
        workers=1,  # a browser and three nodes keep two cores busy
    ),
    Stage("worlds", ("simulation/",)),
    Stage("faults", (*EACH_FAULT_ONCE, *ON_A_FULL_CLUSTER)),
    Stage("corpus", ("compatibility/corpus/", "compatibility/editors/")),
    Stage("suites", ("compatibility/suites/",)),
    Stage("systems", ("compatibility/systems/",)),
    Stage("budgets", TEN_BUDGETS),
]

# The only reasons for which the release gate may skip a test. Each test of the client is made for
# both its kinds, and these apply to one kind only.
LISTED_SKIPS = (
    "a mapping cannot be awaited",
    "test_async_client.py has its own",
    "the same script",
)

NODES = (
    "tiercluster/node/",
    "tiercluster/tiermap/",
    "tiercluster/cluster/",
    "tiercluster/operations/",
)
FUNCTIONS = ("tiercluster/memoize/", "tiercluster/values/", "tiercluster/client/")
REAL_NODES = (*NODES, "tiercluster/procedures/", "tests/harness/")
LONG_S = 2 * 3600

WEEKLY = [
    Stage("seeds", ("",), Marks.EXTRA_SEED, subject=("tiercluster/",)),
    Stage(
        "planted-bugs",
        ("simulation/test_planted.py", "simulation/words/test_words.py::test_a_planted_lie"),
        subject=(*NODES, "tests/simulation/"),
    ),
    Stage("all-faults", ("chaos/",), timeout_s=LONG_S, subject=REAL_NODES),
    Stage("network", ("chaos/test_network.py", "chaos/test_slow_links.py"), subject=REAL_NODES),
    Stage("full-disks", ("chaos/test_full_cluster.py", "chaos/crashes/"), subject=REAL_NODES),
    Stage(
        "embedded",
        ("chaos/embedded/",),
        timeout_s=LONG_S,
        subject=("tiercluster/embedded/", "tiercluster/operations/"),
    ),
    Stage("many-files", ("chaos/test_many_files.py",), timeout_s=LONG_S, subject=REAL_NODES),
    Stage("all-budgets", ("integration/performance/test_budgets.py",), subject=NODES),
    Stage("fuzzers", ("chaos/fuzz/",), subject=(*NODES, "tiercluster/values/")),
    Stage(
        "runbooks",
        (
            "chaos/test_containers.py",
            "chaos/test_disk_runbooks.py",
            "chaos/test_kubernetes.py",
            "chaos/test_node_runbooks.py",
            "chaos/test_operator_guides.py",
            "chaos/test_voter_runbooks.py",
            "integration/deployment/test_deploy_files.py",
            "integration/docs/test_help_examples.py",
            "integration/monitoring/test_monitoring.py",
        ),
        timeout_s=LONG_S,
        subject=(
            "compose/",
            "deploy/",
            "docs/",
            "tiercluster/cli/",
            "tiercluster/node/monitoring/",
        ),
    ),
    Stage(
        "other-suites",
        (
            "integration/contrib/test_foreign_suites.py",
            "integration/docs/test_checkout_commands.py::test_the_suite_of_django",
        ),
        workers=1,  # the suites install into one virtual environment
        timeout_s=LONG_S,
        subject=(
            *("tiercluster/contrib/", "tiercluster/values/"),
            *("tiercluster/procedures/", "tests/integration/contrib/upstream/"),
        ),
    ),
    Stage(
        "stack",
        (
            "chaos/test_embed_documents.py",
            "integration/contrib/test_directories.py::test_langchain",
            "integration/contrib/test_langchain.py",
            "integration/performance/test_benchmarks.py::test_the_job_with_a_real_model",
            "compatibility/stack/",
            "unit/memoize/test_bookkeeping.py::test_real",
            "unit/memoize/test_library_choices.py::test_real",
            "unit/memoize/test_models.py::test_a_sentence_transformer",
            "unit/memoize/test_reach.py::test_streamlit_sessions",
            "unit/values/test_libraries.py::test_lazy_data",
        ),
        subject=(*FUNCTIONS, "tiercluster/contrib/langchain.py", "docs/", "examples/"),
    ),
    Stage(
        "object-store",
        ("integration/archives/test_object_store.py",),
        workers=1,  # s3fs is installed once
        subject=("tiercluster/client/archives/", "tiercluster/cli/admin/archives.py"),
    ),
    Stage(
        "windows",
        ("compatibility/windows/",),
        workers=1,  # the tests share their installations
        timeout_s=LONG_S,
        subject=(
            *FUNCTIONS,
            "tiercluster/cluster/",
            "tiercluster/embedded/",
            "tiercluster/operations/",
        ),
    ),
    Stage(
        "commands",
        (
            "integration/performance/test_benchmarks.py",
            "integration/docs/test_checkout_commands.py",
        ),
        timeout_s=LONG_S,
        subject=("benchmarks/", "dev", "pyproject.toml", "README.md"),
    ),
]

GATES = {"test": MERGE, "release": MERGE + RELEASE, "weekly": WEEKLY}
STAGES = {stage.name: stage for stage in MERGE + RELEASE + WEEKLY}
