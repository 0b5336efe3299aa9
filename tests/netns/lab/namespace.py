"""One network namespace, and the processes in it."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .cable import enter, enter_namespace

NAMESPACES = Path("/run/netns")

# Seconds between SIGTERM and SIGKILL.
END_SECONDS = 3


class LabError(Exception):
    """An error of the laboratory itself, with a remedy."""


class Namespace:
    """A network namespace created by this program. Call `remove` when done."""

    def __init__(self, name: str) -> None:
        self.name = name
        _checked(["ip", "netns", "add", name])
        # Only IPv4, unless `with_v6` is called: a second family would make outcomes depend on which one was faster.
        self.settings({"ipv6/conf/all/disable_ipv6": 1})
        self.ip("link set lo up")

    def ip(self, *commands: str) -> None:
        """Runs `ip` commands in order, and stops at the first failure."""
        _checked(["ip", "-n", self.name, "-batch", "-"], "\n".join(commands) + "\n")

    def nft(self, rules: str) -> None:
        """Applies rules of nftables atomically."""
        _checked(self.inside("nft", "-f", "-"), rules)

    def settings(self, values: dict[str, object]) -> None:
        """Writes to /proc/sys/net. Fails for settings that this kernel does not have."""
        lines = [f"echo {value} > /proc/sys/net/{name}" for name, value in values.items()]
        _checked(self.inside("sh", "-ec", "\n".join(lines)))

    def with_v6(self) -> None:
        """Enables IPv6, without duplicate address detection."""
        self.settings(
            {"ipv6/conf/all/disable_ipv6": 0, "ipv6/conf/all/accept_dad": 0, "ipv6/conf/default/accept_dad": 0}
        )

    def inside(self, *command: str) -> list[str]:
        """The command line that runs a command in this namespace."""
        return ["ip", "netns", "exec", self.name, *command]

    def output(self, *command: str) -> str:
        return _checked(self.inside(*command))

    def start(self, *command: str, **options: object) -> subprocess.Popen:
        """Starts a process here. It gets its own session, so that Ctrl-C does not reach it."""
        return subprocess.Popen(self.inside(*command), start_new_session=True, **options)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Moves the calling thread here for a block. The sockets, threads and processes that it creates stay here."""
        with open("/proc/thread-self/ns/net", "rb") as original:
            enter_namespace(self.name)
            try:
                yield
            finally:
                enter(original)

    def within(self, action: Callable[[], None]) -> None:
        """Runs an action here, in its own thread, because namespaces belong to threads."""
        failed: list[BaseException] = []

        def enter() -> None:
            try:
                enter_namespace(self.name)
                action()
            except OSError as error:
                failed.append(error)

        thread = threading.Thread(target=enter)
        thread.start()
        thread.join()
        if failed:
            raise LabError(f"{self.name}: {failed[0]}") from failed[0]

    def remove(self) -> None:
        """Ends all processes here, and removes the namespace."""
        remove(self.name)


def remove(name: str) -> None:
    """Ends all processes in a namespace, and removes it, if it exists."""
    if not (NAMESPACES / name).exists():
        return
    _end(name)
    subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


def leftovers(prefix: str) -> list[str]:
    """The namespaces with this prefix."""
    if not NAMESPACES.is_dir():
        return []
    return sorted(path.name for path in NAMESPACES.iterdir() if path.name.startswith(prefix))


def _processes(name: str) -> list[int]:
    listed = subprocess.run(["ip", "netns", "pids", name], check=False, capture_output=True, text=True)
    return [int(pid) for pid in listed.stdout.split() if int(pid) != os.getpid()]


def _end(name: str) -> None:
    for kind in (signal.SIGTERM, signal.SIGKILL):
        until = time.monotonic() + END_SECONDS
        pids = _processes(name)
        for pid in pids:
            try:
                os.kill(pid, kind)
            except ProcessLookupError:
                pass
        while pids and time.monotonic() < until:
            time.sleep(0.02)
            pids = _processes(name)
        if not pids:
            return


def _checked(command: list[str], stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        reason = done.stderr.strip() or f"exit status {done.returncode}"
        raise LabError(f"{' '.join(command)} failed: {reason}" + (f"\nits input was:\n{stdin}" if stdin else ""))
    return done.stdout
