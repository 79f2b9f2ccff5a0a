"""Disasters in a row, on one fleet and one backup store. Start it with `run`, which isolates it.

The seed determines the disasters and their parameters, though not the timing of the processes.
"""

import argparse
import random
import shutil
import tempfile
import time
from pathlib import Path

from guide import Guide
from load import KEY_MARK, VALUE_MARK, Load, read_all
from rig import Node, Store, run, until

DISASTERS = [
    "total_loss",
    "lost_quorum",
    "lost_servers",
    "killed_restore",
    "store_outage",
    "rehearsal",
    "old_servers",
    "returning_disks",
    "mistaken_recover",
]

GUIDE = Guide()
RECOVER = GUIDE.command("Most servers are lost", "quorate node recover").arguments()
KEEP = GUIDE.phrase("If the lost servers come back", "--keep")
RESTORE_COPY = GUIDE.command("All disks are lost", "--node").without("--rejoin")

# Seconds between two uploads of the log. A cluster that is silent for 45 of them counts as lost.
INTERVAL = 0.1

# A disaster may cost the writes of this many seconds, unless the store was down.
LOSS_MAX = 10


def start(nodes):
    for node in nodes:
        node.start()


def wait_for_cluster(nodes, cluster):
    until(f"nodes join {cluster}", lambda: all(node.health().get("cluster") == cluster for node in nodes))


def choose(side, operator):
    """Keeps the side of a node, with commands on the operator's machine."""
    operator.check_refusal("choose a side", *RECOVER)
    operator.command(*RECOVER, *KEEP.replace("NAME", side.name).text.split())


