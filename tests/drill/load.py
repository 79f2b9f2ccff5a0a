"""The writes during the drill, and the checks of a cluster against them. Each key is written once."""

import base64
import contextlib
import itertools
import threading
import time
from collections import namedtuple

from rig import TIMEOUT, until

KEY_MARK = "secret-key/"
VALUE_MARK = "secret-value/"

Write = namedtuple("Write", "cluster revision key time")


def encode(text):
    return base64.b64encode(text.encode()).decode()


def value_of(key):
    return key.replace(KEY_MARK, VALUE_MARK).ljust(256, ".")


def read_all(node, serializable=False):
    """Returns the revision of each key, after checking its value."""
    everything = {"key": encode("\0"), "range_end": encode("\0"), "serializable": serializable}
    revisions = {}
    for found in until("a read of all keys", lambda: node.call("range", everything, TIMEOUT)).get("kvs", []):
        key = base64.b64decode(found["key"]).decode()
        assert found["value"] == encode(value_of(key)), f"{key} has a wrong value"
        assert found["version"] == "1", f"the write of {key} was applied twice"
        revisions[key] = int(found["mod_revision"])
    return revisions


class Load:
    """Writes to all nodes, and follows the revisions that they report as saved."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.acknowledged = []
        # By cluster id.
        self.saved = {}
        # The key of each revision that a client has seen.
        self.meanings = {}
        self.is_paused = False
        self.stopped = threading.Event()
        for node in nodes:
            threading.Thread(target=self.write, args=[node], daemon=True).start()
        threading.Thread(target=self.follow_saved, daemon=True).start()

    def write(self, node):
        numbers = itertools.count()
        while not self.stopped.wait(0.05):
            if self.is_paused:
                continue
            key = f"{KEY_MARK}{node.address}/{next(numbers)}"
            if response := node.call("put", {"key": encode(key), "value": encode(value_of(key))}):
                header = response["header"]
                self.acknowledged.append(Write(int(header["cluster_id"]), int(header["revision"]), key, time.monotonic()))

    @contextlib.contextmanager
    def pause(self):
        self.is_paused = True
        yield
        self.is_paused = False

    def give_up(self, other, kept):
        """Stops expecting the writes that an operator has chosen against, given the revision of each key on both sides."""
        for write in self.acknowledged.copy():
            if write.key in other and write.key not in kept:
                self.acknowledged.remove(write)
                # A recovery applies its survivor's uncommitted entries, whose revisions the old majority uses again.
                if write.revision not in kept.values():
                    self.meanings[write.revision] = write.key

    def follow_saved(self):
        while not self.stopped.wait(0.2):
            for node in self.nodes:
                # The metric does not name its cluster, and the node may join another at any time.
                before = node.health().get("etcdClusterId")
                revision = node.metric("quorate_backup_saved_revision")
                if before and revision and before == node.health().get("etcdClusterId"):
                    cluster = int(before, 16)
                    self.saved[cluster] = max(self.saved.get(cluster, 0), revision)

    def is_saved(self, write):
        return write.revision <= self.saved.get(write.cluster, 0)

    def saved_writes(self):
        return [write for write in self.acknowledged.copy() if self.is_saved(write)]

    def wait_for_writes(self, count):
        goal = len(self.acknowledged) + count
        until(f"{count} more writes", lambda: len(self.acknowledged) >= goal, pause=0.02)

    def wait_until_saved(self):
        self.wait_for_writes(1)
        last = self.acknowledged[-1]
        until(f"{last} is saved", lambda: self.is_saved(last))

    def check(self, node, required):
        """Checks that the node's cluster has the required writes, and that no revision has two meanings.

        Returns the acknowledged writes that the cluster lacks.
        """
        writes = self.acknowledged.copy()
        found = read_all(node)
        missing = [write for write in required if found.get(write.key) != write.revision]
        assert not missing, f"{len(missing)} saved writes are missing, such as {missing[0]}"

        for key, revision in [(write.key, write.revision) for write in writes] + list(found.items()):
            known = self.meanings.setdefault(revision, key)
            assert known == key, f"revision {revision} is the write of both {known} and {key}"

        # A cluster may lose only its last writes, and must stay below the revisions of its successor.
        clusters = list(dict.fromkeys(write.cluster for write in writes))
        ordered = sorted(writes, key=lambda write: (clusters.index(write.cluster), write.revision))
        for earlier, later in itertools.pairwise(ordered):
            assert earlier.revision < later.revision, f"the revision has fallen from {earlier} to {later}"
            is_hole = earlier.cluster == later.cluster and earlier.key not in found and later.key in found
            assert not is_hole, f"{earlier} is lost, but {later} is not"
        return {write for write in writes if write.key not in found}
