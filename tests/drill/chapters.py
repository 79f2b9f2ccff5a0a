"""The guide's sections outside `procedures`, each with the promises that stand beside its commands."""

import json
import re
import shutil
import signal
import time
from functools import partial

from fleets import BACKUPS, Members, Nodes
from guide import Command
from invariants import converge
from load import KEY_MARK, encode
from machines import Machine, stop
from procedures import MISTAKE, MOST, ONE, pick_time, saved_other_side
from remedies import Operator
from rig import request, run, until


def put(fleet, key, value):
    return fleet.ledger.call(fleet[1], "put", {"key": encode(key), "value": encode(value)})


def one_member(network):
    desk = Machine(network, 100, "desk")
    for command in network.guide.section("Build and run one member"):
        if command in network.guide.to_run():
            desk.type(command)
    assert (desk.home / "default.etcd").is_dir()


def one_machine(network):
    desk = Machine(network, 100, "desk")
    *commands, get = network.guide.section("Try it on one machine")
    outputs = [desk.type(command) for command in commands]
    assert sorted(re.findall("leader|follower", outputs[-1])) == ["follower", "follower", "leader"]

    # The guide's program writes this key, and `quorate embed` does not.
    write = Command(get.text).replace(" get ", " put ") + "'3 replicas'"
    desk.type(write)
    desk.type(get)
    desk.type(Command("kill -KILL $!"))
    desk.type(write)


def operate_nodes(network):
    fleet = Nodes(network).found(5)
    command = partial(fleet.guide.command, "Operate the nodes")

    def roles():
        return dict(re.findall(r"^(node-\d) +(\w+) .* rack-\d .* \d+\.\d+\.\d+ ", fleet.expect(command("node list")), re.MULTILINE))

    until("further machines join as clients", lambda: list(roles().values())[3:] == ["client", "client"], pause=1)
    fleet.expect(fleet.guide.command(ONE, "node replace"), code=1)
    fleet.expect(command("node drain"))
    until("the drained node is a client", lambda: roles().get("node-3") == "client", pause=1)
    fleet.expect(command("node remove"))
    until("the removed node is shut out", lambda: fleet.health(fleet[3]).get("access") != "read-write", pause=1)
    assert "node-3" not in roles()
    fleet.lose([fleet[3]], for_good=True)

    fleet.expect(command("node credentials"))
    fleet.expect(command("etcdctl"))
    assert fleet.run(command("etcdctl").without("--cert", "--key")).code, "etcdctl works without a certificate"

    # KV_REPLACE_AFTER and the spare client need no operator.
    fleet.lose([fleet[2]], for_good=True)
    converge(fleet)
    fleet.update_join()
    converge(fleet)


def no_empty_start(network):
    fleet = Nodes(network).found()
    fleet.lose(fleet.running())
    fleet.start(fleet.stopped())
    assert not fleet.ledger.serves(fleet[1], timeout=12), "KV_BOOTSTRAP=false has allowed an empty cluster"
    fleet.wait_for_problem("starting")


def grow_and_shrink(network):
    fleet = Members(network).found()
    fleet.expect(fleet.guide.command("Start three members", "put"))
    three = fleet.shell["CLUSTER"]
    added = fleet.some([4, 5])
    fleet.shell["CLUSTER"] += "".join(f",{machine.name}=http://{machine.address}:2380" for machine in added)
    fleet.start(added)
    converge(fleet)

    fleet.expect(fleet.guide.command("Grow and shrink", "shrink"))
    fleet.shell["CLUSTER"] = three
    fleet.lose(added, for_good=True)
    converge(fleet)
    fleet.expect(fleet.guide.command("Check health", "--endpoints"))
    stop([fleet[3]])
    assert fleet.ledger.serves(fleet[1]), "the surplus members still count for the quorum"


def secure(network):
    fleet = Members(network)
    machines = fleet.some([1, 2, 3])
    addresses = ",".join(f"IP:{machine.address}" for machine in machines)
    for name, ca in ("ca", None), ("peer-ca", None), ("server", "ca"), ("peer", "peer-ca"):
        line = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O={name} -keyout {name}.key -out {name}.crt"
        if ca:
            line += f" -CA {ca}.crt -CAkey {ca}.key -addext basicConstraints=CA:false -addext subjectAltName={addresses}"
        run(line.split(), cwd=fleet.desk.home)
        for machine in machines:
            for file in fleet.desk.home.glob(f"{name}.*"):
                shutil.copy(file, machine.home)

    fleet.settings += fleet.guide.phrase("Secure it", "--cert-file")
    fleet.shell = {name: value.replace("http:", "https:") for name, value in fleet.shell.items()}
    fleet.shell[fleet.guide.phrase("Secure it", "PASSWORD").text] = "dummy"
    for machine in machines:
        fleet.start([machine], fleet.fill(fleet.program(machine), machine).replace("http:", "https:"))

    write = fleet.guide.command("Start three members", "put") + "--cacert ca.crt --cert server.crt --key server.key --user root:dummy"
    until("root writes", lambda: fleet.run(write).code == 0, pause=1, timeout=60)
    assert fleet.run(write.without("--user")).code, "no login is required"
    assert fleet.run(write.without("--cert", "--key")).code, "no certificate is required"


