"""`write_data.py VERSION` writes the stored data of a release, and what that release reads from it.

Needs root, and the release's `kad-node` and `notes_node` on the path; `notes_node` with the feature `postgres`.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.extend(str(Path(__file__).resolve().parents[1] / name) for name in (".", "api", "backends", "netns"))

from deployment import PUBLIC_ADDRESSES, Deployment
from network import CHUNK, Node, run, write_tree
from pages import RELEASES
from processes import until

# The clock of the nodes while they write: 1 January 2027.
WRITTEN = 1_798_761_600

# Saved settings have absolute paths. This path is the working directory on every machine.
CWD = "/proc/self/cwd"

API = ("--api", "127.0.0.1:0")

CONFIG = f"""\
network = "shop"
network_kind = "cluster"
bootstrap = ["127.0.0.1:4001", "127.0.0.1:4002"]
deny = "{CWD}/denied"
max_storage = "500MB"
undo_period = "10d"
max_upload = "100Mbit/s"
mdns = false
port_mapping = false
relay = false
log = "info"
log_format = "json"

[limits]
providers_per_key = 100

[intervals]
repair = "2h"
"""

# The fields that a later release has to repeat. The other fields describe a moment, or are text for people.
FIELDS = {
    *("id", "network_kind", "standalone", "membership", "member", "network", "storage_limit_bytes"),
    *("pins", "key", "kind", "label", "owner", "own", "version", "since", "bytes", "removed", "restorable_until"),
    *("providers", "members", "name", "stores", "bans", "target", "expires", "notes", "value", "etag", "writer"),
    *("services", "provider", "naming", "local", "allow", "max_connections", "half_close_timeout"),
}


class Contents:
    """Writes records, and collects the requests that read them."""

    def __init__(self, deployment: Deployment, writer: str, reader: str) -> None:
        self.deployment, self.reader = deployment, reader
        self.writer, self.other = deployment.nodes[writer], deployment.nodes[reader]
        # For each path, whether it has a value after the maximum TTL; `None` if that is not certain.
        self.lasts: dict[str, bool | None] = {}

    def write_all(self) -> "Contents":
        self.write_pairs()
        self.write_signed_records()
        self.write_providers()
        self.write_files()
        self.writer.request("PUT", "/v1/bans/203.0.113.0/24?ttl=5d").json()
        self.writer.command("service", "add", "web", "8000", "--allow", self.other.id, "--max-connections", "7")
        if self.deployment.app:
            self.write_through_library()
        return self

    def put(self, path: str, value: bytes, query: str = "", lasts: bool = True, node: Node | None = None) -> None:
        (node or self.writer).request("PUT", f"{path}?wait_for_all=true&{query}", value).json()
        self.lasts[self.path_to_read(path)] = lasts

    def delete(self, path: str, node: Node | None = None) -> None:
        (node or self.writer).request("DELETE", f"{path}?wait_for_all=true").json()
        self.lasts[self.path_to_read(path)] = False

    def path_to_read(self, path: str) -> str:
        return f"{path}@{self.writer.id}" if path.startswith("/v1/records/") else path

    def write_pairs(self) -> None:
        """Here and below, a name begins with `ttl` if its record has a TTL."""
        self.put("/v1/kv/city", b"Paris")
        self.put("/v1/kv/empty", b"")
        self.put("/v1/kv/%00%FF%0A", b"\x00\xff\n")
        self.put("/v1/kv/ttl/expires", b"token", "ttl=3d", lasts=False)
        self.put("/v1/kv/ttl/leased", b"here", "ttl=3d&republish=true")
        self.put("/v1/kv/overwritten", b"old")
        self.put("/v1/kv/overwritten", b"new", node=self.other)
        self.put("/v1/kv/deleted", b"old")
        self.delete("/v1/kv/deleted", node=self.other)
        # Large values are in a pack, and the first version leaves a hole there.
        self.put("/v1/kv/large", b"old " * 4096)
        self.put("/v1/kv/large", b"new " * 16384)

    def write_signed_records(self) -> None:
        self.put("/v1/records/state", b"idle")
        self.put("/v1/records/state", b"busy")
        self.put("/v1/records/ttl-expires", b"soon", "ttl=3d", lasts=False)
        self.put("/v1/records/deleted", b"old")
        self.delete("/v1/records/deleted")

    def write_providers(self) -> None:
        self.put("/v1/providers/printers", b"ipp://192.0.2.7", "ttl=3d&republish=true")
        self.put("/v1/providers/scanners", b"expires", "ttl=3d", lasts=False)
        self.put("/v1/providers/withdrawn", b"old", "ttl=3d&republish=true")
        self.delete("/v1/providers/withdrawn")

    def write_files(self) -> None:
        # The chunks differ from each other, and compress well.
        chunks = self.writer.put(b"a" * CHUNK + b"b" * CHUNK + b"c" * 100, "label=chunks")
        self.other.command("file", "pin", "add", chunks, "--label", "second pin")
        self.lasts[f"/v1/files/{chunks}"] = True
        self.lasts[f"/v1/files/{self.writer.put(b'expires', 'ttl=3d')}"] = False

        removed = self.writer.put(b"can be restored", "label=removed")
        self.writer.command("file", "pin", "rm", "removed")
        self.lasts[f"/v1/files/{removed}"] = None

        for text in ("first version", "second version"):
            site = write_tree(self.deployment.scratch / "site", {"news/today.txt": text})
            self.writer.command("file", "put", site, "--name", "site")
        name = f"site@{self.writer.id}"
        if self.other is not self.writer:
            self.other.command("file", "pin", "add", "--follow", name)
        self.lasts[f"/v1/files/{name}/news/today.txt"] = True

        diary = write_tree(self.deployment.scratch, {"diary": "encrypted"}) / "diary"
        key = self.writer.command("file", "put", diary, "--secret-file", "diary.secret")["key"]
        self.lasts[f"/v1/files/{key} diary.secret"] = True

    def write_through_library(self) -> None:
        keys = self.deployment.app.ask("write")
        self.lasts[f"/v1/files/{keys['expiring']}"] = False
        self.lasts[f"/v1/files/{keys['leased']}"] = True
        self.lasts[f"/v1/files/{keys['large']}"] = True
        self.lasts[f"/v1/records/ttl-profile@{keys['owner']}"] = True

    def read_soon(self, is_members: bool) -> dict[str, dict]:
        requests = [f"{self.reader} {path}" for path in self.lasts]
        lists = ["status", "pins", "pins?removed=true", "bans", "services", *["members"] * is_members]
        requests += [f"{name} /v1/{path}" for name in self.deployment.nodes for path in lists]
        requests += ["app"] * bool(self.deployment.app)
        return {request: only(FIELDS, self.deployment.read(request)) for request in requests}

    def read_later(self) -> dict[str, dict]:
        """Waits until the leases have been republished. That changes their versions."""
        lasts = {f"{self.reader} {path}": lasts for path, lasts in self.lasts.items() if lasts is not None}
        for request, expected in lasts.items():
            until(request, lambda request=request, expected=expected: self.has_value(request) == expected)

        requests = [*lasts, *(f"{name} /v1/pins" for name in self.deployment.nodes)]
        if self.deployment.app:
            until("the leased note is back", lambda: self.deployment.read("app") == {"notes": ["leased"]})
            requests.append("app")
        return {
            request: only(FIELDS - {"etag", "version", "expires"}, self.deployment.read(request))
            for request in requests
        }

    def has_value(self, request: str) -> bool | None:
        answer = self.deployment.read(request)
        if "error" in answer:
            return None
        return answer.get("value") is not None or bool(answer.get("providers"))


def only(fields: set[str], answer: object) -> object:
    if isinstance(answer, list):
        return [only(fields, item) for item in answer]
    if isinstance(answer, dict):
        assert not isinstance(answer.get("error"), str), answer
        names = set(fields)
        # A version that is text is that of the program.
        if isinstance(answer.get("version"), str):
            names.discard("version")
        # A provider may announce itself again when it has joined.
        if "addresses" in answer:
            names.discard("expires")
        return {name: only(fields, value) for name, value in answer.items() if name in names}
    return answer


def new_key(file: str) -> None:
    run("kad-node", "admin", "key", "new", "--out", file)


def standalone(deployment: Deployment) -> dict:
    deployment.start("a", "kad-node", *API)
    return {"daemons": {"a": ["kad-node"]}, "app": None, "stores": {"a": []}}


def three_daemons(deployment: Deployment, network: str, hosts: list[str], *options: str) -> dict:
    """The stock daemon `a`, two custom daemons, of which `c` has a key file of its own, and an embedded client."""
    new_key("c.key")
    new_key("owner.key")
    programs = {"a": "kad-node", "b": "notes_node", "c": "notes_node"}
    for number, (name, program) in enumerate(programs.items()):
        flags = ["--listen", f"{hosts[number]}:{4001 + number}"]
        flags += ["--identity", f"{CWD}/c.key"] * (name == "c")
        flags += ["--bootstrap", f"{hosts[0]}:4001"] * (name != "a" and "--config" not in options)
        deployment.start(name, program, *API, *flags, *options)

    named = ["--network", network]
    app = [*named, "--listen", f"{hosts[3]}:4004", "--bootstrap", f"{hosts[0]}:4001", "--owner", "owner.key"]
    stores = {"a": named, "b": named, "c": [*named, "--identity", "c.key"], "app": named}
    return {"daemons": {name: [program] for name, program in programs.items()}, "app": app, "stores": stores}


def cluster(deployment: Deployment) -> dict:
    Path("shop.toml").write_text(CONFIG)
    Path("denied").write_text(f"# A deny list.\nban 198.51.100.7\nkey {'ab' * 32}\n")
    setup = three_daemons(deployment, "shop", ["127.0.0.1"] * 4, "--config", "shop.toml")
    # The other daemons start again with their saved settings alone.
    return setup | {"configs": {"b": "shop.toml"}}


def private(deployment: Deployment) -> dict:
    """The nodes choose this kind themselves."""
    return three_daemons(deployment, "office", ["127.0.0.1"] * 4, "--network", "office")


def open_network(deployment: Deployment) -> dict:
    return three_daemons(deployment, "world", PUBLIC_ADDRESSES, "--network", "world", "--mode", "server")


def members(deployment: Deployment) -> dict:
    """Three daemons and an embedded client; `stolen` is revoked, and `new` has not used its join file."""
    new_key("owner.key")
    run("kad-node", "member", "init", "family", "--member", "a", "--address", "127.0.0.1:4001", "--data", "a")
    first = deployment.start("a", "kad-node", *API, "--listen", "127.0.0.1:4001")
    for name in ("b", "c", "app", "new", "stolen"):
        first.command("member", "add", name, "--out", f"{name}.join", *["--no-store"] * (name not in ("b", "c")))
    first.command("member", "revoke", "stolen")
    for name, port in (("b", 4002), ("c", 4003)):
        deployment.start(name, "notes_node", *API, "--listen", f"127.0.0.1:{port}", "--join", f"{CWD}/{name}.join")

    joined = ["--join", "app.join"]
    return {
        "daemons": {"a": ["kad-node"], "b": ["notes_node"], "c": ["notes_node"]},
        "app": [*joined, "--listen", "127.0.0.1:4004", "--owner", "owner.key"],
        "stores": {name: ["--join", f"{name}/member.json"] for name in "abc"} | {"app": joined},
    }


def postgres(deployment: Deployment) -> dict:
    """A cluster of one daemon without a volume, and an embedded client."""
    new_key("a.key")
    new_key("owner.key")
    named = ["--network", "shop"]
    daemon = ["notes_node", *API, *named, "--listen", "127.0.0.1:4001", "--identity", "a.key", "--max-storage", "1GB"]
    deployment.start_postgres()
    deployment.start("a", *daemon, "--store", deployment.url, "--network-kind", "cluster")
    return {
        "daemons": {"a": daemon},
        "app": [*named, "--listen", "127.0.0.1:4004", "--bootstrap", "127.0.0.1:4001", "--owner", "owner.key"],
        "stores": {"copy": [*named, "--identity", "a.key"], "app": named},
    }


def wait_until_healthy(deployment: Deployment) -> None:
    """A sole node with a network has no second replica, and is never healthy."""
    if len(deployment.nodes) > 1:
        for node in deployment.nodes.values():
            node.command("status", "--wait")


def write(name: str, start: Callable[[Deployment], dict], directory: Path) -> None:
    archive = directory / f"{name}.tar.xz"
    with Deployment() as deployment:
        deployment.set_clock(WRITTEN)
        setup = {"written": WRITTEN} | start(deployment)
        wait_until_healthy(deployment)
        if setup["app"]:
            deployment.start_app(*setup["app"])
        contents = Contents(deployment, "a", "b" if "b" in deployment.nodes else "a").write_all()
        wait_until_healthy(deployment)
        if name == "cluster":
            Path("export.jsonl").write_bytes(run("kad-node", "admin", "export", "--data", "a").stdout)

        # One daemon leaves the files of a crash.
        if "c" in deployment.nodes:
            deployment.nodes.pop("c").kill()
            Path("c/api.sock").unlink()
        deployment.stop_all()
        if name == "postgres":
            shutil.rmtree("a")
            dump = deployment.server.tool("pg_dump", *deployment.server.client, "--schema=kad", "kad")
            # Older versions of psql do not know these commands.
            Path("dump.sql").write_text(re.sub(r"(?m)^\\(un)?restrict .*$", "", dump) + "\n")
        deployment.pack(archive)

        running = setup
        if name == "postgres":
            run("notes_node", "admin", "store", "copy", deployment.url, "copy")
            running = setup | {"daemons": {"a": [*setup["daemons"]["a"], "--store", deployment.url]}}
        report = {"setup": setup} | read(deployment, running, contents, is_members=name == "members")
    (directory / f"{name}.json").write_text(with_one_line_for_each_item(report))


def read(deployment: Deployment, setup: dict, contents: Contents, is_members: bool) -> dict:
    records = deployment.records(setup)

    deployment.start_soon(setup)
    wait_until_healthy(deployment)
    soon = contents.read_soon(is_members)
    deployment.stop_all()

    deployment.start_later(setup)
    return {"records": records, "soon": soon, "later": contents.read_later()}


def with_one_line_for_each_item(report: dict[str, dict]) -> str:
    sections = []
    for name, items in report.items():
        lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in items.items()]
        sections.append(f'"{name}": {{\n' + ",\n".join(lines) + "\n}")
    return "{\n" + ",\n".join(sections) + "\n}\n"


NETWORKS = {
    "standalone": standalone,
    "cluster": cluster,
    "private": private,
    "open": open_network,
    "members": members,
    "postgres": postgres,
}


def main(version: str) -> None:
    for program in ("kad-node", "notes_node"):
        found = run(program, "--version").stdout.decode().split()[1]
        if not f"{found}.".startswith(f"{version}."):
            sys.exit(f"error: {program} has the version {found}, not {version}")

    os.environ["KAD_DATA"] = ""
    directory = RELEASES / version / "data"
    if directory.exists():
        sys.exit(f"error: {directory} exists, and the data of a release is written once")
    directory.mkdir(parents=True)
    for name, start in NETWORKS.items():
        write(name, start, directory)
        print(f"wrote {directory / name}.tar.xz")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
