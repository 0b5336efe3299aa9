"""Trusted networks keep peers at public addresses out, unless these prove a secret."""

import subprocess
from contextlib import ExitStack

import processes
from lab.nodes import NETWORK, PORT, Daemon, ask
from lab.requirements import program
from lab.topology import Lab
from processes import START_SECONDS, until


def test_a_daemon_with_a_public_address_founds_no_network_by_default(tmp_path):
    with Lab("founder") as lab:
        (host,) = lab.public(1)
        run = [program("kad-node"), "run", "--network", NETWORK, "--data", str(tmp_path)]
        with processes.Process(lab.internet, *run) as daemon:
            assert daemon.wait(START_SECONDS) == 2
            for words in ("--network-kind open", "--network-kind cluster", "--network-secret-file"):
                assert words in daemon.said()
        with Daemon(lab.internet, [], "--data", str(tmp_path), listen=f"{host}:{PORT}"):
            assert ask(lab.internet, [f"{host}:{PORT}"], "put", "city", "Paris")["status"] == 0
            assert ask(lab.internet, [], "ping", f"{host}:{PORT}")["status"] == 0


def test_a_forwarded_port_lets_no_stranger_into_a_cluster(tmp_path):
    with Lab("forwarded") as lab:
        home, elsewhere = lab.home("shop", "cone", clients=2), lab.home("user", "cone").client.namespace
        server, neighbour = home.clients
        home.routers[0].namespace.nft(
            f"add rule ip lab inwards iifname wan udp dport {PORT} dnat to {server.address}:{PORT}\n"
            "insert rule ip lab through ct status dnat accept\n"
        )
        inside, outside = [f"{server.address}:{PORT}"], [f"{home.public}:{PORT}"]
        with Daemon(server.namespace, [], "--data", str(tmp_path), listen=f"0.0.0.0:{PORT}") as daemon:
            # The command waits until the lone daemon has founded its cluster.
            assert ask(neighbour.namespace, inside, "put", "city", "Paris")["status"] == 0
            for command in (["get", "city"], ["put", "city", "Rome"]):
                refused = ask(elsewhere, outside, *command)
                assert refused["status"] != 0 and "at a public address" in str(refused), refused
            assert daemon.errors.wait(lambda line: "admits no peer at a public address" in line, START_SECONDS)
            assert ask(neighbour.namespace, inside, "get", "city")["value"] == "Paris"


def test_public_servers_with_a_secret_adopt_the_cluster_of_the_first(tmp_path):
    secret = ("--network-secret-file", str(tmp_path / "secret"))
    (tmp_path / "secret").write_text("the secret of the laboratory\n")
    with Lab("secret") as lab, ExitStack() as stack:
        hosts = lab.public(3, per_site=1)
        seed = [f"{hosts[0]}:{PORT}"]
        for host in hosts:
            known, options = ([], ["--network-kind", "cluster"]) if host == hosts[0] else (seed, [])
            options += [*secret, "--data", str(tmp_path / host)]
            stack.enter_context(Daemon(lab.internet, known, *options, listen=f"{host}:{PORT}"))

        home = lab.home("user", "cone").client.namespace
        put = ("put", "city", "Paris", "--quorum", "3")
        until("three servers store a pair", lambda: ask(home, seed, *put, *secret).get("replicas") == 3)
        assert ask(home, seed, "get", "city", *secret)["expires"] is None
        assert ask(home, seed, "get", "city")["status"] != 0
        assert ask(home, [], "ping", *seed, *secret)["status"] == 0


def test_a_daemon_adopts_the_cluster_that_mdns_finds(tmp_path):
    with Lab("discovered") as lab, ExitStack() as stack:
        first, second = lab.home("shop", "cone", clients=2).clients
        stack.enter_context(Daemon(first.namespace, [], "--data", str(tmp_path / "first")))
        joiner = stack.enter_context(Daemon(second.namespace, [], "--mdns", "--data", str(tmp_path / "second")))
        assert joiner.errors.wait(lambda line: "joined the network" in line, START_SECONDS), joiner.said()
        status = [program("kad-node"), "status", "--json", "--data", tmp_path / "second"]
        until("it has a roster", lambda: b'"voter"' in subprocess.run(status, capture_output=True, check=False).stdout)


def test_public_servers_that_list_each_other_found_no_open_network(tmp_path):
    with Lab("mutual") as lab, ExitStack() as stack:
        addresses = [f"{host}:{PORT}" for host in lab.public(2, per_site=1)]
        for own, other in (addresses, addresses[::-1]):
            options = ("--mode", "server", "--data", str(tmp_path / own))
            daemon = stack.enter_context(Daemon(lab.internet, [other], *options, listen=own))
        assert daemon.errors.wait(lambda line: "know the kind of their network" in line, START_SECONDS), daemon.said()
        assert ask(lab.internet, addresses, "put", "city", "Paris")["status"] != 0


def test_a_joiner_takes_no_write_of_a_stranger_before_it_knows_its_network(tmp_path):
    with Lab("unjoined") as lab:
        own, other = (f"{host}:{PORT}" for host in lab.public(2, per_site=1))
        with (
            Daemon(lab.internet, ["127.0.0.1:4001"], "--data", str(tmp_path), listen=own) as joiner,
            Daemon(lab.internet, [own], "--network-kind", "open", listen=other) as stranger,
        ):
            for daemon in (joiner, stranger):
                assert daemon.errors.wait(lambda line: "at a public address" in line, START_SECONDS), daemon.said()
            assert ask(lab.internet, [own], "put", "city", "Rome")["status"] != 0


def test_a_first_node_with_a_new_disk_returns_to_its_cluster(tmp_path):
    with Lab("replaced") as lab, ExitStack() as stack:
        machines = lab.home("shop", "cone", clients=3).clients
        seed = [f"{machines[0].address}:{PORT}"]

        def start(machine, disk, bootstrap):
            options = ("--data", str(tmp_path / disk))
            return stack.enter_context(Daemon(machine.namespace, bootstrap, *options, listen=f"0.0.0.0:{PORT}"))

        first = start(machines[0], "a", [])
        start(machines[1], "b", seed)
        start(machines[2], "c", seed)
        put = ("put", "city", "Paris", "--quorum", "3")
        until("three machines vote", lambda: ask(machines[1].namespace, seed, *put).get("replicas") == 3)

        first.kill()
        start(machines[0], "new", [])
        read = [program("kad-node"), "get", "city", "--data", tmp_path / "new"]
        assert subprocess.run(read, capture_output=True, check=False).stdout == b"Paris"
