"""The operator's year of `e2e/command/year.rs` with members behind NATs, shared pins and revocations, and members that
return after a long time. No acknowledged pin or name is lost, and no removed pin returns.

KAD_YEAR_SEEDS selects the seeds, such as `7` or `1-30`.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from lab.members import Machine, Members, machines
from lab.nodes import PORT
from lab.requirements import program
from processes import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

STEPS = 50
MAX_MEMBERS = 5
REPLICAS = 3
NATS = ("cone", "sym", "addr", "cone+sym")
SIZES = (1000, 100_000, 600_000)
DAY = 86400
MAX_TTL = 7 * DAY

FIRST_SEED, _, LAST_SEED = os.environ.get("KAD_YEAR_SEEDS", "1-3").partition("-")


class Operator:
    """Owns a server, members behind NATs, the authority's key and a secret, and remembers what was promised."""

    def __init__(self, members: Members, seed: int) -> None:
        self.members, self.random, self.numbers = members, random.Random(seed), count(1)
        public = members.lab.home("server", "open").client
        self.server = members.found(public, public.address)
        self.authority = ["--authority", shutil.copy(self.server.data / "authority.key", members.directory)]
        self.secret = ["--secret-file", str(members.directory / "secret")]
        self.full: list[Machine] = []
        # The key and the content of each pinned file, and the member that pinned it, by its label.
        self.pins: dict[str, tuple[str, Path]] = {}
        self.owners: dict[str, str] = {}
        # The content of each member's name `backup`.
        self.backups: dict[str, Path] = {}
        self.removed: set[str] = set()

    def running(self) -> list[Machine]:
        return [machine for machine in self.members.values() if machine.daemon]

    def homes(self) -> list[Machine]:
        return [machine for machine in self.running() if machine is not self.server]

    def any(self) -> Machine:
        return self.random.choice([machine for machine in self.running() if machine not in self.full])

    def file(self, size: int = 0) -> Path:
        file = self.members.directory / f"file-{next(self.numbers)}"
        file.write_bytes(self.random.randbytes(size or self.random.choice(SIZES)))
        return file

    def store(self, through: Machine, file: Path, *options: str) -> str | None:
        """A put must succeed if most replicas can be made, and must not claim more replicas than members run."""
        done = through.run(program("kad-node"), "file", "put", "--json", str(file), *options, check=False)
        replication_factor, with_space = min(REPLICAS, len(self.members)), len(self.running()) - len(self.full)
        if done.returncode != 0:
            assert done.returncode == 1 and 2 * with_space <= replication_factor, done
            return None
        stored = json.loads(done.stdout)
        assert stored["replication_factor"] == replication_factor < 2 * stored["replicas"] <= 2 * len(self.running()), (
            done
        )
        assert stored["replicas"] >= min(replication_factor, with_space), done
        assert stored["replicas"] >= replication_factor or "warning: " in done.stderr, done
        return stored["key"]

    def put(self, through: Machine | None = None, file: Path | None = None) -> None:
        file = file or self.file()
        through = through or self.any()
        if key := self.store(through, file):
            self.pins[file.name] = key, file
            self.owners[file.name] = through.name

    def put_version(self) -> None:
        file, through = self.file(), self.any()
        if self.store(through, file, "--name", "backup", "--keep", "3", *self.secret):
            self.backups[through.name] = file

    def put_at_once(self) -> None:
        jobs = [(self.any(), self.file(SIZES[number % 2])) for number in range(16)]
        with ThreadPoolExecutor(len(jobs)) as pool:
            list(pool.map(self.put, *zip(*jobs)))

    def unpin(self) -> None:
        """An owner that runs removes its pin, or the authority removes the pin of a revoked member."""
        running = {machine.name: machine for machine in self.running()}
        helper = self.any()
        revoked = {name for name, state in states(helper).items() if state == "revoked"}
        if labels := [label for label in sorted(self.pins) if self.owners[label] in running.keys() | revoked]:
            label = self.random.choice(labels)
            running.get(self.owners[label], helper).kad("file", "pin", "rm", label, *self.authority)
            del self.pins[label]
            self.removed.add(label)

    def pause(self) -> None:
        paused = self.running()[self.random.randrange(len(self.members)) :]
        with ThreadPoolExecutor() as pool:
            put = pool.submit(self.put, self.any(), self.file(1_000_000))
            for kind, delay in ((signal.SIGSTOP, 0.1), (signal.SIGCONT, 0.3)):
                time.sleep(delay)
                for machine in paused:
                    machine.daemon.process.send_signal(kind)
            put.result()

    def fill(self) -> None:
        """Leaves little space on a member, stores more than that, and returns the space."""
        self.settle()
        machine = self.any()
        self.restart(machine, "--max-storage", str(used_bytes(machine) + 1_000_000))
        self.full = [machine]
        for _ in range(4):
            self.put(file=self.file(SIZES[-1]))
        self.restart(machine, "--max-storage", "1GB")
        self.full = []

    def restart(self, machine: Machine, *options: str) -> None:
        machine.stop()
        machine.start(*options)
        self.wait_until_connected()

    def add(self) -> None:
        if len(self.members) == MAX_MEMBERS:
            self.leave()
        name = f"m{next(self.numbers)}"
        client = self.members.lab.home(name, self.random.choice(NATS)).client
        self.members.add(name, client, *self.authority, by=self.any().name)
        self.wait_until_connected()
        # Only a voter holds replicas. Its chunks may still be on their way.
        until("all members vote", lambda: all(voters(machine) == len(self.members) for machine in self.running()))

    def leave(self) -> None:
        self.settle()
        machine = self.random.choice(self.homes())
        machine.kad("admin", "leave")
        assert machine.daemon.wait(60) == 0
        self.discard(machine)

    def discard(self, machine: Machine) -> None:
        machine.stop()
        shutil.rmtree(self.members.pop(machine.name).data)

    def absence(self) -> None:
        """A member is stopped or killed, misses a pin, a version and a removal, and returns."""
        self.settle()
        machine = self.random.choice(self.homes())
        self.random.choice([machine.stop, machine.kill])()
        self.put()
        self.put_version()
        self.unpin()
        machine.start()
        self.settle()

    def revoke(self) -> None:
        """A member is revoked while it runs, after it has added a pin."""
        self.settle()
        machine = self.random.choice(self.homes())
        self.put(machine)
        others = [other for other in self.running() if other is not machine]
        self.random.choice(others).kad("member", "revoke", machine.name, *self.authority)
        until("all know the revocation", lambda: all(states(other)[machine.name] == "revoked" for other in others), 10)
        self.discard(machine)

    def replace(self) -> None:
        """Any machine loses its disk, and returns as a new member at its address."""
        self.settle()
        old = self.any()
        old.kill()
        self.discard(old)
        helper = self.any()
        helper.kad("member", "revoke", old.name, *self.authority)
        address = ["--address", f"{old.client.address}:{PORT}"] * (old is self.server)
        new = self.members.add(f"m{next(self.numbers)}", old.client, *self.authority, *address, by=helper.name)
        self.server = new if old is self.server else self.server
        self.settle()

    def power_cut(self) -> None:
        """All members are killed right after an acknowledgement."""
        self.put()
        for machine in self.running():
            machine.kill()
        for machine in self.random.sample(list(self.members.values()), len(self.members)):
            machine.start()
        self.settle()

    def wait_until_connected(self) -> None:
        running = self.running()
        until(
            "all members are online",
            lambda: all(list(states(machine).values()).count("online") == len(running) for machine in running),
        )

    def settle(self) -> None:
        """Waits until at least two members are healthy, and all have the expected pins."""
        if len(self.members) == 1:
            self.add()
        self.wait_until_connected()
        self.members.wait_until_healthy()
        for machine in self.running():
            labels = {pin["label"] for pin in machine.json("file", "pin", "ls")["pins"]}
            assert not self.pins.keys() - labels and not self.removed & labels, machine.name

    def assert_readable(self, reader: Machine) -> None:
        backups = [(f"backup@{owner}", *self.secret, file) for owner, file in self.backups.items()]
        for *source, file in [*self.pins.values(), *backups]:
            reader.kad("file", "get", *source, "-o", "copy")
            assert (reader.directory / "copy").read_bytes() == file.read_bytes(), file.name


