"""PostgreSQL and Garage on loopback. Needs root.

`servers.py [--garage] COMMAND...` runs a command beside them, with the variables of the Rust tests.
"""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import ExitStack
from pathlib import Path

# This file also runs as a script.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from network import run
from processes import until

PASSWORD, KEY_ID, SECRET_KEY = "correct-horse-battery", "GK" + "12" * 12, "5ec2e7" * 10 + "abcd"


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def make_certificate(stem: Path) -> Path:
    """A self-signed certificate for 127.0.0.1, beside its key."""
    options = "-x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=test"
    options += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    run("openssl", "req", *options.split(), "-keyout", f"{stem}.key", "-out", f"{stem}.crt")
    return Path(f"{stem}.crt")


class Postgres(ExitStack):
    """A server that requires TLS and a password on TCP. The user `kad` owns the database `kad`."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kad-")))
        shutil.chown(self.directory, "postgres")
        self.data, (self.port,) = self.directory / "data", free_ports(1)
        self.client = ("-h", self.directory, "-p", self.port)
        self.callback(self.crash)

    def start_primary(self) -> None:
        self.tool("initdb", "--no-sync", "--no-locale", self.data)
        make_certificate(self.data / "server")
        shutil.chown(self.data / "server.key", "postgres")
        rules = "local all all trust\nlocal replication all trust\nhostssl kad kad all scram-sha-256\n"
        (self.data / "pg_hba.conf").write_text(rules)
        self.start()
        self.tool("psql", *self.client, f"-cCREATE USER kad PASSWORD '{PASSWORD}'", "-cCREATE DATABASE kad OWNER kad")

    def start_standby(self, primary: "Postgres") -> None:
        self.tool("pg_basebackup", *primary.client, "-R", "--checkpoint=fast", "--no-sync", "-D", self.data)
        self.start()
        until("the standby streams", lambda: primary.sql("SELECT state FROM pg_stat_replication") == "streaming")

    def start(self) -> None:
        options = f"-p {self.port} -k {self.directory} -h 127.0.0.1 -c ssl=on -c max_connections=200"
        self.tool("pg_ctl", "start", "-D", self.data, "-l", self.directory / "log", "-o", options)

    def crash(self) -> None:
        if (self.data / "postmaster.pid").exists():
            self.tool("pg_ctl", "stop", "-D", self.data, "--mode=immediate")

    def promote(self) -> None:
        self.tool("pg_ctl", "promote", "-D", self.data)

    def url(self, *ports: int) -> str:
        """The URL of this server, or of proxies and standbys at these ports. Further parameters follow with `&`."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports or [self.port])
        return f"postgres://kad@{hosts}/kad?sslrootcert={self.data}/server.crt"

    def sql(self, script: str) -> str:
        return self.tool("psql", *self.client, "-qAt", "-vON_ERROR_STOP=1", "kad", input=script.encode())

    def records(self) -> set[str]:
        return set(self.sql("SELECT key FROM kad.entries").split())

    def tool(self, name: str, *arguments: object, **options) -> str:
        program = max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
        return run(program, *arguments, user="postgres", cwd="/", env={}, **options).stdout.decode().strip()


class Garage(ExitStack):
    """Three nodes with three replicas, and the bucket `kad`. Clients use the first node."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kad-")))
        self.ports, self.processes = free_ports(9), []
        self.environment = {
            "AWS_ENDPOINT": f"http://127.0.0.1:{self.ports[0]}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "garage",
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        }

    def start(self) -> None:
        peers = [self._start_node(number) for number in range(3)]
        for number, peer in enumerate(peers):
            self._command(f"node connect {peer}", (number + 1) % 3)
        for number, peer in enumerate(peers):
            self._command(f"layout assign -z zone{number} -c 100G {peer[:16]}")
        self._command("layout apply --version 1")
        self._command("bucket create kad")
        self._command(f"key import --yes -n kad {KEY_ID} {SECRET_KEY}")
        self._command("bucket allow --read --write kad --key kad")

    def objects(self) -> set[str]:
        """The names of all objects except for the markers of stores."""
        remote = f":s3,provider=Other,env_auth,region=garage,endpoint='{self.environment['AWS_ENDPOINT']}':kad"
        environment = self.environment | {"PATH": os.environ["PATH"]}
        listing = run(
            "rclone", "lsjson", "-R", "--files-only", "--no-modtime", "--no-mimetype", remote, env=environment
        )
        return {entry["Path"] for entry in json.loads(listing.stdout) if entry["Name"] != "marker"}

    def requests(self, operation: str) -> int:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.ports[2]}/metrics") as response:
            pattern = rf'api_s3_request_counter{{api_endpoint="{operation}"}} (\d+)'
            return sum(map(int, re.findall(pattern, response.read().decode())))

    def _start_node(self, number: int) -> str:
        home, (s3, rpc, admin) = self.directory / str(number), self.ports[3 * number : 3 * number + 3]
        config, log = home.with_suffix(".toml"), home.with_suffix(".log")
        config.write_text(f"""
            metadata_dir = "{home}/metadata"
            data_dir = "{home}/data"
            replication_factor = 3
            compression_level = "none"
            rpc_bind_addr = "127.0.0.1:{rpc}"
            rpc_public_addr = "127.0.0.1:{rpc}"
            rpc_secret = "{"ab" * 32}"
            s3_api = {{ s3_region = "garage", api_bind_addr = "127.0.0.1:{s3}" }}
            admin = {{ api_bind_addr = "127.0.0.1:{admin}" }}
        """)
        with log.open("wb") as file:
            process = self.enter_context(subprocess.Popen(["garage", "-c", config, "server"], stderr=file))
        self.callback(process.kill)
        self.processes.append(process)
        status = ["garage", "-c", config, "status"]
        until("Garage answers", lambda: subprocess.run(status, capture_output=True).returncode == 0)
        return self._command("node id -q", number)

    def _command(self, command: str, number: int = 0) -> str:
        return run("garage", "-c", self.directory / f"{number}.toml", *command.split()).stdout.decode().strip()


def main(command: list[str]) -> int:
    with Postgres() as postgres, Garage() as garage:
        postgres.start_primary()
        if command[0] == "--garage":
            garage.start()
            command = command[1:]
        variables = {"KAD_TEST_POSTGRES": postgres.url(), "PGPASSWORD": PASSWORD, "NO_PROXY": "127.0.0.1"}
        return subprocess.call(command, env=os.environ | garage.environment | variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
