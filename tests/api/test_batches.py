"""Many key-value pairs in one request."""

import json

from network import MIB, Network, Node

PUT = "/v1/batch/kv/put"
GET = "/v1/batch/kv/get"


def batch(node: Node, path: str, items: list) -> dict:
    return node.request("POST", path, json.dumps(items).encode()).json()


def failed_batch(node: Node, path: str, items: list, problem: tuple[int, str]) -> dict:
    response = node.request("POST", path, json.dumps(items).encode())
    assert response.problem() == problem
    return json.loads(response.body)


def codes(response: dict) -> list[str | None]:
    return [outcome.get("problem", {}).get("code") for outcome in response["outcomes"]]


def test_each_key_of_a_batch_has_the_outcome_of_a_single_request(network: Network) -> None:
    writer, reader = network.servers(2)
    binary = {"base64": "/wA="}
    pairs = [["city", "Rome"], ["", "x"], [binary, binary], ["large", "x" * 65537], ["city", "Köln"]]
    put = failed_batch(writer, PUT, pairs, (400, "invalid_request"))
    assert put["failed"] == 2 and put["may_spread"]
    assert codes(put) == [None, "invalid_request", None, "too_large", None]
    first, *_, last = (outcome.get("written") for outcome in put["outcomes"])
    assert first["superseded"] and not last["superseded"] and last["expires"] is None
    assert last.keys() == writer.request("PUT", "/v1/kv/single", b"").json().keys()
    assert reader.request("GET", "/v1/kv/%FF%00").body == b"\xff\0"

    got = failed_batch(reader, GET, ["city", binary, "large", "k" * 1025], (400, "invalid_request"))
    assert got["failed"] == 1
    assert codes(got) == [None, None, "not_found", "invalid_request"]
    city, raw, missing, _ = got["outcomes"]
    expected = {"value": "Köln", "version": last["version"], "writer": writer.id, "confirmed": True}
    assert expected.items() <= city["record"].items()
    assert (raw["record"]["value"], raw["record"]["value_base64"]) == (None, "/wA=")
    assert missing["problem"] == json.loads(reader.request("GET", "/v1/kv/large").body)


def test_a_batch_takes_the_options_of_a_single_request(network: Network) -> None:
    node, *_ = network.servers(3)
    [outcome] = batch(node, f"{PUT}?ttl=1h&wait_for_all=true", [["city", "Paris"]])["outcomes"]
    assert (outcome["written"]["replicas"], outcome["written"]["republished"]) == (3, False)
    assert node.get("/v1/leases")["leases"] == []

    [outcome] = failed_batch(node, f"{PUT}?quorum=4", [["river", "Seine"]], (409, "network_limit"))["outcomes"]
    assert outcome["problem"]["may_spread"]
    [outcome] = failed_batch(node, f"{GET}?quorum=4", ["city"], (409, "network_limit"))["outcomes"]
    assert "Paris" in json.dumps(outcome["problem"]["stale"])
    [outcome] = batch(node, f"{GET}?quorum=4&allow_stale=true", ["city"])["outcomes"]
    assert not outcome["record"]["confirmed"]


def test_a_malformed_or_oversized_batch_is_refused_and_writes_nothing(network: Network) -> None:
    node = network.start()
    valid = ["city", "Paris"]
    for path, items, problem in [
        (PUT, {"city": "Paris"}, (400, "invalid_request")),
        (PUT, [valid, ["key"]], (400, "invalid_request")),
        (PUT, [valid, ["key", 7]], (400, "invalid_request")),
        (PUT, [valid, ["key", {"base64": "?"}]], (400, "invalid_request")),
        (PUT, [valid] * 4097, (400, "invalid_request")),
        (PUT, [valid, ["key", "x" * 2 * MIB]], (413, "too_large")),
        (GET, ["city"] * 257, (400, "invalid_request")),
    ]:
        assert node.request("POST", path, json.dumps(items).encode()).problem() == problem
    assert node.request("POST", PUT, b"[]", {"If-Match": '"1"'}).problem() == (400, "invalid_request")

    assert codes(batch(node, GET, ["city"] * 256)) == ["not_found"] * 256
    assert codes(batch(node, PUT, [valid] * 4096)) == [None] * 4096


def test_the_body_of_a_batch_may_have_exactly_2_mib(network: Network) -> None:
    node = network.start()
    for path, items in [(PUT, [["city", "Paris"]]), (GET, ["city"])]:
        largest = json.dumps(items).encode().ljust(2 * MIB)
        assert codes(node.request("POST", path, largest).json()) == [None]
        assert node.request("POST", path, largest + b" ").problem() == (413, "too_large")


def test_the_read_only_token_reads_a_batch_and_writes_none(network: Network) -> None:
    node = network.start()
    reading = {"Authorization": f"Bearer {(node.data / 'token.read').read_text().strip()}"}
    assert node.request("POST", GET, b"[]", reading).json() == {"failed": 0, "outcomes": []}
    assert node.request("POST", PUT, b"[]", reading).problem() == (403, "forbidden")
    assert node.request("POST", GET, b"[]", {"Authorization": ""}).problem() == (401, "unauthorized")


def test_a_batch_may_begin_with_a_byte_order_mark(network: Network) -> None:
    (node,) = network.servers(1)
    put = node.request("POST", PUT, json.dumps([["city", "Rome"]]).encode("utf-8-sig")).json()
    assert codes(put) == [None]
    assert node.request("GET", "/v1/kv/city").body == b"Rome"
