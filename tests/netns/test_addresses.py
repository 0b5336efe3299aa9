"""Small networks with default options: public machines, homes, containers with names and with published ports."""

import json
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import processes
from lab.namespace import Namespace
from lab.nodes import NETWORK, PORT, Daemon, ask
from lab.requirements import program
from lab.topology import Lab
from processes import until

# Time limit of each step. It is below the two minutes after which a node of a large network tests its firewall.
SECONDS = 60

# Time in which a client runs at least two firewall tests.
CLIENT_SECONDS = 8


def status(data: Path) -> dict:
    printed = subprocess.run(
        [program("kad-node"), "status", "--json", "--data", data], capture_output=True, check=False
    )
    return json.loads(printed.stdout or "{}")


def start(stack: ExitStack, where: Namespace, host: str, bootstrap: list[str], data: Path, *options: str) -> Daemon:
    return stack.enter_context(Daemon(where, bootstrap, "--data", str(data), *options, listen=f"{host}:{PORT}"))


def wait_for_replicas(where: Namespace, bootstrap: list[str], replicas: int, *options: str) -> None:
    def put() -> bool:
        return (
            ask(where, bootstrap, "file", "put", "-", *options, stdin=str(time.monotonic()).encode()).get("replicas")
            == replicas
        )

    until(f"a put makes {replicas} replicas", put, SECONDS)


@pytest.mark.parametrize(("count", "per_subnet"), [(2, 1), (3, 1), (5, 1), (5, 5)])
def test_all_public_machines_of_a_small_network_become_servers(count: int, per_subnet: int, tmp_path: Path) -> None:
    with Lab("small") as lab, ExitStack() as stack:
        hosts = lab.public(count, per_site=per_subnet)
        seed = [f"{hosts[0]}:{PORT}"]
        daemons = [start(stack, lab.internet, host, seed * (host != hosts[0]), tmp_path / host) for host in hosts]
        until(
            "all are servers", lambda: all(status(tmp_path / host).get("mode") == "server" for host in hosts), SECONDS
        )
        assert {status(tmp_path / host)["network_kind"] for host in hosts} == {"open"}
        wait_for_replicas(lab.internet, seed, count)

        # After a power cut, the first node has contacts, so no node starts as a server without a test.
        for daemon in daemons:
            daemon.kill()
        for host in hosts:
            start(stack, lab.internet, host, [f"{other}:{PORT}" for other in hosts if other != host], tmp_path / host)
        until(
            "all are servers again",
            lambda: all(status(tmp_path / host).get("mode") == "server" for host in hosts),
            SECONDS,
        )


def test_nodes_behind_nats_and_firewalls_stay_clients_of_a_single_server(tmp_path: Path) -> None:
    advice = {"addr": "--external-address", "cone": "--external-address", "sym": "--external-address", "fw": "firewall"}
    with Lab("homes") as lab, ExitStack() as stack:
        (host,) = lab.public(1)
        start(stack, lab.internet, host, [], tmp_path / "server")
        daemons = {
            kind: start(stack, lab.home(kind, kind).client.namespace, "0.0.0.0", [f"{host}:{PORT}"], tmp_path / kind)
            for kind in [*advice, "open"]
        }
        until("the open machine is a server", lambda: status(tmp_path / "open").get("mode") == "server", SECONDS)
        time.sleep(CLIENT_SECONDS)
        for kind, words in advice.items():
            assert [mode for _, mode in daemons[kind].modes()] == ["client"], daemons[kind].said()
            assert words in status(tmp_path / kind)["mode_reason"]


