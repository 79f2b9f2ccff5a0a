"""The live test: one Prometheus scrapes real clusters, in which faults make each alert fire.

`run` starts it in namespaces of its own. The scenarios run side by side, so a cluster has to be silent while others in its job are broken.
All files are in memory, so that a disk is slow only when a scenario makes it so.
"""

import os
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import rules
from faults import mount_memory
from nodes import BINARY
from prometheus import Cluster, Prometheus
from scenarios import SCENARIOS
from waiting import say


def show_logs(pattern):
    for log in sorted(Path().glob(pattern)):
        print(f"--- the end of {log}", *log.read_text().splitlines()[-15:], sep="\n")


def play(prometheus, name):
    cluster = Cluster(prometheus, name)
    try:
        SCENARIOS[name](cluster)
    except Exception:
        show_logs(f"{name}-*.log")
        print(f"--- {name} has failed, with these alerts", *prometheus.alerts(cluster=name), sep="\n")
        raise
    cluster.stop()


def test(chosen):
    prometheus = Prometheus()
    prometheus.fires("quorateNotMonitored")
    pool = ThreadPoolExecutor(len(SCENARIOS))
    for outcome in as_completed([pool.submit(play, prometheus, name) for name in chosen or SCENARIOS]):
        outcome.result()
    assert "Evaluating rule failed" not in Path("prometheus.log").read_text(), "a rule could not be evaluated"
    assert chosen or prometheus.fired == rules.ALERTS, f"no scenario fires {rules.ALERTS - prometheus.fired}"
    prometheus.process.kill()
    prometheus.process.wait()
    say(f"{len(prometheus.fired)} of {len(rules.ALERTS)} alerting rules have fired, in {sum(os.times()[:4]):.0f}s of CPU time")


def main(scratch, binary, *chosen):
    assert os.getpid() == 1, "start this test with tests/monitoring/run"
    assert set(chosen) <= SCENARIOS.keys(), f"the scenarios are {', '.join(SCENARIOS)}"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    mount_memory(scratch)
    os.chdir(scratch)
    os.symlink(binary, BINARY)
    try:
        test(chosen)
    except (Exception, KeyboardInterrupt):
        show_logs("prometheus.log")
        traceback.print_exc()
        # Without waiting for the other scenarios: their processes end with this one.
        os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
