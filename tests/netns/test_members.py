"""The walk-through of docs/apps/members.md, on a server and in two homes.

The mark of each shell block of that page names the machine that runs it.
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from lab.members import Machine, Members, family, machines
from lab.requirements import program
from pages import code_blocks, distinct, frozen_pages
from processes import until

GUIDE = (Path(__file__).resolve().parents[2] / "docs/apps/members.md").read_text()
BLOCKS = re.findall(r"^```sh (\w+)\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
WALK_THROUGH = ("sh source", "sh server", "sh home", "sh office")

# The addresses of the first server and of its replacement on that page.
SERVER, NEW_SERVER = "203.0.113.7", "203.0.113.8"

SECRET = ("--secret-file", "photos.secret")


def type_into(machine: Machine, commands: str) -> str:
    """Runs commands in a shell, and returns their output. Background jobs end with the namespaces."""
    script = f'exec >>terminal 2>&1; set -e; PATH="$PWD/bin:$PATH"\n{commands}'
    status = machine.run("bash", "-c", script, check=False).returncode
    output = (machine.directory / "terminal").read_text()
    assert status == 0, f"{machine.name}:\n{commands}\n{output}"
    return output


def carry_join_files(members: Members, source: Machine) -> None:
    for file in source.directory.glob("*.join"):
        if file.stem in members:
            file.rename(members[file.stem].directory / file.name)


def add_photo(machine: Machine, name: str) -> None:
    (machine.directory / "photos").mkdir(exist_ok=True)
    (machine.directory / "photos" / name).write_bytes(os.urandom(1_000_000))


def photos(machine: Machine) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in (machine.directory / "photos").iterdir()}


def set_up_ssh(server: Machine, client: Machine) -> None:
    """Starts sshd, and gives the client a key and a configuration file that leave the user's ~/.ssh alone."""
    key = client.directory / "ssh-key"
    client.run("ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", str(key))
    # sshd needs this directory for privilege separation.
    Path("/run/sshd").mkdir(exist_ok=True)
    settings = [f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none"]
    settings.append(f"Subsystem=sftp internal-sftp -d {server.directory}")
    sshd = server.spawn(program("sshd"), "-De", "-f", "/dev/null", "-h", str(key), *(f"-o{it}" for it in settings))
    assert sshd.errors.wait(lambda line: "listening" in line, 30), sshd.said()
    config = f"IdentityFile {key}\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n"
    (client.directory / "ssh-config").write_text(config)
    (client.directory / "bin").mkdir()
    for name in ("ssh", "scp"):
        wrapper = client.directory / "bin" / name
        wrapper.write_text(f'#!/bin/sh\nexec {program(name)} -F ssh-config "$@"\n')
        wrapper.chmod(0o755)


@pytest.mark.parametrize("page", distinct(["docs/apps/members.md", *frozen_pages()], *WALK_THROUGH))
def test_the_walk_through_leads_to_three_members_a_stored_folder_and_ssh_by_name(page: str, tmp_path: Path) -> None:
    blocks = [(info.removeprefix("sh "), body) for info, body in code_blocks(page)]
    with machines("guide", tmp_path) as members:
        kinds = {"server": "open", "home": "cone", "office": "sym"}
        server, home, office = (members.machine(it, members.lab.home(it, kind).client) for it, kind in kinds.items())
        add_photo(home, "beach.jpg")
        set_up_ssh(home, office)
        steps = [(members[mark], commands) for mark, commands in blocks if mark in members]
        assert sum(len(commands.splitlines()) for _, commands in steps) == 10, "the page states this number"
        for machine in members.values():
            type_into(machine, dict(blocks)["source"])
            until("the socket exists", (machine.data / "api.sock").exists)
        for machine, commands in steps:
            type_into(machine, commands.replace(SERVER, server.client.address))
            carry_join_files(members, machine)
        assert "replicas  3\n" in (home.directory / "terminal").read_text()
        assert photos(office) == photos(home)

        with (office.directory / "ssh-config").open("a") as config:
            config.write(re.search(r"^Host home\n.*\n", GUIDE, re.MULTILINE)[0])
        assert home.namespace.name in type_into(office, "ssh home ip netns identify")


@pytest.mark.long
@pytest.mark.parametrize(("kind", "address"), [("cone", "new"), ("sym", "new"), ("sym", "same")])
def test_new_members_restore_a_folder_after_the_server_and_its_home_are_lost(
    kind: str, address: str, tmp_path: Path
) -> None:
    with family("disaster", tmp_path, delay=25, home=kind, office=kind) as members:
        server, home, office = members.values()
        add_photo(home, "beach.jpg")
        assert "replicas  3\n" in home.kad("file", "put", "photos", "--name", "photos", *SECRET)
        first = photos(home)
        shutil.copy(server.data / "authority.key", office.directory)
        shutil.copy(home.directory / "photos.secret", office.directory)
        for lost in (server, home):
            lost.kill()
            shutil.rmtree(lost.directory)

        public = server.client if address == "same" else members.lab.home("cloud", "open").client
        server = members.machine("server", public)
        home = members.machine("home", members.lab.home("flat", kind, delay=25).client)
        type_into(office, dict(BLOCKS)["survivor"].replace(NEW_SERVER, public.address))
        carry_join_files(members, office)
        shutil.copy(office.directory / "photos.secret", home.directory)
        for new in (server, home):
            new.start("--join", f"{new.name}.join")
        seconds = until("home has both peers", lambda: len(home.json("peers")["peers"]) == 2)
        print(f"\n{kind} NATs, {address} address: the new home has met both members after {seconds:.1f} s")

        home.kad("file", "get", "photos", *SECRET, "--extract", "photos")
        assert photos(home) == first
        add_photo(home, "mountain.jpg")
        assert "replicas  3\n" in home.kad("file", "put", "photos", "--name", "photos", *SECRET)
        members.wait_until_healthy()
        office.kad("file", "get", "photos", *SECRET, "--extract", "photos")
        assert photos(office) == photos(home)
