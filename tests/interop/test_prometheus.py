#!/usr/bin/env python3
"""Loads the alert rules and the dashboard of docs/ into a real Prometheus that scrapes a running node.

Fails if a rule is invalid or fires for a healthy node, or if a dashboard or alert query names a metric that the node
lacks. Uses the `kad-node`, `prometheus` and `promtool` on the path.
"""

import json
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parent.parent
RULES = ROOT / "docs/prometheus-alerts.yml"
DASHBOARD = ROOT / "docs/grafana-dashboard.json"
SECONDS = 60
PROMETHEUS = "127.0.0.1:19090"
# A node reports this metric only after it has sampled the clocks of several peers.
LATER = {"kad_clock_offset_seconds"}
NODES = ["127.0.0.1:19101", "127.0.0.1:19102"]

CONFIG = f"""
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: [{RULES}]
scrape_configs:
  - job_name: kad-node
    static_configs: [{{targets: {json.dumps(NODES)}}}]
"""


def ask(path: str, **parameters: str):
    url = f"http://{PROMETHEUS}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(url, timeout=10) as response:
        return json.load(response)["data"]


def wait_for(what: str, condition) -> None:
    until = time.monotonic() + SECONDS
    while time.monotonic() < until:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(0.5)
    sys.exit(f"after {SECONDS} s: {what}")


def check() -> None:
    wait_for("Prometheus does not reach both nodes", lambda: len(ask("query", query="kad_healthy == 1")["result"]) == 2)
    known = set(ask("label/__name__/values"))
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    rules = [rule for group in ask("rules")["groups"] for rule in group["rules"]]
    queries += [rule["query"] for rule in rules]
    for query in queries:
        query = query.replace("$__rate_interval", "1m").replace("$instance", ".*")
        ask("query", query=query)
        if missing := set(re.findall(r"\b(?:kad|process)_\w+", query)) - known - LATER:
            sys.exit(f"no node has the metrics {', '.join(sorted(missing))}, which this query names: {query}")
    wait_for("an alert is active although both nodes are healthy", lambda: not ask("alerts")["alerts"])
    print(f"{len(rules)} alert rules and {len(queries) - len(rules)} queries of the dashboard hold")


def main() -> None:
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    with tempfile.TemporaryDirectory() as directory:
        config = pathlib.Path(directory, "prometheus.yml")
        config.write_text(CONFIG)
        node = ["kad-node", "run", "--no-mdns", "--no-port-mapping", "--network", "metrics"]
        commands = [
            [*node, "--listen", "127.0.0.1:19001", "--metrics", NODES[0], "--data", f"{directory}/one"],
            [*node, "--listen", "127.0.0.1:19002", "--metrics", NODES[1], "--data", f"{directory}/two"]
            + ["--bootstrap", "127.0.0.1:19001"],
            ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={directory}/data"]
            + [f"--web.listen-address={PROMETHEUS}", "--log.level=warn"],
        ]
        running = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
        try:
            check()
        finally:
            for process in running:
                process.terminate()
            for process in running:
                process.wait(SECONDS)


if __name__ == "__main__":
    main()
