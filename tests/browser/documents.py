"""The code blocks of the documents, and a terminal that runs them as printed."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from lab.namespace import Namespace
from processes import SECONDS, Process
from test_documents import code_blocks

GUIDE = "docs/browsers.md"


def block(document: str, language: str, text: str = "") -> str:
    """The only block in this language that contains `text`."""
    [found] = [body for info, body in code_blocks(document) if info.split(" ")[0] == language and text in body]
    return found


class Terminal(Process):
    """A shell that runs a script, and waits for its background jobs. The jobs end with the context manager."""

    def __init__(self, where: Namespace, directory: Path, script: str) -> None:
        super().__init__(where, "env", f"--chdir={directory}", "bash", "-ec", f"{script}\nwait")

    def sees(self, text: str) -> None:
        assert self.out.wait(lambda line: text in line, SECONDS), self.said()

    def press_ctrl_c(self) -> None:
        os.killpg(self.process.pid, signal.SIGINT)

    def end(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.wait(SECONDS)
        super().end()


def is_listening(where: Namespace, port: int) -> bool:
    return bool(where.output("ss", "--no-header", "--listening", "--tcp", f"sport = {port}"))
