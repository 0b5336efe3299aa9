"""What a gateway refuses: other origins, requests without the token, writes beyond its budget, and floods."""

import json
import os
import socket
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Page

from gateways import ANY_ORIGIN, WRITABLE, GatewayNetwork, connect, machine_without_udp
from lab.results import median, percentile
from lab.topology import Lab
from network import Node, request, run
from nkad import wire
from nkad.records import Identity, Immutable, Network, Provider, chosen_key
from processes import SECONDS, Process, until

GET = "outcome(dht.get('city'))"
PUT = "outcome(dht.put('city', 'Paris'))"

FLOOD_SECONDS = 15


def exchange(gateway: Node, message: wire.Request, headers: dict | None = None) -> wire.Answer:
    response = request(gateway.gateway, "POST", "/dht", wire.encode(message), headers)
    assert response.status == 200, response.body
    return wire.decode_answer(response.body)


def probe_status(connection: socket.socket) -> bytes | None:
    """The status of a request on this connection, or None if the gateway has closed the connection."""
    connection.settimeout(SECONDS)
    try:
        connection.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return connection.recv(4096)[9:12] or None
    except ConnectionError:
        return None


def is_rate_limited(connection: socket.socket) -> bool:
    """Whether a response with status 429 has arrived. Neither waits nor consumes it."""
    try:
        return connection.recv(12, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b"HTTP/1.1 429"
    except (BlockingIOError, ConnectionError):
        return False


def test_a_gateway_allows_only_what_its_operator_has_turned_on(network: GatewayNetwork, page: Page, site: str) -> None:
    connect(page, [network.gateway("--gateway-content=pinned")])
    assert page.evaluate(GET) == "invalid_response"

    gateway = network.gateway(f"--gateway-dht={site}")
    connect(page, [gateway])
    assert (page.evaluate(GET), page.evaluate(PUT)) == ("ok", "forbidden")
    connect(page, [gateway], network="another")
    assert page.evaluate(GET) == "invalid_request"

    page.goto(site.replace("127.0.0.1", "localhost"))
    connect(page, [gateway])
    assert page.evaluate(GET) == "forbidden"
    for headers in ({}, {"Origin": "null"}, {"Origin": f"{site}.evil.example"}):
        response = request(gateway.gateway, "POST", "/dht", wire.encode(wire.Ping()), headers)
        assert response.problem() == (403, "forbidden")


@pytest.mark.long
def test_the_gateway_of_a_closed_network_demands_its_own_token(lab: Lab, kad_node: str, page: Page, site: str) -> None:
    with GatewayNetwork(lab, kad_node) as network:
        data = network.next_directory()
        run(kad_node, "member", "init", "family", "--member=server", "--data", data)
        refused = run(kad_node, "run", "--data", data, "--gateway=127.0.0.1:0", ANY_ORIGIN, status=2, timeout=SECONDS)
        assert b"closed network" in refused.stderr

        gateway = network.gateway(f"--gateway-dht={site}", WRITABLE)
        # In signatures, the name of a network of members is the public key of its authority.
        name = json.loads((data / "member.json").read_text())["authority"]
        for options in ({}, {"token": "wrong"}, {"token": gateway.token}):
            connect(page, [gateway], network=name, **options)
            assert (page.evaluate(GET), page.evaluate(PUT)) == ("unauthorized", "unauthorized")

        token = gateway.command("admin", "token", "--gateway")["token"]
        connect(page, [gateway], network=name, token=token)
        assert page.evaluate(PUT) == "ok"
        assert gateway.request("GET", "/v1/kv/city").body == b"Paris"

        # Each visitor of a page knows its token, so it must not open the API.
        assert gateway.request("GET", "/v1/status", None, {"Authorization": f"Bearer {token}"}).status == 401


@pytest.mark.long
def test_the_budget_runs_out_for_one_subnet_and_not_for_another(network: GatewayNetwork, page: Page) -> None:
    budget = 1_000_000
    size = 10_000
    gateway = network.gateway(ANY_ORIGIN, f"--gateway-write={budget}")
    connect(page, [gateway])

    put = "([size, byte]) => outcome(dht.immutable.put(new Uint8Array(size).fill(byte)))"
    outcomes = Counter(page.evaluate(put, [size, byte]) for byte in range(50))
    share = outcomes["ok"] * size / budget
    print(f"one subnet has written {share:.0%} of the budget")
    assert outcomes.keys() == {"ok", "no_space"} and 0.3 <= share <= 0.38
    assert page.evaluate(GET) == "ok"

    # Neither another address of the subnet nor a made-up header gets a new quota.
    store = wire.Store([wire.Entry(Immutable(b"x" * size).on_wire(3600))])
    with network.lab.homes["laptop"].add_client().namespace.entered():
        assert exchange(gateway, store, {"X-Forwarded-For": "33.0.0.1"}).verdicts == [(wire.Verdict.FULL, 0)]
    with machine_without_udp(network.lab, "other").entered():
        assert exchange(gateway, store).verdicts == [(wire.Verdict.STORED, 0)]


@pytest.mark.long
def test_an_announcement_to_a_full_topic_is_an_error(network: GatewayNetwork, page: Page) -> None:
    announce = """async () => {
        const provider = new Client({ gateways });
        return [await provider.id(), await outcome(provider.providers.announce(topicKey("workers")))];
    }"""
    gateway = network.gateway()
    connect(page, [gateway])
    outcomes = dict(page.evaluate(announce) for _ in range(120))
    announced = {provider for provider, outcome in outcomes.items() if outcome == "ok"}
    print(f"{len(announced)} of {len(outcomes)} announcements to one topic have succeeded")
    assert set(outcomes.values()) == {"ok", "no_space"}

    # The gateway's own store has space for another subnet, but to the holders all clients are one subnet.
    now = int(time.time())
    identity = Identity()
    record = Provider(identity.public_key, 1, now, now + 3600, chosen_key(b"workers"), b"").signed(identity, Network())
    with machine_without_udp(network.lab, "late").entered():
        assert exchange(gateway, wire.Store([wire.Entry(record.on_wire())])).verdicts == [(wire.Verdict.KEY_FULL, 0)]

    # The list has two pages, and no announcement that succeeded depends on the gateway's own replica.
    assert len(announced) > wire.MAX_RECORDS
    assert announced <= {item["id"] for item in page.evaluate("dht.providers.get(topicKey('workers'))")["items"]}
    gateway.kill()
    assert announced <= {found["id"] for found in network.nodes[0].get("/v1/providers/workers?limit=200")["providers"]}


@pytest.mark.long
def test_unread_downloads_of_one_subnet_do_not_fill_the_port(
    network: GatewayNetwork, page: Page, tmp_path: Path
) -> None:
    gateway = network.gateway()
    file = tmp_path / "large"
    file.write_bytes(os.urandom(8_000_000))
    key = gateway.command("file", "put", file)["key"]
    host, port = gateway.gateway.split(":")

    with ExitStack() as stack:
        with machine_without_udp(network.lab, "downloader").entered():
            connections = [stack.enter_context(socket.create_connection((host, int(port)))) for _ in range(200)]
        for connection in connections:
            connection.sendall(f"GET /files/{key} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())

        # 64 downloads run, and at most 64 wait. The gateway may take the requests in any order.
        excess = len(connections) - 2 * 64
        until("the excess is refused", lambda: sum(map(is_rate_limited, connections)) >= excess)

        connect(page, [gateway])
        assert page.evaluate(PUT) == "ok"


@pytest.mark.long
def test_one_subnet_gets_a_quarter_of_the_connections(network: GatewayNetwork, page: Page) -> None:
    gateway = network.gateway()
    host, port = gateway.gateway.split(":")

    with ExitStack() as stack:
        with machine_without_udp(network.lab, "connector").entered():
            connections = [stack.enter_context(socket.create_connection((host, int(port)))) for _ in range(520)]

        statuses = Counter(probe_status(connection) for connection in connections)
        assert statuses[None] == 8, statuses

        connect(page, [gateway])
        assert page.evaluate(PUT) == "ok"


# The attacks of one subnet share its limits, so all attacks together would mostly block each other.
@pytest.mark.long
@pytest.mark.parametrize(
    "attacks", ["waits replays", "watches", "trickling idle", "only_trickling", "pings", "reads writes replays"]
)
def test_a_flood_from_one_subnet_does_not_fail_another(network: GatewayNetwork, page: Page, attacks: str) -> None:
    gateway = network.gateway()
    connect(page, [gateway])
    key = page.evaluate("dht.signed.put('status', 'first')")["key"]
    attacker = machine_without_udp(network.lab, f"attacker{len(network.lab.homes)}")
    memory_before = gateway.peak_mib()

    program = str(Path(__file__).with_name("flood.py"))
    search_path = f"PYTHONPATH={os.pathsep.join(sys.path)}"
    with Process(
        attacker, "env", search_path, sys.executable, program, gateway.gateway, key, *attacks.split()
    ) as flood:
        flood.first_line()
        operations = page.evaluate("(seconds) => useNetwork(dht, seconds)", FLOOD_SECONDS)
        flood.process.stdin.close()
        assert flood.wait(SECONDS) == 0, flood.said()
        responses = json.loads(flood.out.all()[-1][1])

    failures = Counter((each["name"], each["outcome"]) for each in operations if each["outcome"] != "ok")
    milliseconds = [each["milliseconds"] for each in operations]
    print(
        f"{attacks}: {failures.total()} of {len(operations)} operations have failed; "
        f"p50 {median(milliseconds):.0f} ms, p99 {percentile(milliseconds, 99):.0f} ms; "
        f"peak memory {memory_before} MiB before and {gateway.peak_mib()} MiB after; the attacker got {responses}"
    )
    assert "429" in responses, "the flood has reached no limit"
    assert failures.total() <= len(operations) / 100, failures
    assert not any(name == "update" for name, _ in failures), "the owner was locked out"
    assert gateway.peak_mib() - memory_before <= 150
