"""Key-value pairs, signed records, providers and event streams."""

import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from network import Network, Node, run
from processes import SECONDS


@contextmanager
def events(node: Node, path: str, *options: str) -> Iterator[Iterator[tuple[str, dict]]]:
    """The name and the data of each server-sent event that curl receives."""

    def parse() -> Iterator[tuple[str, dict]]:
        fields = {}
        for line in curl.stdout:
            name, _, value = line.partition(":")
            fields[name] = value.strip()
            if line == "\n" and "data" in fields:
                yield fields.pop("event"), json.loads(fields.pop("data"))

    with subprocess.Popen(node.curl(path, "-N", "-m", SECONDS, *options), stdout=subprocess.PIPE, text=True) as curl:
        try:
            yield parse()
        finally:
            curl.kill()


def test_a_pair_that_the_command_writes_is_read_watched_and_overwritten_through_other_nodes(network: Network) -> None:
    writer, reader, other = network.servers(3)
    path = "/v1/kv/cities/K%C3%B6ln"
    assert reader.request("GET", path).problem() == (404, "not_found")
    version = writer.command("put", "cities/Köln", "one")["version"]
    assert run(*reader.curl(path)).stdout == b"one"
    read = other.request("GET", path)
    assert (read.headers["ETag"], read.headers["Kad-Writer"]) == (f'"{version}"', writer.id)
    assert other.request("GET", path, None, {"If-None-Match": read.headers["ETag"]}).status == 304

    with events(reader, path.replace("/kv/", "/watch/kv/")) as stream:
        assert next(stream)[1]["writer"] == writer.id
        written = other.request("PUT", f"{path}?ttl=2s", b"two").json()
        assert (written["previous"], written["republished"]) == (None, False) and written["version"] > version
        assert next(stream)[1]["value"] == "two"
        expiry = next(stream)[1]
        assert (expiry["expired"], expiry["version"]) == (True, written["version"])
    assert writer.request("GET", path).problem() == (404, "not_found")


def test_a_failed_write_of_a_pair_says_whether_its_value_may_spread(network: Network) -> None:
    node, other = network.servers(2, "--network-kind=open")
    path = "/v1/kv/%FF%00"
    for refused, problem in [
        (node.request("PUT", path, bytes(65537)), (413, "too_large")),
        (node.request("PUT", "/v1/kv/" + "k" * 1025, b""), (400, "invalid_request")),
        (node.request("PUT", path, b"", {"If-Match": '"1"'}), (400, "invalid_request")),
    ]:
        assert refused.problem() == problem and not json.loads(refused.body)["may_spread"]
    assert other.request("GET", path).problem() == (404, "not_found")

    unconfirmed = node.request("PUT", f"{path}?quorum=3", b"sent")
    assert json.loads(unconfirmed.body)["may_spread"]
    assert other.request("GET", path).body == b"sent"
    assert [lease["name_base64"] for lease in node.get("/v1/leases")["leases"]] == ["/wA="]


def test_writes_deletions_and_reads_of_each_kind_take_a_quorum(network: Network) -> None:
    node, _ = network.servers(2)
    for path in "/v1/kv/a", "/v1/records/a", "/v1/providers/a":
        assert node.request("PUT", f"{path}?quorum=1&wait_for_all=true", b"value").json()["replicas"] == 2
        read = node.request("GET", f"{path}?quorum=2")
        assert read.json()["confirmed"] if "providers" in path else read.headers["Kad-Confirmed"] == "true"

        for method in "GET", "PUT", "DELETE":
            assert node.request(method, f"{path}?quorum=0").problem() == (400, "invalid_request")
        assert json.loads(node.request("DELETE", f"{path}?quorum=3").body)["may_spread"]
        assert node.request("DELETE", f"{path}?wait_for_all=true").json()["replicas"] == 2


def test_a_lease_has_the_exact_bytes_of_its_name(network: Network) -> None:
    node = network.start("--network-kind=open")
    node.request("PUT", "/v1/kv/%ff%00", b"value").json()
    assert [lease["name_base64"] for lease in node.get("/v1/leases")["leases"]] == ["/wA="]


