"""The alert rules and the dashboard of docs/reference/ in a real Prometheus that scrapes two healthy nodes."""

import contextlib
import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from processes import Daemon, Process, until

REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference"
RULES = REFERENCE / "prometheus-alerts.yml"
DASHBOARD = REFERENCE / "grafana-dashboard.json"

PROMETHEUS = "127.0.0.1:19090"
NODES = ["127.0.0.1:19101", "127.0.0.1:19102"]

# A node reports this metric only after it has sampled the clocks of several peers.
LATER = {"kad_clock_offset_seconds"}

CONFIG = f"""
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: [{RULES}]
scrape_configs:
  - job_name: kad-node
    static_configs: [{{targets: {json.dumps(NODES)}}}]
"""


def ask(path: str, **parameters: str):
    url = f"http://{PROMETHEUS}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(url, timeout=30) as response:
        return json.load(response)["data"]


def is_listening() -> bool:
    try:
        ask("query", query="up")
    except OSError:
        return False
    return True


def rules() -> list[dict]:
    return [rule for group in ask("rules")["groups"] for rule in group["rules"]]


@pytest.fixture(scope="module", autouse=True)
def prometheus(kad_node: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    assert shutil.which("prometheus") and shutil.which("promtool"), "Prometheus is not on PATH; run `.ci/setup`"
    directory = tmp_path_factory.mktemp("prometheus")
    config = directory / "prometheus.yml"
    config.write_text(CONFIG)
    with contextlib.ExitStack() as stack:
        bootstrap = []
        for name, metrics in zip(["one", "two"], NODES):
            options = ["--no-mdns", "--no-port-mapping", "--network=metrics", "--listen=127.0.0.1:0", *bootstrap]
            daemon = Daemon(None, [kad_node], *options, "--metrics", metrics, "--data", directory / name)
            bootstrap = ["--bootstrap", stack.enter_context(daemon).address]
        options = [f"--config.file={config}", f"--storage.tsdb.path={directory}/data"]
        stack.enter_context(Process(None, "prometheus", *options, f"--web.listen-address={PROMETHEUS}"))
        until("Prometheus answers", is_listening)
        until("two healthy nodes are seen", lambda: len(ask("query", query="kad_healthy == 1")["result"]) == 2)
        # A histogram appears with its first sample.
        subprocess.run(
            [kad_node, "file", "put", RULES, "--data", directory / "one"], check=True, stdout=subprocess.DEVNULL
        )
        uploads = 'kad_http_request_duration_seconds_count{route="/v1/files"}'
        until("the upload is counted", lambda: ask("query", query=uploads)["result"])
        yield


def test_the_alert_rules_are_valid() -> None:
    subprocess.run(["promtool", "check", "rules", RULES], check=True)


def test_all_queries_are_valid_and_name_existing_metrics() -> None:
    known = set(ask("label/__name__/values")) | LATER
    panels = json.loads(DASHBOARD.read_text())["panels"]
    dashboard = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    alerts = [rule["query"] for rule in rules()]
    assert dashboard and alerts
    for query in dashboard + alerts:
        ask("query", query=query.replace("$__rate_interval", "1m").replace("$instance", ".*"))
        missing = set(re.findall(r"\b(?:kad|process)_\w+", query)) - known
        assert not missing, f"no node has these metrics of the query {query}"


def test_no_alert_is_active_for_healthy_nodes() -> None:
    until("all rules are evaluated", lambda: all(rule["health"] == "ok" for rule in rules()))
    # The free space of the disk depends on other programs, such as a build.
    active = 'ALERTS{alertname!="KadNodeDiskFillsUp"}'
    until("no alert is active", lambda: not ask("query", query=active)["result"])