def move_from_etcd(network):
    fleet = Members(network)
    machines = fleet.some([1, 2, 3])
    quorate = fleet.first_start.replace("/var/lib/quorate", "/var/lib/etcd").replace("state auto", "state new")
    quorate += "--advertise-client-urls http://10.0.0.1:2379 --initial-advertise-peer-urls http://10.0.0.1:2380"
    etcd = quorate.replace("quorate ", "etcd ")
    fleet.start(machines, etcd)
    assert fleet.ledger.serves(fleet[1], timeout=60)

    fleet.expect(fleet.guide.command("Move from etcd", "snapshot save"))
    for machine in machines:
        stop([machine])
        fleet.expect(fleet.guide.command("Move from etcd", "import"), machine)
        fleet.start([machine], etcd)
        assert fleet.ledger.serves(machine, timeout=60), "etcd does not start after the check"
    stop(machines)
    fleet.start(machines, quorate)
    converge(fleet)


def health(mode, network):
    fleet = mode(network).found()
    status = fleet.guide.phrase("Check health", "quorate status")

    def passes(path):
        return request(fleet[1].address, fleet.health_port, fleet.guide.phrase("Check health", path).text) is not None

    fleet.expect(status)
    assert all(map(passes, ["/status", "/livez", "/readyz", "/metrics"]))
    assert KEY_MARK in fleet.expect(fleet.guide.phrase("Check health", "quorate usage"))
    assert KEY_MARK in fleet.run(fleet.guide.phrase("Check health", "quorate top"), timeout=20).output

    stop(fleet.some([2, 3]), signal.SIGKILL)
    fleet.wait_for_problem("no-quorum")
    assert "Remedy: " in fleet.expect(status, code=1)
    until("/readyz fails without a quorum", lambda: not passes("/readyz"))
    assert passes("/livez")
    stop([fleet[1]], signal.SIGKILL)
    fleet.expect(status, code=2)

    # A crash of all machines needs no recovery.
    fleet.start(fleet.stopped())
    converge(fleet)


def back_up(mode, backups, network):
    """Turns the backups on in a running cluster, with the rolling restart of the section "Upgrade"."""
    fleet = mode(network).found()
    fleet.turn_on(backups)
    fleet.restart_in_turn()
    fleet.ledger.secure()

    revision = fleet.ledger.acknowledged[-1].revision
    file = fleet.expect(fleet.guide.command("Take a backup by hand", "save")).strip()
    assert int(re.search(r"-r(\d+)", file)[1]) >= revision, "the backup lacks an acknowledged write"
    listing = fleet.guide.command("Take a backup by hand", "list")
    assert file.split("/")[-1] in fleet.expect(listing)
    (fleet.desk.home / file).write_bytes((fleet.desk.home / file).read_bytes()[:-1])
    fleet.expect(listing, code=1)

    check = fleet.guide.command("Rehearse a restore", "check")
    fleet.expect(check)
    unmounted = network.store.rename(network.home / "unmounted")
    fleet.wait_for_problem("backup-store", "backup-failed", "backup-lags")
    assert fleet.ledger.serves(fleet[1]), "the cluster stops with its backup store"
    assert not network.store.exists(), "quorate has created a directory on the bare mount point"
    unmounted.rename(network.store)
    converge(fleet)

    def contents():
        return {path: path.read_bytes() for path in network.store.rglob("*") if path.is_file()}

    fleet.lose(fleet.running())
    before = contents()
    time.sleep(2)
    fleet.expect(check.fill(max_age="1s"), code=1)
    assert contents() == before, "the check has changed the backup store"
    assert any(KEY_MARK.encode() in content for content in before.values()) != bool(fleet.key), "plain text is not as configured"
    if fleet.key:
        assert fleet.desk.run(check, {}).code == 1, "the backups can be restored without the key"
    fleet.start(fleet.stopped())
    converge(fleet)


def key_in_shell(mode, network):
    """The operator exports the variable for `quorate restore`, and goes on in the same shell."""
    fleet = mode(network, "encrypted").found()
    fleet.shell[fleet.guide.phrase("Recover", "KEY_FILE").text] = fleet.key
    fleet.expect(fleet.guide.command("Rehearse a restore", "check"))
    fleet.expect(fleet.guide.phrase("Recover", "quorate status"))


