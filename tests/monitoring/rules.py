"""The shipped alerts, and their faster version for the live test."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TEXT = (ROOT / "deploy/monitoring/alerts.yml").read_text()

# All alerts, as (name, severity).
ALERTS = set(re.findall(r"- alert: (\w+).*?severity: (\w+)", TEXT, re.DOTALL))

MINUTES = {"m": 1, "h": 60, "d": 1440}
# Seconds. A rate needs several samples, also when scrapes are late.
SHORTEST_WINDOW = 20


def shortened():
    """The rules with a second for each minute.

    Two kinds of thresholds change. A backup is too old after 25 seconds, not hours. The latency limits of 150 and 250 ms are five times
    as high, because a debug build on a busy machine exceeds them without any fault.
    """

    def in_seconds(match):
        before, number, unit = match.groups()
        least = SHORTEST_WINDOW if before == "[" else 0
        return f"{before}{max(int(number) * MINUTES[unit], least)}s"

    text = re.sub(r"(\[|for: |offset )(\d+)([mhd])\b", in_seconds, TEXT)
    text = re.sub(r"(predict_linear.*) \* 3600", r"\1 * 60", text)
    text = re.sub(r"\) > 0\.[12]5\b", r"\g<0> * 5", text)
    return re.sub(r"(> \d+) \* 3600", r"\1", text)
