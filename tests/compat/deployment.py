"""The nodes of a stored network, at their old addresses in a network namespace, with a clock of the test's choice."""

import contextlib
import hashlib
import json
import os
import shutil
import tarfile
import tempfile
import time
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote

import pytest

from lab.namespace import Namespace
from network import Node, run
from pages import RELEASES
from processes import SECONDS, Daemon, Process, until
from servers import Postgres

HERE = Path(__file__).resolve().parent

HOUR, DAY = 3600, 24 * 3600

# The nodes start again an hour after their records were written, and a second time after the maximum TTL.
SOON, LATER = HOUR, 30 * DAY

REPUBLISH_SECONDS = 8

# The addresses of an open network, each in a subnet of its own. They exist only in the namespace.
PUBLIC_ADDRESSES = [f"11.{number}.0.1" for number in range(1, 5)]


def archives(*networks: str) -> pytest.MarkDecorator:
    """Runs a test with the `archive` of each of these networks, for each release."""
    found = [path for network in networks for path in sorted(RELEASES.glob(f"*/data/{network}.tar.xz"))]
    assert len(found) >= len(networks), f"the data of one of {networks} is missing"
    return pytest.mark.parametrize("archive", found, ids=lambda path: f"{path.parts[-3]}-{path.name.split('.')[0]}")


class Library(Process):
    """A node that is embedded in `notes_node`."""

    def __init__(self, *options: str) -> None:
        super().__init__(None, "notes_node", "library", *options)
        self.answers = 0

    def ask(self, command: str):
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(f"{command}\n".encode())
        line = self.out.wait(lambda _: True, SECONDS, self.answers)
        assert line, f"{self.command} did not answer {command!r}; {self.said()}"
        self.answers += 1
        return json.loads(line[1])


