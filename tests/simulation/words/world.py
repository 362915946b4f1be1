"""One command, one fault, and one starting state.

    join --> starting state --> fault --> the command --> status, check, findings
         --> healed --> the commands must say so

A seed counts through all pairs of command and fault; the rest is drawn from it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.consensus_model import Consensus, Etcd
from tests.simulation.models.node_model import SimNode
from tests.simulation.worlds.partitions import around
from tests.simulation.worlds.plan import SMALL_TIER_BYTES, Plan, plan_of
from tests.simulation.worlds.workload import Operators, Workload
from tests.simulation.worlds.world import ClusterWorld, small_ring
from tiercluster.cli.exit_codes import Code
from tiercluster.errors import TierclusterError
from tiercluster.node.monitoring.health.findings import findings
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import TIERS, Tier

from .consensus_models import EtcdWithNonVoters, VotersThatReturn
from .terminal import HOST, Ran, Terminal
from .truth import Truth, is_broken

DONE = "exit 0 means done"
WELL = "no findings means well"
NAMED = "a failing tier is named"
SAID = "well is called well"
WAIT = "--wait --timeout 4"
CHECK = "check --timeout 3600"  # by the real clock
# NODE is the one that the command and the fault are about.
COMMANDS = (
    "tier drain NODE/cold",
    f"tier drain NODE/cold {WAIT}",
    "node drain NODE",
    f"node drain NODE {WAIT}",
    "tier restore NODE/cold",
    f"tier restore NODE/cold {WAIT}",
    f"tier restore NODE/hot {WAIT}",
    "node restore NODE",
    f"node restore NODE {WAIT}",
    "tier probe NODE/*",
    "fault clear NODE/*",
    f"status {WAIT}",
    "node remove NODE",
    "voter add NODE --timeout 4",
    "voter remove NODE --timeout 4",
    "voter replace NODE n4 --timeout 4",
    "node replace NODE n4 --timeout 4",
)
FAULTS = (
    "none",
    "disk",
    "hung disk",
    "all disks",
    "all memories",
    "crash",
    "pause",
    "isolated",
    "hidden",
    "another crashes",
    "no majority",
    "no etcd",
    "no etcd + all memories",
)
PAIRS = len(COMMANDS) * len(FAULTS)
STARTS = {
    "in service": (),
    "tier drained": (f"tier drain NODE/cold {WAIT}",),
    "node drained": (f"node drain NODE {WAIT}",),
    "stopped": (),
}
NOTICED_S = 1.5  # until a fault of a process or of the network has had its effects
ETCD_NOTICED_S = 4.0


@dataclass(frozen=True, slots=True)
class Scene:
    """The command, the fault and the starting state that a seed stands for.

    Attributes:
        after_s: The time from the fault to the command.
        lasts_s: The time from the command to the end of the fault, if the fault ends.
        through: The only address that the operator gives, if not all.
    """

    command: str
    fault: str
    start: str
    node: str
    is_idle: bool
    after_s: float
    lasts_s: float | None
    through: str | None


def scene_of(seed: int) -> Scene:
    random = Random(f"words {seed}")
    round_, place = divmod(seed, len(COMMANDS))
    command = COMMANDS[place]
    fault = FAULTS[(round_ + place) % len(FAULTS)]
    is_for_the_dead = command.startswith(("node remove", "node replace"))
    node = "n4" if command.startswith(("node remove", "voter add")) else "n2"
    return Scene(
        command=command.replace("NODE", node),
        fault=fault,
        start=random.choices(list(STARTS), (5, 2, 2, 12 if is_for_the_dead else 1))[0],
        node=node,
        is_idle=random.random() < 0.35,
        after_s=random.choice((0.0, 0.3, NOTICED_S, NOTICED_S)),
        lasts_s=random.choice((None, None, random.uniform(0.0, 2.5))),
        through=random.choice((None, None, "n1", "n2", "n3")),
    )


def words_plan(seed: int, scene: Scene) -> Plan:
    """Plan a world with three voters, whose only fault is that of the scene.

    A non-voter is added if the command needs one, or as a second shard of n2.
    """
    is_on_etcd = "etcd" in scene.fault
    has_non_voter = "n4" in scene.command or "voter" in scene.command
    is_for_all = scene.command.startswith(("node drain", "node restore"))
    has_shards = is_for_all and Random(f"words' shards {seed}").random() < 0.5
    has_non_voter |= has_shards
    voters = 3 if has_non_voter and not is_on_etcd else 0
    random = Random(f"words' plan {seed}")
    return Plan(
        seed=seed,
        nodes=3 + has_non_voter,
        clients=1,
        keys=plan_of(seed).keys,
        rough_s=0.0,
        fault_every_s=1.0,
        call_every_s=0.04,
        uses_wire=False,
        spikes=0.0,
        faults=(),
        memory_bytes=random.choice((SMALL_TIER_BYTES, SMALL_TIER_BYTES, 2**20)),
        is_on_etcd=is_on_etcd,
        places=("/h1", "/h2", "/h3", "/h2") if has_shards else (),
        has_shards=has_shards,
        voters=voters,
        has_autopilot=bool(voters),
    )


class WordsWorld(ClusterWorld):
    """A world that plays one `Scene`, and collects its commands' exit codes in ``codes``."""

    def __init__(self, seed: int, keeps_trace: bool = False) -> None:
        self.scene = scene_of(seed)
        super().__init__(seed, keeps_trace, words_plan(seed, self.scene))
        self._terminal = Terminal(self)
        self._everybody = tuple(node.settings.listen for node in self.nodes)
        self._is_healed = False
        self.codes: list[tuple[str, int]] = []

    def _consensus(self) -> Consensus:
        parts = self.loop, self.network, self.checkers.committed
        if self.plan.voters:
            return VotersThatReturn(*parts, self.plan.names[: self.plan.voters])
        return EtcdWithNonVoters(*parts) if self.plan.is_on_etcd else Consensus(*parts)

    def _named(self, name: str) -> SimNode:
        return next(node for node in self.nodes if node.name == name)

    def _pass(self, seconds: float) -> None:
        self.loop.run(self.loop.now + seconds)

    def run(self) -> None:
        scene = self.scene
        with small_ring(self.plan.seed):
            self._join()
            self._truth = Truth(self)
            workload = Workload(self.loop, self.plan, self.clients, self.checkers)
            self._pass(1.0)
            if scene.is_idle:
                workload.stop()
            self._begin()
            for fault in scene.fault.split(" + "):
                self._strike(fault)
            self._pass(scene.after_s)
            if scene.lasts_s is not None:
                self.loop.after(scene.lasts_s, self._heal)
            through = scene.through and (self._named(scene.through).settings.listen,)
            self._run(scene.command, through or self._everybody)
            self._pass(ETCD_NOTICED_S if self.plan.is_on_etcd else NOTICED_S)
            self._ask_how_it_is()
            workload.stop()
            self._heal()
            self._get_well(Operators(self.loop, self.plan, self.clients))
            self._hear_that_it_is_well()

    def _begin(self) -> None:
        for line in STARTS[self.scene.start]:
            self._run(line.replace("NODE", self.scene.node))
        if self.scene.start == "stopped":
            self._named(self.scene.node).stop()
            self._pass(NOTICED_S)

    # --- faults ---------------------------------------------------------------------------------

    def _strike(self, fault: str) -> None:
        self.loop.note("-", f"fault: {fault}")
        node = self._named(self.scene.node)
        others = [other for other in self.nodes[:3] if other is not node]
        match fault:
            case "disk" | "hung disk":
                node.disk.plan = FaultPlan("eio" if fault == "disk" else "hang", 1500.0)
            case "all disks":  # the guard lets one go, and not this node's
                for victim in (*others, node):
                    victim.disk.plan = FaultPlan("eio")
                    self._pass(0.5)
            case "all memories":
                for victim in (*others, node):
                    self._run(f"fault inject {victim.name}/hot --kind eio")
                    self._pass(0.5)
            case "crash":
                node.crash()
            case "pause":
                node.pause()
            case "isolated":  # the operator still reaches it
                self._cut(around(node, self.nodes))
            case "hidden":  # only the operator does not
                self._cut([(HOST, node.name), (node.name, HOST)])
            case "another crashes":
                others[0].crash()
            case "no majority":
                for victim in others[:2]:
                    victim.crash()
            case "no etcd":
                self._etcd_pauses(float("inf"))

    def _cut(self, paths: Iterable[tuple[str, str]]) -> None:
        for source, target in paths:
            self.network.cut(source, target)

    def _etcd_pauses(self, for_s: float) -> None:
        if isinstance(self.consensus, Etcd):
            self.consensus.pause(for_s)

    def _heal(self) -> None:
        if self._is_healed:
            return
        self._is_healed = True
        self.loop.note("-", "the fault is over")
        self.network.heal_all()
        self._etcd_pauses(0.0)
        operators = Operators(self.loop, self.plan, self.clients)
        for node in self.nodes:
            node.disk.plan = None
            node.thaw()
            if not node.is_up:
                node.start()
            elif is_broken(node, Tier.HOT):
                operators.inject(node.name, Tier.HOT, "")
        self.network.look()

    # --- words against the world ----------------------------------------------------------------

    def _untrue_during(self, untrue: Callable[[], Iterable[str]]) -> set[str]:
        """Return a live set of what was untrue throughout the terminal's last look.

        A command asks one node after the other, and cannot know what changes after it has asked.
        """
        found: set[str] = set()

        def anew() -> None:
            found.clear()
            found.update(untrue())

        self._terminal.on_pause = anew
        self._terminal.on_call = lambda: found.intersection_update(untrue())
        return found

    def _run(self, line: str, seeds: tuple[str, ...] = ()) -> Ran:
        untrue = self._untrue_during(lambda: self._truth.of(line))
        ran = self._terminal.run(line, seeds or self._everybody)
        self.codes.append((line, ran.code))
        if ran.code == 0 and untrue:
            raise Violation(DONE, f"`{line}` exits 0, but {', '.join(sorted(untrue))}\n{ran.out}")
        return ran

    def _ask_how_it_is(self) -> None:
        for line in ("status", CHECK, "status --wait --timeout 0"):
            self._run(line)
        self._judge_findings()

    def _judge_findings(self) -> None:
        def untrue() -> list[str]:
            unused = (ref for node in self.nodes for ref in self._truth.unused_tiers(node.name))
            return [*self._truth.all_is_well(may_drain=False), *unused]

        wrong = self._untrue_during(untrue)
        try:
            view = self._terminal.look(self._everybody)
        except TierclusterError:
            return
        named = {subject for finding in findings(view) for subject in finding.subjects}
        if not named and wrong:
            raise Violation(WELL, ", ".join(sorted(wrong)))
        heard = {f"{node}/{tier}" for node in view.statuses for tier in TIERS}
        if unnamed := (wrong & heard) - named:
            raise Violation(NAMED, f"no finding is about {', '.join(sorted(unnamed))}")

    def _hear_that_it_is_well(self) -> None:
        """Check that commands succeed on a healthy cluster.

        Commands that never exit 0 would keep all the other promises.
        """
        for line in (f"node restore {self.scene.node} {WAIT}", f"status {WAIT}", CHECK):
            ran = self._run(line)
            if ran.code == Code.UNREACHABLE:  # a member may lag for longer than a decision may take
                ran = self._run(line)
            if ran.code:
                raise Violation(SAID, f"`{line}` exits {ran.code}: {ran.out}{ran.err}")
