"""A member is revoked during an ssh session, while another member is off. Then the authority leaves."""

import shutil
import time
from pathlib import Path

import pytest

from lab.members import TIMEOUT_SECONDS, Machine, family
from lab.nodes import PORT
from lab.requirements import program
from processes import until
from test_members import set_up_ssh

pytestmark = pytest.mark.long


def states(machine: Machine) -> dict[str, str]:
    return {member["name"]: member["state"] for member in machine.json("member", "ls")["members"]}


@pytest.mark.parametrize("kind", ["cone", "sym"])
def test_a_revoked_member_is_cut_off_and_its_pins_remain(kind: str, tmp_path: Path) -> None:
    with family("revoke", tmp_path, delay=25, home=kind, laptop=kind, cloud="open") as members:
        server, home, laptop, cloud = members.values()
        (laptop.directory / "notes").write_text("remains")
        key = laptop.json("file", "put", "notes")["key"]
        set_up_ssh(home, laptop)
        home.kad("service", "add", "ssh", "22")
        cloud.kill()
        ssh = laptop.spawn(
            "bin/ssh", "-oProxyCommand=kad-node service connect ssh@home", "home", "echo open >&2; sleep 99"
        )
        assert ssh.errors.wait(lambda line: line == "open", TIMEOUT_SECONDS), ssh.said()

        began = time.monotonic()
        revoking = server.spawn(program("kad-node"), "member", "revoke", "laptop")
        ssh.process.wait(TIMEOUT_SECONDS)
        cut = time.monotonic() - began
        assert revoking.process.wait(TIMEOUT_SECONDS) == 0, revoking.said()
        server.kill()

        cloud.start()
        learned = until("cloud knows the revocation", lambda: states(cloud)["laptop"] == "revoked")
        print(f"\n{kind} NATs: ssh was cut within {cut:.1f} s; the returning member knew after {learned:.1f} s")
        assert cut < 10
        assert cloud.kad("file", "get", key) == "remains"

        # The laptop forgets its revocation, and only the returning member can refuse it.
        home.kill()
        laptop.kill()
        shutil.rmtree(laptop.data)
        laptop.start("--join", "member.join", "--bootstrap", f"{cloud.client.address}:{PORT}")
        until("laptop knows its revocation", lambda: states(laptop) == {"laptop": "revoked"})
        assert laptop.run(program("kad-node"), "file", "get", key, check=False).returncode == 1
        assert key in [pin["key"] for pin in cloud.json("file", "pin", "ls")["pins"]]
