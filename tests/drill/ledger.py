"""A light load on every server of a fleet, and the account of the writes that may be missing.

A write may be missing only if a disaster has destroyed its last copy, or the operator has run a command that announced its loss.
Nothing excuses the loss of a *secured* write, which was in the backups before the trouble began.
"""

import base64
import itertools
import json
import math
import re
import threading
import time

from load import KEY_MARK, Write, encode, value_of
from rig import until

PAUSE = 0.4


def sides(output):
    """Returns the name, the cluster and the rest of each row in the table that `recover` prints."""
    rows = re.findall(r"^(\S+) +([0-9a-f]{12,16})  (.*)", output, re.MULTILINE)
    return [(name, int(cluster, 16), rest) for name, cluster, rest in rows]


class Ledger:
    def __init__(self, fleet):
        self.fleet = fleet
        self.acknowledged = []
        self.secured = set()
        self.excused = set()
        # The last write of each machine. A write's time is when it was sent.
        self.last = {}
        # By cluster, the processes that have taken its writes.
        self.processes = {}
        self.restored_at = math.inf

    def follow(self, machine):
        threading.Thread(target=self.write, args=[machine], daemon=True).start()

    def call(self, machine, method, message):
        response = machine.is_running() and self.fleet.post(machine, f"/v3/kv/{method}", json.dumps(message))
        return json.loads(response) if response else None

    def write(self, machine):
        for number in itertools.count():
            time.sleep(PAUSE)
            key = f"{KEY_MARK}{machine.name}/{number}"
            process = machine.process
            sent = time.monotonic()
            if response := self.call(machine, "put", {"key": encode(key), "value": encode(value_of(key))}):
                write = Write(int(response["header"]["cluster_id"]), int(response["header"]["revision"]), key, sent)
                self.acknowledged.append(write)
                self.last[machine] = write
                self.processes.setdefault(write.cluster, set()).add(process)

    def writers(self, since):
        """Returns the cluster of each machine that has taken a write since that time."""
        return {machine: write.cluster for machine, write in self.last.copy().items() if write.time > since}

    def serves(self, machine, timeout=20):
        """Whether the machine takes a write before it exits or the time is up."""
        since = time.monotonic()
        while machine not in self.writers(since) and machine.is_running() and time.monotonic() < since + timeout:
            time.sleep(PAUSE)
        return machine in self.writers(since)

    def read(self, machine, serializable=False):
        """Returns the load's keys that have the right value, or None."""
        response = self.call(machine, "range", {"key": encode(KEY_MARK), "range_end": encode(KEY_MARK + "~"), "serializable": serializable})
        if not response:
            return None
        values = {base64.b64decode(found["key"]).decode(): found["value"] for found in response.get("kvs", [])}
        return {key for key, value in values.items() if value == encode(value_of(key))}

    def secure(self):
        writes = set(self.acknowledged) - self.excused
        if self.fleet.backups:
            revision = max(write.revision for write in writes)
            until("the backups have the writes", lambda: self.fleet.saved_revision() >= revision, pause=1)
        self.secured |= writes

    def note_disaster(self):
        writes = self.acknowledged.copy()
        copies = [keys for machine in self.fleet.running() if (keys := self.read(machine, serializable=True))]
        # Two servers are a quorum, and have every write, even if they have not applied it yet.
        if len(copies) < 2:
            saved = self.fleet.saved_revision()
            self.excused.update(write for write in writes if write.revision > saved and not any(write.key in keys for keys in copies))

    def note_consent(self, command, output):
        """Excuses the writes that a successful command has given up. That never covers later writes."""
        writes = self.acknowledged.copy()
        if restored := re.search(r"writes of cluster (\w+) after revision (\d+)", output):
            self.restored_at = time.monotonic()
            # A majority that keeps running gives up a write only by a choice of the other side.
            if sum(machine.has_data() for machine in self.fleet.running()) < 2:
                self.excused.update(write for write in writes if write.cluster != int(restored[1], 16) or write.revision > int(restored[2]))
        elif kept := re.search(r"recover .*--keep (\S+)", command):
            given_up = {cluster for name, cluster, _ in sides(output) if name != kept[1]}
            self.excused.update(write for write in writes if write.cluster in given_up)

    def missing(self, machine):
        """Returns the writes that a server lacks without an excuse."""
        required = (set(self.acknowledged) - self.excused) | self.secured
        keys = until(f"{machine.name} answers a read", lambda: self.read(machine), pause=1, timeout=60)
        return sorted(write for write in required if write.key not in keys)
