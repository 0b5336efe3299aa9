"""The binary `kad-node` as a child process: a node, or one command."""

import asyncio
import atexit
import fcntl
import functools
import json
import logging
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

from ._errors import KadError, StartFailed, from_problem

# Seconds for opening the store, which after a crash includes its repair.
START_TIMEOUT = 300

# Seconds from SIGTERM to SIGKILL.
STOP_TIMEOUT = 10

TEMPORARY_PREFIX = "nautilus-kad-temporary-"

LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO}

log = logging.getLogger("nautilus_kad.node")
# A node warns of ordinary events, such as a peer that stops. Its log appears once the binary configures logging.
log.addHandler(logging.NullHandler())


@functools.cache
def program() -> Path:
    """The path of `kad-node`: the binary of this wheel, or else that on PATH. Raises `StartFailed` without either."""
    site = Path(__file__).parents[1]
    wheels = metadata.distributions(name="nautilus-kad", path=[str(site)])
    installed = [str(file.locate()) for wheel in wheels for file in wheel.files or [] if file.name == "kad-node"]
    # `pip install --target` puts programs beside the packages.
    for candidate in (*installed, str(site / "bin/kad-node"), "kad-node"):
        if found := shutil.which(candidate):
            return Path(found).resolve()
    raise StartFailed("not_running", "the binary kad-node was not found", "install the wheel, or put it on PATH")


def flags(**values: object) -> list[str]:
    """Command-line flags for all values but None and False. A list or a tuple repeats its flag."""
    return [
        f"--{name.replace('_', '-')}" + ("" if item is True else f"={item}")
        for name, value in values.items()
        for item in (value if isinstance(value, list | tuple) else [value])
        if item is not None and item is not False
    ]


async def run_command(command: str, data: Path, arguments: Sequence[str], stdin: str) -> Any:
    """Runs a command for the node in `data`, and returns its JSON. Secrets belong in `stdin`, which is private."""
    process = await asyncio.create_subprocess_exec(
        program(),
        *command.split(),
        *flags(json=True, data=data),
        *arguments,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={name: value for name, value in os.environ.items() if not name.startswith("KAD_")},
    )
    try:
        output, errors = await process.communicate(os.fsencode(stdin))
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
        raise
    if not output:
        detail = f"'kad-node {command}' has ended with status {process.returncode}: {errors.decode(errors='replace')}"
        raise KadError("internal", detail)
    result = json.loads(output)
    # A command that has left out entries of a tree fails, and has a result.
    if process.returncode and "problems" not in result:
        raise from_problem(result)
    for line in errors.decode(errors="replace").splitlines():
        log.warning("%s", line)
    return result


class TemporaryData:
    """A temporary data directory. It is locked while in use, so that the leftovers of killed programs can be found."""

    def __init__(self) -> None:
        for path in Path(tempfile.gettempdir()).glob(f"{TEMPORARY_PREFIX}*"):
            with suppress(OSError):
                self._remove_if_abandoned(path)
        self.path = Path(tempfile.mkdtemp(prefix=TEMPORARY_PREFIX))
        self.lock = os.open(self.path, os.O_RDONLY)
        fcntl.flock(self.lock, fcntl.LOCK_SH)

    @staticmethod
    def _remove_if_abandoned(path: Path) -> None:
        lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            # An empty directory may be about to be locked.
            if os.fstat(lock).st_uid == os.geteuid() and os.listdir(lock):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
        finally:
            os.close(lock)

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self.lock)


class Daemon:
    """A `kad-node run` that ends with this process. A thread logs its output, reaps it, and removes temporary data."""

    def __init__(self, data: Path | None, arguments: Sequence[str]) -> None:
        command = [str(program()), "run", *arguments]
        self._parent = os.getpid()
        self._temporary = None
        if data is None:
            self._temporary = TemporaryData()
            data = self._temporary.path
            command.append("--temporary")
        self.data = data
        try:
            self._process = subprocess.Popen(
                command + flags(data=data, json=True, log_format="json", parent=self._parent),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[self._temporary.lock] if self._temporary else [],
                # Ctrl-C must not stop the node before the program has run its own cleanup.
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            if self._temporary:
                self._temporary.remove()
            raise StartFailed("not_running", f"{command[0]} cannot be run: {error}") from None
        self.pid = self._process.pid
        self._is_stopping = False
        self._first: Future[dict[str, Any]] = Future()
        self._thread = threading.Thread(target=self._supervise, name=f"kad-node {self.pid}", daemon=True)
        self._thread.start()
        atexit.register(self.stop)

    async def started(self) -> dict[str, Any]:
        """The first line of the node, which it prints once its socket answers."""
        first = asyncio.wrap_future(self._first)
        await asyncio.wait([first], timeout=START_TIMEOUT)
        if not first.done():
            raise StartFailed("not_running", f"the node has not started within {START_TIMEOUT} s", "see its log")
        line = first.result()
        if "code" in line:
            raise StartFailed(line["code"], line["detail"], line.get("hint"))
        return line

    def _supervise(self) -> None:
        assert self._process.stdout
        last = ""
        with self._process:
            for raw in self._process.stdout:
                text = raw.decode(errors="replace").strip()
                try:
                    line = json.loads(text)
                except ValueError:
                    line = None
                match line:
                    case {"level": level, "fields": {**fields}}:
                        words = [fields.pop("message", ""), *(f"{name}={value}" for name, value in fields.items())]
                        log.log(LEVELS.get(level, logging.DEBUG), "%s", " ".join(map(str, words)))
                    case {"socket": _} | {"code": _} if not self._first.done():
                        self._first.set_result(line)
                    case None if self._first.done():
                        log.error("%s", text)
                    case None:
                        last = f": {text}"
        if self._temporary:
            self._temporary.remove()
        ended = f"the node has ended with status {self._process.returncode}"
        if not self._first.done():
            self._first.set_result({"code": "not_running", "detail": ended + last})
        elif not self._is_stopping and "code" not in self._first.result():
            log.error("%s", ended)

    async def close(self) -> None:
        if os.getpid() == self._parent:
            await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self.stop))

    def stop(self) -> None:
        """Stops the node, and blocks until it has ended. A fork leaves the node to its parent."""
        if os.getpid() != self._parent:
            return
        # A second signal would end the node before it has saved its state.
        if not self._is_stopping:
            self._is_stopping = True
            self._process.terminate()
        self._thread.join(STOP_TIMEOUT)
        if self._process.poll() is None:
            log.warning("the node has not stopped within %d s, and is killed", STOP_TIMEOUT)
            self._process.kill()
            self._thread.join(STOP_TIMEOUT)
        atexit.unregister(self.stop)