class Deployment(contextlib.ExitStack):
    """A context manager that moves the calling thread into a new namespace and an empty directory."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes: dict[str, Node] = {}
        self.app: Library | None = None

    def __enter__(self) -> "Deployment":
        with contextlib.ExitStack() as stack:
            self.scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kad-")))
            (self.scratch / "files").mkdir()
            stack.enter_context(contextlib.chdir(self.scratch / "files"))

            namespace = Namespace(f"compat-{os.getpid()}")
            stack.callback(namespace.remove)
            namespace.ip(*(f"address add {address}/32 dev lo" for address in PUBLIC_ADDRESSES))
            stack.enter_context(namespace.entered())

            clock = self.scratch / "skip_time.so"
            run("cc", "-shared", "-fPIC", "-o", clock, HERE.parent / "backends/skip_time.c")
            stack.enter_context(patch.dict(os.environ, LD_PRELOAD=str(clock)))
            self.push(stack.pop_all())
        return self

    def unpack(self, archive: Path) -> dict:
        """Unpacks the files of a network, and returns what their release has reported."""
        run("tar", "--extract", "--file", archive)
        return json.loads(archive.with_name(archive.name.replace(".tar.xz", ".json")).read_text())

    def pack(self, archive: Path) -> None:
        def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
            member.uid = member.gid = member.mtime = 0
            member.uname = member.gname = ""
            return member

        with tarfile.open(archive, "w:xz") as tar:
            for path in sorted(Path().iterdir()):
                tar.add(path, filter=anonymous)

    def set_clock(self, unix_time: int) -> None:
        """Sets the wall clock of the processes that start from now on."""
        os.environ["WALL_CLOCK_AHEAD"] = str(unix_time - int(time.time()))

    def start_postgres(self) -> None:
        """Nodes use the server's Unix socket, as its certificate is not valid on their clock."""
        self.server = self.enter_context(Postgres())
        self.server.start_primary()
        self.url = f"postgres://kad@{quote(str(self.server.directory), safe='')}:{self.server.port}/kad"

    def start(self, name: str, program: str, *options: str) -> Node:
        """Starts a daemon in the data directory `name`."""
        daemon = Daemon(None, [program], "--data", name, *options, log_file=self.scratch / f"{name}.log")
        self.enter_context(daemon)
        self.callback(daemon.kill)
        self.nodes[name] = Node(daemon, Path(name))
        return self.nodes[name]

    def start_app(self, *options: str) -> Library:
        self.app = self.enter_context(Library("--data", "app", *options))
        self.callback(self.app.kill)
        return self.app

    def start_soon(self, setup: dict) -> None:
        """Starts all nodes with their old settings."""
        self.set_clock(setup["written"] + SOON)
        for name, command in setup["daemons"].items():
            config = setup.get("configs", {}).get(name)
            self.start(name, *command, *(["--config", config] if config else []))
        if setup["app"]:
            self.start_app(*setup["app"])

    def start_later(self, setup: dict) -> None:
        """Starts all nodes when their leases are overdue. With the default interval, they would wait a minute."""
        self.set_clock(setup["written"] + LATER)
        Path("later.toml").write_text(f'[intervals]\nrepublish = "{REPUBLISH_SECONDS}s"\n')
        for name, command in setup["daemons"].items():
            self.start(name, *command, "--config", "later.toml")
        if setup["app"]:
            self.start_app(*setup["app"], "--republish-interval", str(REPUBLISH_SECONDS))

    def stop_all(self) -> None:
        if self.app:
            self.app.process.stdin.close()
            assert self.app.wait(SECONDS) == 0, self.app.said()
        for node in self.nodes.values():
            node.process.terminate()
        for name, node in self.nodes.items():
            assert node.process.wait(SECONDS) == 0, self.log(name)
        self.nodes, self.app = {}, None

    def log(self, name: str) -> str:
        return (self.scratch / f"{name}.log").read_text()

    def records(self, setup: dict) -> dict[str, dict]:
        """Every record of each store. Each store is opened alone, so that no repair can hide a loss."""
        self.set_clock(setup["written"] + SOON)
        found = {}
        for name, options in setup["stores"].items():
            copy = shutil.copytree(name, self.scratch / f"copy-of-{name}")
            with Library("--data", str(copy), *options) as node:
                for record in node.ask("list"):
                    slot = record.pop("slot")
                    # A leased value does not expire on its node, which may report any time in the future.
                    if record["leased"] and slot.startswith("immutable"):
                        record["expires"] = None
                    # A node announces its services again at each start, for minutes.
                    if record["expires"] is None or record["expires"] > setup["written"] + SOON + HOUR:
                        found[f"{name} {slot}"] = record
                node.kill()
            shutil.rmtree(copy)
        return found

    def read(self, request: str) -> dict:
        """The answer to `NODE PATH [SECRET_FILE]` over HTTP, or to `app`, which reads the typed records."""
        if request == "app":
            return {"notes": self.app.ask("read")}

        name, path, *secret_file = request.split()
        headers = {"Kad-Secret": Path(*secret_file).read_text().strip()} if secret_file else {}
        response = self.nodes[name].request("GET", path, headers=headers)
        if response.status in (404, 410):
            return {"value": None}
        if response.status != 200:
            return {"error": response.body.decode()}
        if response.headers["Content-Type"] == "application/json":
            return in_order(json.loads(response.body))
        return {
            "value": show(response.body),
            "etag": response.headers["ETag"],
            "writer": response.headers["Kad-Writer"],
        }

    def check_answers(self, expected: dict[str, dict]) -> None:
        """Waits until each request has had its expected answer, as the nodes have to meet and to republish first."""
        missing = dict.fromkeys(expected)

        def has_all() -> bool:
            for request in list(missing):
                missing[request] = self.read(request)
                if matches(expected[request], missing[request]):
                    del missing[request]
            return not missing

        try:
            until("all answers are as expected", has_all)
        except AssertionError as error:
            for request, found in missing.items():
                error.add_note(f"{request}\n  expected {expected[request]}\n  found    {found}")
            raise


def matches(expected: object, found: object) -> bool:
    """Whether an answer is as expected, apart from further fields."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return all(name in found and matches(value, found[name]) for name, value in expected.items())
    if isinstance(expected, list) and isinstance(found, list):
        return len(expected) == len(found) and all(map(matches, expected, found))
    return expected == found


def show(value: bytes) -> str:
    """Short bytes as text, and long bytes as their length and hash."""
    if len(value) <= 32:
        return value.decode(errors="backslashreplace")
    return f"{len(value)} bytes, {hashlib.sha256(value).hexdigest()[:16]}"


def in_order(answer: dict) -> dict:
    """Sorts the lists of an answer, as the API promises no order for most of them."""

    def identity(item: object) -> str:
        fields = ("key", "label", "name", "id", "provider", "target", "version")
        return str([item.get(field) for field in fields] if isinstance(item, dict) else item)

    return {name: sorted(value, key=identity) if isinstance(value, list) else value for name, value in answer.items()}