def states(machine: Machine) -> dict[str, str]:
    return {member["name"]: member["state"] for member in machine.json("member", "ls")["members"]}


def voters(machine: Machine) -> int:
    roster = machine.json("status", check=False)["roster"]
    return sum(listed["role"] == "voter" for listed in roster["machines"]) if roster else 0


def used_bytes(machine: Machine) -> int:
    return machine.json("status", "--alive")["storage_used_bytes"]


@contextmanager
def wall_clock_ahead(directory: Path, seconds: int) -> Iterator[None]:
    """Applies to the daemons that start meanwhile. SIGUSR1 lets two hours pass for them."""
    library, source = directory / "skip_time.so", Path(__file__).parents[1] / "backends" / "skip_time.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        patch.setenv("WALL_CLOCK_AHEAD", str(seconds))
        yield


def return_later(operator: Operator, seconds: int) -> None:
    """All members return with clocks ahead, and run until each has deleted a file that was not pinned."""
    unpinned = operator.server.json("file", "put", str(operator.file(200_000)), "--ttl", "1h")["key"]
    operator.settle()
    before = {machine: used_bytes(machine) for machine in operator.running()}
    for machine in before:
        machine.kill()
    with wall_clock_ahead(operator.members.directory, seconds):
        for machine in reversed(before):
            machine.start()
    operator.wait_until_connected()
    operator.assert_readable(operator.any())
    # A node may delete nothing in its first hour.
    for machine in before:
        machine.daemon.process.send_signal(signal.SIGUSR1)
    until(
        "the space is free", lambda: all(used_bytes(machine) < used - 150_000 for machine, used in before.items()), 180
    )
    operator.settle()
    assert operator.any().json("file", "get", unpinned, "-o", "copy", check=False)["code"] == "not_found"


