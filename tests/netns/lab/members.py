"""Networks of members, set up with the commands and the defaults that their owner would use.

with family("example", tmp_path, home="cone", office="sym") as members:
    members["home"].json("file", "put", "notes.txt")
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from processes import Daemon, Process, until

from .namespace import Namespace
from .nodes import PORT
from .requirements import program
from .topology import Client, Lab

# Limit on a command or a wait, on a busy machine.
TIMEOUT_SECONDS = 90


class Machine:
    """A machine with a working directory, a default data directory, and a daemon once it is started."""

    def __init__(self, client: Client, directory: Path) -> None:
        self.client, self.directory, self.name = client, directory, directory.name
        self.data = directory / "kad-node"
        self.daemon: Process | None = None
        directory.mkdir()

    @property
    def namespace(self) -> Namespace:
        return self.client.namespace

    def here(self, *command: str) -> list[str]:
        """The command line that runs a program with the directories of this machine, inside of its namespace."""
        unset = [f"--unset={name}" for name in {*os.environ, "KAD_DATA"} if name.startswith("KAD_")]
        directories = [f"{name}={self.directory}" for name in ("XDG_DATA_HOME", "XDG_CONFIG_HOME")]
        return ["env", *unset, f"--chdir={self.directory}", *directories, *command]

    def run(self, *command: str, check: bool = True) -> subprocess.CompletedProcess:
        """Runs any program to its end."""
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": TIMEOUT_SECONDS}
        done = subprocess.run(self.namespace.inside(*self.here(*command)), check=False, **options)
        assert done.returncode == 0 or not check, f"{self.name}: {' '.join(command)}\n{done.stdout}{done.stderr}"
        return done

    def kad(self, *arguments: str, check: bool = True) -> str:
        """The standard output of a command of kad-node."""
        return self.run(program("kad-node"), *arguments, check=check).stdout

    def json(self, *arguments: str, check: bool = True) -> dict:
        return json.loads(self.kad(*arguments, "--json", check=check).splitlines()[-1])

    def spawn(self, *command: str, **options) -> Process:
        """Starts any program. It ends with the laboratory at the latest."""
        return Process(self.namespace, *self.here(*command), **options)

    def start(self, *options: str) -> None:
        """Starts the daemon, and does not wait for it to join. `NATLAB_LOG` sets its `RUST_LOG`."""
        log = os.environ.get("NATLAB_LOG", "info")
        self.daemon = Daemon(self.namespace, self.here(program("kad-node")), *options, log=log)

    def stop(self) -> None:
        """Stops the daemon, if it runs, and appends its log to `daemon.log`."""
        if self.daemon:
            self.daemon.end()
            with (self.directory / "daemon.log").open("a") as log:
                log.writelines(f"{line}\n" for _, line in self.daemon.errors.all())
            self.daemon = None

    def kill(self) -> None:
        self.daemon.kill()
        self.stop()


class Members(dict[str, Machine]):
    """The machines of a laboratory by name."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self.lab, self.directory = lab, directory

    def machine(self, name: str, client: Client) -> Machine:
        """Adds a machine that is not a member yet."""
        self[name] = Machine(client, self.directory / name)
        return self[name]

    def found(self, client: Client, host: str, *options: str) -> Machine:
        """Creates the network on the machine `server`, which the others reach at `host`."""
        server = self.machine("server", client)
        server.kad("member", "init", "family", "--member", "server", "--address", f"{host}:{PORT}")
        server.start(*options)
        return server

    def add(self, name: str, client: Client, *flags: str, by: str = "server", run: tuple[str, ...] = ()) -> Machine:
        """Adds and starts a member. `flags` are for `member add`, and `run` for its daemon."""
        machine = self.machine(name, client)
        self[by].kad("member", "add", name, "--out", str(machine.directory / "member.join"), *flags)
        machine.start("--join", "member.join", *run)
        return machine

    def wait_until_healthy(self) -> None:
        """Waits until the running members are healthy, and are peers of each other."""
        running = [machine for machine in self.values() if machine.daemon]
        until(
            "all members are peers",
            lambda: all(len(machine.json("peers")["peers"]) >= len(running) - 1 for machine in running),
        )
        for machine in running:
            machine.kad("status", "--wait")


@contextmanager
def machines(name: str, directory: Path) -> Iterator[Members]:
    """An empty laboratory."""
    with Lab(name) as lab:
        members = Members(lab, directory)
        try:
            yield members
        finally:
            for machine in members.values():
                machine.stop()


@contextmanager
def family(name: str, directory: Path, delay: float = 0, **homes: str) -> Iterator[Members]:
    """The public member `server`, and a member behind each given kind of router, with a one-way delay in ms."""
    with machines(name, directory) as members:
        public = members.lab.home("server", "open").client
        members.found(public, public.address)
        for home, kind in homes.items():
            members.add(home, members.lab.home(home, kind, delay).client)
        members.wait_until_healthy()
        yield members