class Drill:
    def __init__(self, binary, home, seed):
        self.binary = binary
        self.home = home
        self.random = random.Random(seed)
        self.store = Store(home / "store")
        self.key = home / "backup.key"
        run([binary, "backup", "key", self.key], env={})

        self.variables = self.store.variables | {
            "JOIN": "127.0.1.1,127.0.1.2,127.0.1.3",
            "KV_BACKUP_STORE": Store.URL,
            "KV_BACKUP_CONTINUOUS": f"{INTERVAL}s",
            "KV_BACKUP_KEY_FILE": self.key,
            "KV_RESTORE": "auto",
        }
        nodes = [Node(binary, home / f"n{at}", f"127.0.1.{at}", self.variables) for at in range(1, 6)]
        self.servers, self.spares = nodes[:3], nodes[3:]
        # For each lost cluster, the directories of its servers.
        self.lost_disks = []
        self.load = Load(nodes)
        start(self.servers)

    def lone_node(self, variables):
        """A node with a JOIN of its own."""
        return Node(self.binary, self.home / "rehearsal", "127.0.2.1", variables | {"JOIN": "127.0.2.1"})

    def wait_for_servers(self):
        """Waits until the listed nodes are the servers of one cluster. Returns its id."""

        def is_settled(node):
            return node.health().get("route") == "local" and node.get("/readyz?redundant")

        until("three servers", lambda: all(map(is_settled, self.servers)))
        clusters = {until("a health report", node.health)["cluster"] for node in self.servers}
        assert len(clusters) == 1, f"there are several clusters: {clusters}"
        return clusters.pop()

    def settle(self):
        """As `wait_for_servers`, and waits until the cluster saves its writes."""
        cluster = self.wait_for_servers()
        self.load.wait_until_saved()
        return cluster

    def lose_disks(self, nodes):
        for node in nodes:
            node.kill()
        shelf = Path(tempfile.mkdtemp(prefix="lost-", dir=self.home))
        self.lost_disks.append([node.directory.rename(shelf / node.directory.name) for node in nodes])

    @staticmethod
    def join(nodes, cluster):
        start(nodes)
        wait_for_cluster(nodes, cluster)

    # ---- The disasters

    def total_loss(self):
        self.lose_disks(self.servers)
        start(self.servers)

    def lost_quorum(self):
        cluster = self.settle()
        survivor, *lost = self.random.sample(self.servers, 3)
        self.lose_disks(lost)
        until("the quorum is gone", lambda: survivor.health().get("access") == "read-only")
        self.join(lost, cluster)
        self.random.choice(self.servers).command(*RECOVER)

    def lost_servers(self):
        """A client survives, so the empty nodes must wait for the operator. The store is the only source."""
        cluster = self.settle()
        client = self.spares[0]
        self.join([client], cluster)
        self.lose_disks(self.servers)
        self.join(self.servers, cluster)
        client.wipe()
        self.random.choice(self.servers).command(*RECOVER)

    def killed_restore(self):
        steps = ["this node restores it", "restored a backup", "belongs to a cluster", "has restored the cluster"]
        step = self.random.choice(steps)
        kills_all = self.random.random() < 0.5
        self.total_loss()

        reached = until(step, lambda: [node for node in self.servers if node.has_logged(step)], pause=0.005)
        victims = self.servers if kills_all else reached
        for node in victims:
            node.kill()
        # Until it has made its proposal, the builder may lose its disk too.
        state = victims[0].directory / "kv-state.json"
        if not kills_all and state.exists() and '"accepted": null' in state.read_text():
            shutil.rmtree(victims[0].directory)
        start(victims)

    def store_outage(self):
        """Writes go on without the store. Then all disks are lost, and the nodes wait until it is back."""
        with self.store.outage():
            age = "quorate_backup_unsaved_age_seconds"
            until("unsaved writes are reported", lambda: any(node.metric(age) >= 2 for node in self.servers))
            self.load.wait_for_writes(20)
            self.total_loss()
            self.check_waiting(self.servers, "has not answered yet")

    def rehearsal(self):
        """A node with production's settings waits. One that is restored by hand has the data, and does no harm."""
        cluster = self.settle()
        careless = self.lone_node(self.variables)
        careless.start()
        self.check_waiting([careless], "may still run")
        careless.wipe()

        saved = self.load.saved_writes()
        careful = self.lone_node(self.store.variables)
        careful.command(*RESTORE_COPY.replace(GUIDE.store, Store.URL).arguments(), "--key-file", self.key)
        careful.start()
        self.load.check(careful, saved)
        careful.wipe()
        assert self.settle() == cluster, "the rehearsal has replaced production"

    def old_servers(self):
        """A majority of any earlier cluster returns, and gets requests. With unsaved writes it may need the operator's choice."""
        if not self.lost_disks:
            self.total_loss()
        cluster = self.settle()
        before = len(self.load.acknowledged)
        disks = self.lost_disks.pop(self.random.randrange(len(self.lost_disks)))
        for node, disk in zip(self.spares, disks, strict=False):
            disk.rename(node.directory)

        start(self.spares)
        until("a verdict", lambda: all(node.has_diverged() or node.health().get("cluster") == cluster for node in self.spares))
        if diverged := [node for node in self.spares if node.has_diverged()]:
            choose(self.servers[0], diverged[0])
        wait_for_cluster(self.spares, cluster)
        self.load.wait_for_writes(1)
        assert len({write.cluster for write in self.load.acknowledged[before:]}) == 1, "old servers have taken writes"
        for node in self.spares:
            assert list(node.directory.glob("removed-*/server/member")), "an old server's data was not kept"
            node.wipe()

    def returning_disks(self):
        """The nodes restore themselves while their disks are late. Nobody writes meanwhile, so the disks' unsaved writes return."""
        cluster = self.settle()
        before = len(self.load.acknowledged)
        with self.store.outage():
            self.load.wait_for_writes(50)
            # After a linearizable read, each disk has unsaved writes.
            for node in self.servers:
                read_all(node)
            self.lose_disks(self.servers)

        with self.load.pause():
            start(self.servers)
            assert self.wait_for_servers() != cluster
            for node, disk in self.random.sample(list(zip(self.servers, self.lost_disks.pop(), strict=True)), 3):
                node.wipe()
                disk.rename(node.directory)
                node.start()
                until(f"{node.name} has diverged", node.has_diverged)
            until("the disks' cluster has a leader", lambda: all(node.metric("etcd_server_has_leader") for node in self.servers))
            self.random.choice(self.servers).command(*RECOVER)

        assert self.settle() == cluster, "the disks' cluster was replaced"
        self.load.check(self.servers[0], self.load.acknowledged[before:])

    def mistaken_recover(self):
        """The majority was only switched off, and later starts first. Both sides take writes, and the operator keeps either."""
        self.settle()
        survivor, *majority = self.random.sample(self.servers, 3)
        survivor.check_refusal("nothing to recover", *RECOVER)
        shared = self.load.saved_writes()
        before = len(self.load.acknowledged)
        for node in majority:
            node.kill()
        until("the quorum is gone", lambda: survivor.health().get("access") == "read-only")
        survivor.command(*RECOVER)
        self.load.wait_for_writes(20)

        survivor.kill()
        # Otherwise the majority finds its successor in the store, and takes no write.
        with self.store.outage():
            start(majority)
            self.load.wait_for_writes(20)
        survivor.start()
        until("both sides have diverged", lambda: all(node.has_diverged() for node in self.servers))

        kept, other = self.random.sample([survivor, majority[0]], 2)
        # A diverged side refuses linearizable reads.
        sides = {node: read_all(node, serializable=True) for node in (kept, other)}
        time.sleep(20 * INTERVAL)
        assert all(read_all(node, serializable=True) == keys for node, keys in sides.items()), "a diverged side has taken writes"
        assert all(write.key in keys for write in shared for keys in sides.values()), "a side lacks a write that was saved before"
        found = sides[kept] | sides[other]
        assert all(write.key in found for write in self.load.acknowledged[before:]), "a write is on neither side"

        earlier_files = set(other.directory.glob("given-up-*.backup"))
        choose(kept, self.random.choice(self.servers))
        assert sides[kept].items() <= read_all(kept).items(), "the chosen side has lost writes"
        [backup] = set(other.directory.glob("given-up-*.backup")) - earlier_files
        assert self.read_backup(backup) == sides[other], "the other side's backup differs from its data"
        self.load.give_up(sides[other], sides[kept])

    # ---- The checks

    def read_backup(self, file):
        """Restores a file on a machine of its own, and returns the revision of each key."""
        node = self.lone_node({})
        node.command(*RESTORE_COPY.without("--latest").replace(GUIDE.store, file).arguments())
        node.start()
        revisions = read_all(node)
        node.wipe()
        return revisions

    @staticmethod
    def check_waiting(nodes, reason):
        """Checks that the nodes give a reason, and still wait when a bootstrap or a restore would be due."""

        def are_waiting():
            return all(node.is_waiting(reason) for node in nodes)

        until(f"nodes wait: {reason}", are_waiting)
        time.sleep(80 * INTERVAL)
        until(f"nodes still wait: {reason}", are_waiting)

    def check_encryption(self):
        objects = dict(self.store.objects())
        assert any(path.endswith(".log.age") for path in objects), "the store has no log"
        for path, content in objects.items():
            for mark in (KEY_MARK, VALUE_MARK):
                assert mark.encode() not in content, f"{path} has plain text"

        encrypted, plain = self.home / "encrypted", self.home / "plain"
        encrypted.write_bytes(max((content for path, content in objects.items() if path.endswith(".base.age")), key=len))
        run(["age", "--decrypt", "--identity", self.key, "--output", plain, encrypted])
        keys = len(self.read_backup(plain))
        # The search above proves nothing unless it would find the keys of an unencrypted backup.
        assert not keys or KEY_MARK.encode() in plain.read_bytes()
        assert keys or not self.lost_disks, "the decrypted backup is empty"
        print(f"none of {len(objects)} objects has plain text; age has decrypted a backup of {keys} keys")

    def run(self, kinds, count):
        # Each kind occurs once before any is repeated.
        plan = []
        while len(plan) < count:
            plan += self.random.sample(kinds, len(kinds))

        self.settle()
        lost = set()
        for number, kind in enumerate(plan[:count], 1):
            print(f"{number:2} {kind:17}", end="")
            self.load.wait_for_writes(self.random.randrange(20, 100))
            began = time.monotonic()
            getattr(self, kind)()
            self.settle()

            saved = self.load.saved_writes()
            lost_before, lost = lost, self.load.check(self.random.choice(self.servers), saved)
            times = [write.time for write in lost - lost_before]
            span = max(times) - min(times) if times else 0
            assert span <= LOSS_MAX or kind == "store_outage", f"the writes of {span:.0f} s are lost"
            print(f"{time.monotonic() - began:4.0f} s, {len(saved)} saved writes found, {len(times)} lost ({span:.1f} s)")

        self.load.stopped.set()
        for node in self.servers:
            node.kill()
        self.check_encryption()
        self.store.process.kill()
        self.store.process.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--disasters", type=int, default=20)
    parser.add_argument("--only", choices=DISASTERS, action="append")
    args = parser.parse_args()

    home = Path(tempfile.mkdtemp(prefix="drill-"))
    print(f"seed {args.seed}; after a failure the logs are in {home}")
    Drill(args.binary.resolve(), home, args.seed).run(args.only or DISASTERS, args.disasters)
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
