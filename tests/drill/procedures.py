"""The procedures of the guide's chapter "Recover", as data from which `slips` derives its scenarios."""

import dataclasses
import time
from collections.abc import Callable

from fleets import BACKUPS, Members, Nodes, PlainMembers
from guide import Command
from invariants import converge
from ledger import sides
from machines import note, stop
from remedies import Operator
from rig import until

ONE = "One server is lost"
MOST = "Most servers are lost"
ALL = "All disks are lost"
MISTAKE = "Keys were deleted by mistake"
RETURN = "If the lost servers come back"

SERVERS = (1, 2, 3)


@dataclasses.dataclass(frozen=True)
class Step:
    name: str
    # A command of the guide, or a function of the fleet and the machines for an instruction in prose.
    action: Command | Callable
    # The numbers of the machines. A command without any runs at the desk.
    on: tuple = ()
    # The exit code of a command that changes nothing, and so has no slips.
    shows: int | None = None


@dataclasses.dataclass(frozen=True)
class Procedure:
    mode: type
    name: str
    disaster: Callable | None
    steps: list
    # Checks the guide's promises after a run without a slip.
    promise: Callable | None = None
    # The work that the guide leaves for later. After a slip, the status has to ask for it.
    later: Callable | None = None
    size: int = 3
    without: tuple = ()
    # Slips use the first kind.
    backups: tuple = tuple(BACKUPS)

    def follow(self, network, backups):
        """Every command must work at once, and no remedy may be needed."""
        fleet = self.mode(network, backups, self.without).found(self.size)
        self.disaster(fleet)
        for step in self.steps:
            if callable(step.action):
                step.action(fleet, fleet.some(step.on))
                continue
            for machine in fleet.some(step.on) or [None]:
                output = fleet.expect(step.action, machine, step.shows or 0)
                if table := sides(output):
                    fleet.values["side"] = table[0][0]
                elif " recover" in step.action.text:
                    assert "source " in output and "may be lost" in output, "recover does not show its source and the loss"
        if self.later:
            self.later(fleet)
        converge(fleet)
        if self.promise:
            self.promise(fleet)

    def stumble(self, network):
        """The operator takes the steps until one fails for good, and then turns to `quorate status`."""
        fleet = self.mode(network, self.backups[0], self.without).found(self.size)
        operator = Operator(fleet)
        if self.disaster:
            self.disaster(fleet)
        else:
            pick_time(fleet)

        for step in self.steps:
            note(f"STEP {step.name}")
            if callable(step.action):
                step.action(fleet, fleet.some(step.on))
            elif step.shows is not None:
                operator.sides = sides(fleet.run(step.action, timeout=20).output)
            elif not all(operator.run(step.action, machine) for machine in fleet.some(step.on) or [None]):
                break
        converge(fleet, operator)


# ---- Disasters


def loss(numbers, *reported, for_good=False):
    def strike(fleet):
        fleet.lose(fleet.some(numbers), for_good)
        if reported:
            fleet.wait_for_problem(*reported, machine=None if len(numbers) < 3 else fleet.running()[0])

    return strike


