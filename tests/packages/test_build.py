"""The content of the Debian package, and the container image without a container engine."""

import gzip
import json
from pathlib import Path

import pytest

from lab.members import machines
from processes import until
from systems import PACKAGING, build, output


def test_the_package_has_the_program_man_pages_and_completions(tmp_path: Path) -> None:
    root = tmp_path / "root"
    output("dpkg-deb", "--extract", build("deb", tmp_path), root)
    assert output(root / "usr/bin/kad-node", "--version").startswith("kad-node ")
    assert rb"\fB\-\-no\-store\fR" in gzip.decompress(
        (root / "usr/share/man/man1/kad-node-member-add.1.gz").read_bytes()
    )
    assert "--no-store" in (root / "usr/share/bash-completion/completions/kad-node").read_text()


def test_the_package_has_all_documents(tmp_path: Path) -> None:
    def files(directory: Path) -> set[Path]:
        return {path.relative_to(directory) for path in directory.rglob("*") if path.is_file()}

    root = tmp_path / "root"
    output("dpkg-deb", "--extract", build("deb", tmp_path), root)

    packaged = files(root / "usr/share/doc/kad-node/docs")
    assert Path("reference/protocol.md") in packaged
    assert packaged == files(PACKAGING.parents[1] / "docs")


@pytest.mark.long
def test_lintian_finds_no_error(tmp_path: Path) -> None:
    print(output("lintian", "--allow-root", "--fail-on", "error", build("deb", tmp_path)))


@pytest.mark.long
def test_the_compose_file_forms_a_network_without_privileges_on_a_read_only_root(tmp_path, monkeypatch):
    monkeypatch.setenv("KAD_NETWORK_SECRET", "the secret of the containers")
    services = json.loads(output("docker-compose", "-f", PACKAGING / "compose.yaml", "config", "--format=json"))[
        "services"
    ]
    output("tar", "-xf", build("image", tmp_path), "-C", tmp_path)
    output("umoci", "unpack", "--image", f"{tmp_path}:latest", tmp_path / "bundle")
    root, process = tmp_path / "bundle/rootfs", json.loads((tmp_path / "bundle/config.json").read_text())["process"]
    assert process["user"]["uid"] != 0
    mount = 'mount -o bind,ro "$0" "$0"; mount --bind data "$0/data"; exec "$@"'
    inside = ["unshare", "--mount", "sh", "-ec", mount, str(root), "env", "-i", *process["env"], "/usr/sbin/chroot"]
    inside += ["--userspec={uid}:{gid}".format_map(process["user"]), str(root), process["args"][0]]

    with machines("compose", tmp_path) as nodes:
        network = nodes.lab.home("bridge", "cone")
        for name in services:
            nodes.machine(name, network.add_client()).run("cp", "-a", f"{root}/data", "data")
        (root / "etc/hosts").write_text("".join(f"{node.client.address} {name}\n" for name, node in nodes.items()))
        for name, node in nodes.items():
            refused = node.run(*inside, *services[name]["command"], check=False)
            assert refused.returncode == 2 and "KAD_NETWORK_SECRET" in refused.stderr
            variables = [f"{key}={value}" for key, value in services[name]["environment"].items()]
            at = inside.index("-i") + 1
            command = [*inside[:at], *variables, *inside[at:], *services[name]["command"]]
            node.daemon = node.spawn(*command)
            until("the socket exists", (node.directory / "data/api.sock").exists)
        one, three = nodes["one"], nodes["three"]
        until(
            "the node has both peers", lambda: len(json.loads(one.run(*inside, "peers", "--json").stdout)["peers"]) == 2
        )
        one.run(*inside, "status", "--wait")
        stored = json.loads(one.run("sh", "-c", 'echo hello | "$@"', "-", *inside, "file", "put", "-", "--json").stdout)
        one.stop()
        three.run(*inside, "status", "--alive")
        assert three.run(*inside, "file", "get", stored["key"]).stdout == "hello\n"
