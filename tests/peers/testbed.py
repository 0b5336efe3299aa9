"""The machines of the benchmark, and the programs that run on them.

Each machine is a network namespace with its own private /24. One router connects three servers and the clients.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.lines import Line, limit
from lab.namespace import LabError, Namespace
from lab.topology import IDEAL, Lab
from processes import START_SECONDS, Daemon, Process
from usage import COMMAND_SECONDS, Usage

SERVERS = 3

# Tunnels lead from TUNNEL_PORT at a client to TARGET_PORT at the first server.
TUNNEL_PORT, TARGET_PORT = 5000, 5001

# Each network of nodes gets the next port, so that two networks can run at the same time.
FIRST_NODE_PORT = 4000

BUFFER_BYTES = 1 << 20

# iperf3 omits the slow start, and then measures for IPERF_SECONDS. The buffers of one stream would limit the rate.
SLOW_START_SECONDS, IPERF_SECONDS, IPERF_STREAMS = 2, 3, 4

# Nodes with the same chunks may differ by this size, because of peer records.
PEER_RECORD_BYTES = 2000

# Exit statuses of `kad-node status`.
HEALTHY, DEGRADED = 0, 1

# The records of a node that lacks replicas are polled at this interval, and must grow within this time.
POLL_SECONDS, STALL_SECONDS = 1, 120

SSH_OPTIONS = [
    *("-F", "/dev/null"),
    # On processors with AES instructions, this cipher is faster than the default of OpenSSH.
    *("-c", "aes128-gcm@openssh.com"),
    *("-o", "BatchMode=yes"),
    *("-o", "StrictHostKeyChecking=no"),
    *("-o", "UserKnownHostsFile=/dev/null"),
]


@dataclass(frozen=True)
class Machine:
    namespace: Namespace
    address: str

    def start(self, *command: object) -> Process:
        return Process(self.namespace, *map(str, command), stdin=subprocess.DEVNULL)

    def wait_for_port(self, port: int, server: Process) -> None:
        """Waits until a TCP port is listening. A trial connection would be taken for a transfer."""
        deadline = time.monotonic() + START_SECONDS
        while not self.namespace.output("ss", "-Hltn", f"sport = {port}"):
            if server.process.poll() is not None or time.monotonic() > deadline:
                raise LabError(f"{server.called()} does not listen on port {port}; {server.said()}")
            time.sleep(0.05)

    def tcp_socket(self) -> socket.socket:
        created = []
        self.namespace.within(lambda: created.append(socket.socket()))
        created[0].settimeout(COMMAND_SECONDS)
        return created[0]


class Testbed:
    """Three servers, and a client without delay. The processes of the machines end with the lab."""

    def __init__(self, lab: Lab, directory: Path, program: str) -> None:
        self.lab, self.directory, self.program = lab, directory, program
        self._subnets = self._networks = 0
        self.servers = [self.add_machine() for _ in range(SERVERS)]
        self.client = self.add_machine()

    def add_machine(self, line: Line = IDEAL) -> Machine:
        self._subnets += 1
        name, subnet, router = f"m{self._subnets}", f"10.0.{self._subnets}", self.lab.internet
        namespace, device = Namespace(f"nl-{self.lab.name}-{name}"), name
        if line != IDEAL:
            # A queue on the machine itself would block the sender. The queue of a modem drops packets.
            modem, link = Namespace(f"nl-{self.lab.name}-{name}-modem"), f"10.1.{self._subnets}"
            modem.settings({"ipv4/ip_forward": 1})
            self.lab.link(router, name, modem, "wan", line)
            router.ip(f"addr add {link}.1/24 dev {name}", f"route add {subnet}.0/24 via {link}.2")
            modem.ip(f"addr add {link}.2/24 dev wan", f"route add default via {link}.1")
            limit(router, name, line.down)
            limit(modem, "wan", line.up)
            router, device = modem, "lan"
        self.lab.link(router, device, namespace, "eth0")
        router.ip(f"addr add {subnet}.1/24 dev {device}")
        namespace.ip(f"addr add {subnet}.2/24 dev eth0", f"route add default via {subnet}.1")
        return Machine(namespace, f"{subnet}.2")

    def with_delays(self, send_ms: int = 0, sync_ms: int = 0) -> list[str]:
        """The start of a command whose datagrams and syncs are delayed."""
        library = self.directory / "delays.so"
        if not library.exists():
            source = Path(__file__).with_name("delays.c")
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-pthread", "-o", library, source], check=True)
        return ["env", f"LD_PRELOAD={library}", f"SEND_DELAY_MS={send_ms}", f"SYNC_DELAY_MS={sync_ms}"]

    @contextmanager
    def random_file(self, size: int) -> Iterator[Path]:
        """Yields a new file in its own directory, which is removed afterwards with all copies in it."""
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            path = Path(directory, "original")
            with path.open("wb") as file:
                for offset in range(0, size, BUFFER_BYTES):
                    file.write(os.urandom(min(BUFFER_BYTES, size - offset)))
                file.flush()
                os.fsync(file.fileno())
            yield path

    @contextmanager
    def network(self, nodes: int = SERVERS) -> Iterator[Network]:
        """Yields a new network with one node on each of the first servers."""
        self._networks += 1
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self.directory)))
            network = Network(self, directory, FIRST_NODE_PORT + self._networks, stack)
            for server in self.servers[:nodes]:
                network.add_node(server)
            # A single node is never healthy.
            for node in network.nodes if nodes > 1 else []:
                network.run(node.machine, Usage(), "status", "--wait", *node.entry)
            yield network

    @contextmanager
    def members(self, client: Machine, further: int = 0) -> Iterator[Network]:
        """Yields members on the servers and on `further` new machines. Commands use the last member, which is on
        `client` and stores nothing."""
        with self.network(0) as network:
            data = ["--data", network.directory / "node0"]
            network.run(self.servers[0], Usage(), "member", "init", "speed", "--member", "first", *data)
            network.add_node(self.servers[0], [])
            others = [*self.servers[1:], *(self.add_machine() for _ in range(further)), client]
            for number, machine in enumerate(others):
                file, role = network.directory / f"{number}.join", ["--no-store"] if machine is client else []
                network.run(self.servers[0], Usage(), "member", "add", f"m{number}", "--out", file, *role, *data)
                network.entry = network.add_node(machine, ["--join", file]).entry
            for node in network.nodes:
                network.run(node.machine, Usage(), "status", "--wait", *node.entry)
            yield network

    def capacity(self, client: Machine, *options: str) -> float:
        """Bits per second that TCP carries from a client, or to it with `--reverse`."""
        server = self.servers[0]
        with server.start("iperf3", "--server", "--one-off", "--port", TARGET_PORT + 1) as listener:
            server.wait_for_port(TARGET_PORT + 1, listener)
            times = ["--omit", SLOW_START_SECONDS, "--time", IPERF_SECONDS, "--parallel", IPERF_STREAMS]
            iperf = client.start(
                "iperf3", "--client", server.address, "--port", TARGET_PORT + 1, "-J", *times, *options
            )
            Usage().wait(iperf)
        result = json.loads("".join(text for _, text in iperf.out.all()))
        return result["end"]["sum_received"]["bits_per_second"]

    def stream(self, client: Machine, original: Path, usage: Usage) -> None:
        """Sends a file through the open tunnel of a client, and verifies what arrives."""
        copy = original.with_name("streamed")

        def receive() -> None:
            buffer = memoryview(bytearray(BUFFER_BYTES))
            with listener.accept()[0] as connection, copy.open("wb") as file:
                connection.settimeout(COMMAND_SECONDS)
                while length := connection.recv_into(buffer):
                    file.write(buffer[:length])

        with ThreadPoolExecutor(1) as pool, self.servers[0].tcp_socket() as listener, client.tcp_socket() as sender:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.settimeout(START_SECONDS)
            listener.bind(("127.0.0.1", TARGET_PORT))
            listener.listen()
            receiver, began = pool.submit(receive), time.monotonic()
            sender.connect(("127.0.0.1", TUNNEL_PORT))
            with original.open("rb") as file:
                sender.sendfile(file)
            sender.shutdown(socket.SHUT_WR)
            receiver.result()
            usage.seconds += time.monotonic() - began
        verify(original, copy)


@dataclass(frozen=True)
class Node:
    """A daemon. `entry` has the options that make a command use this daemon."""

    machine: Machine
    process: Process
    entry: list

    def record_bytes(self) -> int:
        """The size of the stored records, as the node reports it."""
        with self.machine.start(self.process.command[0], "status", "--json", *self.entry) as status:
            if status.wait(COMMAND_SECONDS) not in (HEALTHY, DEGRADED):
                raise LabError(f"a node is unhealthy; {status.said()}")
            return status.first_line()["record_bytes"]

    def wait_for_records(self, size: int) -> int:
        """Waits until the records have at least this size, and returns their size. Fails if they stop growing."""
        known, since = 0, time.monotonic()
        while (now := self.record_bytes()) < size:
            if now > known:
                known, since = now, time.monotonic()
            if time.monotonic() > since + STALL_SECONDS:
                raise LabError(f"a node has held only {now} of {size} bytes for {STALL_SECONDS} s")
            time.sleep(POLL_SECONDS)
        return now


class Network:
    """Daemons with data directories and default settings. The first daemon accepts tunnels.

    `entry` has the options that make a command join the network as a client.
    """

    def __init__(self, testbed: Testbed, directory: Path, port: int, stack: ExitStack) -> None:
        self.program, self.directory, self._port, self._stack = testbed.program, directory, port, stack
        # Networks with one name would find each other through mDNS.
        self._name = ["--network", f"speed{port}"]
        self.entry = [*self._name, "--bootstrap", f"{testbed.servers[0].address}:{port}"]
        self.nodes: list[Node] = []

    @property
    def processes(self) -> list[Process]:
        return [node.process for node in self.nodes]

    def add_node(self, machine: Machine, role: list | None = None) -> Node:
        """Starts a daemon, and waits until it listens. `role` replaces the options that select its network."""
        entry = ["--data", self.directory / f"node{len(self.nodes)}"]
        if role is None:
            role = self.entry if self.nodes else [*self._name, "--network-kind", "private"]
        options = ["--listen", f"{machine.address}:{self._port}", *entry, *role]
        process = self._stack.enter_context(Daemon(machine.namespace, [self.program], *options))
        self.nodes.append(Node(machine, process, entry))
        return self.nodes[-1]

    def wait_for_replicas(self, size: int) -> list[int]:
        """Waits until each node holds `size` bytes, and as much as any other node. Returns the sizes of the records."""
        largest = max(node.wait_for_records(size) for node in self.nodes)
        return [node.wait_for_records(largest - PEER_RECORD_BYTES) for node in self.nodes]

    def run(self, machine: Machine, usage: Usage, *arguments: object) -> list[dict]:
        """Runs a command of kad-node, and returns its lines of JSON."""
        command = machine.start(self.program, *arguments, "--json")
        usage.wait(command)
        return [json.loads(text) for _, text in command.out.all()]

    def put(self, client: Machine, original: Path, usage: Usage, *options: object) -> str:
        """Stores a file, and returns its key."""
        return self.run(client, usage, "file", "put", original, *self.entry, *options)[-1]["key"]

    def get(self, client: Machine, key: str, original: Path, usage: Usage, entry: list | None = None) -> None:
        """Fetches a file and verifies it. The default `entry` is the entry of the network."""
        copy = original.with_name("fetched")
        self.run(client, usage, "file", "get", key, "--output", copy, *(entry or self.entry))
        verify(original, copy)

    def tunnel(self, client: Machine) -> Process:
        node = self.nodes[0]
        added = self.run(node.machine, Usage(), "service", "add", "sink", TARGET_PORT, "--allow=anyone", *node.entry)
        forward = client.start(
            self.program, "service", "forward", added[-1]["address"], TUNNEL_PORT, "--json", *self.entry
        )
        forward.first_line()
        return forward


class OpenSsh:
    """An sshd on each server, which admits only a key of this run."""

    def __init__(self, testbed: Testbed) -> None:
        self.servers = testbed.servers
        host_key, user_key = testbed.directory / "host-key", testbed.directory / "user-key"
        for key in (host_key, user_key):
            subprocess.run(["ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", key], check=True)
        self.options = [*SSH_OPTIONS, "-i", user_key]
        # sshd needs this directory for privilege separation.
        Path("/run/sshd").mkdir(exist_ok=True)
        settings = [
            f"AuthorizedKeysFile={user_key}.pub",
            "StrictModes=no",
            "PidFile=none",
            "Subsystem=sftp internal-sftp",
        ]
        command = [shutil.which("sshd"), "-De", "-f", "/dev/null", "-h", host_key, *(f"-o{text}" for text in settings)]
        self.daemons = [server.start(*command) for server in self.servers]
        for server, daemon in zip(self.servers, self.daemons):
            server.wait_for_port(22, daemon)

    def upload(self, client: Machine, original: Path, usage: Usage, replicas: int) -> None:
        """Copies a file to `replicas` servers concurrently, syncs the copies, and verifies them."""
        targets = {server: original.with_name(server.address) for server in self.servers[:replicas]}
        usage.wait(*(self._scp(client, original, f"{server.address}:{path}") for server, path in targets.items()))
        usage.wait(*(server.start("sync", path) for server, path in targets.items()))
        for path in targets.values():
            verify(original, path)

    def download(self, client: Machine, original: Path, usage: Usage) -> None:
        copy = original.with_name("downloaded")
        usage.wait(self._scp(client, f"{self.servers[0].address}:{original}", copy))
        verify(original, copy)

    def tunnel(self, client: Machine) -> Process:
        ports = f"127.0.0.1:{TUNNEL_PORT}:127.0.0.1:{TARGET_PORT}"
        ssh = client.start("ssh", "-N", *self.options, "-L", ports, self.servers[0].address)
        client.wait_for_port(TUNNEL_PORT, ssh)
        return ssh

    def _scp(self, client: Machine, source: object, target: object) -> Process:
        return client.start("scp", "-q", *self.options, source, target)


def verify(original: Path, copy: Path) -> None:
    """Fails unless a copy equals its original. Deletes the copy, so that its writeback slows no later transfer."""
    compared = subprocess.run(["cmp", original, copy], capture_output=True, text=True, check=False)
    if compared.returncode:
        raise LabError(f"the copy differs from the original: {compared.stdout}{compared.stderr}".strip())
    copy.unlink()
