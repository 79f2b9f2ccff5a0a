"""Checks that need no server: each alert is tested and documented, and the dashboards are well formed."""

import json
import re
import subprocess
import tempfile
from itertools import product

from dashboards import DASHBOARDS, queries
from rules import ALERTS, ROOT


def check_alerts():
    tested = set(re.findall(r'alertname="(\w+)", severity="(\w+)"', (ROOT / "tests/monitoring/alerts_test.yml").read_text()))
    assert tested == ALERTS, f"the rules and their unit tests differ in {tested ^ ALERTS}"
    names = {name for name, _ in ALERTS}
    section = (ROOT / "docs/monitoring.md").read_text().split("\n## Alerts\n")[1].split("\n## ")[0]
    documented = set(re.findall(r"`((?:etcd|quorate)[A-Z]\w+)`", section))
    assert documented == names, f"the rules and the manual differ in {documented ^ names}"
    print(f"{len(names)} alerts are tested and documented")


def check_panels(panels):
    assert len({panel["id"] for panel in panels}) == len(panels), "two panels have the same id"
    taken = set()
    for panel in panels:
        title = panel["title"]
        x, y, width, height = (panel["gridPos"][key] for key in "xywh")
        cells = set(product(range(x, x + width), range(y, y + height)))
        assert x + width <= 24 and not cells & taken, f"{title} does not fit into the grid"
        taken |= cells
        if panel["type"] != "row":
            assert panel["datasource"]["uid"] == "${datasource}", f"{title} has a fixed data source"
            assert all("$job" in target["expr"] and "$cluster" in target["expr"] for target in panel["targets"]), f"{title} mixes clusters"


def check_queries(name):
    """Has promtool parse the queries, as recording rules."""
    rules = [{"record": f"query:{number}", "expr": query} for number, (_, query, _) in enumerate(queries(name, "any"))]
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"groups": [{"name": name, "rules": rules}]}, file)
        file.flush()
        subprocess.run(["promtool", "check", "rules", file.name], check=True, stdout=subprocess.DEVNULL)
    print(f"dashboard {name}: {len(rules)} queries parse")


if __name__ == "__main__":
    check_alerts()
    for name, dashboard in DASHBOARDS.items():
        check_panels(dashboard["panels"])
        check_queries(name)
