"""Services with real programs behind NATs: many sessions, failover, a second process with one key, strangers."""

import asyncio
import contextlib
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from attackers.internet import Internet, scenario
from attackers.peers import NETWORK, Peer
from lab.members import TIMEOUT_SECONDS, Machine, Members, family
from lab.nodes import PORT, Daemon
from lab.pairs import Keys
from lab.requirements import program
from nkad.records import Identity
from nkad.transport import Busy, NoAnswer, Unreachable, configuration
from nkad.wire import Socket
from processes import Process, until

pytestmark = pytest.mark.long

STRANGERS = 112

# The request for a circuit (docs/reference/protocol.md, section 11).
OPEN = 0x27


def forward(machine: Machine, service: str, port: int) -> Process:
    process = machine.spawn(program("kad-node"), "service", "forward", service, str(port), "--json")
    assert process.first_line()["warning"] is None
    return process


def offer(machine: Machine, name: str, port: int, *flags: str) -> None:
    """Adds a service, and waits until its program listens."""
    until(
        "the service has no warnings", lambda: not machine.json("service", "add", name, str(port), *flags)["warnings"]
    )


def connections(machine: Machine, name: str) -> int:
    return next(s["local"]["connections"] for s in machine.json("service", "ls")["services"] if s["name"] == name)


