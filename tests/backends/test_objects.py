"""Daemons with their rows in PostgreSQL, and their large records in Garage."""

import hashlib
import json
import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from hosts import BUCKET, OBJECTS, is_alive, pins, read, without_passwords
from network import CHUNK, MB, run, timed
from processes import until
from proxy import Proxy
from servers import SECRET_KEY

pytestmark = pytest.mark.long


def store_command(hosts, *arguments: object, status: int = 0) -> dict:
    return json.loads(run(hosts.program, "admin", "store", *arguments, "--json", status=status).stdout)


def test_a_killed_node_returns_on_another_host(postgres, garage, hosts):
    first, content = hosts.alone(postgres.url(), *OBJECTS, "-vv"), os.urandom(3 * MB)
    key = first.put(content)
    # A node without peers is degraded.
    status = without_passwords(run(hosts.program, "status", "--data", first.data, status=1).stdout)
    assert postgres.url() in status and BUCKET in status
    records = first.get("/v1/status")["records"]

    first.kill()
    second, after_kill = timed(hosts.alone, postgres.url(), *OBJECTS)
    assert (second.id, pins(second), second.get("/v1/status")["records"]) == (first.id, {key}, records)
    assert read(second, key) == content
    second.stop()
    third, after_stop = timed(hosts.alone, postgres.url(), *OBJECTS)
    assert read(third, key) == content
    print(f"seconds: {after_kill=:.1f} {after_stop=:.1f}")
    assert after_kill < 20 and after_stop < 2


def test_a_wrong_bucket_is_refused(postgres, garage, hosts, monkeypatch):
    hosts.alone(postgres.url(), *OBJECTS).stop()
    assert "--object-store" in hosts.refused(postgres.url())
    assert "does not contain" in hosts.refused(postgres.url(), "--object-store", "s3://kad/other")
    assert (
        "object storage" in store_command(hosts, "copy", postgres.url(), hosts.directory / "copy", status=1)["detail"]
    )
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET_KEY}00")
    assert "403" in hosts.refused(postgres.url(), *OBJECTS)


def test_a_node_is_unhealthy_while_its_bucket_hangs(postgres, garage, hosts, monkeypatch):
    proxy = hosts.enter_context(Proxy(garage.ports[0]))
    monkeypatch.setenv("AWS_ENDPOINT", f"http://127.0.0.1:{proxy.port}")
    node, content = hosts.alone(postgres.url(), *OBJECTS), os.urandom(CHUNK // 2)
    key = node.put(content)
    proxy.passing.clear()
    assert node.request("PUT", "/v1/files", content[1:]).status >= 500
    until("the node is unhealthy", lambda: not is_alive(node))
    proxy.passing.set()
    until("the node stores", lambda: node.request("PUT", "/v1/files", content[2:]).status < 300)
    assert read(node, key) == content


def test_an_empty_or_restored_database_deletes_no_object(postgres, garage, hosts):
    node, content = hosts.alone(postgres.url(), *OBJECTS), os.urandom(MB)
    key = node.put(content)
    backup, backed_up = postgres.tool("pg_dump", *postgres.client, "--schema=kad", "kad"), garage.objects()
    node.put(os.urandom(MB))
    objects = garage.objects()
    sweep = ("sweep", "--store", postgres.url(), "--object-store", BUCKET, "--older-than", "1s")

    for script, pinned, orphans in [("", set(), set()), (backup, {key}, objects - backed_up)]:
        node.stop()
        postgres.sql(f"DROP SCHEMA kad CASCADE; {script}")
        node = hosts.alone(postgres.url(), *OBJECTS)
        time.sleep(6)  # Three times the retention.
        assert store_command(hosts, *sweep)["orphans"] == len(orphans)
        assert (pins(node), garage.objects()) == (pinned, objects)
    store_command(hosts, *sweep, "--delete")
    assert garage.objects() == backed_up != objects and read(node, key) == content


def test_a_store_is_copied_to_the_servers_and_back(postgres, garage, hosts):
    identity, content = ("--identity", str(hosts.key)), os.urandom(3 * MB)
    node = hosts.start(*identity)
    key = node.put(content)
    node.stop()
    upload = ("copy", node.data, postgres.url(), "--to-object-store", BUCKET)
    assert store_command(hosts, *upload)["records"] == len(postgres.records())
    assert "empty" in store_command(hosts, *upload, status=1)["detail"]

    node = hosts.alone(postgres.url(), *OBJECTS)
    assert pins(node) == {key} and read(node, key) == content
    node.stop()
    node = hosts.launch(hosts.program, node.data)
    assert pins(node) == {key} and read(node, key) == content
    node.stop()
    reset = [hosts.program, "run", "--data", node.data, "--reset=store_url,object_store"]
    forgotten = subprocess.run(reset, capture_output=True, text=True, timeout=30)
    assert forgotten.returncode == 2 and "give --store" in forgotten.stderr
    mistyped = postgres.url() + "&schema=typo"
    assert "no node has used" in store_command(hosts, "copy", mistyped, node.data, status=2)["detail"]
    store_command(hosts, "copy", postgres.url(), hosts.next_directory(), "--from-object-store", BUCKET)
    node = hosts.start(*identity, joins=False)
    assert pins(node) == {key} and read(node, key) == content


@pytest.mark.timeout(3600)
def test_a_large_file_survives_a_garage_node_and_leaves_no_object(postgres, garage, hosts, request):
    megabytes = (request.config.getoption("size") or 5000 * MB) // MB
    library = hosts.directory / "skip_time.so"
    run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("skip_time.c"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        node, written = hosts.alone(postgres.url(), *OBJECTS), hashlib.sha256()
    earlier_puts, began = garage.requests("PutObject"), time.monotonic()
    upload = node.curl("/v1/files?ttl=1h", "-T", "-")
    with subprocess.Popen(upload, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as curl:
        for megabyte in range(megabytes):
            if megabyte == megabytes // 3:
                garage.processes[2].kill()
            written.update(block := os.urandom(MB))
            curl.stdin.write(block)
        response = curl.communicate()[0]
    assert curl.returncode == 0, response
    writing, earlier_gets = time.monotonic() - began, garage.requests("GetObject")

    with subprocess.Popen(node.curl(f"/v1/files/{json.loads(response)['key']}"), stdout=subprocess.PIPE) as curl:
        digest, reading = timed(hashlib.file_digest, curl.stdout, "sha256")
    puts, gets = garage.requests("PutObject") - earlier_puts, garage.requests("GetObject") - earlier_gets
    chunks = int(postgres.sql("SELECT count(*) FROM kad.bodies WHERE get_byte(value, 0) = 1"))
    rows = int(postgres.sql("SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables"))
    data_chunks, share = -(-megabytes * MB // CHUNK), rows / (megabytes * MB)
    print(f"{megabytes=} {writing=:.0f} s {reading=:.0f} s {chunks=} {puts=} {data_chunks=} {gets=} {share=:.2%}")
    assert digest.digest() == written.digest()
    assert puts == chunks == len(garage.objects()) and share < 0.03
    # The index nodes of the file and the scrub add a few reads.
    assert data_chunks <= gets < 1.02 * data_chunks

    node.process.send_signal(signal.SIGUSR1)
    expired = time.monotonic()
    while garage.objects():
        assert time.monotonic() < expired + 120 + chunks / 20, "objects are left"
        time.sleep(10)
    print(f"no object is left {time.monotonic() - expired:.0f} s after the expiry")
