"""The shipped dashboards, and their queries as Grafana would send them."""

import json
import re
from string import Template

from rules import ROOT

DASHBOARDS = {path.stem: json.loads(path.read_text()) for path in sorted(ROOT.glob("deploy/monitoring/dashboards/*.json"))}


def queries(name, cluster):
    """Yields (title, query, labels that its result must have) for each variable and each query of a panel."""

    def fill(query):
        return Template(query).substitute(job="quorate", cluster=cluster, __rate_interval="1m")

    for variable in DASHBOARDS[name]["templating"]["list"]:
        if variable["type"] == "query":
            query, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
            yield variable["label"], fill(query), {label}
    for panel in DASHBOARDS[name]["panels"]:
        for target in panel.get("targets", []):
            yield panel["title"], fill(target["expr"]), set(re.findall(r"{{(\w+)}}", target["legendFormat"]))
