"""Horizons, kept records, and the instances of a provider."""

import json
import time
from datetime import datetime

from network import Network, Node, Response, request
from test_records import events

DAY = 86_400
YEAR = 365.25 * DAY
OPEN = "--network-kind=open"
ORIGIN = "https://app.example"


def lies_ahead(text: str, seconds: float) -> bool:
    return abs(datetime.fromisoformat(text).timestamp() - time.time() - seconds) < 120


def kept(node: Node) -> list[dict]:
    return node.get("/v1/kept")["records"]


def ask_to_keep(node: Node, key: str, origin: str = ORIGIN, query: str = "") -> Response:
    return request(node.gateway, "POST", f"/dht/keep/{key}?{query}", b"", {"Origin": origin})


def test_a_daemon_keeps_its_record_with_a_horizon_unless_the_client_declines(network: Network) -> None:
    node, reader = network.servers(2, OPEN)
    written = node.request("PUT", "/v1/records/profile?horizon=1y", b"hello").json()
    assert lies_ahead(written["horizon"], YEAR) and lies_ahead(written["expires"], 7 * DAY)
    assert (written["kept"], written["republished"], written["permanent"]) == (True, True, False)

    path = f"/v1/records/{written['name']}"
    assert reader.request("GET", path).headers["Kad-Horizon"] == written["horizon"]
    with events(reader, f"{path}/watch") as stream:
        assert next(stream)[1]["horizon"] == written["horizon"]

    leased = node.request("PUT", "/v1/records/other", b"leased").json()
    assert (leased["horizon"], leased["kept"]) == (None, False)
    assert "Kad-Horizon" not in node.request("GET", "/v1/records/other").headers
    declined = node.request("PUT", "/v1/records/other?horizon=90d&republish=false", b"").json()
    assert (declined["kept"], declined["republished"]) == (False, False)
    assert [(lease["name"], lease["kept"]) for lease in node.get("/v1/leases")["leases"]] == [("profile", True)]


def test_a_cluster_stores_a_record_until_its_horizon_without_a_keeper(network: Network) -> None:
    node, _ = network.servers(2)
    written = node.request("PUT", "/v1/records/profile?horizon=10y", b"hello").json()
    assert lies_ahead(written["horizon"], 10 * YEAR) and written["expires"] == written["horizon"]
    assert (written["kept"], written["republished"], written["permanent"], kept(node)) == (False, False, False, [])


def test_a_wrong_horizon_or_instance_writes_nothing(network: Network) -> None:
    node = network.start(OPEN)
    for path, problem in [
        ("/v1/records/a?horizon=11y", (409, "network_limit")),
        ("/v1/records/a?horizon=999999999y", (409, "network_limit")),
        ("/v1/records/a?horizon=1y&ttl=1h", (409, "conflict")),
        ("/v1/records/a?horizon=0", (400, "invalid_request")),
        ("/v1/records/a?ttl=1y", (409, "network_limit")),
        ("/v1/kv/a?horizon=1y", (400, "invalid_request")),
        ("/v1/providers/a?horizon=1y", (400, "invalid_request")),
        ("/v1/providers/a?instance=" + "i" * 65, (400, "invalid_request")),
    ]:
        assert node.request("PUT", path, b"value").problem() == problem, path
    assert node.get("/v1/leases")["leases"] == []


def test_kept_records_are_listed_in_pages_and_the_read_only_token_changes_none(network: Network) -> None:
    owner, keeper = network.servers(2, OPEN)
    written = [owner.request("PUT", f"/v1/records/{name}?horizon=1y", b"").json() for name in "abcd"]
    written.sort(key=lambda record: record["key"])
    for record in written:
        result = keeper.request("PUT", f"/v1/kept/{record['name']}").json()
        assert (result["until"], result["owner"], result["warning"]) == (record["horizon"], owner.id, None)

    first = keeper.get("/v1/kept?limit=2")
    second = keeper.get(f"/v1/kept?limit=2&after={first['next']}")
    assert [record["name"] for record in first["records"] + second["records"]] == [each["name"] for each in written]
    assert second["next"] is None

    path = f"/v1/kept/{written[0]['key']}"
    reading = {"Authorization": "Bearer " + (keeper.data / "token.read").read_text().strip()}
    assert len(keeper.request("GET", "/v1/kept", None, reading).json()["records"]) == 4
    for method in "PUT", "DELETE":
        assert keeper.request(method, path, None, reading).problem() == (403, "forbidden")

    assert keeper.request("DELETE", path).json()["key"] == written[0]["key"]
    for method, missing in ("GET", path), ("DELETE", path), ("PUT", f"/v1/kept/absent@{owner.id}"):
        assert keeper.request(method, missing).problem() == (404, "not_found")
    assert len(kept(keeper)) == 3


