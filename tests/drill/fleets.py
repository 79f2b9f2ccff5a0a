"""A deployment in each mode, with only the guide's settings. The operator works at the desk, a machine outside the cluster."""

import json
import re
import shutil
import signal
import ssl
import time

from guide import Command
from invariants import converge
from ledger import Ledger
from machines import Machine, note, stop
from rig import CLIENT_PORT, TIMEOUT, request, until

BACKUPS = ["continuous", "scheduled", "encrypted"]


class Fleet:
    def __init__(self, network, backups=None, without=()):
        """`without` names the optional settings of the guide that this deployment lacks."""
        self.network = network
        self.guide = network.guide
        self.without = list(without)
        self.desk = Machine(network, 100, "desk")
        self.machines = {}
        # The machines that never return.
        self.gone = set()
        # The operator's variables, the values of the guide's placeholders, and the settings beyond those of the first start.
        self.shell = {}
        self.values = {}
        self.settings = Command("")
        self.backups = None
        self.key = None
        self.ledger = Ledger(self)
        self.prepare()
        if backups:
            self.turn_on(backups)

    def __getitem__(self, number):
        if number not in self.machines:
            machine = self.machines[number] = Machine(self.network, number, self.name_of(number))
            self.ledger.follow(machine)
        return self.machines[number]

    def new_machine(self):
        return self[max(self.machines) + 1]

    def some(self, numbers):
        return [self[number] for number in numbers]

    def remaining(self):
        return [machine for machine in self.machines.values() if machine not in self.gone]

    def running(self):
        return [machine for machine in self.remaining() if machine.is_running()]

    def stopped(self):
        return [machine for machine in self.remaining() if not machine.is_running()]

    def turn_on(self, backups):
        self.backups = backups
        self.settings += self.guide.phrase("Turn on continuous backups", self.CONTINUOUS)
        if backups == "scheduled":
            self.without.append(self.CONTINUOUS)
            self.values["backup_interval"] = "5s"
        if backups == "encrypted":
            create = self.guide.command("Encrypt them", "backup key")
            self.expect(create)
            self.key = create.arguments()[-1]
            self.settings += f"{self.guide.phrase('Encrypt them', self.KEY_FILE)}={self.key}"

    # ---- Commands

    def fill(self, command, machine):
        return command.fill(**self.values, name=machine.name, address=machine.address, number=machine.number)

    def export(self, command):
        self.desk.record(command)
        self.shell |= command.fill(**self.values).variables()

    def run(self, command, machine=None, timeout=TIMEOUT):
        command = self.fill(command, machine) if machine else command.fill(**self.values)
        result = self.ask(command, machine, timeout)
        (machine or self.desk).record(command, result)
        if result.code == 0:
            self.ledger.note_consent(command.text, result.output)
        return result

    def ask(self, command, machine=None, timeout=TIMEOUT):
        """As `run`, for polls, which stay out of the transcript."""
        variables = self.variables_on(machine) if machine else self.shell
        if self.key and Nodes.KEY_FILE not in variables and re.search("quorate (restore|backup check|backup list)", str(command)):
            command = f"{command} {self.guide.phrase('Encrypt them', '--key-file')} {self.key}"
        return (machine or self.desk).run(command, variables, timeout)

    def expect(self, command, machine=None, code=0):
        result = self.run(command, machine)
        if self.backups == "scheduled" and (asked := re.search(r"restore with --to-revision (\d+)", result.output)):
            flag = self.guide.phrase("Keys were deleted by mistake", "--to-revision")
            result = self.run(command.without("--to-time") + f"{flag} {asked[1]}", machine)
        assert result.code == code, f"`{command}` exits with {result.code}: {result.output}"
        assert code or command.shows(result.output), f"`{command}` does not print the guide's output: {result.output}"
        return result.output

    def problems(self, machine=None):
        result = self.ask(self.guide.phrase("Recover", "quorate status") + "--json", machine)
        if result.code == 2:
            return [{"id": "no-answer", "detail": "", "action": self.ask("quorate status", machine).output}]
        return json.loads(result.output.splitlines()[-1])["problems"]

    def wait_for_problem(self, *ids, machine=None):
        until(f"status reports {ids}", lambda: any(found["id"] in ids for found in self.problems(machine)), pause=1, timeout=60)

    def saved_revision(self):
        """The revision that a restore reaches, or 0."""
        result = self.ask(self.guide.command("Rehearse a restore", "backup check"))
        return 0 if result.code else int(re.search(r"reaches revision (\d+)", result.output)[1])

    # ---- Events

    def start(self, machines, command=None):
        for machine in machines:
            if self.key:
                shutil.copy(self.desk.home / self.key, machine.home)
            if not machine.is_running():
                machine.start(self.fill(command or self.program(machine), machine), self.variables_on(machine))

    def found(self, size=3):
        self.start(self.some(range(1, size + 1)))
        converge(self)
        self.ledger.secure()
        return self

    def is_whole(self, since):
        writers = self.ledger.writers(since)
        return len(writers) >= 3 and len(set(writers.values())) == 1 and not self.strays(writers)

    def restart_in_turn(self):
        for machine in self.running():
            stop([machine])
            assert machine.process.returncode == 0, f"{machine.name} exits with {machine.process.returncode} on SIGTERM"
            self.start([machine])
            self.wait_after_restart(machine)

    def lose(self, machines, for_good=False):
        note("DISASTER")
        stop(machines, signal.SIGKILL)
        for machine in machines:
            machine.wipe()
        if for_good:
            self.gone.update(machines)
        self.ledger.note_disaster()


