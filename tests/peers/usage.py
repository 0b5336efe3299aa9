"""Time, CPU time, disk and memory that processes use, and bytes that interfaces carry."""

import os
import select
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.namespace import LabError, Namespace
from processes import Process

# Time limit for one command.
COMMAND_SECONDS = 900

# Work that servers do within this time after a transfer counts as part of the transfer.
SETTLE_SECONDS = 1

# The size of a block in `stat` and `getrusage`.
BLOCK_BYTES = 512


@dataclass
class Usage:
    """The cost of one transfer. `written` and `read` are in bytes; `read` includes the page cache, and only servers."""

    seconds: float = 0
    cpu_seconds: float = 0
    written: int = 0
    read: int = 0

    def wait(self, *commands: Process) -> None:
        """Waits for commands that run concurrently, and adds their cost. Fails unless all exit with 0."""
        for command in commands:
            with open(os.pidfd_open(command.process.pid)) as exited:
                if not select.select([exited], [], [], COMMAND_SECONDS)[0]:
                    raise LabError(f"{command.called()} timed out after {COMMAND_SECONDS} s; {command.said()}")
            _, status, resources = os.wait4(command.process.pid, 0)
            command.process.returncode = os.waitstatus_to_exitcode(status)
            self.cpu_seconds += resources.ru_utime + resources.ru_stime
            self.written += resources.ru_oublock * BLOCK_BYTES
        self.seconds += time.monotonic() - min(command.began for command in commands)
        for command in commands:
            with command:
                if status := command.wait(COMMAND_SECONDS):
                    raise LabError(f"{command.called()} exited with {status}; {command.said()}")


@contextmanager
def including(servers: list[Process]) -> Iterator[Usage]:
    """Yields a `Usage`, and adds what these servers and their descendants use during the block."""
    usage, before = Usage(), used_by(servers)
    yield usage
    time.sleep(SETTLE_SECONDS)
    after = used_by(servers)
    usage.cpu_seconds += after.cpu_seconds - before.cpu_seconds
    usage.written += after.written - before.written
    usage.read += after.read - before.read


def peak_memory(process: Process) -> int:
    """The largest resident set so far, in bytes."""
    return _counter(process.process.pid, "status", "VmHWM") * 1024


def disk_usage(directory: Path) -> int:
    """Bytes allocated to the files below a directory. Holes in files do not count."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                blocks += Path(parent, name).lstat().st_blocks
            except FileNotFoundError:  # the running node has deleted the file
                pass
    return blocks * BLOCK_BYTES


def received(machine: Namespace) -> int:
    """Bytes that a machine has received so far, with headers."""
    return int(machine.output("cat", "/sys/class/net/eth0/statistics/rx_bytes"))


def sent(machine: Namespace) -> int:
    """Bytes that a machine has sent so far, with headers."""
    return int(machine.output("cat", "/sys/class/net/eth0/statistics/tx_bytes"))


def used_by(servers: list[Process]) -> Usage:
    """What these processes and their descendants have used since their start."""
    # Fields of /proc/PID/stat after the name: 1 is the parent; 11 to 14 are utime, stime, cutime and cstime (proc(5)).
    fields = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            fields[int(path.name)] = (path / "stat").read_text().rpartition(")")[2].split()
        except OSError:  # the process has exited
            pass
    usage, pending = Usage(), [server.process.pid for server in servers]
    while pending:
        pid = pending.pop()
        usage.cpu_seconds += sum(map(int, fields[pid][11:15])) / os.sysconf("SC_CLK_TCK")
        usage.written += _counter(pid, "io", "write_bytes")
        usage.read += _counter(pid, "io", "rchar")
        pending += [child for child, values in fields.items() if int(values[1]) == pid]
    return usage


def _counter(pid: int, file: str, name: str) -> int:
    counters = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/{file}").read_text().splitlines())
    return int(counters[name].split()[0])