def test_a_later_write_or_deletion_does_not_end_a_keep(network: Network) -> None:
    node, _ = network.servers(2, OPEN)
    path = "/v1/records/profile"
    first = node.request("PUT", f"{path}?horizon=1y", b"first").json()
    for method, query in ("PUT", "ttl=1h"), ("PUT", "horizon=1d&republish=false"), ("DELETE", ""):
        written = node.request(method, f"{path}?{query}").json()
        [record] = kept(node)
        assert written["kept"] and (record["version"], record["until"]) == (written["version"], first["horizon"])
        assert (record["deleted"], bool(record["warning"])) == (method == "DELETE", query == "ttl=1h")

    assert node.request("DELETE", f"/v1/leases/{first['key']}").json()["leases"][0]["kept"]
    assert kept(node) == []


def test_a_client_mode_node_keeps_its_own_newest_version(network: Network) -> None:
    network.servers(2, OPEN)
    node = network.start("--mode=client")
    node.request("PUT", "/v1/records/profile?horizon=1y", b"first").json()
    second = node.request("PUT", "/v1/records/profile?ttl=1h", b"second").json()
    assert [record["version"] for record in kept(node)] == [second["version"]]


def test_a_gateway_keeps_records_for_pages_only_as_its_operator_allows(network: Network) -> None:
    owner = network.start(OPEN, f"--gateway-dht={ORIGIN}")
    gateway = network.start(f"--gateway-dht={ORIGIN}", "--gateway-keep=1")
    first, second = (owner.request("PUT", f"/v1/records/{name}?horizon=1y", b"").json() for name in "ab")

    for refused, problem in [
        (ask_to_keep(owner, first["key"]), (403, "forbidden")),
        (ask_to_keep(gateway, first["key"], origin="https://other.example"), (403, "forbidden")),
        (ask_to_keep(gateway, first["key"], query="network=0"), (400, "invalid_request")),
        (ask_to_keep(gateway, "nonsense"), (400, "invalid_request")),
        (ask_to_keep(gateway, "ab" * 32), (404, "not_found")),
    ]:
        assert refused.problem() == problem and refused.headers["Access-Control-Allow-Origin"] == "*"
    assert request(gateway.gateway, "OPTIONS", f"/dht/keep/{first['key']}").status == 204

    until = datetime.fromisoformat(first["horizon"]).timestamp()
    expected = {"key": first["key"], "version": str(first["version"]), "until": until}
    assert ask_to_keep(gateway, first["key"]).json() == expected
    assert ask_to_keep(gateway, second["key"]).problem() == (507, "no_space")
    assert [record["for_page"] for record in kept(gateway)] == [True]

    gateway.command("record", "unkeep", first["name"])
    assert ask_to_keep(gateway, second["key"]).status == 200


def test_instances_of_one_node_are_watched_republished_and_withdrawn_separately(network: Network) -> None:
    node, watcher = network.servers(2, OPEN)
    path = "/v1/providers/web"
    for query in "", "instance=8001", "instance=%C3%A4%208002":
        node.request("PUT", f"{path}?{query}", query.encode()).json()
    node.request("PUT", f"{path}?instance=8001&ttl=1h", b"no longer republished").json()
    assert {lease["name"] for lease in node.get("/v1/leases")["leases"]} == {None, "ä 8002"}

    with events(watcher, f"{path}/watch") as stream:
        lists = ({found["instance"] for found in event["providers"]} for _, event in stream)
        assert {None, "8001", "ä 8002"} in lists
        node.request("DELETE", f"{path}?instance=8001").json()
        assert next(lists) == {None, "ä 8002"}
        node.request("DELETE", path).json()
        assert next(lists) == {"ä 8002"}
    assert "w6QgODAwMg==" in json.dumps(watcher.get(path))
