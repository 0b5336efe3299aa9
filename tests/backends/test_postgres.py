"""Daemons on a PostgreSQL server that hangs, fails over, or is used twice."""

import itertools
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from hosts import Hosts, is_alive, log, pins, read
from network import timed
from processes import SECONDS, until
from proxy import Proxy
from servers import PASSWORD, make_certificate

pytestmark = pytest.mark.long


def test_the_certificate_and_the_password_are_checked(postgres, hosts, tmp_path, monkeypatch):
    url, bare = postgres.url(), postgres.url().split("?")[0]
    assert "certificate" in hosts.refused(f"{bare}?sslrootcert={make_certificate(tmp_path / 'other')}")
    assert "certificate" in hosts.refused(f"{bare}?sslmode=require")
    assert "not valid for name" in hosts.refused(url.replace("127.0.0.1", "localhost"))
    # Only loopback defaults to no TLS. Linux connects 0.0.0.0 to this machine.
    assert "no encryption" in hosts.refused(bare)
    assert "certificate" in hosts.refused(bare.replace("127.0.0.1", "0.0.0.0"))

    with_password = url.replace("kad@", f"kad:{PASSWORD}@")
    assert "contains a password" in hosts.refused(with_password)
    (tmp_path / "config").write_text(f'store = "{with_password}"')
    assert "store_url" in hosts.refused(url, "--config", tmp_path / "config")
    monkeypatch.setenv("PGPASSWORD", f"{PASSWORD}-wrong")
    assert "authentication failed" in hosts.refused(url)
    (tmp_path / "password").write_text(f"{PASSWORD}\n")
    hosts.alone(f"{url}&password_file={tmp_path}/password", "-vv").stop()


def test_a_hanging_database_delays_neither_reads_nor_shutdown(postgres, hosts):
    proxy = hosts.enter_context(Proxy(postgres.port))
    hosts.servers(3)
    node = hosts.start(*hosts.flags(postgres.url(proxy.port)))
    key = node.put(b"value")

    proxy.passing.clear()
    began = time.monotonic()
    value, reading = timed(read, node, key)
    until("the node is unhealthy", lambda: not is_alive(node))
    noticing = time.monotonic() - began
    time.sleep(60 - noticing)
    proxy.passing.set()
    _, recovering = timed(until, "the node works", lambda: is_alive(node))
    until("the node stores", lambda: node.request("PUT", "/v1/files", b"another value").status < 300)

    proxy.passing.clear()
    node.process.terminate()
    _, stopping = timed(node.process.wait, SECONDS)
    print(f"seconds: {reading=:.2f} {noticing=:.1f} {recovering=:.1f} {stopping=:.1f}")
    assert value == b"value" and reading < 1 and noticing < 5 and recovering < 5 and stopping < 10


def test_one_slow_commit_delays_the_put_of_a_sole_node(postgres, hosts):
    node = hosts.alone(postgres.url())
    # A rollback does not reset a sequence, so only the first commit with a record is slow.
    postgres.sql("""
        CREATE SEQUENCE kad.commits;
        GRANT USAGE ON kad.commits TO kad;
        CREATE FUNCTION kad.delay() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN PERFORM pg_sleep(12) WHERE nextval('kad.commits') = 1; RETURN NEW; END $$;
        CREATE TRIGGER delay BEFORE INSERT ON kad.entries FOR EACH ROW EXECUTE FUNCTION kad.delay();
    """)
    key, seconds = timed(node.put, b"value")
    assert seconds > 10, "the commit has reached its time limit"
    assert read(node, key) == b"value" and pins(node) == {key}


def test_a_store_in_use_or_of_another_identity_is_refused(postgres, hosts, kad_node):
    node = hosts.alone(postgres.url())
    assert "in use" in hosts.refused(postgres.url())
    node.put(b"value")
    node.stop()
    with Hosts(kad_node) as stranger:
        assert node.id[:8] in stranger.refused(postgres.url())


