"""Child processes of all Python suites: daemons, other programs, and waits for their effects.

Every wait has a time limit; its error names the awaited event, or has the last output of the process.
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lab.namespace import Namespace

# The default limit on a wait, for a busy machine.
SECONDS = 120

# A debug build with a hundred nodes starts slowly.
START_SECONDS = 120
END_SECONDS = 5

# Limit on the lines of each output; later ones are dropped.
MAX_LINES = 50_000

# Lines of output in an error message.
SHOWN_LINES = 12


def until(what: str, holds: Callable[[], object], seconds: float = SECONDS) -> float:
    """Waits until a condition holds. Returns the seconds that this took."""
    began = time.monotonic()
    while not holds():
        waited = time.monotonic() - began
        assert waited < seconds, f"not within {seconds:.0f} s: {what}"
        # The pause grows, because the awaited processes need the processor too.
        time.sleep(min(0.02 + waited / 50, 0.25))
    return time.monotonic() - began


class Lines:
    """The lines of a stream, each with the time when it arrived."""

    def __init__(self, stream) -> None:
        self.stream, self.ended = stream, False
        self._lines: list[tuple[float, str]] = []
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        for line in self.stream:
            with self._changed:
                if len(self._lines) < MAX_LINES:
                    self._lines.append((time.monotonic(), line.decode(errors="replace").rstrip("\n")))
                self._changed.notify_all()
        with self._changed:
            self.ended = True
            self._changed.notify_all()

    def all(self) -> list[tuple[float, str]]:
        with self._changed:
            return list(self._lines)

    def wait(self, fits: Callable[[str], bool], seconds: float, begin: int = 0) -> tuple[float, str] | None:
        """The first matching line from number `begin` on, or None if the time or the stream ends."""
        until, looked = time.monotonic() + seconds, begin
        with self._changed:
            while True:
                for found in self._lines[looked:]:
                    if fits(found[1]):
                        return found
                looked = len(self._lines)
                left = until - time.monotonic()
                if self.ended or left <= 0:
                    return None
                self._changed.wait(left)

    def last(self) -> str:
        return "\n".join(text for _, text in self.all()[-SHOWN_LINES:])


class Process:
    """A process in a network namespace, or outside of any. A context manager: the process ends with it. Standard
    output is read in lines, unless the caller reads it (`raw`) or passes a file. `log` sets `RUST_LOG`, and `log_file`
    receives standard error."""

    def __init__(
        self,
        where: Namespace | None,
        *command: str,
        log: str = "",
        log_file: Path | None = None,
        raw: bool = False,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) -> None:
        self.where, self.command, self.log_file = where, command, log_file
        # The settings of the user do not apply to tests.
        foreign = ("KAD_", "XDG_", "RUST_")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        # Nodes without --data would share the default data directory.
        environment["KAD_DATA"] = ""
        if log:
            environment["RUST_LOG"] = log
        with log_file.open("wb") if log_file else nullcontext(subprocess.PIPE) as stderr:
            options = {"stdin": stdin, "stdout": stdout, "stderr": stderr, "env": environment, "bufsize": 0}
            self.process = where.start(*command, **options) if where else subprocess.Popen(command, **options)
        self.began = time.monotonic()
        self.out = None if raw or self.process.stdout is None else Lines(self.process.stdout)
        self.errors = None if log_file else Lines(self.process.stderr)

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def wait(self, seconds: float) -> int:
        """The exit status. All output has been read when this returns."""
        try:
            status = self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.called()} did not end within {seconds} s; {self.said()}") from None
        self._read_to_end()
        return status

    def _read_to_end(self) -> None:
        for lines in filter(None, (self.out, self.errors)):
            lines._thread.join(END_SECONDS)

    def said(self) -> str:
        if self.process.poll() is not None:
            self._read_to_end()
        errors = self.log_file.read_text() if self.log_file else self.errors.last()
        return f"its output: {self.out.last() if self.out else ''}\n{errors}"

    def called(self) -> str:
        return " ".join([Path(self.command[0]).name, *self.command[1:3]])

    def first_line(self, seconds: float = START_SECONDS) -> dict:
        found = self.out.wait(lambda _: True, seconds)
        if found is None:
            raise AssertionError(f"{self.called()} did not start; {self.said()}")
        return json.loads(found[1])

    def kill(self) -> None:
        """Kills the process with SIGKILL."""
        self.process.kill()
        self.process.wait()

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(END_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
            # Readers close their streams themselves.
            if stream and not (stream is not self.process.stdin and _is_read(self, stream)):
                try:
                    stream.close()
                except OSError:
                    pass


def _is_read(process: Process, stream) -> bool:
    readers = [lines for lines in (process.out, process.errors) if lines and lines.stream is stream]
    return any(not lines.ended for lines in readers)


class Daemon(Process):
    """`kad-node run`, once it has printed its first line, `started`. `program` is the command line before `run`."""

    def __init__(self, where: Namespace | None, program: Sequence[object], *options: object, **keywords) -> None:
        super().__init__(where, *map(str, [*program, "run", "--json", *options]), **keywords)
        try:
            self.started = self.first_line()
            assert "id" in self.started, f"{self.called()} did not start; {self.said()}"
        except BaseException:
            self.end()
            raise
        self.id: str = self.started["id"]
        self.address: str = self.started["addresses"][0]
