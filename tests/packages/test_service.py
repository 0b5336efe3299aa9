"""The Debian package under systemd, used by an ordinary user."""

import re
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.members import machines
from processes import until
from systems import build, container, output, virtual_machine
from test_members import BLOCKS, GUIDE, SERVER

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

INSTALL = dict(BLOCKS)["package"]
SHOW = "systemctl show kad-node --value --property"


def test_the_walk_through_of_members_works_word_for_word(tmp_path: Path) -> None:
    package = build("deb", tmp_path)
    with machines("package", tmp_path) as members, ExitStack() as stack:
        systems = {
            name: stack.enter_context(container(members.machine(name, members.lab.home(name, kind).client)))
            for name, kind in {"server": "open", "home": "cone", "office": "sym"}.items()
        }
        server, home, office = systems.values()
        home.run("mkdir photos; head -c 1000000 /dev/urandom >photos/beach.jpg")
        began, transcript = time.monotonic(), ""
        for system in systems.values():
            system.upload(package)
            # The new group does not apply to this login.
            assert "hint: join the group" in system.run(INSTALL + "! kad-node file put .profile")
        for name, commands in (block for block in BLOCKS if block[0] in systems):
            if f"{name}.join" in commands:
                systems[name].run(f"cat >{name}.join", server.run(f"cat {name}.join", status=None).encode())
            transcript += systems[name].run(commands.replace(SERVER, members["server"].client.address))
        assert "replicas  3" in transcript
        office.run("cat >>.ssh/config", re.search(r"^Host home\n.*\n", GUIDE, re.MULTILINE)[0].encode())
        office.run("ssh home 'test -e home.join && cat photos/beach.jpg' | cmp - photos/beach.jpg")
        print(f"the walk-through took {time.monotonic() - began:.0f} s")

        assert server.run("sudo kad-node member ls").count("online") == 3
        assert "member join home.join" in home.run("kad-node run --join home.join", status=2)
        assert "system service" in home.run("sudo kad-node run --data /var/lib/kad-node", status=2)
        assert "already" in server.run("kad-node member join home.join", status=2)
        assert "already" in server.run("sudo kad-node member init other", status=2)
        assert server.run("sudo find /var/lib/kad-node ! -user kad-node") == ""
        server.run("cat /var/lib/kad-node/member.json", status=1)
        server.run("sudo systemctl reload kad-node; sudo journalctl -u kad-node -o cat")
        assert server.run(f"{SHOW} NRestarts") == "0"
        # A sandbox with another home does not reach the service.
        server.run("HOME=/tmp kad-node status --alive", status=3)

        assert "systemctl disable" in office.run("kad-node admin leave")
        office.run("sudo dpkg -i kad-node_*.deb")
        assert office.run(f"{SHOW} ActiveState") == "inactive"
        assert "systemctl start" in office.run("kad-node status", status=3)
        server.run("sudo dpkg -r kad-node; sudo dpkg -i kad-node_*.deb; kad-node status --alive")
        server.run("sudo dpkg -P kad-node; sudo dpkg -i kad-node_*.deb; kad-node member revoke office")


def test_mdns_port_mapping_and_tokens_work_in_the_sandbox(tmp_path: Path) -> None:
    with machines("sandbox", tmp_path) as nodes:
        house = nodes.lab.home("house", "upnp", clients=2)
        machine, neighbour = map(nodes.machine, ("service", "neighbour"), house.clients)
        with container(machine) as system:
            system.upload(build("deb", tmp_path))
            system.run(INSTALL)
            settings = b'network = "house"\nnetwork_kind = "open"\napi = "127.0.0.1:4080"\n'
            system.run("sudo tee /etc/kad-node.toml", settings)
            system.run("sudo systemctl restart kad-node; kad-node admin token")
            neighbour.start("--network", "house", "--mdns", "--no-port-mapping")
            until("the system has a peer", lambda: system.json("peers")["peers"])

            # A node maps its port once its network has a public address.
            public = nodes.machine("public", nodes.lab.home("public", "open").client)
            public.start("--network", "house", "--network-kind", "open")
            system.run("sudo tee -a /etc/kad-node.toml", f'bootstrap = ["{public.client.address}:4000"]'.encode())
            system.run("sudo systemctl restart kad-node")
            until(
                "the router forwards a port",
                lambda: "the router forwards a port" in system.run("sudo journalctl -u kad-node", status=None),
            )


def test_a_member_keeps_its_id_and_pins_through_upgrade_reboot_and_sigstop(tmp_path: Path) -> None:
    with machines("qemu", tmp_path) as members:
        public = members.lab.home("server", "open").client
        server = members.found(public, public.address)
        machine = members.machine("home", members.lab.home("home", "cone").client)
        member = server.json("member", "add", "home", "--out", "home.join")
        with virtual_machine(machine) as home:
            home.upload(build("deb", tmp_path))
            home.upload(server.directory / "home.join")
            home.run(INSTALL)
            home.run("kad-node member join home.join; kad-node status --wait; kad-node file put .profile --name notes")
            # From here on, only its own disk can give the member its pins.
            server.stop()

            def check() -> None:
                found = home.run(
                    "kad-node status --alive --json; kad-node file pin ls; kad-node file get notes | cmp - .profile"
                )
                assert member["id"] in found and "notes" in found

            rating = home.run("systemd-analyze security kad-node | tail -n 1")
            assert float(re.search(r"\d+\.\d", rating)[0]) <= 1.5

            process = home.run(f"{SHOW} MainPID")
            home.upload(build("deb", tmp_path, "--version", "99"))
            assert home.run(f"sudo dpkg -i kad-node_99_*.deb >/dev/null; {SHOW} MainPID") != process
            check()

            home.run("sudo touch /run/old; sudo reboot", status=None)
            home.wait_for("test ! -e /run/old; systemctl is-active kad-node")
            check()

            assert home.run(f"{SHOW} NRestarts; sudo kill -STOP $({SHOW} MainPID)") == "0"
            home.wait_for(f"sleep 10; test $({SHOW} NRestarts) = 1; systemctl is-active kad-node")
            assert "Watchdog timeout" in home.run("sudo journalctl -u kad-node -o cat")
            check()

            assert "was kept" in home.run("sudo dpkg --purge kad-node")
            assert home.run("sudo find /etc /usr/bin /lib/systemd -name 'kad-node*'") == ""
            home.run("sudo test -s /var/lib/kad-node/records.redb; ! systemctl is-active kad-node")


def test_a_store_may_open_for_longer_than_the_timeout_and_the_watchdog(tmp_path: Path) -> None:
    output("cc", "-shared", "-fPIC", "-o", tmp_path / "slow.so", Path(__file__).with_name("slow_store.c"))
    settings = b"[Service]\nTimeoutStartSec=8\nWatchdogSec=8\nEnvironment=LD_PRELOAD=/opt/slow.so\n"
    with (
        machines("slow", tmp_path) as nodes,
        container(nodes.machine("slow", nodes.lab.home("slow", "open").client)) as system,
    ):
        system.upload(build("deb", tmp_path))
        system.upload(tmp_path / "slow.so")
        system.run("sudo cp slow.so /opt; cd /etc/systemd/system; sudo mkdir kad-node.service.d")
        system.run("sudo tee /etc/systemd/system/kad-node.service.d/slow.conf", settings)
        system.run(INSTALL)
        system.run("kad-node member init family; sleep 12")
        assert system.run("sudo journalctl -u kad-node").count("the store was delayed") == 2
        assert system.run(f"{SHOW} NRestarts") == "0"