def pick_time(fleet):
    """Picks a whole second after the secured writes, for `--to-time`."""
    time.sleep(1.5)
    fleet.values["time"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def mistake(fleet):
    """The writes after the picked time stand for the damage."""
    pick_time(fleet)
    assert fleet.ledger.serves(fleet[1])
    fleet.values["damage"] = fleet.ledger.last[fleet[1]].key


def split(fleet):
    """The first machine is recovered while the other two serve, cut off from it and from the backup store."""
    majority = fleet.some([2, 3])
    fleet[1].set_reachable(majority, False)
    for machine in majority:
        machine.type(Command("mount --types tmpfs absent /mnt"))
    fleet.wait_for_problem("no-quorum", machine=fleet[1])
    fleet.expect(fleet.guide.command(MOST, fleet.RECOVER) + "--yes", fleet[1])
    assert all(map(fleet.ledger.serves, fleet.running())), "a side takes no writes"

    # The servers must meet first. If the majority found its successor in the backup store, it would stop alone.
    fleet[1].set_reachable(majority, True)
    fleet.wait_for_problem("diverged")
    until("both sides stop their writes", lambda: not fleet.ledger.writers(time.monotonic() - 2), timeout=60)
    for machine in majority:
        machine.type(Command("umount --lazy /mnt"))


# ---- Instructions in prose


def halt(_fleet, machines):
    stop(machines)


def start(fleet, machines):
    fleet.start(machines)


def wait_for_list(fleet, is_done):
    """Watches `quorate node list` for a while. After a slip the awaited line may never appear."""
    listing = fleet.guide.phrase(ALL, "node list")
    deadline = time.monotonic() + 30
    while fleet.running() and time.monotonic() < deadline and not is_done(fleet.ask(listing, timeout=5).output):
        time.sleep(1)


def start_clients(fleet, machines):
    fleet.start(machines)
    wait_for_list(fleet, lambda nodes: all(f"\n{machine.name} " in nodes for machine in machines))


def start_restored(fleet, machines):
    fleet.start(machines, fleet.guide.command(ALL, "./platform"))


def await_leader(fleet, _machines):
    wait_for_list(fleet, lambda nodes: "  leader  " in nodes)


def update_join(fleet):
    until("the other nodes join the recovered cluster", lambda: fleet.is_whole(time.monotonic() - 3), pause=1, timeout=60)
    fleet.update_join()


def look_up(fleet, _machines):
    fleet.values["member_id"] = fleet.member_id(fleet[3])


def start_existing(fleet, machines):
    for machine in machines:
        fleet.start([machine], fleet.joining(machine))


def force(fleet, machines):
    fleet.force(*machines)


def add(fleet, machines):
    for machine in machines:
        fleet.add(machine)


# ---- Promises


def same_cluster(fleet):
    assert len({write.cluster for write in fleet.ledger.acknowledged}) == 1, "the cluster was replaced"
    assert not fleet.ledger.excused, "the loss of one server has cost writes"


def new_cluster(fleet):
    first, *_, last = fleet.ledger.acknowledged
    assert last.cluster != first.cluster, "the restored cluster has the old id"
    assert last.revision > first.revision + 10**9, "the revision has not jumped by a billion"
    watch = fleet.run(fleet.etcdctl(fleet.guide.phrase(MISTAKE, "etcdctl watch")), timeout=30)
    assert "compacted" in watch.output, "an old watch does not end with Compacted"


def rolled_back(fleet):
    new_cluster(fleet)
    assert fleet.values["damage"] not in fleet.ledger.read(fleet[1]), "a write after the chosen time is still there"
    for machine in fleet.some(SERVERS):
        assert [*machine.disk.glob("*/old-*"), *machine.disk.glob("*/removed-*")], f"{machine.name} has not set its former data aside"


def saved_other_side(fleet):
    assert any(any(machine.disk.glob("*/given-up-*.backup")) for machine in fleet.running()), "no file has the writes that were given up"


# ---- The procedures


def to_time(guide, restore):
    return restore.replace("--latest", guide.command(MISTAKE, "--to-time").settings()["--to-time"])


def of_nodes(guide):
    def restore_with(command):
        return [
            Step("restore", command, (1,)),
            Step("start-first", start_restored, (1,)),
            Step("await-leader", await_leader),
            Step("start-others", start_clients, (2, 3)),
        ]

    by_hand = ("KV_REPLACE_AFTER",)
    steps = [
        Step("start", start_clients, (4,)),
        Step("replace", guide.command(ONE, "node replace")),
        Step("wait", guide.command(ONE, "node wait"), shows=0),
    ]
    disaster = loss([3], "server-away", for_good=True)
    yield Procedure(Nodes, "replace", disaster, steps, same_cluster, without=by_hand, backups=("continuous",))

    steps = [Step("recover", guide.command(MOST, "node recover")), Step("start", start, (5,))]
    yield Procedure(Nodes, "recover", loss([2, 3], "no-quorum", for_good=True), steps, new_cluster, size=4, without=by_hand)

    steps = [Step("recover", guide.phrase(MOST, "JOIN="))]
    disaster = loss(SERVERS, "no-server", for_good=True)
    backups = ("scheduled", "continuous", "encrypted")
    yield Procedure(Nodes, "recover-clients", disaster, steps, new_cluster, update_join, size=6, backups=backups)

    restore = guide.command(ALL, "--node")
    yield Procedure(Nodes, "restore", loss(SERVERS), restore_with(restore), new_cluster, without=("KV_RESTORE", "KV_BOOTSTRAP", *by_hand))
    yield Procedure(Nodes, "rollback", mistake, [Step("stop", halt, SERVERS), *restore_with(to_time(guide, restore))], rolled_back)


def of_members(guide):
    steps = [
        Step("plan", guide.command(MOST, "cluster recover"), shows=1),
        Step("recover", guide.command(MOST, "--yes")),
        Step("start", start, (2, 3)),
    ]
    yield Procedure(Members, "recover", loss([2, 3], "no-quorum"), steps, new_cluster)

    restore = guide.command(ALL, "--name")
    steps = [Step("stop", halt, SERVERS), Step("restore", restore, SERVERS), Step("start", start, SERVERS)]
    yield Procedure(Members, "restore", loss(SERVERS), steps, new_cluster, without=("--restore",))
    steps = [steps[0], Step("restore", to_time(guide, restore), SERVERS), steps[2]]
    yield Procedure(Members, "rollback", mistake, steps, rolled_back)


def of_plain_members(guide):
    steps = [
        Step("list", look_up, shows=0),
        Step("remove", guide.command(ONE, "member remove")),
        Step("add", guide.command(ONE, "member add")),
        Step("start", start_existing, (3,)),
    ]
    yield Procedure(PlainMembers, "replace", loss([3], "server-away"), steps, same_cluster, backups=("continuous",))
    steps = [Step("force", force, (1,)), Step("add", add, (2, 3))]
    yield Procedure(PlainMembers, "recover", loss([2, 3], "no-quorum"), steps, backups=("continuous",))


def of_both_modes(guide, mode):
    yield Procedure(mode, "reinstall", loss([3], "server-away"), [Step("start", start, (3,))], same_cluster, backups=("continuous",))
    yield Procedure(mode, "self-restore", loss(SERVERS), [Step("start", start, SERVERS)], new_cluster)

    recover = guide.command(MOST, mode.RECOVER)
    steps = [Step("show", recover, shows=1), Step("keep", recover + guide.phrase(RETURN, "--keep"))]
    yield Procedure(mode, "choose", split, steps, saved_other_side)


def procedures(guide):
    return [*of_nodes(guide), *of_both_modes(guide, Nodes), *of_members(guide), *of_both_modes(guide, Members), *of_plain_members(guide)]