def take_over(postgres, program: str, schema: str, faults: list[str]) -> float:
    """Replaces a daemon after each fault. Returns the longest time in which a replaced daemon exited."""
    with Hosts(program) as hosts:

        def start(number: int) -> tuple:
            proxy = hosts.enter_context(Proxy(postgres.port))
            return hosts.alone(f"{postgres.url(proxy.port)}&schema={schema}&application_name={number}"), proxy

        (node, proxy), values, exits = start(0), {}, [0.0]
        postgres.sql(f"CREATE TRIGGER audit AFTER UPDATE ON {schema}.version FOR EACH ROW EXECUTE FUNCTION audit()")
        for number, fault in enumerate(faults, 1):
            value = os.urandom(100)
            values[node.put(value)] = value
            loser, passing = node.process, proxy.passing
            if fault == "partition":
                passing.clear()
            else:
                loser.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
            node, proxy = start(number)
            passing.set()
            loser.send_signal(signal.SIGCONT)
            status, seconds = timed(loser.wait, SECONDS)
            assert status == (-signal.SIGKILL if fault == "kill" else 1)
            exits.append(seconds)
        assert {key: read(node, key) for key in values} == values
    return max(exits)


def test_a_replaced_daemon_never_commits_and_exits(postgres, kad_node):
    """100 takeovers. Each takeover waits for the previous owner, so 20 stores run side by side."""
    postgres.sql("""
        CREATE TABLE commits (position serial, store text, writer text);
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
            INSERT INTO public.commits (store, writer) VALUES (TG_TABLE_SCHEMA, current_setting('application_name'));
            RETURN NULL;
        END $$
    """)
    faults, stores = ["pause", "partition", "kill", "partition", "pause"], []
    with ThreadPoolExecutor(20) as pool:
        for number in range(20):
            stores.append(pool.submit(take_over, postgres, kad_node, f"store_{number}", faults))
            time.sleep(0.75)
    slowest = max(store.result() for store in stores)
    # Starting psql stalls this process and so all proxies, which is why it comes after the last takeover.
    for number in range(len(stores)):
        writers = postgres.sql(f"SELECT writer FROM commits WHERE store = 'store_{number}' ORDER BY position").split()
        assert [int(writer) for writer, _ in itertools.groupby(writers)] == list(range(len(faults) + 1))
    print(f"the slowest of the replaced daemons exited after {slowest:.1f} s")
    assert slowest < 5


def test_a_synchronous_failover_loses_no_acknowledged_record(postgres, standby, hosts):
    postgres.sql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
    until("the standby is synchronous", lambda: postgres.sql("SELECT sync_state FROM pg_stat_replication") == "sync")
    node = hosts.alone(postgres.url(postgres.port, standby.port))
    acknowledged, done = {}, threading.Event()

    def write() -> None:
        while not done.wait(0.01):
            value = os.urandom(1000)
            response = node.request("PUT", "/v1/files", value)
            if response.status < 300:
                acknowledged[response.json()["key"]] = value

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            until("the primary has records", lambda: len(acknowledged) >= 200)
            postgres.crash()
            standby.promote()
            before = len(acknowledged)
            until("the standby has new records", lambda: len(acknowledged) >= before + 200)
        finally:
            done.set()
    for writer in writers:
        writer.result()
    assert {key: read(node, key) for key in acknowledged} == acknowledged
    print(f"read all {len(acknowledged)} acknowledged values")


def test_records_lost_in_an_asynchronous_failover_are_repaired(postgres, standby, hosts):
    peer, *_ = hosts.servers(2)
    node = hosts.start(*hosts.flags(postgres.url(postgres.port, standby.port)))
    node.put(b"replicated")
    written = postgres.sql("SELECT pg_current_wal_lsn()")
    until("the standby is current", lambda: standby.sql(f"SELECT pg_last_wal_replay_lsn() >= '{written}'") == "t")
    replicated = standby.records()
    standby.crash()
    for _ in range(200):
        peer.put(os.urandom(1000))
    until("the primary has the records", lambda: len(postgres.records() - replicated) >= 200)
    records = postgres.records()

    postgres.crash()
    standby.start()
    assert len(records - standby.records()) >= 200
    standby.promote()
    _, noticing = timed(until, "the loss is logged", lambda: "lost commits" in log(node))
    _, repairing = timed(until, "the records are back", lambda: standby.records() >= records)
    print(f"seconds: {noticing=:.1f} {repairing=:.1f}")
    assert noticing < 5 and is_alive(node)