@pytest.mark.parametrize("seed", range(int(FIRST_SEED), int(LAST_SEED or FIRST_SEED) + 1))
def test_no_acknowledged_data_is_lost_in_the_operators_year(tmp_path: Path, seed: int) -> None:
    kinds = (
        "put put put_version put_at_once unpin pause fill add add add leave absence revoke replace power_cut".split()
    )
    with machines(f"year{seed}", tmp_path) as members:
        operator, steps, began = Operator(members, seed), [], time.monotonic()
        operator.put()
        operator.put_version()
        for number in range(1, STEPS + 1):
            # Steps are drawn without replacement, so that each kind occurs in every year.
            steps = steps or operator.random.sample(kinds, len(kinds))
            print(f"step {number} after {time.monotonic() - began:.0f} s: {steps[-1]} with {list(members)}", flush=True)
            getattr(operator, steps.pop())()
        operator.settle()
        return_later(operator, 365 * DAY)
        operator.assert_readable(operator.any())
        print(f"seed {seed}: all {len(operator.pins)} pins and the name are readable")


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seconds", [10 * MAX_TTL, 365 * DAY])
def test_pins_and_names_outlast_ten_ttls_and_clocks_a_year_ahead(tmp_path: Path, size: int, seconds: int) -> None:
    with machines("later", tmp_path) as members:
        operator = Operator(members, size)
        for _ in range(size - 1):
            operator.add()
        for file_size in (*SIZES, 3_000_000):
            operator.put(file=operator.file(file_size))
            operator.put_version()
        return_later(operator, seconds)
        for machine in operator.running():
            operator.assert_readable(machine)

        # What was stored under the wrong clocks survives their correction, and does not block later versions.
        operator.put()
        operator.put_version()
        for machine in operator.running():
            machine.stop()
        for machine in members.values():
            machine.start()
        operator.settle()
        operator.assert_readable(operator.any())
        operator.put_version()
        operator.assert_readable(operator.any())
