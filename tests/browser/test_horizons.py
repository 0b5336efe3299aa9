"""Horizons, keepers, markers and signed conditions, between a page and real gateways."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page

from gateways import ANY_ORIGIN, WRITABLE, GatewayNetwork, connect
from lab.requirements import program
from lab.topology import Lab
from network import request
from processes import until
from votes import vote

YEAR = 365 * 24 * 3600
SHORT_MAX_TTL = 20

READ = "([owner, name]) => dht.signed.get(owner, name).then((record) => record && record.text())"
KEEP = "async (name) => outcome(dht.signed.keep(await dht.id(), name))"


def put(page: Page, name: str, value: str, **options: int) -> None:
    page.evaluate("(args) => dht.signed.put(...args)", [name, value, options])


@pytest.fixture
def empty_network(lab: Lab) -> Iterator[GatewayNetwork]:
    with GatewayNetwork(lab, program("poll")) as network:
        yield network


@pytest.mark.long
def test_only_kept_records_outlast_the_maximum_ttl(empty_network: GatewayNetwork, page: Page, tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(f'[parameters]\nmax_ttl = "{SHORT_MAX_TTL}s"\n')
    flags = (f"--config={config}", ANY_ORIGIN, WRITABLE, "--gateway-keep=100")
    gateways = [empty_network.gateway(*flags) for _ in range(3)]
    connect(page, gateways, network={"maxTtl": SHORT_MAX_TTL})
    owner = page.evaluate("dht.id()")

    names = ["kept", "changed", "deleted", "not kept"]
    for name in names:
        put(page, name, "first", horizon=YEAR)
    assert [page.evaluate(KEEP, name) for name in names[:3]] == ["ok"] * 3
    put(page, "changed", "second", horizon=YEAR)
    deletion = page.evaluate("dht.signed.delete('deleted')")

    page.wait_for_timeout(2.5 * SHORT_MAX_TTL * 1000)
    assert [page.evaluate(READ, [owner, name]) for name in names] == ["first", "second", None, None]
    current = "dht.signed.put('deleted', 'again', { expected: 0n }).catch((error) => error.version)"
    assert page.evaluate(current) == deletion["version"]


def test_a_gateway_keeps_only_existing_records_and_only_within_its_limit(network: GatewayNetwork, page: Page) -> None:
    connect(page, [network.gateway()])
    put(page, "name", "Ada", horizon=YEAR)
    assert page.evaluate(KEEP, "name") == "forbidden"

    connect(page, [network.gateway(ANY_ORIGIN, WRITABLE, "--gateway-keep=3")])
    assert page.evaluate(KEEP, "missing") == "not_found"
    outcomes = []
    for name in "abcd":
        put(page, name, "Ada", horizon=YEAR)
        outcomes.append(page.evaluate(KEEP, name))
    assert (outcomes[0], outcomes[-1]) == ("ok", "no_space")


def test_a_gateway_keeps_the_typed_entry_that_a_request_names(network: GatewayNetwork, page: Page) -> None:
    gateway = network.gateway(ANY_ORIGIN, WRITABLE, "--gateway-keep=100")
    connect(page, [gateway])
    votes = [vote(b"lunch", b"pizza") for _ in range(2)]
    for ballot in votes:
        page.evaluate("(hex) => dht.records(uncheckedVotes).put('lunch', Uint8Array.fromHex(hex))", ballot.value.hex())

    keep = "(hex) => outcome(dht.records(uncheckedVotes).keep('lunch', Uint8Array.fromHex(hex)))"
    subkeys = [ballot.subkey.hex() for ballot in votes]
    assert [page.evaluate(keep, subkey) for subkey in (*subkeys, "00" * 32)] == ["ok", "ok", "not_found"]

    for query in ("type=17", "type=3", "type=x", "type=16&subkey=00", f"subkey={subkeys[0]}"):
        response = request(gateway.gateway, "POST", f"/dht/keep/{votes[0].key.hex()}?{query}")
        assert response.problem() == (400, "invalid_request"), query


def test_a_version_that_has_ended_hides_a_horizon_and_counts_as_no_record(network: GatewayNetwork, page: Page) -> None:
    connect(page, network.gateways(3))
    owner = page.evaluate("dht.id()")
    page.evaluate("window.markers = {}")
    for name in ("a", "b"):
        put(page, name, "old", horizon=YEAR)
        page.evaluate("async (name) => { markers[name] = await dht.signed.put(name, 'brief', { ttl: 3 }); }", name)
    until("the later version has ended", lambda: page.evaluate(READ, [owner, "b"]) is None)
    page.wait_for_timeout(1000)
    assert page.evaluate(READ, [owner, "a"]) is None

    # The second swap shows that the gateways have sent the marker.
    page.evaluate("dht.signed.put('a', 'new', { expected: 0n })")
    page.evaluate("dht.signed.put('b', 'new', { expected: markers.b.version })")
    assert [network.nodes[0].request("GET", f"/v1/records/{name}@{owner}").body for name in "ab"] == [b"new"] * 2
