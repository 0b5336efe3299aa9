"""Gateways that lie, hang, restart or lose their peers, and writers that race."""

import time
from collections import Counter

import pytest
from playwright.sync_api import Page

from faulty_gateway import FaultyGateway
from gateways import GatewayNetwork, connect
from lab.results import median
from network import host_and_port, timed
from processes import until

pytestmark = pytest.mark.long

NAMES = [f"record-{number}" for number in range(100)]

# Returns the value of a signed record, null if there is none, or the code of the error.
READ = """([owner, name]) => dht.signed.get(owner, name)
    .then((record) => record && record.text(), (error) => error.code)"""


@pytest.mark.parametrize(
    ("fault", "read_alone"),
    [("forges", "invalid_response"), ("withholds", None), ("replays", "old"), ("hangs", "no_answer")],
)
def test_reads_are_current_while_one_of_three_gateways_is_faulty(
    network: GatewayNetwork, page: Page, fault: str, read_alone: str | None
) -> None:
    faulty = network.enter_context(FaultyGateway(network.new_host(), fault))
    gateways = [faulty, *network.gateways(2)]
    connect(page, gateways)
    owner = page.evaluate("dht.id()")
    names = NAMES[:20]
    for value in ("old", "current"):
        for name in names:
            page.evaluate("([name, value]) => dht.signed.put(name, value)", [name, value])

    reads = []
    while len(reads) < 100:
        # A new client remembers neither the versions nor the faulty gateway.
        connect(page, gateways)
        reads += [timed(page.evaluate, READ, [owner, name]) for name in names]
    values, seconds = zip(*reads)
    print(f"one gateway {fault}: {values.count('current')} of 100 reads are current; p50 {median(seconds):.3f} s")
    assert set(values) == {"current"}

    # The fault does take effect without the honest gateways.
    connect(page, [faulty], timeout=2)
    assert page.evaluate(READ, [owner, names[0]]) == read_alone


def test_100_watches_have_the_newest_version_within_5_s_of_a_restart(network: GatewayNetwork, page: Page) -> None:
    def write_all(value: str) -> None:
        for name in NAMES:
            network.nodes[0].request("PUT", f"/v1/kv/{name}", value.encode()).json()

    def wait_for_all(value: str) -> None:
        page.wait_for_function("(value) => watches.every((events) => latest(events) === value)", arg=value)

    # With only one gateway, no other gateway can deliver the changes.
    gateway = network.gateway()
    connect(page, [gateway])
    write_all("before")
    page.evaluate("(names) => { window.watches = names.map((name) => collect(dht.watch(name))); }", NAMES)
    wait_for_all("before")
    until("the gateway watches all keys", lambda: gateway.metric("kad_gateway_watched_keys") == len(NAMES))

    gateway.kill()
    write_all("during")
    # Let the client's backoff grow.
    page.wait_for_timeout(10_000)
    began = time.monotonic()
    network.start_in(gateway.data)
    wait_for_all("during")
    seconds = time.monotonic() - began
    print(f"100 watches have the newest version {seconds:.1f} s after the start of the gateway")

    write_all("after")
    wait_for_all("after")
    histories = page.evaluate("watches.map((events) => events.flatMap((event) => event.record?.text() ?? []))")
    assert histories == [["before", "during", "after"]] * len(NAMES)
    assert seconds <= 5


def test_a_gateway_without_its_peers_never_reports_a_record_as_missing(network: GatewayNetwork, page: Page) -> None:
    reads = """(owner) => Promise.all([
        outcome(dht.get("city")),
        outcome(dht.signed.get(owner, "city")),
        outcome(dht.providers.get(topicKey("city"))),
        outcome(dht.immutable.get(topicKey("city"))),
    ])"""
    writer = network.nodes[0]
    gateway = network.gateway()
    connect(page, [gateway])
    assert page.evaluate(reads, writer.id) == ["ok"] * 4

    host, _ = host_and_port(gateway.address)
    drops = "".join(f"ip {end} {host} meta l4proto udp drop; " for end in ("saddr", "daddr"))
    network.lab.internet.nft(f"table ip cut {{ chain input {{ type filter hook input priority 0; {drops} }}; }}")
    for kind in ("kv", "records", "providers"):
        writer.request("PUT", f"/v1/{kind}/city", b"Paris").json()

    # The gateway first waits for its peers, later marks them as unresponsive, and after a restart has met none.
    outcomes = Counter()
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        outcomes.update(page.evaluate(reads, writer.id))
        page.wait_for_timeout(500)
    gateway.kill()
    network.start_in(gateway.data)
    outcomes.update(page.evaluate(reads, writer.id))
    print(f"reads through a gateway without peers: {dict(outcomes)}")
    assert "ok" not in outcomes

    def has_recovered() -> bool:
        value = page.evaluate(READ, [writer.id, "city"])
        assert value is not None
        return value == "Paris"

    network.lab.internet.nft("delete table ip cut")
    until("the gateway reads again", has_recovered)


@pytest.mark.parametrize("share_gateways", [True, False], ids=["each through all", "each through one"])
def test_simultaneous_swaps_never_have_two_winners(network: GatewayNetwork, page: Page, share_gateways: bool) -> None:
    race = """async ([name, shareGateways]) => {
        const keypair = await Keypair.generate();
        const owner = new Client({ gateways, keypair });
        const first = await owner.signed.put(name, "first");
        // A swap without a rival succeeds, although three gateways deliver it.
        const { version } = await owner.signed.put(name, "second", { expected: first.version });

        return Promise.all(gateways.map((gateway) => {
            const rival = new Client({ gateways: shareGateways ? gateways : [gateway], keypair });
            return outcome(rival.signed.put(name, gateway, { expected: version }));
        }));
    }"""
    connect(page, network.gateways(3))
    races = [page.evaluate(race, [name, share_gateways]) for name in NAMES[:30]]
    winners = Counter(outcomes.count("ok") for outcomes in races)
    print(f"{len(races)} races of three swaps: {winners[1]} have one winner, and {winners[0]} have none")
    assert max(winners) == 1, races
