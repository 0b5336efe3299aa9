"""Deployments that change: DNS names, reused addresses, proxies, probes, and jobs of temporary nodes."""

import json
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.members import Machine
from lab.requirements import program
from lab.topology import Client, Lab
from processes import Daemon, until

CLUSTER = ("--network", "shop")


class Pod(Machine):
    """A machine that resolves the names of its `Site`."""

    def here(self, *command: str) -> list[str]:
        # Each `ip netns exec` has mounts of its own.
        script = f'mount --bind {self.directory.parent}/hosts /etc/hosts && exec "$@"'
        return super().here("RESOLV_MULTI=on", "RES_OPTIONS=timeout:1 attempts:1", "sh", "-c", script, "sh", *command)

    @property
    def address(self) -> str:
        return f"{self.client.address}:4000"

    def status(self) -> dict:
        return self.json("status", check=False)

    def peers(self) -> set[str]:
        return {peer["addresses"][0] for peer in self.json("peers")["peers"] if not peer["failures"]}

    def wait_for(self, *addresses: str) -> None:
        until(f"{self.name} has the peers {addresses}", lambda: self.peers() == set(addresses))

    def probe(self, route: str, listener: str = "metrics") -> int:
        url = f"http://{self.daemon.started[listener]}/{route}"
        return int(self.run("curl", "-s", "-o/dev/null", "-w%{http_code}", url).stdout)


