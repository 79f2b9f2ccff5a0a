"""An operator who knows the deployment's settings, and otherwise does only what quorate prints.

Commands between backticks are run as printed, with values for the words in capitals. A flag is added only if a refusal names it.
Advice in prose is followed if `Operator.advice` has its wording, so a new wording needs a line there.
"""

import re
import shutil
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

from fleets import Nodes, PlainMembers
from guide import IS_COMMAND, Command, quoted
from ledger import sides
from machines import note, stop

# Seconds after which the operator gives up on `quorate node wait`, and on any other command.
WAIT_TIMEOUT = 20
COMMAND_TIMEOUT = 90


class Operator:
    def __init__(self, fleet):
        self.fleet = fleet
        self.attempts = Counter()
        # The last table of sides, and the last command's output.
        self.sides = []
        self.output = ""
        # The names of the backups that were moved away.
        self.moved = set()

    # ---- Commands and their refusals

    def run(self, command, machine=None, depth=0):
        """Runs a command, and follows its refusals. Returns the command that has succeeded, or None."""
        command = self.fill(command, machine)
        if not command:
            return None
        result = self.fleet.run(command, machine, WAIT_TIMEOUT if "node wait" in command.text else COMMAND_TIMEOUT)
        self.output = result.output
        self.sides = sides(result.output) or self.sides
        if result.code == 0:
            return command

        corrected = depth < 5 and self.correct(command, result.output.rpartition("quorate: ")[2], machine)
        if not corrected:
            return None
        self.fleet.network.remedies.append(corrected.text)
        return self.run(corrected, machine, depth + 1)

    def correct(self, command, refusal, machine):
        """Returns the command that a refusal asks for."""
        given = command.settings()
        if bump := re.search(r"--bump-revision \d+", refusal):
            return command.without("--bump-revision") + bump[0]
        if "--keep" not in given and (keep := re.search(r"--keep [\w@.-]*\w", refusal)):
            return command.without("--yes") + f"{keep[0]} --yes"
        if "Add --yes" in refusal:
            return command + "--yes"
        if "`quorate restore BACKUP --latest`" in refusal and "restore" in command.text:
            return command.replace(command.arguments()[1], self.best_backup(refusal))

        known = self.known_flags(machine)
        named = [flag for flag in known if flag not in given and re.search(rf"({flag}|{flag[2:]} is not set)(?![\w-])", refusal)]
        # The guide's rule, in "Grow and shrink".
        if "quorate cluster" in command.text and named == ["--initial-cluster"] and "--initial-cluster-token" not in given:
            named.append("--initial-cluster-token")
        return named and command + " ".join(known[flag] for flag in named)

    def known_flags(self, machine):
        if isinstance(self.fleet, Nodes):
            return {flag: flag for flag in ("--node", "--rejoin")} if machine else {}
        flags = {"--initial-cluster-token": "--initial-cluster-token etcd-cluster", "--rejoin": "--rejoin"}
        flags |= self.fleet.program(machine).settings()
        names = ["--initial-cluster", "--initial-cluster-token"] + (["--name", "--data-dir", "--rejoin"] if machine else [])
        return {name: flags[name] for name in names}

    def fill(self, command, machine):
        """Replaces the placeholders. Returns None if there is no value for one just now."""
        fleet = self.fleet
        command = command.fill(**fleet.values)
        known = self.known_flags(machine)
        if isinstance(fleet, Nodes):
            known["JOIN"] = "JOIN=" + ",".join(node.address for node in fleet.running())
        for name, text in command.settings().items():
            if name in known and re.search(r"[ =,][A-Z]{2}", text):
                command = command.replace(text, known[name])

        if "--keep NAME" in command.text:
            if not self.sides:
                return None
            command = command.fill(side=self.best_side())
        if count := command.text.count("CLIENT_HOST"):
            clients = [node.address for node in fleet.running() if fleet.health(node).get("role") == "client"]
            if len(clients) < count:
                self.add_node()
                return None
            command = command.replace(" ".join(["CLIENT_HOST"] * count), " ".join(clients[:count]))
        if "save DIR" in command.text:
            command = command.replace("save DIR", "save backups")
        # The status has this placeholder only while no server answers.
        if "--endpoints URL" in command.text:
            return None
        if " STORE" in command.text:
            command = command.replace(" STORE", f" {fleet.guide.store}")
        if file := re.search(r" (FILE|BACKUP)\b", command.text):
            newest = max(fleet.network.store.glob("quorate-*"))
            command = command.replace(file[0], f" {fleet.guide.store}/{newest.name}")

        unknown = re.search(r" [A-Z][A-Z_]+( |$)", command.text)
        assert not unknown, f"the operator has no value for the placeholder in `{command}`"
        return command

    def has_started_empty(self, cluster):
        ledger = self.fleet.ledger
        is_original = any(write.cluster == cluster for write in ledger.secured)
        return not is_original and any(write.cluster == cluster and write.revision < 10**9 for write in ledger.acknowledged)

    def best_side(self):
        """Prefers a side with the deployment's data, then one with a quorum, then the one with most servers."""
        return max(self.sides, key=lambda side: (not self.has_started_empty(side[1]), "(a quorum)" in side[2], side[2].count(",")))[0]

    def best_backup(self, refusal):
        listed = re.findall(r"(/\S+)  cluster (\w+)", refusal)
        return max(listed, key=lambda backup: (not self.has_started_empty(int(backup[1], 16)), backup[0]))[0]

    # ---- The problems in a status

    def mend(self, problems, machine):
        """Applies one remedy from the status on a machine or the desk: the first that was tried least. Returns whether there was one."""
        remedies = [(problem, *remedy) for problem in problems for remedy in self.remedies(problem, machine)]
        if not remedies:
            return False
        problem, wording, action = min(remedies, key=lambda remedy: self.attempts[remedy[0]["id"], remedy[1]])
        self.attempts[problem["id"], wording] += 1
        note(f"REMEDY for {problem['id']}: {wording}")
        action()
        return True

    def remedies(self, problem, machine):
        """Returns the wording and the action of each remedy that applies, in the printed order, unless the text says "first run"."""
        text = f"{problem['detail']} {problem['action']}"
        # Such a warning lasts until the servers next list the backup store.
        if any(name in text for name in self.moved):
            return []

        found = [(match[0], action) for pattern, action in self.advice(problem, text, machine) if (match := re.search(pattern, text))]
        for line in dict.fromkeys(quoted(text)):
            is_other_mode = " recover" in line and self.fleet.RECOVER not in line
            is_other_case = "quorate restore" in line and re.search("a restore would need|For a backup outside", text)
            is_waiting = re.search("quorate (status|node wait)", line)
            if IS_COMMAND.match(line) and not (is_other_mode or is_other_case or is_waiting):
                join = "JOIN=NODES " if f"`{line}`, with all remaining nodes in `JOIN`" in text else ""
                server = (problem.get("server") or "SERVER").split()[-1].strip("()")
                found.append((line, partial(self.run_printed, Command(join + line.replace(" SERVER", f" {server}")), machine)))
        return sorted(found, key=lambda remedy: (remedy[0] not in text.partition("first run")[2].split(". ")[0], text.find(remedy[0])))

    def advice(self, problem, text, machine):
        """Yields the wordings that the operator could follow in this situation, with their actions."""
        fleet = self.fleet
        stopped = fleet.stopped()
        label = problem.get("server") or problem.get("reportedBy") or ""
        named = [other for other in fleet.remaining() if other.name == label.split(" ")[0]]

        # The guide says that an empty member without `auto` has to be added first.
        must_add = isinstance(fleet, PlainMembers) and fleet.running()
        if startable := [other for other in stopped if other.has_data() or not must_add]:
            yield r"\b([Ss]tart|Restart) (it|them|all|the missing|the members|or add)\b|its member runs", partial(fleet.start, startable)
        if subjects := named or (machine and [machine]):
            serving = fleet.ledger.writers(time.monotonic() - 3)
            if serving and subjects[0] not in serving:
                yield r"move (its data|this \w+'s directory) away", partial(self.start_empty, subjects)
        if problem["id"] == "backup-store" and "started empty, but" not in text:
            yield r"move (its|the other|the) backups[\w ]* away", partial(self.move_backups, text)
        if isinstance(fleet, Nodes):
            if len(fleet.remaining()) < 3:
                yield "add nodes", self.add_node
            if serving := fleet.ledger.writers(time.monotonic() - 3):
                yield "Stop the other cluster's nodes, move their data", partial(self.start_empty, fleet.strays(serving))
            if fleet.gone:
                yield "Set `JOIN` to nodes that exist|list its running machines in `JOIN`|how the cluster is found", fleet.update_join
        if isinstance(fleet, PlainMembers):
            for survivor in [member for member in fleet.running() if fleet.ledger.read(member, serializable=True)][:1]:
                yield "start the remaining member with `--force-new-cluster`", partial(fleet.force, survivor)
            for lost in stopped[:1]:
                yield "add (a new member|the missing members)|its member runs", partial(fleet.add, lost)

    def run_printed(self, command, machine):
        fleet = self.fleet
        fleet.network.remedies.append(command.text)
        if "quorate restore" not in command.text:
            self.run(command, machine)
            return

        # A restore needs stopped machines. It is for one node, which starts first, or for all members.
        stop(fleet.running())
        if isinstance(fleet, Nodes):
            first = machine or fleet.remaining()[0]
            if self.run(command, first):
                fleet.start([first])
                fleet.ledger.serves(first)
        else:
            clusters = {re.search(r"the new cluster (\w+),", self.output)[1] for member in fleet.remaining() if self.run(command, member)}
            assert len(clusters) <= 1, f"a way out: the printed `{command}` makes {len(clusters)} clusters"
        fleet.start(fleet.remaining())

    def add_node(self):
        self.fleet.start(self.fleet.stopped() or [self.fleet.new_machine()])

    def start_empty(self, machines):
        for machine in machines:
            machine.wipe()
        self.fleet.start(machines)

    def move_backups(self, text):
        """Moves away the backups and the log of the clusters that a warning names, except those of the serving one."""
        fleet = self.fleet
        listing = fleet.run(Command(f"quorate backup list {fleet.guide.store}")).output
        clusters = dict(re.findall(r"(quorate-\S+) .*?\b([0-9a-f]{12,16})\b", listing))
        serving = fleet.ledger.acknowledged[-1].cluster
        unwanted = {cluster for name, cluster in clusters.items() if name in text and int(cluster, 16) != serving}

        shelf = Path(tempfile.mkdtemp(prefix="backups-", dir=fleet.desk.home))
        for path in [*fleet.network.store.glob("quorate-*"), *fleet.network.store.glob("continuous/*")]:
            if clusters.get(path.name) in unwanted or any(cluster in path.name for cluster in unwanted):
                note(f"moved away: {path.name}")
                shutil.move(path, shelf)
                self.moved.add(path.name)