def deleted_keys(mode, backups, network):
    fleet = mode(network, backups).found()
    until("a put", lambda: put(fleet, "volumes/a", "3 replicas"))
    assert fleet.ledger.serves(fleet[1])
    fleet.ledger.secure()
    pick_time(fleet)
    fleet.expect(fleet.etcdctl(Command("etcdctl del --prefix volumes/")))

    watched = fleet.run(fleet.etcdctl(fleet.guide.phrase(MISTAKE, "etcdctl watch")), timeout=5).output
    events = [event for line in watched.splitlines() for event in json.loads(line)["Events"]]
    fleet.values["revision"] = next(event["kv"]["mod_revision"] for event in events if event.get("type") == 1) - 1
    read, restore, start, read_copy = fleet.guide.section(MISTAKE)
    assert "3 replicas" in fleet.expect(fleet.etcdctl(read))

    assert "is a copy" in fleet.expect(restore)
    fleet.desk.type(start)
    assert "3 replicas" in fleet.desk.type(read_copy)
    converge(fleet)


def full_store(mode, network):
    section = "The store is full"
    fleet = mode(network)
    fleet.settings += f"{fleet.guide.phrase(section, 'KV_QUOTA' if mode is Nodes else '--quota')}={4 << 20}"
    fleet.found()
    for number in range(24):
        put(fleet, f"jobs/finished/{number}", "x" * (256 << 10))

    alarms = fleet.etcdctl(fleet.guide.phrase(section, "alarm list"))
    until("the alarm is raised", lambda: "NOSPACE" in fleet.expect(alarms), pause=1, timeout=60)
    assert "database space exceeded" in fleet.expect(fleet.etcdctl(Command("etcdctl put a b")), code=1)
    assert not fleet.ledger.missing(fleet[1])

    delete, usage, compact = fleet.guide.section(section)
    fleet.expect(fleet.etcdctl(delete))
    # Nodes compact by themselves, and may do so at any time.
    assert mode is Nodes or "NOSPACE" in fleet.expect(alarms), "a deletion alone has freed space"
    fleet.values["revision"] = re.search(r"compaction at revision (\d+)", fleet.expect(usage))[1]
    result = fleet.run(fleet.etcdctl(compact))
    assert result.code == 0 or (mode is Nodes and "has been compacted" in result.output), result.output
    converge(fleet)


def cut_off_follower(fleet):
    """Returns the follower and the majority, which keeps its leader."""
    servers = json.loads(fleet.ask("quorate status --json").output)["servers"]
    leader = next(server["name"] for server in servers if server["role"] == "leader")
    follower, *majority = sorted(fleet.running(), key=lambda machine: machine.name == leader)
    follower.set_reachable(majority, False)
    fleet.wait_for_problem("no-quorum", machine=follower)
    return follower, majority


def partition(mode, network):
    """With continuous backups, `recover` fails if the missing servers write there."""
    fleet = mode(network, "continuous").found()
    follower, majority = cut_off_follower(fleet)
    assert "backup store" in fleet.expect(fleet.guide.command(MOST, mode.RECOVER) + "--yes", follower, code=1)
    follower.set_reachable(majority, True)
    converge(fleet)


def rebooted_majority(mode, network):
    fleet = mode(network).found()
    follower, majority = cut_off_follower(fleet)
    fleet.expect(fleet.guide.command(MOST, mode.RECOVER).without("--initial-cluster-token") + "--yes", follower)
    assert all(map(fleet.ledger.serves, fleet.running()))

    stop(majority, signal.SIGKILL)
    follower.set_reachable(majority, True)
    fleet.start(majority)
    fleet.wait_for_problem("writes-set-aside")
    until("the old majority joins", partial(fleet.is_whole, time.monotonic()), pause=1, timeout=60)
    saved_other_side(fleet)
    converge(fleet, Operator(fleet))


def chapters():
    """Yields the name of each scenario, and its function of a network."""

    def name(mode, chapter):
        return f"{mode.MODE}/{chapter.__name__.replace('_', '-')}"

    for chapter in one_machine, operate_nodes, no_empty_start:
        yield name(Nodes, chapter), chapter
    for chapter in one_member, grow_and_shrink, secure, move_from_etcd:
        yield name(Members, chapter), chapter
    for mode in Nodes, Members:
        for chapter in health, key_in_shell, full_store, partition, rebooted_majority:
            yield name(mode, chapter), partial(chapter, mode)
        for chapter in back_up, deleted_keys:
            for backups in BACKUPS:
                yield f"{name(mode, chapter)}/{backups}", partial(chapter, mode, backups)
