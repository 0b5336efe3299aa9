"""The status and the memory of imports, and the export of the last node of a cluster."""

import json
import subprocess

from network import Network, Node, sizes
from processes import SECONDS, until

CITY = b'{"key":"city","value":"Paris"}\n'


def failed_import(node: Node, lines: bytes, problem: tuple[int, str]) -> dict:
    response = node.request("POST", "/v1/pairs", lines)
    assert response.problem() == problem
    return json.loads(response.body)


def test_an_import_fails_unless_each_unexpired_line_is_stored(network: Network) -> None:
    node = network.start()
    expired = b'{"key":"old","value":"","expires":1}\n'
    imported = node.request("POST", "/v1/pairs", CITY + expired).json()
    assert (imported["stored"], imported["expired"], imported["failed"]) == (1, 1, [])

    partial = failed_import(node, CITY + b"{\n", (400, "invalid_request"))
    assert (partial["stored"], partial["may_spread"], partial["failed"][0]["line"]) == (1, True, 2)
    nothing = failed_import(node, expired, (400, "invalid_request"))
    assert (nothing["expired"], nothing["may_spread"]) == (1, False)

    # This client reads the response only after it has sent the whole body.
    assert failed_import(node, b"[\n" + CITY * 500_000, (400, "invalid_request"))["stopped"]


def test_an_expired_export_names_the_option_that_restores_it(network, work):
    node = network.start()
    (work / "pairs.jsonl").write_text('{"key":"old","value":"Paris","expires":1}\n')
    command = [network.program, "admin", "import", work / "pairs.jsonl", "--data", node.data]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refused.returncode == 2 and "--ignore-expires" in refused.stderr

    subprocess.run([*command, "--ignore-expires"], capture_output=True, check=True)
    assert node.request("GET", "/v1/pairs").body == b'{"key":"old","value":"Paris"}\n'


@sizes("length", 100_000, 500_000)
def test_a_file_of_bad_lines_gets_a_short_error_and_takes_little_memory(network: Network, length: int) -> None:
    node = network.start()
    before = node.peak_mib()
    command = [network.program, "admin", "import", "-", "--data", node.data]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as cli:
        cli.stdin.write(CITY)
        for _ in range(999):
            cli.stdin.write(b'{"%s":1}\n' % (b"x" * length))
        stdout, stderr = cli.communicate(timeout=SECONDS)

    assert (cli.returncode, stdout) == (2, b"imported 1 pair; 999 failed\n")
    assert b"999 lines could not be stored" in stderr and len(stderr) < 3000
    assert node.peak_mib() - before < 50


def test_the_last_node_of_a_cluster_stores_nothing_and_exports_its_own_store(network: Network) -> None:
    survivor, *others = (network.start("--network-kind=cluster") for _ in range(3))
    until("all have met", lambda: len(survivor.get("/v1/peers")["peers"]) == 2)
    survivor.request("PUT", "/v1/kv/city?wait_for_all=true", b"Paris").json()
    assert survivor.request("GET", "/v1/pairs").headers["Kad-Confirmed"] == "true"
    for node in others:
        node.stop()

    refused = survivor.request("GET", "/v1/pairs")
    assert refused.problem() == (502, "quorum_not_met") and b"local=true" in refused.body
    export = survivor.request("GET", "/v1/pairs?local=true")
    assert (export.body, export.headers["Kad-Scope"], export.headers["Kad-Confirmed"]) == (CITY, "node", "false")

    command = [network.program, "admin", "export", "--local", "--data", survivor.data]
    done = subprocess.run(command, capture_output=True, check=True)
    assert done.stdout == CITY and done.stderr.startswith(b"warning: the output is unconfirmed")

    failed = failed_import(survivor, CITY, (502, "quorum_not_met"))
    assert failed["stored"] == 0 and "--quorum" not in failed["hint"]
    batch = survivor.request("POST", "/v1/batch/kv/put", b'[["river","Seine"]]')
    assert batch.problem() == (502, "quorum_not_met")
