"""Each kind of record goes from a page to a daemon that is not a gateway, and back. Also the costs of a page."""

import asyncio
import gzip
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Page

from gateways import BUNDLE, GatewayNetwork, connect, url
from lab.namespace import Namespace
from network import Node, host_and_port
from nkad import wire
from nkad.lookup import ACKNOWLEDGEMENTS
from nkad.records import MAX_VALUE, Identity, Immutable, Network, Typed
from nkad.transport import Connection
from processes import SECONDS, Process, until
from votes import vote


def ask(holder: Node, request: wire.Request) -> wire.Answer:
    """Sends a request over QUIC, as the HTTP API has neither immutable values nor typed records."""

    async def exchange() -> wire.Answer:
        socket = wire.Socket.of(*host_and_port(holder.address))
        connection = await Connection.open(socket, Identity(), Network(), bytes.fromhex(holder.id))
        try:
            return await connection.request(request)
        finally:
            await connection.end()

    # Playwright occupies the event loop of this thread.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, exchange()).result()


def held(holder: Node, record: Immutable | Typed) -> list[bytes]:
    """The records that a holder has under the key of this record."""
    return [found.bytes for found in ask(holder, wire.FindValue(record.key, record.KIND)).found]


def store(holders: list[Node], record: wire.WireRecord) -> None:
    for holder in holders:
        [(verdict, _)] = ask(holder, wire.Store([wire.Entry(record)])).verdicts
        assert verdict in ACKNOWLEDGEMENTS


@pytest.fixture
def daemon(network: GatewayNetwork, page: Page) -> Node:
    """A holder without a gateway, in a network that the page uses through three gateways."""
    connect(page, network.gateways(3))
    return network.nodes[0]


def test_a_pair_is_written_watched_and_deleted_from_both_sides(page: Page, daemon: Node) -> None:
    assert page.evaluate("dht.get('city')") is None
    version = page.evaluate("dht.put('city', 'Köln').then((written) => written.version)")
    read = daemon.request("GET", "/v1/kv/city")
    assert (read.body.decode(), read.headers["ETag"]) == ("Köln", f'"{version}"')
    assert read.headers["Kad-Writer"] == page.evaluate("dht.id()")

    page.evaluate("window.events = collect(dht.watch('city'))")
    page.wait_for_function("latest(events) === 'Köln'")
    version = daemon.request("PUT", "/v1/kv/city", b"Paris").json()["version"]
    pair = page.evaluate("dht.get('city').then((pair) => [pair.text(), pair.version, pair.writer, pair.confirmed])")
    assert pair == ["Paris", version, daemon.id, True]
    page.wait_for_function("latest(events) === 'Paris'")

    page.evaluate("dht.delete('city')")
    page.wait_for_function("events.at(-1).type === 'deleted'")
    assert page.evaluate("dht.get('city')") is None
    assert daemon.request("GET", "/v1/kv/city").problem() == (404, "not_found")


@pytest.mark.long
def test_signed_records_are_equal_on_both_sides(page: Page, daemon: Node) -> None:
    path = f"/v1/records/name@{page.evaluate('dht.id()')}"
    page.evaluate("dht.signed.put('name', 'Ada')")
    assert daemon.request("GET", path).body == b"Ada"
    page.evaluate("dht.signed.delete('name')")
    assert daemon.request("GET", path).problem() == (410, "deleted")

    version = daemon.request("PUT", "/v1/records/name", b"Ben").json()["version"]
    record = page.evaluate("(owner) => dht.signed.get(owner, 'name')", daemon.id)
    assert (bytes(record["value"]), record["version"], record["owner"]) == (b"Ben", version, daemon.id)


@pytest.mark.long
def test_the_largest_immutable_values_are_equal_on_both_sides(
    network: GatewayNetwork, page: Page, daemon: Node
) -> None:
    sent = Immutable(os.urandom(MAX_VALUE))
    written = page.evaluate("(hex) => dht.immutable.put(Uint8Array.fromHex(hex))", sent.value.hex())
    assert written["key"] == sent.key.hex()
    until("the daemon holds the value", lambda: held(daemon, sent) == [sent.encode()])

    returned = Immutable(os.urandom(MAX_VALUE))
    store(network.nodes[:4], returned.on_wire(3600))
    assert bytes(page.evaluate("(key) => dht.immutable.get(key)", returned.key.hex())["value"]) == returned.value