class Site:
    """A local network with DNS names."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self.lab, self.directory, self.lan = lab, directory, lab.home("lan", "cone")
        self.set_name("localhost", "127.0.0.1")

    def pod(self, name: str, client: Client | None = None) -> Pod:
        return Pod(client or self.lan.add_client(), self.directory / name)

    def set_name(self, name: str, *hosts: str) -> None:
        (self.directory / "hosts").write_text("".join(f"{host} {name}\n" for host in hosts))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Lab("deploy") as lab:
        yield Site(lab, tmp_path)


def test_mdns_reunites_a_deployment_at_new_addresses_and_does_not_merge_it_with_another(site: Site) -> None:
    first, second, staging = map(site.pod, ["first", "second", "staging"])
    first.start(*CLUSTER)
    second.start(*CLUSTER, "--bootstrap", first.address)
    staging.start(*CLUSTER)
    second.kad("put", "database", "production")
    staging.kad("put", "database", "testing")

    first.wait_for(second.address)
    for pod in (first, second):
        pod.stop()
    for pod in (first, second):
        pod.client = site.lan.add_client()
        pod.start()
    first.wait_for(second.address)
    assert (first.kad("get", "database"), staging.peers()) == ("production", set())


def test_each_address_of_a_name_is_a_bootstrap_node(site: Site) -> None:
    server, client = site.pod("server"), site.pod("client")
    server.start(*CLUSTER)
    server.kad("put", "city", "Paris")
    site.set_name("seed", *(f"10.9.0.{host}" for host in range(1, 12)), server.client.address)
    assert client.kad("get", "city", "--network", "shop", "--bootstrap", "seed:4000") == "Paris"

    for peer, cause in [(f"{'ab' * 32}@{server.address}", "new key"), ("[fe80::1]:4000", "link-local")]:
        failed = client.run(program("kad-node"), "get", "city", "--network=shop", "--bootstrap", peer, check=False)
        assert cause in failed.stderr and "firewall" not in failed.stderr, failed.stderr


def test_three_pods_found_a_cluster_and_the_survivors_are_ready(site: Site) -> None:
    pods = [site.pod(f"pod{number}") for number in range(3)]
    for number, pod in enumerate(pods):
        pod.start(*CLUSTER, "--bootstrap", "kad:4000", "--metrics", "127.0.0.1:0", "--api", "127.0.0.1:0")
        if number < 2:
            assert pod.probe("readyz") == 503, "fewer than three pods run"
        site.set_name("kad", *(started.client.address for started in pods[: number + 1]))
    for pod in pods:
        until("the pod is ready", lambda pod=pod: pod.probe("readyz") == 200)
    first, second, third = pods
    first.wait_for(second.address, third.address)

    third.stop()
    assert (first.probe("readyz"), second.probe("readyz", "api")) == (200, 200)
    first.kad("put", "city", "Paris")
    second.stop()
    until("a minority is not ready", lambda: first.probe("readyz") == 503)
    assert (first.probe("livez"), first.probe("livez", "api")) == (200, 200)


def test_peers_follow_the_name_of_an_external_address(site: Site) -> None:
    peer, pod = site.pod("peer"), site.pod("pod")
    hosts = [f"{pod.client.address.rpartition('.')[0]}.{host}" for host in (201, 202)]
    pod.namespace.ip(*(f"address add {host}/32 dev lo" for host in hosts))
    site.set_name("balancer", hosts[0])
    peer.start(*CLUSTER, "--no-mdns")
    pod.start(*CLUSTER, "--no-mdns", "--bootstrap", peer.address, "--external-address", "balancer:4000")
    for host in hosts:
        site.set_name("balancer", host)
        peer.wait_for(f"{host}:4000")


def test_a_node_behind_a_proxy_warns_and_names_the_remedy_that_works(site: Site) -> None:
    seed, proxy, one, two = map(site.pod, ["seed", "proxy", "one", "two"])
    proxy.namespace.settings({"ipv4/ip_forward": 1})
    proxy.namespace.nft(f"""table ip proxy {{
        chain in {{ type nat hook prerouting priority -100; udp dport 4000 dnat to {seed.address}; }}
        chain out {{ type nat hook postrouting priority 100; ct status dnat masquerade fully-random; }}
    }}""")
    seed.start("--network=shop", "--no-mdns", "--external-address", proxy.address)
    for pod in (one, two):
        pod.start("--network=shop", "--no-mdns", "--bootstrap", proxy.address)
    until("the seed warns", lambda: "each server with --external-address" in str(seed.status()["warnings"]))

    for pod in (one, two):
        pod.stop()
        pod.start("--external-address", pod.address)
    until("the servers find each other", lambda: two.address in one.peers())
    until("the warning ends", lambda: not seed.status()["warnings"])


def test_watches_leave_the_node_its_file_descriptors(site: Site) -> None:
    pod = site.pod("pod")
    pod.daemon = Daemon(pod.namespace, pod.here("prlimit", "--nofile=256:256", program("kad-node")))
    with ExitStack() as stack:
        statuses = []
        for number in range(300):
            watch = stack.enter_context(socket.socket(socket.AF_UNIX))
            watch.connect(pod.daemon.started["socket"])
            watch.sendall(f"GET /v1/watch/kv/{number} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            statuses.append(int(watch.recv(4096).split()[1]))
        assert statuses == [200] * 64 + [503] * 236
        assert len(list(Path(f"/proc/{pod.daemon.process.pid}/fd").iterdir())) < 200
        pod.kad("put", "city", "Paris")


@pytest.mark.parametrize(
    ("count", "options"),
    [
        (2, ""),
        *(
            pytest.param(60, options, marks=pytest.mark.long)
            for options in ("", "--mode=server", "--mode=server --no-store")
        ),
    ],
)
def test_a_job_of_temporary_nodes_leaves_its_results(site: Site, count: int, options: str) -> None:
    def start(name: str, *options: str) -> Pod:
        pod = site.pod(name, site.lan.client)
        pod.start(*CLUSTER, "--listen", "127.0.0.1:0", *options)
        return pod

    def curl(pod: Pod, *options: str) -> str:
        url = "http://localhost/v1/kv/result[1-100]"
        return pod.run(
            "curl", "-fsS", "--fail-early", "--unix-socket", pod.daemon.started["socket"], url, *options
        ).stdout

    first = start("first")
    joining = ("--bootstrap", first.daemon.address)
    lasting = [first, start("second", *joining), start("third", *joining)]
    workers = [start(f"worker{number}", *joining, "--temporary", *options.split()) for number in range(count)]
    assert workers[0].status()["mode"] == ("server" if options else "client")
    curl(workers[0], "-XPUT", "-dv")

    began = time.monotonic()
    for worker in workers:
        worker.daemon.process.terminate()
    for worker in workers:
        assert worker.daemon.wait(60) == 0
        assert not json.loads(worker.daemon.out.all()[-1][1])["only_here"]
    print(f"{count} workers with '{options}' have stopped in {time.monotonic() - began:.1f} s")
    for pod in lasting:
        assert curl(pod) == "v" * 100
        pod.kad("put", "later", "v")