def test_leases_are_listed_in_pages_and_follow_the_parameter_republish(network: Network) -> None:
    node, _ = network.servers(2, "--network-kind=open")
    keys = sorted(node.request("PUT", f"/v1/kv/{name}", b"value").json()["key"] for name in "abc")
    for name in "abc":
        node.request("PUT", f"/v1/providers/{name}").json()
    assert not node.request("PUT", "/v1/kv/brief?republish=false", b"value").json()["republished"]

    # A topic has the key of the pair with the same text, and a page has all leases of its last key.
    first = node.get("/v1/leases?limit=3")
    second = node.get(f"/v1/leases?after={first['next']}")
    assert [lease["key"] for lease in first["leases"]] == sorted(2 * keys[:2])
    assert ([lease["key"] for lease in second["leases"]], second["next"]) == (2 * keys[2:], None)

    for path in "/v1/kv/a", "/v1/providers/a", "/v1/records/a":
        assert node.request("DELETE", f"{path}?ttl=1h").problem() == (400, "invalid_request")
    assert len(node.request("DELETE", f"/v1/leases/{keys[0]}").json()["leases"]) == 2
    assert len(node.get("/v1/leases")["leases"]) == 4


def test_writers_that_race_with_if_match_lose_no_increment(network: Network) -> None:
    (node, other, _), path, writers, increments = network.servers(3), "/v1/records/counter", 4, 3
    first = node.request("PUT", path, b"0", {"If-None-Match": "*"}).json()["version"]
    assert node.request("PUT", path, b"9", {"If-None-Match": "*"}).problem() == (412, "precondition_failed")

    def increment(_: int) -> dict:
        while True:
            read = node.request("GET", path)
            written = node.request("PUT", path, b"%d" % (int(read.body) + 1), {"If-Match": read.headers["ETag"]})
            if written.status == 429:
                assert written.headers["Retry-After"] == "1"
                time.sleep(1)
            elif written.status != 412:
                return written.json()

    total = writers * increments
    with ThreadPoolExecutor(writers) as pool:
        writes = sorted(pool.map(increment, range(total)), key=lambda written: written["version"])
    assert [written["previous"] for written in writes] == [first] + [written["version"] for written in writes[:-1]]
    assert int(other.request("GET", f"{path}@{node.id}").body) == total
    assert other.request("PUT", f"{path}@{node.id}", b"0").problem() == (403, "not_owner")


def test_a_watcher_resumes_after_its_last_event_and_sees_a_deletion(network: Network) -> None:
    owner, watcher = network.servers(2)
    path = f"/v1/records/state@{owner.id}"
    first = owner.request("PUT", path, b"one").json()["version"]
    with events(watcher, f"{path}/watch") as stream:
        assert next(stream)[1]["value"] == "one"
    with events(watcher, f"{path}/watch", "-H", f"Last-Event-ID: {first}") as stream:
        second = owner.request("PUT", path, b"\xff").json()["version"]
        name, record = next(stream)
        assert (name, record["version"], record["value"], record["value_base64"]) == ("record", second, None, "/w==")
        owner.request("DELETE", path).json()
        assert next(stream)[1]["deleted"]
    assert watcher.request("GET", path).problem() == (410, "deleted")


def test_a_watcher_sees_a_provider_come_and_go(network: Network) -> None:
    provider, watcher = network.servers(2)
    assert provider.request("PUT", "/v1/providers/workers", b"gpu").json()["republished"]
    with events(watcher, "/v1/providers/workers/watch") as stream:
        assert [(found["id"], found["value"]) for found in next(stream)[1]["providers"]] == [(provider.id, "gpu")]
        provider.request("DELETE", "/v1/providers/workers").json()
        assert next(stream)[1]["providers"] == []


def test_events_begin_with_snapshots_report_changes_and_do_not_delay_a_stop(network: Network) -> None:
    node = network.start()
    with events(node, "/v1/events") as stream:
        snapshots = dict([next(stream), next(stream)])
        assert snapshots["status"]["id"] == node.id and snapshots["peers"] == {"peers": []}
        assert ("pin", {"key": node.put(b"pinned")}) in stream
        peer = network.start()
        assert any(name == "peers" and peer.id in str(data) for name, data in stream)
        node.stop()
