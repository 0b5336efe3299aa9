"""Daemons that have a key file and a URL, but no volume."""

import subprocess
from pathlib import Path

from network import Network, Node, run
from processes import SECONDS
from servers import PASSWORD, SECRET_KEY

BUCKET = "s3://kad/records"
OBJECTS = ("--object-store", BUCKET, "--object-retention", "2s")


class Hosts(Network):
    """Starts one identity, each time in a new directory. Fails if a file of a daemon contains a password."""

    def __init__(self, program: str) -> None:
        super().__init__(program)
        self.key = self.directory / "identity"
        run(program, "admin", "key", "new", "--out", self.key)
        self.callback(self._check_files)

    def flags(self, url: str) -> list[str]:
        return ["--store", url, "--identity", str(self.key), "--max-storage", "20GB"]

    def alone(self, url: str, *options: str) -> Node:
        """A node without peers, so all that it serves comes from its store."""
        return self.start(*self.flags(url), *options, joins=False)

    def refused(self, url: str, *options: object) -> str:
        """The output of a node that must not start."""
        command = [self.program, "run", "-vv", "--json", "--listen=127.0.0.1:0", *self.flags(url), *options]
        done = subprocess.run(command, capture_output=True, timeout=SECONDS)
        assert done.returncode in (1, 2), done
        return without_passwords(done.stdout + done.stderr)

    def _check_files(self) -> None:
        for file in filter(Path.is_file, self.directory.rglob("*")):
            without_passwords(file.read_bytes())


def without_passwords(output: bytes) -> str:
    text = output.decode(errors="replace")
    assert PASSWORD not in text and SECRET_KEY not in text
    return text


def is_alive(node: Node) -> bool:
    return node.request("GET", "/v1/alive").status == 200


def read(node: Node, key: str) -> bytes:
    response = node.request("GET", f"/v1/files/{key}")
    assert response.status == 200, response.body
    return response.body


def pins(node: Node) -> set[str]:
    return {pin["key"] for pin in node.get("/v1/pins")["pins"]}


def log(node: Node) -> str:
    return node.data.with_suffix(".log").read_text()
