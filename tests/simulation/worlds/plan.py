"""The world that a seed stands for: its size, its contents and its faults."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from itertools import cycle
from math import inf
from random import Random
from zlib import crc32

from tiercluster.node.settings import (
    DetectorSettings,
    NodeSettings,
    RecoverySettings,
    TierSettings,
)
from tiercluster.values.keys import namespaced_key

SMALL_TIER_BYTES = 18_000  # a handful of entries: everything moves all the time

# Times are shorter than by default where they only make a world last longer. The detector's are
# those of the product.
RECOVERY = RecoverySettings(
    probe_interval_s=0.1,
    successes=2,
    stable_s=0.3,
    hold_down_s=0.8,
    hold_down_max_s=2.0,
    attempt_timeout_s=1.0,
    routine_probe_s=600.0,
)
IDLE_PROBE_S = 1.0  # in place of that, where the cluster is idle; other worlds end sooner

NEVER_S = 1e9
MANY = 80  # keys
NAMESPACES = (b"", b"a", b"users")
FILLERS = 30  # filler keys per node: they push the others out of memory
GROUPS = 12  # prefixes of the users' keys, in each namespace
SLOW_DISK = 3e5  # bytes a second
WORK = ("restart", "restart", "stop_all", "drain_node", "drain_tier", "drain_tier", "remove")
MISHAPS = (
    *("crash", "stop_all_badly", "sicken", "sicken", "sicken_heir", "sicken_heir"),
    "crash_in_a_drain",
)
PAUSES_S = (0.05, 0.3, 0.7, 1.5, 4.0)  # how long a process is stopped by a signal
FAULTS = (
    ("crash", 10),
    ("pause", 14),
    ("isolate", 8),
    ("cut", 8),
    ("one_way", 10),
    ("halves", 4),
    ("cut_client", 6),
    ("slow", 6),
    ("depose", 5),
    ("disk", 10),
    ("stop", 5),
    ("operator", 22),
    ("pause_client", 2),
    ("kill_all", 1),
    ("pause_many", 2),
    ("past", 4),
    ("kill", 10),
    ("two", 3),
    ("flap", 5),
)
OF_ONE_NODE = ("crash", "pause", "isolate", "stop", "cut_client", "kill")
OF_A_BUSY_HOST = tuple(fault for fault in FAULTS if fault[0] in ("crash", "kill", "stop"))
ALL_STOP = (*FAULTS, ("stop_all", 10))
PLANNED = (("drain", 10), ("roll", 10), ("restart_all", 3))
# scenarios that take thousands of worlds to arise by chance
RARE = tuple((name, 10) for name in ("alone", "doubt", "ousted", "lopsided", "lopsided_twice"))
# the methods of `trials.Trials` among which a world chooses
TRIALS = ("stuck", "walled_in", "most_die", "minority", "recovery", "recovery_after_a_cut")
OF_A_DOMAIN = (("crash_domain", 12), ("pause_domain", 6), ("isolate_domain", 6), ("stop_domain", 6))
# The voters, who come first and share no host, and "ZONE/HOST" of each node.
LAYOUTS = (
    (3, "a/h1 b/h2 c/h3 a/h4 b/h5 c/h6"),
    (3, "/h1 /h2 /h3 /h1 /h2 /h3"),
    (3, "/h1 /h2 /h3 /h1"),
    (3, "a/h1 b/h2 c/h3 a/h1 a/h4"),
    (3, "a/h1 /h2 /h3 a/h4 /h2"),
    (3, "a/h1 a/h2 b/h3 b/h4"),
    (1, "/h1 /h2 /h1 /h2"),
)
PLACES = ("/h1", "/h1", "/h2", "a/h3", "a/h3", "a/h4", "b/h5", "/")
# What becomes of a channel to a node. "": it offers none; a firewall has "dropped" its packets.
CHANNELS = ("open", "", "refused", "dropped")
IN_A_TRANSFER = ("in_a_transfer", 40)
# the methods of `crashes.Crashes` among which a world chooses
BEFORE_A_CRASH = (
    *("nothing", "nothing", "stop", "start", "restart", "drain", "late", "wiped", "alone"),
    *("sick_memory", "sick_disk", "sick_disk", "full_disk", "cold_dies"),
    *("slow_commits", "doubtful_commits", "blind_delete", "slots_return"),
    *("majority", "majority", "disks_away", "left_behind"),
)
# The methods of `absences.Absences`, each with its choices of nodes, voters and copies.
ABSENCES = {
    "away_beside_dead_disk": ((3, 0, 2), (3, 0, 2), (4, 3, 2)),
    "holders_away": ((3, 1, 2), (4, 3, 2), (4, 1, 3), (5, 0, 2)),
    "only_holder_away": ((3, 0, 1), (3, 0, 1), (2, 1, 1)),
    "crash_beside_dead_disk": ((3, 0, 2), (3, 0, 2), (3, 0, 3)),
    "late_owner": ((3, 0, 1), (3, 0, 2), (3, 0, 2), (3, 0, 3)),
}
# Nodes and voters (0: all), with their weights.
CRASHING = {
    (1, 0): 24,
    (2, 0): 3,
    (2, 1): 3,
    (3, 0): 14,
    (3, 1): 3,
    (4, 3): 1,
    (5, 0): 1,
    (5, 3): 1,
}
SICK_DISKS = tuple((name, 60 if name == "disk" else weight) for name, weight in FAULTS)
FIRST_KEYED_SEED = 90_000_000
FIRST_FULL_SEED = 64  # the worlds before it are one of each usual kind, and tests name them
FULL_DISK_BYTES = 96_000
PRECIOUS = b"precious"  # the namespace of `precious`
COSTLY = (*(f"costly{number}" for number in range(6)), "costly-large")
POPULAR = (*(f"popular{number}" for number in range(4)), "popular-large")
# the methods of `ordeals.Ordeals` among which a world chooses
ORDEALS = (
    *("disk_fails", "drain_disk", "drain_node", "roll", "crash"),
    *("pause", "join", "remove", "replace_disk"),
)
# The cases of `limping.LimpingDisks`: one disk limps, all do, one that the cluster needs does, or
# a healthy one is busy.
LIMPING = ("one", "one", "one", "all", "needed", "one", "busy")
LIMPING_SHARE = 0.2  # of the usual worlds that neither start full nor have a single server


@dataclass(frozen=True, slots=True)
class Plan:
    """One world. Times in virtual seconds."""

    seed: int
    nodes: int
    clients: int
    keys: tuple[bytes, ...]
    rough_s: float  # how long faults are injected
    fault_every_s: float
    call_every_s: float  # a client, on average
    uses_wire: bool  # peers' messages are encoded too
    spikes: float
    faults: tuple[tuple[str, int], ...] = FAULTS  # with their weights
    victims: tuple[str, ...] = ()  # nodes that crash, stop and pause; none: all
    replicas: int = 2
    counts: float = 0.25  # share of calls on counters, fillers apart
    ends_partitioned: bool = False  # with two nodes that do not reach each other
    is_roomy: bool = False  # memory has room for all, and only one node is ever out
    lags: float = 0.03  # probability that a member's Raft worker is late with a command
    touches: bool = False  # clients touch, and delete what they have seen
    slow_close_s: float = 0.0  # for up to so long a store is being closed
    is_direct: bool = False  # clients also have direct connections
    is_starved: bool = False  # other programs have the processors most of the time, from the start
    late: int = 0  # nodes that first join mid-run
    stop_grace_s: float = 0.5
    memory_bytes: int = SMALL_TIER_BYTES  # of hot and of warm, each
    is_full: bool = False  # clients read fillers and then store them, many more than fit
    is_on_etcd: bool = False  # the map, and not among the nodes
    voters: int = 0  # nodes that vote at first; operators change that. None: all, for ever
    has_autopilot: bool = False  # members become voters by themselves
    trial: str = ""  # at the end of a world with voters: a method of `trials.Trials`
    snapshots: float = 0.05  # probability that a lagging node learns only the newest map
    has_users: bool = False  # all kinds of calls and sizes, and small caps
    has_surges: bool = False  # now and then, users write and read all keys of one node at once
    is_idle: bool = False  # at first tiers fail and heal while hardly anybody calls (`idle`)
    is_spacious: bool = False  # the values exceed memory, and fit the disks easily
    cold_bytes: int = SMALL_TIER_BYTES
    stock: int = 120  # the users' keys
    largest_bytes: int = 900  # of the users' values
    disk_bytes_per_s: float = math.inf
    limping: str = ""  # in place of faults; from LIMPING
    has_claims: bool = False  # clients fill and invalidate keys as cached functions do (`claimers`)
    has_large_values: bool = False  # clients write and read values in parts (`large_users`)
    evicts_large_values: bool = False  # the disks are too small for them
    channels: tuple[str, ...] = ()  # one of CHANNELS for each node
    work: tuple[str, ...] = ()  # what operators do by the book, one thing after the other
    has_clock_steps: bool = False  # wall clocks jump by hours (`clock_steps`)
    has_reboots: bool = False  # also, machines reboot between two processes
    reassigns_addresses: bool = False  # a node may start at any free address (`addresses`)
    loses_domain: bool = False  # that of the victims, at the end (`lost_domain`)
    places: tuple[str, ...] = ()  # "ZONE/HOST" of each node; none: each has a machine of its own
    has_shards: bool = False  # the further nodes of a host are named like the shards of its first
    has_stalls: bool = False  # the disks under Raft logs can hang (`stalled_logs`, `stalls`)
    has_directories: bool = False  # they are emptied, damaged and put back (`directories`)
    only_calls: tuple[str, ...] = ()  # of `large_users`, equally often; none: all
    user_every_s: float = 0.04  # between two calls of `users`, on average
    has_persistence: bool = False  # most values are persistent, and must survive (`durability`)
    crashes: tuple[str, ...] = ()  # of all nodes, one after the other; from BEFORE_A_CRASH
    absence: str = ""  # in place of those; from ABSENCES
    max_changes: int = 0  # keys in the log of one slot; 0: as many as on a real node
    meanwhile: str = ""  # during the absence: a "join", a "drain" or a second "fault"
    limited: tuple[bytes, ...] = ()  # the namespaces that get quotas (`quotas`)
    begins_full: bool = False  # of cheap values, among which some are worth much (`precious`)
    dies_for_good: str = ""  # then a "disk" or a "node", until all is healed
    ordeals: tuple[str, ...] = ()  # then these, one at a time and in place of faults; from ORDEALS
    outage: tuple[str, ...] = ()  # the steps that a single server goes through (`single_server`)

    @property
    def has_parts(self) -> bool:
        return self.has_large_values or self.begins_full or bool(self.outage)

    @property
    def precious_keys(self) -> tuple[bytes, ...]:
        names = COSTLY + POPULAR if self.begins_full else ()
        return tuple(namespaced_key(PRECIOUS, name.encode()) for name in names)

    def persists(self, key: bytes, value: bytes) -> bool:
        """Return whether this value is written as persistent.

        A quarter of the keys never are, a quarter always, and the others with most values.
        """
        return self.has_persistence and crc32(value) % 4 < (0, 2, 3, 4)[crc32(key) // 7 % 4]

    @property
    def has_hash_secret(self) -> bool:
        """A secret changes the order of keys, and tests rely on the course of the lower seeds."""
        return self.seed >= FIRST_KEYED_SEED

    @property
    def all_keys(self) -> tuple[bytes, ...]:
        return (*self.keys, *self.fillers)

    @property
    def fillers(self) -> tuple[bytes, ...]:
        if self.has_users:
            names = [b"g%d/%d" % (i // len(NAMESPACES) % GROUPS, i) for i in range(self.stock)]
            return tuple(map(namespaced_key, cycle(NAMESPACES), names))
        count = FILLERS * self.nodes * (6 if self.is_full else 1)
        return tuple(namespaced_key(b"f", b"f%d" % i) for i in range(count))

    def tier_of(self, name: str) -> tuple[str, str]:
        """Return the zone and the host with which a node first starts."""
        zone, _, host = (
            dict(zip(self.names, self.places, strict=False)).get(name, "").partition("/")
        )
        return zone, host

    @property
    def seeds(self) -> tuple[str, ...]:
        return tuple(f"10.0.0.1:{name}" for name in self.names)

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(map(self._name, range(self.nodes)))

    def _name(self, at: int) -> str:
        place = self.places[at] if self.has_shards else "/"
        shard = self.places[:at].count(place) if place != "/" else 0
        return f"n{self.places.index(place) + 1}.{shard}" if shard else f"n{at + 1}"


def numbered_keys(count: int) -> tuple[bytes, ...]:
    return tuple(namespaced_key(b"", b"k%d" % i) for i in range(count))


def plan_of(seed: int) -> Plan:
    """Return the basic plan of a seed, which is the same on every call."""
    random = Random(f"plan {seed}")
    nodes = random.choices((1, 3, 5), (6, 84, 10))[0]
    keys = tuple(
        namespaced_key(random.choice(NAMESPACES), f"k{i}".encode())
        for i in range(random.randint(8, 20))
    )
    clients = random.choice((2, 3))
    random.random()  # unused, but the seeds that tests name keep their worlds only with this draw
    plan = Plan(
        seed=seed,
        nodes=nodes,
        clients=clients,
        keys=keys,
        rough_s=random.uniform(2.0, 5.0),
        fault_every_s=random.choice((0.3, 0.6, 1.2)),
        call_every_s=random.choice((0.03, 0.08)),
        uses_wire=random.random() < 0.1,
        spikes=random.choice((0.0, 0.0, 0.002, 0.02)),
    )
    return _special(plan, seed)


def usual_plan(seed: int) -> Plan:
    """Return the plan of a seed in a run without flags. Other kinds start from `plan_of`."""
    if seed >= FIRST_FULL_SEED and seed % 3 == 1:
        return single_plan(plan_of(seed))
    if seed >= FIRST_FULL_SEED and Random(f"begins full {seed}").random() < 0.5:
        return precious_plan(plan_of(seed))
    if seed >= FIRST_FULL_SEED and Random(f"limping {seed}").random() < LIMPING_SHARE:
        return limping_plan(plan_of(seed))
    kind = {4: users_plan, 10: users_plan, 8: mixed_plan, 13: returns_plan}.get(seed % 16)
    return sometimes_in_domains(kind(plan_of(seed)) if kind else plan_of(seed))


def sometimes_in_domains(plan: Plan) -> Plan:
    """Spread the nodes over random hosts and zones, for a quarter of the seeds.

    Some of the nodes later move to other hosts.
    """
    if plan.seed // 16 % 4 != 3:
        return plan
    random = Random(f"places {plan.seed}")
    is_rough = plan.faults in (FAULTS, ALL_STOP)
    return replace(
        plan,
        places=tuple(random.choices(PLACES, k=plan.nodes)),
        faults=(*plan.faults, *OF_A_DOMAIN, ("move", 6)) if is_rough else plan.faults,
        work=(*plan.work, "move", "move") if plan.work else (),
    )


def _special(plan: Plan, seed: int) -> Plan:
    """Add the traits shared by every n-th world."""
    replicas = Random(f"copies {seed}").choices((1, 2, 3), (2, 6, 3))[0]
    plan = replace(plan, replicas=replicas)
    if seed % 8 == 7:
        return replace(plan, rough_s=8.0, faults=SICK_DISKS)
    if seed % 16 == 3:
        return roomy_plan(plan, late=seed // 16 % 2)
    if seed % 16 == 14:
        return starved_plan(plan)
    if seed % 16 == 12 and plan.nodes > 1:
        return replace(plan, nodes=plan.nodes + 1, late=1)
    if seed % 16 == 5 and plan.nodes > 1:
        return replace(plan, ends_partitioned=True)
    if seed % 8 == 1:
        return replace(plan, touches=True, slow_close_s=0.6, faults=ALL_STOP)
    return plan


def roomy_plan(plan: Plan, late: int = 0) -> Plan:
    """Change a plan so that no write may be lost.

    There is room for all values, and every fault hits a single node.
    """
    if late:  # some of many keys move between the others, too
        plan = replace(plan, keys=numbered_keys(MANY))
    return replace(
        plan,
        nodes=3 + late,
        late=late,
        replicas=max(2, plan.replicas),
        # A node that skips a map gives up its copies, and the owner may be out.
        snapshots=0.0,
        rough_s=6.0,
        spikes=0.0,
        lags=0.0,
        is_roomy=True,
        victims=("n2",),
        faults=tuple(f for f in FAULTS if f[0] in OF_ONE_NODE),
    )


def planned_plan(plan: Plan, late: int = 0) -> Plan:
    """Plan a roomy world with planned work only.

    Operators drain, restore and restart nodes in quick succession, without waiting.
    """
    return replace(
        roomy_plan(plan, late),
        faults=PLANNED,
        victims=(),
        fault_every_s=0.4,
        touches=False,
        stop_grace_s=8.0,
    )


def moves_plan(plan: Plan) -> Plan:
    """Plan a world with `replicas = 1` in which nodes only join, drain and restart.

    Each value has one copy, and none may be lost.
    """
    return replace(planned_plan(plan, late=plan.seed % 2), replicas=1)


def mixed_plan(plan: Plan) -> Plan:
    """Add users who make all kinds of calls, with more data than memory holds."""
    random = Random(f"users' plan {plan.seed}")
    return replace(
        plan,
        has_users=True,
        is_spacious=False,
        is_roomy=False,
        is_direct=random.random() < 0.5,
        touches=True,
        call_every_s=0.15,
        memory_bytes=32_000,  # hot and warm take values of up to a sixteenth of that
        largest_bytes=random.choice((200, 1800, 1800, 5000, 5000)),
        cold_bytes=random.choice((100_000, 2**22)),
        has_surges=random.random() < 0.25,
    )


def users_plan(plan: Plan) -> Plan:
    """Plan a cluster that is operated as documented, on disks that may be slow.

    In every other such world things also fail, one at a time. Nothing excuses a miss.
    """
    random = Random(f"book {plan.seed}")
    late = int(random.random() < 0.25)
    plan = replace(
        mixed_plan(plan),
        nodes=3 + late,
        late=late,
        replicas=random.choice((2, 2, 2, 3)),
        is_spacious=True,
        cold_bytes=random.choice((2**20, 2**23)),
        disk_bytes_per_s=random.choice((math.inf, 2e6, SLOW_DISK)),
        work=WORK + MISHAPS * (random.random() < 0.5),
        faults=(),
        victims=(),
        rough_s=5.0,
        stop_grace_s=8.0,
        slow_close_s=0.0,
        spikes=0.0,
        lags=0.0,
        snapshots=0.0,
        is_starved=False,
        ends_partitioned=False,
    )
    if plan.disk_bytes_per_s > SLOW_DISK or plan.largest_bytes < 900:
        return plan
    # Several times what memory and its buffers hold, so that a backfill can outrun the disk.
    largest = random.choice((900, 900, 5000))
    return replace(plan, stock=420, memory_bytes=18_000, largest_bytes=largest, cold_bytes=2**23)


def busy_plan(plan: Plan) -> Plan:
    """Plan one server or three, whose disks are slow and shared with other programs.

    Nothing is broken, so nothing excuses a miss or a failover. Odd seeds have large values.
    """
    has_large_values = plan.seed % 2 == 1
    nodes = 1 if plan.seed % 3 == 0 else 3
    plan = replace(
        users_plan(plan),
        nodes=nodes,
        voters=0,
        late=0,
        replicas=2,
        has_persistence=True,
        disk_bytes_per_s=SLOW_DISK,
        work=(),
        faults=(("backup", 1),),
        fault_every_s=2.0,
        rough_s=10.0,
    )
    if not has_large_values:
        return plan
    plan = replace(plan, has_large_values=True, channels=CHANNELS[:1] * nodes, has_users=False)
    return replace(plan, keys=plan.keys[:8], has_surges=False, call_every_s=0.3, cold_bytes=2**23)


def limping_plan(plan: Plan) -> Plan:
    """Plan a world whose only fault is that disks are slow.

    Any 14 seeds in a row have each case of LIMPING, with small values and with large ones.
    """
    random = Random(f"limping plan {plan.seed}")
    limping = LIMPING[plan.seed % len(LIMPING)]
    if limping == "needed":  # no other disk has its values, or too few others would be left
        nodes, replicas = random.choice(((1, 2), (2, 2), (3, 1)))
    else:
        nodes, replicas = random.choice(((3, 2), (3, 2), (3, 3), (4, 2)))
    busy = busy_plan(plan)
    return replace(
        busy,
        limping=limping,
        nodes=nodes,
        replicas=replicas,
        channels=busy.channels[:1] * nodes,
        faults=(),
        disk_bytes_per_s=math.inf,
        clients=1,
        stock=60,
        has_surges=False,
        call_every_s=0.3,
        user_every_s=0.15,
    )


def returns_plan(plan: Plan) -> Plan:
    """Plan a world in which nodes repeatedly stop cleanly and return with their disks.

    Meanwhile users change the values on those disks. Even seeds are operated as documented. Odd
    seeds have all faults, and stops at any time.
    """
    if plan.seed % 2 == 0:
        return replace(users_plan(plan), work=("restart",), rough_s=6.0, has_surges=False)
    plan = replace(mixed_plan(plan), nodes=max(3, plan.nodes), replicas=max(2, plan.replicas))
    often = sum(weight for _, weight in FAULTS)
    return replace(
        plan,
        faults=(*FAULTS, ("come_back", often)),
        fault_every_s=0.6,
        rough_s=6.0,
        stop_grace_s=8.0,
        is_starved=False,
    )


def stops_plan(plan: Plan) -> Plan:
    """Plan a cluster of any shape that is repeatedly stopped as a whole, as documented.

    With an odd seed, a fault hits one node meanwhile.
    """
    random = Random(f"stops' plan {plan.seed}")
    nodes, voters = random.choice(((1, 0), (2, 0), (2, 1), (3, 0), (3, 0), (3, 0), (4, 1), (4, 3)))
    return replace(
        users_plan(plan),
        nodes=nodes,
        voters=voters,
        late=0,
        is_on_etcd=not voters and random.random() < 0.2,
        replicas=random.choice((1, 2, 2, 2, 3)),
        stock=60,
        disk_bytes_per_s=random.choice((math.inf, 2e6)),
        has_surges=False,
        work=("stop_all_badly",) if plan.seed % 2 else ("stop_all",),
    )


def crashes_plan(plan: Plan) -> Plan:
    """Plan a cluster of any shape whose nodes all crash, while most values are persistent.

    Every fourth world has all other faults too, on disks that may evict; every seventh has large
    values.
    """
    seed = plan.seed
    random = Random(f"crashes' plan {plan.seed}")
    ((nodes, voters),) = random.choices([*CRASHING], [*CRASHING.values()])
    has_places = nodes > 2 and random.random() < 0.3
    plan = replace(
        stops_plan(plan),
        has_persistence=True,
        crashes=tuple(random.choices(BEFORE_A_CRASH, k=1 + (random.random() < 0.5 / nodes))),
        nodes=nodes,
        voters=voters,
        late=int(0 < voters < nodes and random.random() < 0.4),
        places=tuple(random.choices(PLACES, k=nodes * has_places)),
        is_on_etcd=not voters and random.random() < 0.15,
        work=(),
        clients=1,
        keys=plan.keys[:8],
        stock=48,
        memory_bytes=SMALL_TIER_BYTES,
        call_every_s=0.08,
        user_every_s=0.12,
        rough_s=4.0,
    )
    if seed % 7 == 6:
        plan = replace(plan, has_large_values=True, channels=CHANNELS[:1] * nodes, has_users=False)
        plan = replace(plan, call_every_s=0.3, cold_bytes=2**23)
    if seed % 4 != 3:
        return plan
    return replace(
        plan,
        faults=(*FAULTS, ("disk", 20), ("fill", 5)),
        fault_every_s=1.5,
        is_spacious=False,
        cold_bytes=2**23 if plan.has_large_values else random.choice((30_000, 100_000, 2**22)),
        lags=0.03,
        snapshots=0.05,
    )


def absences_plan(plan: Plan) -> Plan:
    """Plan a world in which the last disks with some values go away and return.

    Meanwhile users change other values. Any five seeds in a row have each of ABSENCES; every
    seventh has large values and tags.
    """
    random = Random(f"absences' plan {plan.seed}")
    absence = list(ABSENCES)[plan.seed % len(ABSENCES)]
    nodes, voters, replicas = random.choice(ABSENCES[absence])
    meanwhile = random.choice(("", "", "", "join", "drain", "fault"))
    late = 1 if meanwhile == "join" else 0
    plan = crashes_plan(plan)
    return replace(
        plan,
        crashes=(),
        absence=absence,
        meanwhile=meanwhile,
        max_changes=random.choice((0, 0, 0, 0, 1, 3)),
        nodes=nodes + late,
        late=late,
        voters=voters or nodes * late,
        replicas=replicas,
        is_on_etcd=plan.is_on_etcd and not (voters or late),
        channels=plan.channels[:1] * (nodes + late),
        places=(),
        faults=(),
        stock=120,
        call_every_s=0.3,
        cold_bytes=2**23,
        is_spacious=True,
    )


def single_plan(plan: Plan) -> Plan:
    """Plan a single server with cached functions, whose disk fails.

    A quarter of these worlds have all other kinds of calls too, and a fifth have a full disk.
    """
    random = Random(f"single plan {plan.seed}")
    has_users = random.random() < 0.25
    is_spacious = random.random() < 0.8
    return Plan(
        seed=plan.seed,
        nodes=1,
        clients=1,
        keys=plan.keys[:8],
        outage=_outage(random),
        rough_s=0.0,
        faults=(),
        fault_every_s=inf,
        spikes=0.0,
        uses_wire=plan.uses_wire,
        channels=CHANNELS[:1],
        stop_grace_s=NodeSettings().stop_grace_s,
        has_persistence=True,
        has_users=has_users,
        touches=True,
        stock=36,
        call_every_s=0.3 if has_users else NEVER_S,
        user_every_s=0.3,
        is_spacious=is_spacious,
        cold_bytes=2**23 if is_spacious else FULL_DISK_BYTES // 2,
    )


def _outage(random: Random) -> tuple[str, ...]:
    """Draw a failure and some restarts, among which changes begin and the disk comes and goes."""
    steps: list[str] = []
    for end in random.choices(("stop", "stop", "crash"), k=random.choice((1, 1, 2, 2, 3))):
        steps += [end, "start"]
    at = 0
    for step in ("heal", "fail", "heal")[: random.choice((1, 1, 1, 3))]:
        at = random.randint(at, len(steps))
        steps.insert(at, step)
        at += 1
    steps.insert(0, "fail")
    if random.random() < 0.6:
        steps.insert(random.choice((0, 1, 1, random.randrange(len(steps)))), "change")
    else:
        steps.insert(1, "wait")  # for a function to end
    emptying = ("stop", "start") if random.random() < 0.4 else ()  # of memory
    if emptying and random.random() < 0.5:  # the disk fails between two runs
        steps.remove("fail")
        return ("stop", "fail", "start", *steps)
    return (*emptying, *steps)


def sometimes_persistent(plan: Plan) -> Plan:
    """Make most values persistent, for a fifth of the seeds."""
    return replace(plan, has_persistence=plan.seed % 5 == 1)


def quotas_plan(plan: Plan) -> Plan:
    """Plan one of six kinds of worlds in which some namespaces have quotas."""
    turn, kind = divmod(plan.seed, 6)
    kinds = users_plan, mixed_plan, crashes_plan, returns_plan, etcd_plan, large_plan
    unlimited = kinds[kind](plan_of(turn))
    return replace(
        unlimited,
        seed=plan.seed,
        limited=(b"a", b"f", b"large") if turn % 3 else (b"", b"f"),
        has_persistence=unlimited.has_persistence or (kind < 4 and turn % 2 == 1),
        is_roomy=False,
    )


def claims_plan(plan: Plan) -> Plan:
    """Plan a world whose clients call cached functions, and do little else."""
    rough = rough_plan(plan.seed)
    return replace(rough, has_claims=True, replicas=plan.replicas, uses_wire=True, call_every_s=0.3)


def large_plan(plan: Plan) -> Plan:
    """Plan one of eight kinds of worlds in which clients write and read large values.

    In a third of the worlds, channels do not reach some of the nodes.
    """
    seed = plan.seed
    random = Random(f"large plan {plan.seed}")
    plan = _for_large_values(seed % 8, plan_of(seed // 8), random)
    channels = random.choices(CHANNELS if random.random() < 1 / 3 else CHANNELS[:1], k=plan.nodes)
    return replace(
        plan,
        seed=seed,
        has_large_values=True,
        channels=tuple(channels),
        cold_bytes=random.choice((25_000, 60_000)) if plan.evicts_large_values else 2**23,
        keys=plan.keys[:8],
        has_users=False,
        has_surges=False,
        call_every_s=0.3,
        rough_s=6.0,
        is_starved=False,
    )


def _for_large_values(kind: int, plan: Plan, random: Random) -> Plan:
    """Plan the faults of one kind of world with large values.

    Odd kinds have planned work, even ones faults. In 3, 4 and 7 no loss is ever excused.
    """
    rough = rough_plan(plan.seed, *OF_ONE_NODE, "cut", "one_way", "pause_client")
    rough = replace(rough, replicas=plan.replicas, uses_wire=plan.uses_wire, fault_every_s=1.5)
    late = random.randrange(2)
    match kind:
        case 0 | 6:
            faults = (*ALL_STOP, IN_A_TRANSFER)
            return replace(rough, faults=faults, fault_every_s=0.8, evicts_large_values=not kind)
        case 1:
            return users_plan(plan)
        case 2:
            return replace(rough, faults=(*rough.faults, IN_A_TRANSFER))
        case 4:
            roomy = roomy_plan(rough, late)
            return replace(roomy, faults=(*roomy.faults, IN_A_TRANSFER), fault_every_s=0.6)
        case 5:
            return stops_plan(plan)
        case _:
            planned = planned_plan(rough, late)
            planned = replace(planned, fault_every_s=random.choice((0.4, 1.0)))
            if plan.seed % 3 == 2:
                planned = replace(planned, faults=(), work=WORK)
            return planned if kind == 3 else replace(planned, replicas=1)


def clocks_plan(plan: Plan) -> Plan:
    """Plan a world whose wall clocks jump, while nodes run and between their processes.

    By turns: nodes crash again and again; the cluster is stopped by the book; all faults and stops;
    all nodes are killed. In every other four of these worlds, machines also reboot.
    """
    seed = plan.seed
    match seed % 4:
        case 0:
            plan = rough_plan(seed, "crash", "kill", "pause", "isolate")
            plan = replace(plan, victims=("n2",), fault_every_s=0.5, call_every_s=0.1, rough_s=10.0)
        case 1:
            plan = replace(stops_plan(plan), work=("stop_all", "stop_all", "restart"))
            plan = replace(plan, keys=numbered_keys(MANY // 2), call_every_s=0.03, counts=0.05)
        case 2:
            plan = replace(rough_plan(seed), faults=ALL_STOP, touches=True, rough_s=5.0)
        case _:
            plan = replace(rough_plan(seed), faults=(*ALL_STOP, ("kill_all", 4)), rough_s=5.0)
    return replace(plan, has_clock_steps=True, has_reboots=seed % 8 >= 4)


def addresses_plan(plan: Plan) -> Plan:
    """Plan a world whose nodes come back at other addresses, often at each other's.

    By turns: all nodes crash, with persistent values; several nodes are down at once, among all
    other faults; the cluster is stopped by the book; large values meet crashes.
    """
    seed = plan.seed
    often_down = (("kill_all", 20), ("crash", 20), ("two", 10))
    match seed % 4:
        case 0:
            plan = replace(crashes_plan(plan), nodes=3, voters=0, late=0, places=())
            plan = replace(plan, channels=plan.channels[:1] * plan.nodes)
        case 1:
            plan = replace(rough_plan(seed), faults=(*ALL_STOP, *often_down), rough_s=5.0)
        case 2:
            plan = stops_plan(plan)
        case _:
            plan = replace(large_plan(plan_of(8 * seed + 2)), seed=seed, faults=often_down)
    return replace(plan, reassigns_addresses=True)


def full_plan(plan: Plan) -> Plan:
    """Plan full disks, which leave entries out and give second chances."""
    if plan.is_roomy:
        return plan
    return replace(plan, is_full=True, call_every_s=0.02, fault_every_s=1.2, touches=True)


def precious_plan(plan: Plan) -> Plan:
    """Plan disks that start full, with costly and much-read values among cheap ones.

    Even seeds have ordeals, and odd seeds all faults.
    """
    random = Random(f"precious plan {plan.seed}")
    rough = replace(
        rough_plan(plan.seed),
        begins_full=True,
        has_persistence=True,
        cold_bytes=FULL_DISK_BYTES,
        clients=2,
        call_every_s=0.4,
        uses_wire=plan.uses_wire,
        late=0,
        is_starved=False,
        ends_partitioned=False,
    )
    if plan.seed % 2 == 0:
        plan = _with_ordeals(rough, random)
    else:
        plan = replace(
            rough,
            nodes=min(plan.nodes, 4),
            replicas=plan.replicas,
            dies_for_good=random.choice(("", "", "disk")) if plan.nodes > 1 else "",
            faults=ALL_STOP,
            fault_every_s=random.choice((0.6, 1.2)),
            rough_s=2.5,
        )
    return replace(plan, channels=CHANNELS[:1] * plan.nodes)


def _with_ordeals(plan: Plan, random: Random) -> Plan:
    """Add ordeals to a plan, and enough nodes to survive them.

    Any 9 even seeds in a row have each ordeal. There are four nodes where three are too few. Beside
    a dead node the guard allows no drain.
    """
    ordeals = (ORDEALS[plan.seed // 2 % len(ORDEALS)],)
    dead_node = () if ordeals[0].startswith("drain") else ("node",)
    dies_for_good = random.choice(("", "", "", "disk", "disk", "disk", *dead_node))
    if not dies_for_good:
        ordeals = (random.choice(("disk_fails", "drain_disk", "crash", "pause")), *ordeals)
    takes_a_disk = not {"disk_fails", "drain_disk", "drain_node"}.isdisjoint(ordeals)
    needs_four = "remove" in ordeals or dies_for_good == "node" or (dies_for_good and takes_a_disk)
    late = ordeals.count("join")
    nodes = (4 if needs_four else 3) + late
    if dies_for_good == "node" and "remove" in ordeals:
        nodes += 1
    return replace(
        plan,
        dies_for_good=dies_for_good,
        ordeals=ordeals,
        nodes=nodes,
        late=late,
        voters=3 if late or dies_for_good == "node" else 0,
        replicas=2 if dies_for_good else random.choice((2, 2, 2, 3)),
        faults=(),
        stop_grace_s=8.0,
        spikes=0.0,
        lags=0.0,
        snapshots=0.0,
    )


def many_plan(plan: Plan) -> Plan:
    """Plan ten members, among which pings are rarer and changes of replicas wait.

    With an odd seed, only three are grantors at first.
    """
    return replace(plan, nodes=10, voters=3 * (plan.seed % 2))


def domains_plan(plan: Plan) -> Plan:
    """Plan a world whose nodes share hosts and zones, which fail as a whole.

    With an even seed all faults hit one domain, and nothing may be lost; with an odd seed there are
    all other faults, too. Up to a quarter have their map on etcd.
    """
    random = Random(f"domains' plan {plan.seed}")
    voters, layout = random.choice(LAYOUTS)
    places = tuple(layout.split())
    rough = replace(rough_plan(plan.seed), replicas=plan.replicas, is_starved=False, late=0)
    if plan.seed % 2:
        plan = replace(rough, faults=(*FAULTS, *OF_A_DOMAIN * 3, ("move", 10)), fault_every_s=0.8)
    else:
        plan = roomy_plan(rough)
        domains = [place.partition("/")[0] or place for place in places]
        # Those that stay have a majority of the voters.
        lost = random.choice([d for d in domains if 2 * domains[:voters].count(d) < voters])
        victims = tuple(f"n{i + 1}" for i, domain in enumerate(domains) if domain == lost)
        plan = replace(plan, victims=victims, faults=(*plan.faults, *OF_A_DOMAIN * 3))
        plan = replace(plan, loses_domain=True)
    if plan.seed % 8 >= 6 and len({place.partition("/")[0] or place for place in places}) >= 3:
        plan = replace(plan, is_on_etcd=True)
        voters = 0
    return replace(
        plan,
        nodes=len(places),
        places=places,
        voters=voters,
        keys=numbered_keys(16),
        clients=2,
        call_every_s=0.06,
        rough_s=4.0,
        ends_partitioned=False,
    )


def starved_plan(plan: Plan) -> Plan:
    """Put a world on a busy host, where processes keep stalling as members join, die and return."""
    return replace(
        plan,
        nodes=max(3, plan.nodes),
        is_starved=True,
        rough_s=12.0,
        lags=0.0,
        fault_every_s=4.0,
        spikes=0.0,
        replicas=2,
        ends_partitioned=False,
        faults=OF_A_BUSY_HOST,
    )


def direct_plan(plan: Plan) -> Plan:
    """Give the clients direct connections as well."""
    return replace(plan, is_direct=True)


def etcd_plan(plan: Plan) -> Plan:
    """Keep the map on etcd, and add faults that cut nodes off from it."""
    return replace(plan, is_on_etcd=True, faults=(*plan.faults, ("etcd", 10)))


def stalls_plan(plan: Plan) -> Plan:
    """Plan a world in which the disks under Raft logs hang, and most values are persistent.

    With an even seed, the only other faults are crashes and stops.
    """
    others = FAULTS if plan.seed % 2 else OF_A_BUSY_HOST
    often = sum(weight for _, weight in others)
    return replace(
        rough_plan(plan.seed),
        has_stalls=True,
        has_persistence=True,
        nodes=plan.nodes,
        replicas=plan.replicas,
        keys=plan.keys,
        faults=(*others, ("stall", often)),
        fault_every_s=1.5,
        call_every_s=0.08,
        rough_s=10.0,
        late=0,
        is_starved=False,
        ends_partitioned=False,
    )


def voters_plan(plan: Plan) -> Plan:
    """Plan more nodes, of which a few vote, and operators who change the voters."""
    random = Random(f"voters {plan.seed}")
    nodes, voters = random.choice(((3, 1), (3, 2), (4, 2), (4, 3), (5, 3), (5, 3), (5, 4)))
    nodes = max(plan.nodes, nodes)
    trials = TRIALS[:2] if plan.is_roomy else TRIALS
    trial = "" if plan.is_starved or plan.ends_partitioned else random.choice(("", *trials))
    a_third = sum(weight for _, weight in plan.faults) // 2
    return replace(
        plan,
        nodes=nodes,
        voters=min(voters, nodes - plan.late),
        rough_s=max(plan.rough_s, 6.0),
        trial=trial,
        faults=(*plan.faults, ("voters", a_third)),
    )


def growth_plan(plan: Plan) -> Plan:
    """Plan one or two voters at first, to which the autopilot adds more."""
    random = Random(f"growth {plan.seed}")
    nodes, voters = random.choice(((3, 1), (3, 1), (4, 1), (3, 2)))
    return replace(
        plan,
        nodes=max(plan.nodes, nodes),
        voters=voters,
        has_autopilot=True,
        rough_s=max(plan.rough_s, 6.0),
    )


def directories_plan(plan: Plan) -> Plan:
    """Plan a world whose data directories are emptied, damaged and restored from copies.

    Nodes are started with any flags. Even seeds have no other faults.
    """
    random = Random(f"directories' plan {plan.seed}")
    nodes, voters = random.choice(((3, 1), (4, 1), (4, 1), (3, 3), (4, 3)))
    faults = ("crash", "stop", "pause", "isolate", "cut", "one_way", "kill_all", "depose")
    return replace(
        rough_plan(plan.seed, *faults),
        has_directories=True,
        nodes=nodes,
        voters=voters,
        clients=2,
        replicas=plan.replicas,
        uses_wire=plan.uses_wire,
        rough_s=5.0,
        fault_every_s=1.5,
        call_every_s=0.1,
        late=0,
        is_starved=False,
        ends_partitioned=False,
        **({} if plan.seed % 2 else {"faults": (), "spikes": 0.0}),
    )


def idle_plan(plan: Plan) -> Plan:
    """Plan a world whose only faults are tiers that fail one at a time.

    In some of these worlds the disks have room for all values, and then nothing may be lost.
    """
    nodes, is_spacious = Random(f"idle plan {plan.seed}").choice(
        ((1, False), (3, False), (3, True))
    )
    return replace(
        rough_plan(plan.seed),
        is_idle=True,
        nodes=nodes,
        replicas=2 if is_spacious else plan.replicas,
        is_spacious=is_spacious,
        cold_bytes=2**20 if is_spacious else SMALL_TIER_BYTES,
        snapshots=0.0,
        faults=(),
        rough_s=0.2,
        spikes=0.0,
        late=0,
        is_starved=False,
        ends_partitioned=False,
    )


def rough_plan(seed: int, *faults: str, victims: tuple[str, ...] = ()) -> Plan:
    """Plan a world with frequent faults, in which all clients use the same few keys.

    If ``faults`` are named, no others occur.
    """
    if unknown := set(faults) - dict(ALL_STOP + RARE).keys():
        raise ValueError(f"no such faults: {sorted(unknown)}")
    weights = tuple(fault for fault in ALL_STOP + RARE if fault[0] in faults) or FAULTS
    return replace(
        plan_of(seed),
        nodes=3,
        clients=3,
        keys=numbered_keys(6),
        rough_s=8.0,
        fault_every_s=0.3,
        call_every_s=0.03,
        uses_wire=False,
        replicas=2,
        is_roomy=False,
        touches=False,
        slow_close_s=0.0,
        faults=weights,
        victims=victims,
    )


def _routine_probe_s(plan: Plan) -> float:
    if plan.is_idle:
        return IDLE_PROBE_S
    # A disk may shrink until no part fits. Then only a probe shows that it takes writes again.
    if plan.has_parts:
        return RecoverySettings().routine_probe_s
    return RECOVERY.routine_probe_s


def settings_of(plan: Plan, name: str) -> NodeSettings:
    """Return the settings of one node of this world."""
    voters = plan.names[: plan.voters or plan.nodes]
    others = tuple((n, f"raft:{n}") for n in voters if n != name)
    joins = name not in voters
    zone, host = plan.tier_of(name)
    tiers = [TierSettings(2**20, trip, window_s=2.0, cooldown_s=0.3) for trip in (2, 3, 3)]
    if not plan.is_roomy:
        sizes = (plan.memory_bytes, plan.memory_bytes, plan.cold_bytes)
        tiers = [_small(*tier) for tier in zip(tiers, sizes, strict=True)]
    return NodeSettings(
        id=name,
        listen=f"10.0.0.1:{name}",
        raft="" if plan.is_on_etcd else f"raft:{name}",
        cluster="sim",
        peers=() if plan.is_on_etcd or joins else others,
        join=f"10.0.0.1:{voters[0]}" if joins else "",
        map="etcd://10.0.0.9:2379/sim" if plan.is_on_etcd else "",
        host=host,
        zone=zone,
        allow_faults=True,
        replicas=plan.replicas,
        stop_grace_s=plan.stop_grace_s,
        stop_together_s=0.5,
        start_wait_s=3.0,
        stable_s=0.8 if plan.has_autopilot else inf,
        discovery_wait_s=NodeSettings().discovery_wait_s * plan.has_directories,
        hot=tiers[0],
        warm=tiers[1],
        cold=tiers[2],
        recovery=replace(RECOVERY, routine_probe_s=_routine_probe_s(plan)),
        detector=DetectorSettings(rejoin_max_s=1.0),
    )


def _small(settings: TierSettings, capacity_bytes: int) -> TierSettings:
    """Return tier settings with a capacity below the least that a user may set."""
    settings = replace(settings)
    object.__setattr__(settings, "capacity_bytes", capacity_bytes)
    return settings
