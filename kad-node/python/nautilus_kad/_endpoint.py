"""Where a node listens: the socket in its data directory, or a URL."""

import asyncio
import os
import pwd
import socket
import struct
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from ._errors import Forbidden, NotRunning, Unavailable, invalid

SOCKET = "api.sock"

# The longest path of a socket on Linux, in bytes (unix(7)).
MAX_SOCKET_PATH = 107

# The system service of the Debian package.
SYSTEM_DIRECTORY = Path("/var/lib/kad-node")
SYSTEM_CONFIG = Path("/etc/kad-node.toml")


@dataclass(frozen=True)
class DataDirectory:
    """A data directory. Its choice and its checks are those of `data_directory.rs` of the CLI."""

    path: Path
    is_default: bool = False

    @staticmethod
    def find() -> "DataDirectory":
        named = os.environ.get("KAD_DATA")
        if named == "":
            raise invalid("KAD_DATA is empty, so there is no default node", "give attach() a data directory or a URL")
        if named:
            return DataDirectory(Path(named).absolute())
        base = Path(os.environ.get("XDG_DATA_HOME", ""))
        own = (base if base.is_absolute() else Path.home() / ".local/share") / "kad-node"
        system = DataDirectory(SYSTEM_DIRECTORY, is_default=True)
        # A user's own node stays the default while it is stopped, so that no data goes to another network by accident.
        if system.is_system and not os.path.exists(own / "api.lock"):
            with suppress(KeyError):
                if own.is_relative_to(pwd.getpwuid(os.geteuid()).pw_dir):
                    return system
        return DataDirectory(own, is_default=True)

    @property
    def is_system(self) -> bool:
        return self.path == SYSTEM_DIRECTORY and os.path.isdir(self.path) and os.path.exists(SYSTEM_CONFIG)

    @property
    def headers(self) -> dict[str, str]:
        return {"Host": "localhost"}

    async def connect(self) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX)
        try:
            self._connect(sock)
            self._check_user(sock)
        except BaseException:
            sock.close()
            raise
        return sock

    def _connect(self, sock: socket.socket) -> None:
        """A Unix socket connects immediately, or fails."""
        sock.setblocking(False)
        path = self.path / SOCKET
        try:
            if len(bytes(path)) <= MAX_SOCKET_PATH or sys.platform != "linux":
                return sock.connect(bytes(path))
            directory = os.open(self.path, os.O_PATH)
            try:
                sock.connect(f"/proc/self/fd/{directory}/{SOCKET}")
            finally:
                os.close(directory)
        except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
            command = "sudo systemctl start kad-node" if self.is_system else f"kad-node run --data {self.path}"
            hint = f"start it with '{command}', or use Node.start()"
            raise NotRunning("not_running", f"no node is running in {self.path}", hint) from None
        except PermissionError:
            hint = "join the group kad-node, and log in again" if self.is_system else "run as the user of the node"
            raise Forbidden("forbidden", f"no permission for {path}", hint) from None
        except OSError as error:
            raise Unavailable("unavailable", f"cannot connect to {path}: {error}") from None

    def _check_user(self, sock: socket.socket) -> None:
        """The node sees all data and secrets of its clients. Root may name the directory of a service user."""
        if sys.platform == "linux":
            credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        else:
            credentials = sock.getsockopt(0, socket.LOCAL_PEERCRED, 128)
        # The user is the second field of both `ucred` and `xucred`.
        daemon, user = struct.unpack_from("II", credentials)[1], os.geteuid()
        is_chosen_by_root = self.is_system or user == 0 and not self.is_default
        if daemon != user and not (is_chosen_by_root and self.path.stat().st_uid == daemon):
            detail = f"the socket in {self.path} belongs to another user (uid {daemon})"
            raise Forbidden("forbidden", detail, "run as that user, or attach with a URL and a token")


class Url:
    """The address of `kad-node run --api`, with its token."""

    def __init__(self, url: str, token: str | None) -> None:
        malformed = invalid("the URL of a node must be http://HOST:PORT", "give the address of 'kad-node run --api'")
        try:
            parts = urlsplit(url)
            self._host, self._port = parts.hostname or "", parts.port or 80
        except ValueError:
            raise malformed from None
        if parts.scheme != "http" or not self._host or parts.path.rstrip("/") not in ("", "/v1"):
            raise malformed
        if not token:
            raise invalid("a URL needs a token", "pass the output of 'kad-node admin token' as token=")
        self.headers = {"Host": parts.netloc, "Authorization": f"Bearer {token.strip()}"}

    async def connect(self) -> socket.socket:
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_connection(asyncio.Protocol, self._host, self._port)
        except OSError as error:
            detail = f"no node answers at {self.headers['Host']}: {error}"
            raise NotRunning("not_running", detail, "start it with 'kad-node run --api ADDR'") from None
        # The transport has tried the addresses of the host, but it belongs to one event loop.
        with closing(transport):
            sock: socket.socket = transport.get_extra_info("socket").dup()
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        return sock
