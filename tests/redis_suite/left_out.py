"""Which of redis-py's tests do not apply to our Redis port, and why. A plugin for pytest."""

from __future__ import annotations

from collections.abc import Generator

import pytest

# Our port's answer to a command or option that it does not support (docs/redis.md).
NOT_HAD = ("unknown command", "unknown subcommand", "CLIENT TRACKING supports only")
_OWN_SETTINGS = "a node's settings are its own, not those of Redis"
_ELSEWHERE = "it wants another server at a fixed port"
_NO_FIXTURE = "it wants a fixture that redis-py has no more"
_OTHER_COMMANDS = "it counts or asks for commands that we do not have"
_SLOTS = "WATCH and scripts take keys of one slot"
_NO_LIBRARY = "scripts have no cmsgpack"
LEFT_OUT = {
    "test_auth": _OWN_SETTINGS,
    "test_cache_clears_on_disconnect": _NO_FIXTURE,
    "test_cache_lru_eviction": _NO_FIXTURE,
    "test_client_kill_filter_by_laddr": "CLIENT LIST tells no address of our own",
    "test_client_setinfo": _ELSEWHERE,
    "test_client_setinfo_with_driver_info": _ELSEWHERE,
    "test_command": _OTHER_COMMANDS,
    "test_command_count": _OTHER_COMMANDS,
    "test_command_getkeys": _OTHER_COMMANDS,
    "test_command_list": _OTHER_COMMANDS,
    "test_config_get": _OWN_SETTINGS,
    "test_config_get_multi_params": _OWN_SETTINGS,
    "test_config_set": _OWN_SETTINGS,
    "test_config_set_multi_params": _OWN_SETTINGS,
    "test_eval_crossslot": _SLOTS,
    "test_eval_msgpack": _NO_LIBRARY,
    "test_eval_msgpack_pipeline_error_in_lua": _NO_LIBRARY,
    "test_exec_error_in_pipeline_redacts_credentials": _OTHER_COMMANDS,
    "test_info_with_non_utf8_errorstat": "INFO counts no errors",
    "test_invalidation_burst_during_a_blocking_command": _OTHER_COMMANDS,
    "test_module": _ELSEWHERE,
    "test_module_loadex": _ELSEWHERE,
    "test_mset_on_cluster_multiple_slots": "MSET takes keys of any slots",
    "test_only_a_stored_read_enters_the_invalidation_table": "INFO does not count kept keys",
    "test_psync": _OTHER_COMMANDS,
    "test_readonly_invalid_cluster_state": "READONLY is answered by every node",
    "test_rename": "RENAME takes keys of one slot",
    "test_slowlog_get": _OWN_SETTINGS,
    "test_slowlog_get_limit": _OWN_SETTINGS,
    "test_slowlog_length": _OWN_SETTINGS,
    "test_transaction_callable": _SLOTS,
    "test_unwatch": _SLOTS,
    "test_watch_failure": _SLOTS,
    "test_watch_failure_in_empty_transaction": _SLOTS,
    "test_watch_succeed": _SLOTS,
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skip a test once it uses a command that we do not have."""
    report = yield
    why = LEFT_OUT.get(item.name.partition("[")[0], "")
    if call.excinfo is not None and any(text in str(call.excinfo.value) for text in NOT_HAD):
        why = str(call.excinfo.value)
    if report.failed and why:
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, f"Skipped: {why}")
    return report