class Nodes(Fleet):
    MODE = "nodes"
    CONTINUOUS = "KV_BACKUP_CONTINUOUS"
    KEY_FILE = "KV_BACKUP_KEY_FILE"
    RECOVER = "quorate node recover"

    def prepare(self):
        section = "Three nodes within a memory limit"
        self.values["token"] = self.expect(self.guide.phrase(section, "node token")).strip()
        self.first_start = self.guide.command(section, "./platform")
        self.settings += self.guide.phrase("Settings for production", "KV_HEALTH_PORT=")
        self.settings += "KV_REPLACE_AFTER=30s"
        self.health_port = int(self.settings.variables()["KV_HEALTH_PORT"])
        self.export(self.guide.command("Operate the nodes", "export"))
        # The load's TLS settings, by cluster.
        self.credentials = {}

    def name_of(self, number):
        return f"node-{number}"

    def program(self, _machine):
        return self.first_start

    def variables_on(self, machine):
        return self.fill(self.first_start + self.settings.without(*self.without), machine).variables()

    def found(self, size=3):
        super().found(size)
        self.settings += self.guide.phrase("Settings for production", "KV_BOOTSTRAP")
        return self

    def wait_for_problem(self, *ids, machine=None):
        super().wait_for_problem(*ids, machine=machine)
        # `recover` refuses for the first seconds of an outage.
        if ids[0] in ("no-quorum", "no-server"):
            until("the node is read-only", lambda: self.health(machine or self.running()[0]).get("access") == "read-only", pause=0.5)

    def update_join(self):
        join = ",".join(machine.address for machine in self.running()[:3])
        self.first_start = self.first_start.replace(self.shell["JOIN"], join)
        self.shell["JOIN"] = join
        self.restart_in_turn()

    def wait_after_restart(self, machine):
        until(f"{machine.name} answers", lambda: self.health(machine))
        self.run(self.guide.phrase("Upgrade", "node wait"), timeout=20)

    def health(self, machine):
        return json.loads(request(machine.address, self.health_port, "/v1/health") or "{}")

    def strays(self, writers):
        """The running machines that cannot write to the writers' cluster."""

        def has_joined(health):
            return health.get("access") == "read-write" and int(health["etcdClusterId"] or "0", 16) in writers.values()

        return [machine for machine in self.running() if not has_joined(self.health(machine))]

    def post(self, machine, path, body):
        health = self.health(machine)
        if health.get("role") != "server":
            return None

        cluster = health["cluster"]
        if cluster not in self.credentials and health["access"] == "read-write":
            certs = machine.home / f"certs-{time.monotonic_ns()}"
            if self.ask(f"JOIN={machine.address} quorate node credentials {certs}", machine, timeout=10).code == 0:
                tls = ssl.create_default_context(cafile=certs / "ca.crt")
                tls.load_cert_chain(certs / "client.crt", certs / "client.key")
                self.credentials[cluster] = tls
        return cluster in self.credentials and request(machine.address, CLIENT_PORT, path, body, tls=self.credentials[cluster])

    def etcdctl(self, command):
        """Gives an etcdctl command a server and a certificate."""
        shutil.rmtree(self.desk.home / "certs", ignore_errors=True)
        server = self.running()[0].address
        self.expect(self.guide.command("Operate the nodes", "node credentials").replace("10.0.0.1", server))
        return command + " ".join(self.guide.command("Operate the nodes", "etcdctl").replace("10.0.0.1", server).settings().values())


