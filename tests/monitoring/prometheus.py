"""A real Prometheus with the shortened rules, and what a scenario can expect of it."""

import json
import math
import subprocess
from pathlib import Path
from urllib.parse import urlencode

import dashboards
import rules
from nodes import PORTS, request
from waiting import say, until

# For so many seconds in a row, a silent cluster has no alert, not even a pending one.
SILENCE = 8
# For so many seconds in a row, no alert fires in a healthy cluster. It spans two scheduled backups.
HEALTHY = 20

# With the shortened rules, a slow start or a stall of the machine makes these fire, and rightly so.
TIMING_ALERTS = {
    "etcdGRPCRequestsSlow",
    "etcdHighCommitDurations",
    "etcdHighFsyncDurations",
    "etcdHighNumberOfFailedGRPCRequests",
    "etcdHighNumberOfFailedProposals",
    "etcdHighNumberOfLeaderChanges",
    "etcdInsufficientMembers",
    "etcdMemberCommunicationSlow",
    "etcdMembersDown",
    "etcdNoLeader",
    "quorateBackupFailed",
    "quorateBackupLags",
    "quorateBackupTooOld",
    "quorateBootstrapStuck",
    "quorateClientWithoutServer",
    "quorateNodeDown",
    "quorateNodeReadOnly",
}


class Prometheus:
    """Scrapes all clusters, servers and clients alike, in one job."""

    def __init__(self):
        self.port = next(PORTS)
        self.fired = set()
        config = {
            "global": {"scrape_interval": "4s", "evaluation_interval": "2s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "quorate", "file_sd_configs": [{"files": ["targets/*.json"], "refresh_interval": "5s"}]}],
        }
        Path("targets").mkdir()
        Path("alerts.yml").write_text(rules.shortened())
        Path("prometheus.yml").write_text(json.dumps(config))
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{self.port}"]
        with open("prometheus.log", "w") as log:
            self.process = subprocess.Popen(["prometheus", *flags], stdout=log, stderr=log)

    def get(self, path, **parameters):
        return request(self.port, f"/api/v1/{path}?{urlencode(parameters)}")["data"]

    def query(self, query):
        return self.get("query", query=query)["result"]

    def promtool(self, query):
        """The samples of a query, as promtool prints them."""
        return subprocess.check_output(["promtool", "query", "instant", f"http://127.0.0.1:{self.port}", query], text=True).strip()

    def alerts(self, **labels):
        """The pending and firing alerts that have these labels."""
        return [alert for alert in self.get("alerts")["alerts"] if labels.items() <= alert["labels"].items()]

    def fires(self, name, **labels):
        """Waits until an alert has fired with each of its severities."""
        severities = sorted(severity for known, severity in rules.ALERTS if known == name)
        assert severities, f"there is no alert {name}"
        for severity in severities:
            wanted = {"alertname": name, "severity": severity, **labels}
            firing = until(wanted, lambda: [alert for alert in self.alerts(**wanted) if alert["state"] == "firing"])
            summary, description = (firing[0]["annotations"][key] for key in ("summary", "description"))
            # What a broken template or a missing label leaves behind.
            assert not any(mark in summary + description for mark in ("<", "%!", "  ", " .", " ,")), firing[0]
            self.fired.add((name, severity))
            say(f"{name} ({severity}): {summary}")


class Cluster:
    """The targets that have one `cluster` label."""

    def __init__(self, prometheus, name):
        self.prometheus, self.name = prometheus, name
        self.nodes = []

    def start(self, nodes):
        """Starts nodes, and has them scraped."""
        for node in nodes:
            node.start()
        self.nodes += nodes
        self._publish()
        return nodes

    def stop(self):
        while self.nodes:
            self.nodes.pop().kill()
        self._publish()

    def _publish(self):
        draft = Path(f"{self.name}.json")
        draft.write_text(json.dumps([{"targets": [node.instance for node in self.nodes], "labels": {"cluster": self.name}}]))
        draft.replace("targets" / draft)

    def fires(self, name, node=None, **labels):
        if node:
            labels["instance"] = node.instance
        self.prometheus.fires(name, cluster=self.name, **labels)

    def is_without(self, *names):
        """Waits until none of these alerts is pending or firing."""
        until(f"{self.name} to be without {names}", lambda: not any(self.prometheus.alerts(cluster=self.name, alertname=n) for n in names))

    def is_silent(self, age=SILENCE):
        """Waits until all nodes are up, have been scraped for `age` seconds, and cause no alert."""
        own = f'{{cluster="{self.name}"}}'
        query = f"""
            sum(min_over_time(up{own}[{SILENCE}s]) and up{own} offset {age}s) == {len(self.nodes)}
            unless count(count_over_time(ALERTS{own}[{SILENCE}s]))
        """
        # When evaluations are late, ALERTS has no recent samples even of an alert that fires.
        until(f"{self.name} to be silent", lambda: self.prometheus.query(query) and not self.prometheus.alerts(cluster=self.name))
        say(f"{self.name} is silent")

    def is_healthy(self, age=HEALTHY):
        """For the time before the first fault: no alert has ever fired, except timing alerts, and those not in the last seconds."""

        def fired(window):
            rows = self.prometheus.query(f'count_over_time(ALERTS{{cluster="{self.name}", alertstate="firing"}}[{window}])')
            return {row["metric"]["alertname"] for row in rows}

        def has_been_healthy():
            wrong = fired("1d") - TIMING_ALERTS
            assert not wrong, f"{wrong} fired in the healthy cluster {self.name}"
            return not fired(f"{HEALTHY}s")

        self.is_silent(age)
        until(f"{HEALTHY}s without an alert in {self.name}", has_been_healthy)
        say(f"{self.name} is healthy; earlier alerts: {', '.join(sorted(fired('1d'))) or 'none'}")

    def fills(self, dashboard):
        """Waits until each query of a dashboard returns a number, with the labels that its legend shows."""

        def has_data(query, labels):
            return any(math.isfinite(float(row["value"][1])) and labels <= row["metric"].keys() for row in self.prometheus.query(query))

        queries = list(dashboards.queries(dashboard, self.name))
        for title, query, labels in queries:
            until(f"data for {title}: {query}", lambda: has_data(query, labels))
        say(f"{self.name} has data for all {len(queries)} queries of the dashboard {dashboard}")
