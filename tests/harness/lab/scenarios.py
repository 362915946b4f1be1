"""The table of all scenarios, by name."""

from __future__ import annotations

from dataclasses import replace

from . import addresses
from . import disk_faults as disk
from . import network_faults as net
from . import process_faults as process
from .clients import FOR_SPLITS, ON_DISK
from .emulator import Link
from .network import BadLinks
from .process_faults import HOUR_S
from .stage import Scenario

SPLITS = (
    Scenario("partition", net.one_alone, load=FOR_SPLITS),
    Scenario("partition_unheard", net.unheard, load=FOR_SPLITS),
    Scenario("partition_deaf", net.deaf, load=FOR_SPLITS),
    Scenario("flapping_link", net.flapping, load=FOR_SPLITS, hold_s=0.0),
    Scenario("leader_alone", net.leader_alone),
    Scenario("partition_one_pair", net.one_pair),
    Scenario("partition_two_of_five", net.two_of_five, nodes=5),
    Scenario("leader_without_peers", net.leader_without_peers),
)
LINKS = (
    Scenario("loss_5_percent", net.bad_links(Link(loss=0.05))),
    Scenario("delay_200_ms_round_trip", net.bad_links(Link(delay_s=0.1, jitter_s=0.01))),
    Scenario("delay_200_ms_each_way", net.bad_links(Link(delay_s=0.2, jitter_s=0.02))),
    Scenario(
        "duplicate_and_reorder",
        net.bad_links(Link(duplicate=0.2, reorder=0.2, delay_s=0.002, jitter_s=0.002)),
    ),
)
PROCESSES = (
    Scenario("kill_9", process.killed, hold_s=3.0),
    Scenario("sigstop", process.frozen),
    Scenario("kill_9_of_all", process.all_killed, hold_s=0.0, may_lose=True),
    Scenario("rolling_restart", process.rolling, hold_s=0.0),
    Scenario("other_voters", process.other_voters, hold_s=0.0),
    Scenario("wiped_disk", process.wiped, hold_s=3.0),
    Scenario(
        "power_cut_of_all", process.powerless, prepare=process.on_a_disk, hold_s=0.0, may_lose=True
    ),
    Scenario("journal_full", process.journal_full, prepare=process.on_a_small_journal, hold_s=3.0),
    Scenario(
        "clock_plus_1_h",
        process.clock_jumps(HOUR_S),
        prepare=process.with_a_wrong_clock,
        hold_s=3.0,
    ),
    Scenario(
        "clock_minus_1_h",
        process.clock_jumps(-HOUR_S),
        prepare=process.with_a_wrong_clock,
        hold_s=3.0,
    ),
)
ADDRESSES = tuple(
    Scenario(name, fault, prepare=addresses.by_name, flags=addresses.LISTEN, hold_s=0.0)
    for name, fault in {
        "addresses_move_in_turn": addresses.moved_in_turn,
        "addresses_move_at_once": addresses.moved_at_once,
    }.items()
)
DISKS = tuple(
    Scenario(name, disk.sick(spoil), prepare=disk.with_a_sick_disk, load=ON_DISK)
    for name, spoil in {
        "disk_eio": disk.errors,
        "disk_full": disk.full,
        "disk_corrupt": disk.flipped,
        "disk_torn": disk.torn,
        "disk_slow": disk.slow,
    }.items()
)

# A bad network can put several nodes out, one after the other, faster than they are backfilled.
NETWORKS = (
    *SPLITS,
    *(replace(links, network=BadLinks) for links in LINKS),
)

SCENARIOS = {
    scenario.name: scenario
    for scenario in (
        *(replace(network, may_lose=True) for network in NETWORKS),
        *PROCESSES,
        *(replace(move, may_lose=True) for move in ADDRESSES),
        *DISKS,
    )
}