@pytest.fixture(scope="module", params=["cone", "sym"], ids=["punched", "relayed"])
def members(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    with family("services", tmp_path_factory.mktemp("m"), home=request.param, laptop=request.param) as members:
        home, laptop = members["home"], members["laptop"]
        key = laptop.directory / "key"
        laptop.run("ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", str(key))
        Path("/run/sshd").mkdir(exist_ok=True)
        options = [f"-oAuthorizedKeysFile={key}.pub", "-oStrictModes=no", "-oMaxStartups=100", "-oPidFile=none"]
        options += ["-oSubsystem=sftp internal-sftp", "-oKexAlgorithms=curve25519-sha256"]
        # The shell of a session must not read the start-up files of the user that runs the tests.
        options += [f"-oSetEnv=HOME={home.directory}"]
        (laptop.directory / "config").write_text(
            f"ProxyCommand {program('kad-node')} service connect ssh@%h\nIdentityFile {key}\n"
            "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\nBatchMode yes\n"
        )
        with home.spawn(shutil.which("sshd"), "-De", "-f/dev/null", "-h", str(key), *options):
            offer(home, "ssh", 22, "--allow", "laptop")
            yield members


@contextlib.contextmanager
def shell(machine: Machine) -> Iterator[None]:
    """An ssh session that has to work before and after the block."""
    with machine.spawn("ssh", "-Fconfig", "home", "cat") as session:
        session.process.stdin.write(b"before\n")
        assert session.out.wait("before".__eq__, TIMEOUT_SECONDS), session.said()
        yield
        session.process.stdin.write(b"after\n")
        assert session.out.wait("after".__eq__, TIMEOUT_SECONDS), session.said()


def test_twenty_sessions_of_ssh_scp_and_git_work_concurrently(members: Members) -> None:
    home, laptop, content = members["home"], members["laptop"], os.urandom(500_000)
    (home.directory / "file").write_bytes(content)
    home.run("sh", "-ec", "git init -q; git add file; git -c user.name=a -c user.email=a@b commit -qm one")
    commands = [
        "mkdir {n}; ssh -Fconfig home cat {home}/file >{n}/file",
        "mkdir {n}; scp -Fconfig home:{home}/file {n}",
        "git -c core.sshCommand='ssh -Fconfig' clone -q home:{home} {n}",
    ]

    def session(n: int) -> None:
        assert not laptop.run("sh", "-ec", commands[n % 3].format(n=n, home=home.directory)).stderr
        assert (laptop.directory / f"{n}/file").read_bytes() == content

    with shell(laptop), ThreadPoolExecutor(20) as pool:
        list(pool.map(session, range(20)))
    until("no connection is left", lambda: connections(home, "ssh") == 0, 10)


def test_pgbench_runs_with_90_clients(members: Members) -> None:
    home, laptop = members["home"], members["laptop"]
    tools = max(Path("/usr/lib/postgresql").glob("*/bin"))
    user, pgbench = ["setpriv", "--reuid=postgres", "env", "-C/"], [f"{tools}/pgbench", "-h127.0.0.1", "-Upostgres"]
    with tempfile.TemporaryDirectory() as data:
        shutil.chown(data, "postgres")
        home.run(*user, f"{tools}/initdb", "--no-sync", "--no-locale", "-Atrust", data)
        with home.spawn(*user, f"{tools}/postgres", "-F", "-D", data, "-k", data) as postgres:
            assert postgres.errors.wait(lambda line: "ready to accept" in line, TIMEOUT_SECONDS), postgres.said()
            offer(home, "db", 5432)
            with forward(laptop, "db", 5432):
                laptop.run(*pgbench, "-i", "postgres")
                assert "processed: 450/450" in laptop.run(*pgbench, "-c90", "-t5", "postgres").stdout


def test_redis_benchmark_runs_with_500_clients(members: Members) -> None:
    home, laptop = members["home"], members["laptop"]
    with home.spawn("redis-server", "--save", ""):
        offer(home, "redis", 6379)
        with forward(laptop, "redis", 6379):
            printed = laptop.run("redis-benchmark", "-c", "500", "-n", "5000", "-t", "set,get").stdout
            assert printed.count("5000 requests completed") == 2
            until("no connection is left", lambda: connections(home, "redis") == 0, 10)


def test_twenty_stalled_downloads_block_no_other_connection(members: Members) -> None:
    home, laptop, stalled = members["home"], members["laptop"], []
    home.run("truncate", "-s1G", "large")
    with home.spawn("python3", "-m", "http.server", "-b127.0.0.1"):
        offer(home, "files", 8000)
        with forward(laptop, "files", 8000):
            laptop.namespace.settings({"ipv4/tcp_wmem": "4096 16384 65536"})
            laptop.namespace.within(
                lambda: stalled.extend(socket.create_connection(("127.0.0.1", 8000)) for _ in range(20))
            )
            for each in stalled:
                each.sendall(b"GET /large HTTP/1.0\r\n\r\n")

            def is_stalled() -> bool:
                before = home.run("ss", "-Htn", "sport = 8000").stdout
                time.sleep(3)
                return before.count("ESTAB") == 20 and before == home.run("ss", "-Htn", "sport = 8000").stdout

            until("the transfer stalls", is_stalled)
            assert "large" in laptop.run("curl", "-fsS", "-m10", "http://127.0.0.1:8000/").stdout
    for each in stalled:
        each.close()


def test_a_second_process_with_the_same_key_exits_and_a_restart_is_admitted(members: Members) -> None:
    laptop = members["laptop"]
    other = Machine(members.lab.home("other", "cone").client, members.directory / "other")
    with shell(laptop):
        for name in ("laptop", "home"):
            join_file = str(members[name].directory / "member.join")
            refused = other.run(program("kad-node"), "run", "--data", name, "--join", join_file, check=False)
            assert refused.returncode == 2 and "error: another running process uses the key" in refused.stderr
    for name, options in (("laptop", []), ("home", []), ("home", ["--listen", "0.0.0.0:4001"])):
        members[name].kill()
        members[name].start(*options)
        began = time.monotonic()
        laptop.run("ssh", "-Fconfig", "home", "true")
        print(f"ssh {time.monotonic() - began:.1f} s after a restart of {name} {' '.join(options)}")


@pytest.mark.parametrize("round_trip_ms", [0, 100])
def test_connections_fail_over_within_two_seconds(tmp_path: Path, round_trip_ms: int) -> None:
    homes = {"laptop": "cone", "one": "cone", "two": "cone", "three": "sym"}
    with family("failover", tmp_path, round_trip_ms / 4, **homes) as members, contextlib.ExitStack() as stack:
        for name in ("one", "two", "three"):
            (members[name].directory / "index.html").write_text(name)
            stack.enter_context(members[name].spawn("python3", "-m", "http.server", "-b127.0.0.1"))
            offer(members[name], "web", 8000, "--shared")
        stack.enter_context(forward(members["laptop"], "web", 8080))

        def fetch() -> tuple[str, float]:
            done = members["laptop"].run("curl", "-fsS", "-w", " %{time_total}", "http://127.0.0.1:8080/")
            provider, seconds = done.stdout.split()
            return provider, float(seconds)

        for _ in range(2):
            members[fetch()[0]].kill()
            slowest = max(fetch()[1] for _ in range(20))
            print(f"{round_trip_ms} ms: the slowest of 20 requests after kill -9 took {slowest:.2f} s")
            assert slowest < 2


@pytest.mark.parametrize(("router", "subnets"), [("open", 1), ("open", 7), ("open", STRANGERS), ("cone", STRANGERS)])
@scenario
async def test_strangers_do_not_keep_an_admitted_peer_out(router: str, subnets: int) -> None:
    """Strangers send CONNECT to a public provider. If it is behind a NAT, they ask its only relay for circuits."""
    protocol, is_public, answers, is_over = b"nautilus-kad/service/1/ssh", router == "open", 0, False

    async def ask(peer: Peer) -> None:
        if is_public:
            assert await peer.exchange(b"\x03\x01" + os.urandom(16) + bytes([len(protocol)]) + protocol) == b"\x03"
        else:
            await peer.reach(OPEN, bytes.fromhex(provider.id))

    async def stranger(number: int) -> None:
        """Asks once a second, and dials again whenever it is dropped."""
        nonlocal answers
        config, to = configuration(Identity(), NETWORK), internet.daemons[0].v4
        if is_public:
            config.alpn_protocols = [f"nkad-app/18/{NETWORK.alpn.rpartition('/')[2]}"]
            to = Socket.of(owner.address, PORT)
        await asyncio.sleep(5 * number / STRANGERS)
        while not is_over:
            with contextlib.suppress(Busy, NoAnswer, Unreachable):
                peer = await Peer.open_with(config, to, f"66.{number % subnets}.0.{1 + number // subnets}")
                try:
                    while not is_over:
                        await ask(peer)
                        answers += 1
                        await asyncio.sleep(1)
                finally:
                    await peer.end()
            await asyncio.sleep(0.5)

    with Internet(1) as internet, Keys() as keys, contextlib.ExitStack() as stack:
        owner, home = internet.home("owner", router).client, internet.home("friend", "cone")
        (key, friend), data = keys.new(internet.internet), f"--data={internet.directory}/node"
        mode = f"--mode={'server' if is_public else 'client'}"
        provider = stack.enter_context(
            Daemon(owner.namespace, internet.bootstrap, mode, data, listen=f"0.0.0.0:{PORT}")
        )
        greeter = "import socket; s = socket.create_server(('', 22))\nwhile True: s.accept()[0].send(b'SSH-2.0\\n')"
        stack.enter_context(Process(owner.namespace, "python3", "-c", greeter))
        owner.namespace.output(program("kad-node"), "service", "add", "ssh", "22", "--allow", friend, data)
        strangers = asyncio.gather(*map(stranger, range(STRANGERS)))
        await asyncio.sleep(10)
        # Each attempt is a new process, which needs a new path.
        command = ["service", "connect", f"ssh@{provider.id}", "--identity", key, "--bootstrap", internet.bootstrap[0]]
        shown = [await internet.shown(home, *command) for _ in range(20)]
        is_over = True
        await strangers
    failures = [text for text in shown if "SSH-2.0" not in text]
    print(f"{answers} requests of {STRANGERS} strangers: the friend got in {20 - len(failures)} of 20 times")
    assert answers > STRANGERS and not failures, failures