@pytest.mark.long
def test_providers_are_equal_on_both_sides(page: Page, daemon: Node) -> None:
    def listed_by_daemon() -> dict[str, str]:
        return {found["id"]: found["value"] for found in daemon.get("/v1/providers/workers")["providers"]}

    page.evaluate("window.events = collect(dht.providers.watch(topicKey('workers')))")
    page.evaluate("dht.providers.announce(topicKey('workers'), { payload: 'cpu' })")
    daemon.request("PUT", "/v1/providers/workers", b"gpu").json()
    both = {page.evaluate("dht.id()"): "cpu", daemon.id: "gpu"}
    assert listed_by_daemon() == both

    listed = page.evaluate("dht.providers.get(topicKey('workers'))")
    assert {item["id"]: bytes(item["payload"]).decode() for item in listed["items"]} == both
    assert listed["complete"] and listed["confirmed"]
    page.wait_for_function("events.at(-1)?.items?.length === 2")

    page.evaluate("dht.providers.withdraw(topicKey('workers'))")
    assert listed_by_daemon() == {daemon.id: "gpu"}
    page.wait_for_function("events.at(-1).items?.length === 1")


def test_instances_of_one_provider_are_listed_and_withdrawn_alone(page: Page, daemon: Node) -> None:
    page.evaluate("window.events = collect(dht.providers.watch(topicKey('workers')))")
    for name in ("eu", "us"):
        page.evaluate("(name) => dht.providers.announce(topicKey('workers'), { instance: name, payload: name })", name)
    page.wait_for_function("events.at(-1)?.items?.length === 2")

    page.evaluate("dht.providers.withdraw(topicKey('workers'), { instance: 'us' })")
    page.wait_for_function("events.at(-1).items?.length === 1")
    assert page.evaluate("decode(events.at(-1).items[0].instance)") == "eu"
    [listed] = daemon.get("/v1/providers/workers")["providers"]
    assert (listed["id"], listed["value"]) == (page.evaluate("dht.id()"), "eu")


@pytest.mark.long
def test_typed_records_are_equal_on_both_sides_and_a_forgery_is_stored_nowhere(
    network: GatewayNetwork, page: Page, daemon: Node
) -> None:
    put = "(hex) => outcome(dht.records(uncheckedVotes).put('lunch', Uint8Array.fromHex(hex)))"
    sent = vote(b"lunch", b"pizza")
    assert page.evaluate(put, sent.value.replace(b"pizza", b"salad").hex()) == "invalid_record"
    assert not any(held(node, sent) for node in network.nodes)

    assert page.evaluate(put, sent.value.hex()) == "ok"
    until("the daemon holds the vote", lambda: held(daemon, sent) == [sent.encode()])

    returned = vote(b"lunch", b"soup")
    store(network.nodes, returned.on_wire())
    listed = page.evaluate("dht.records(uncheckedVotes).get('lunch')")
    assert {bytes(item["value"]) for item in listed["items"]} == {sent.value, returned.value}


def test_a_get_is_one_request_to_each_gateway(network: GatewayNetwork, page: Page) -> None:
    gateways = network.gateways(3)
    network.nodes[0].request("PUT", "/v1/kv/city", b"Paris").json()

    # Unlike the events of Playwright, the DevTools protocol also reports preflight requests.
    requests = []
    devtools = page.context.new_cdp_session(page)
    devtools.on("Network.requestWillBeSent", lambda event: requests.append(event["request"]))
    devtools.send("Network.enable")

    connect(page, gateways)
    assert page.evaluate("dht.get('city').then((pair) => pair.text())") == "Paris"
    sent = [(request["method"], request["url"].partition("?")[0]) for request in requests]
    assert sorted(sent) == sorted(("POST", f"{url(gateway)}/dht") for gateway in gateways)


def test_the_bundle_has_about_24_kb_with_gzip() -> None:
    size = len(gzip.compress(BUNDLE.read_bytes()))
    print(f"the bundle has {size:,} bytes with gzip")
    assert size <= 24_500


@pytest.mark.long
def test_the_laptop_cannot_reach_the_network_over_udp(network: GatewayNetwork, laptop: Namespace) -> None:
    command = [network.program, "put", "city", "Paris", "--network=nautilus", f"--bootstrap={network.nodes[0].address}"]
    with Process(laptop, *command) as blocked, Process(None, *command) as unblocked:
        assert unblocked.wait(SECONDS) == 0, unblocked.said()
        assert blocked.wait(SECONDS) != 0