class Members(Fleet):
    """`auto` members."""

    MODE = "members"
    CONTINUOUS = "--backup-continuous"
    KEY_FILE = "--backup-key-file"
    RECOVER = "quorate cluster recover"
    health_port = 2379

    def prepare(self):
        self.export(self.guide.command("Start three members", "CLUSTER="))
        self.export(self.guide.command("Start three members", "export"))
        self.first_start = self.guide.command("Start three members", "--name")

    def name_of(self, number):
        return "abcde"[number - 1]

    def program(self, _machine):
        return self.first_start + self.settings.without(*self.without)

    def variables_on(self, _machine):
        return self.shell

    def wait_after_restart(self, _machine):
        until("all members are healthy", lambda: self.run(self.guide.phrase("Upgrade", "endpoint health")).code == 0, pause=1)

    def strays(self, writers):
        return [machine for machine in self.running() if machine not in writers]

    def post(self, machine, path, body):
        return request(machine.address, self.health_port, path, body)

    def etcdctl(self, command):
        return command


class PlainMembers(Members):
    """Members with etcd's `new` and `existing`."""

    MODE = "plain"
    RECOVER = "--force-new-cluster"

    def prepare(self):
        super().prepare()
        self.without.append("--restore")
        self.first_start = self.first_start.replace("state auto", "state new")

    def joining(self, machine):
        return self.program(machine).without("--initial-cluster-state") + self.guide.phrase("One server is lost", "state existing")

    def member_id(self, machine):
        members = self.run(self.guide.command("One server is lost", "member list")).output
        return next(iter(re.findall(rf"^(\w+), .*//{machine.address}:", members, re.MULTILINE)), None)

    def force(self, machine):
        stop([machine])
        self.start([machine], self.program(machine) + self.guide.phrase("Most servers are lost", self.RECOVER))
        self.ledger.serves(machine)

    def add(self, machine):
        """Adds an empty member, and starts it with the list that etcdctl prints."""
        machine.wipe()
        if member_id := self.member_id(machine):
            self.run(self.guide.command("One server is lost", "member remove").fill(member_id=member_id))
        added = self.run(self.guide.command("One server is lost", "member add"), machine)
        if members := re.search(r'ETCD_INITIAL_CLUSTER="(.*)"', added.output):
            self.start([machine], self.joining(machine).replace("$CLUSTER", members[1]))
            self.ledger.serves(machine)

    def run(self, command, machine=None, timeout=TIMEOUT):
        # Like etcd, a cluster refuses a change until its members have been connected for some seconds.
        for _ in range(10):
            result = super().run(command, machine, timeout)
            if "unhealthy cluster" not in result.output:
                break
            time.sleep(1)
        return result