def test_a_container_is_reached_at_its_published_port(tmp_path: Path) -> None:
    with Lab("published") as lab, ExitStack() as stack:
        (host,) = lab.public(1)
        seed = [f"{host}:{PORT}"]
        start(stack, lab.internet, host, [], tmp_path / "server")
        home, elsewhere = lab.home("host", "cone"), lab.home("user", "cone").client.namespace
        home.routers[0].namespace.nft(
            f"add rule ip lab inwards iifname wan udp dport 14000 dnat to {home.client.address}:{PORT}\n"
            "insert rule ip lab through ct status dnat accept\n"
        )
        external = f"{home.public}:14000"
        node = start(stack, home.client.namespace, "0.0.0.0", seed, tmp_path / "node", "--external-address", external)
        wait_for_replicas(elsewhere, seed, 2)
        assert external in json.dumps(ask(elsewhere, seed, "lookup", node.id)["node"])


@pytest.mark.parametrize(("is_public", "kind"), [(False, "private"), (True, "open"), (True, "private")])
def test_a_bootstrap_name_that_resolves_later_works_like_its_address(is_public, kind, tmp_path):
    (tmp_path / "secret").write_text("the secret of the laboratory")
    secret = ["--network-secret-file", str(tmp_path / "secret")] * (is_public and kind == "private")
    hosts_file = tmp_path / "hosts"
    hosts_file.write_text("127.0.0.1 localhost\n")
    # `ip netns exec` gives each process a mount namespace of its own.
    with_hosts = ["sh", "-ec", f'mount --bind {hosts_file} /etc/hosts; exec "$0" "$@"', program("kad-node")]
    with Lab("names") as lab, ExitStack() as stack:
        first, *others = lab.home("bridge", "cone", clients=3).clients
        seed = lab.public(1)[0] if is_public else first.address
        for client in others:
            options = ["--network", NETWORK, "--listen", f"0.0.0.0:{PORT}", "--bootstrap", f"seed:{PORT}", "--no-mdns"]
            options += ["--data", tmp_path / client.name, *secret]
            stack.enter_context(processes.Daemon(client.namespace, with_hosts, *options))
        where = lab.internet if is_public else first.namespace
        start(stack, where, "0.0.0.0", [], tmp_path / "first", "--no-mdns", "--network-kind", kind, *secret)
        with hosts_file.open("a") as names:
            names.write(f"{seed} seed\n")

        def state(client) -> tuple:
            shown = status(tmp_path / client.name)
            return shown.get("mode"), shown.get("contacts")

        expected = ("client", 1) if is_public else ("server", 2)
        until(f"both are {expected}", lambda: all(state(client) == expected for client in others), SECONDS)
        wait_for_replicas(first.namespace, [f"{seed}:{PORT}"], 1 if is_public else 3, *secret)
        # These nodes could not know at their start that the network is public.
        for shown in (status(tmp_path / client.name) for client in others):
            assert shown["network_kind"] == kind


def test_status_names_ignored_addresses_and_a_setting_allows_them(tmp_path: Path) -> None:
    with Lab("ignored") as lab, ExitStack() as stack:
        public, careful, trusting = lab.public(3, per_site=1)
        private, seed = "10.0.0.1", [f"{public}:{PORT}"]
        lab.internet.ip(f"addr add {private}/32 dev lo")
        for host in (public, private, careful, trusting):
            options = ["--mode", "server", "--no-mdns"] + ["--allow-private-addresses"] * (host == trusting)
            start(stack, lab.internet, host, seed * (host != public), tmp_path / host, *options)
            if host == private:
                until(
                    "the first node knows the private one",
                    lambda: status(tmp_path / public).get("contacts") == 1,
                    SECONDS,
                )
        until("the private node is used", lambda: status(tmp_path / trusting).get("contacts") == 3, SECONDS)
        assert status(tmp_path / trusting)["ignored_addresses"] == []
        until("the address is reported", lambda: status(tmp_path / careful).get("ignored_addresses"), SECONDS)
        shown = status(tmp_path / careful)
        assert [ignored["address"] for ignored in shown["ignored_addresses"]] == [f"{private}:{PORT}"]
        assert any(private in warning and "--allow-private-addresses" in warning for warning in shown["warnings"])
