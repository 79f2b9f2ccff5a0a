"""The end of every scenario: the operator follows the printed remedies, and four invariants must hold.

- *No silent loss:* every server has each acknowledged write that the ledger does not excuse.
- *No unasked rollback:* a majority that has kept running gives up a write only after `--keep` of the other side. A restored server
  asks only at its start, so a majority that starts after it may yield, but the status must report that.
- *One writer:* two clusters that reach each other do not both keep taking writes.
- *A way out:* all machines end in one healthy cluster of three servers or more, whose backups restore its writes.
"""

import time

from machines import note

# Seconds that two clusters get to notice each other.
MEETING = 30
# Seconds for which a problem must last before the operator acts; longer if its text says that it may pass.
PATIENCE = 3
PATIENCE_IF_PASSING = 12
PASSING = {"starting", "servers-changing", "different-clusters", "no-server"}
# Seconds without a new status or a remedy, after which the cluster is stuck.
STUCK = 75
REMEDIES_MAX = 10


def check_one_writer(fleet):
    """Waits, so that no remedy hides a split that quorate would not have stopped."""
    deadline = time.monotonic() + MEETING
    while len(set((writers := fleet.ledger.writers(time.monotonic() - 3)).values())) > 1:
        sides = ", ".join(f"{machine.name} in {cluster:x}" for machine, cluster in writers.items())
        assert time.monotonic() < deadline, f"one writer: {len(set(writers.values()))} clusters keep taking writes: {sides}"
        time.sleep(1)


def check_no_rollback(fleet):
    ledger = fleet.ledger
    writers = ledger.writers(time.monotonic() - 3)
    for cluster, processes in ledger.processes.copy().items():
        moved = [machine for machine, now in writers.items() if now != cluster and machine.is_running() and machine.process in processes]
        if len(moved) >= 2 and (keys := ledger.read(moved[0])):
            lost = [write for write in set(ledger.acknowledged) - ledger.excused if write.cluster == cluster and write.key not in keys]
            successors = [machine for machine, now in writers.items() if now != cluster and machine not in moved]
            if lost and any(ledger.restored_at < other.started < min(machine.started for machine in moved) for other in successors):
                fleet.wait_for_problem("writes-set-aside")
                continue
            assert not lost, f"no unasked rollback: {moved[0].name} and {moved[1].name} kept serving, and have given up {len(lost)} writes"


def survey(fleet):
    """Returns the problems, and the machine that has shown them. The operator leaves the desk only for a node that it does not show."""
    problems = fleet.problems()
    is_silent = [problem["id"] for problem in problems] == ["no-answer"]
    if fleet.MODE == "nodes" and (not problems or (is_silent and not fleet.stopped())):
        strays = fleet.strays(fleet.ledger.writers(time.monotonic() - 3))
        for machine in strays or (fleet.running() if is_silent else []):
            if local := fleet.problems(machine):
                return local, machine
    return problems, None


def shortfall(fleet, since):
    """Returns the invariant that a cluster without a reported problem does not meet yet."""
    writers = fleet.ledger.writers(since)
    if not fleet.is_whole(since):
        strays = [machine.name for machine in fleet.strays(writers)]
        return f"a way out: the status is Healthy, but {len(writers)} servers take writes, and {strays} are outside"
    for machine in writers:
        if missing := fleet.ledger.missing(machine):
            return f"no silent loss: the status is Healthy, but {machine.name} lacks {len(missing)} writes, such as {missing[0]}"

    if fleet.backups:
        saved = fleet.saved_revision()
        revisions = [write.revision for write in fleet.ledger.acknowledged if write.time > since]
        # A much higher revision would be that of another timeline.
        if not min(revisions) <= saved <= max(revisions) + 1000:
            return f"a way out: the status is Healthy, but the backups restore revision {saved}, and not {min(revisions)}"
    return None


def converge(fleet, operator=None):
    """Returns once all invariants hold. Without an operator they must do so without a remedy."""
    seen = None
    remedies = 0
    since = time.monotonic()
    while True:
        time.sleep(1)
        check_one_writer(fleet)
        check_no_rollback(fleet)
        problems, machine = survey(fleet)
        ids = {problem["id"] for problem in problems}
        if ids != seen:
            note(f"STATUS on {(machine or fleet.desk).name}", "\n".join("{id}: {detail} {action}".format(**found) for found in problems))
            seen = ids
            since = time.monotonic()
            continue

        waited = time.monotonic() - since
        fault = f"a way out: {', '.join(sorted(ids))} after {remedies} remedies" if problems else shortfall(fleet, since)
        if not fault:
            return
        if operator and waited > (PATIENCE_IF_PASSING if ids & PASSING and not fleet.stopped() else PATIENCE):
            assert remedies < REMEDIES_MAX or not problems, fault
            if operator.mend(problems, machine):
                remedies += 1
                seen = None
                continue
        assert waited < STUCK, fault
