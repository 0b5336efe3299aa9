"""What a service needs of the daemon: the reports to systemd, and joining while it is running."""

import socket
from pathlib import Path

from lab.members import machines


def test_a_running_node_joins_with_its_files_and_keeps_reporting_to_systemd(tmp_path: Path, kad_node: str) -> None:
    with machines("notify", tmp_path) as members, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        public = members.lab.home("server", "open").client
        server = members.found(public, public.address)
        home = members.machine("home", members.lab.home("home", "open").client)
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(60)

        def reports_before(state: bytes) -> list[bytes]:
            return list(iter(lambda: systemd.recv(100), state))

        home.daemon = home.spawn(f"NOTIFY_SOCKET={tmp_path}/notify", "WATCHDOG_USEC=8000000", kad_node, "run")
        assert b"EXTEND_TIMEOUT_USEC" in reports_before(b"READY=1")[0]
        assert [systemd.recv(100) for _ in range(2)] == [b"WATCHDOG=1"] * 2
        (home.directory / "notes").write_text("from before")
        key = home.json("file", "put", "notes")["key"]

        # The second file is that of a member that was revoked and added again.
        for file in ("../first.join", "../second.join"):
            added = server.json("member", "add", "home", "--inherit", "--out", file)
            home.kad("member", "join", file)
            assert b"STOPPING=1" not in reports_before(b"READY=1")
            assert added["id"] in home.kad("status", "--alive", "--json")
            assert home.kad("file", "get", key) == "from before"
            server.kad("member", "revoke", "home")

        server.kad("member", "add", "other", "--out", "../other.join")
        join_as_other = (kad_node, "member", "join", "../other.join")
        assert home.run(*join_as_other, check=False).returncode == 2
        home.stop()
        reports_before(b"STOPPING=1")
        assert home.run(*join_as_other, check=False).returncode == 2
