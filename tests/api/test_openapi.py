"""The OpenAPI document against a node with peers, and against the pages on the API in docs/."""

import json
import re
from pathlib import Path

from network import Network, run, sizes, write_tree

ROOT = Path(__file__).resolve().parents[2]


@sizes("options", ["--max-examples=5", "--seed=1"], ["--max-examples=100"])
def test_schemathesis_finds_no_failures(network: Network, work: Path, options: list[str]) -> None:
    node, *_ = network.servers(3)
    node.command("file", "put", write_tree(work / "site", {"page": "text", "folder/page": "text"}), "--name", "site")
    command = ["schemathesis", "--no-color", "--config-file", Path(__file__).with_name("schemathesis.toml")]
    command += ["run", f"http://{node.api}/v1/openapi.json", "--checks=all", *options]
    command += ["--exclude-tag=tunnels"]
    # Event streams never end; test_records.py covers them.
    done = run(*command, "--exclude-tag=events", "-H", f"Authorization: Bearer {node.token}", cwd=work)
    print(done.stdout.decode().partition("SUMMARY")[2])
    node.command("status", "--alive")


def test_the_guide_lists_every_route_and_error_code() -> None:
    document = json.loads((ROOT / "kad-node/openapi.json").read_text())
    guide = (ROOT / "docs/reference/api.md").read_text() + (ROOT / "docs/apps/api.md").read_text()
    quoted = {word for text in re.findall(r"`([^`\n]+)`", guide) for word in text.split()}
    assert not {*document["paths"], *document["components"]["schemas"]["Code"]["enum"]} - quoted
