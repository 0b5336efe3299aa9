"""Files for transfers."""

import filecmp
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Files:
    """A file with random bytes, and a path for the received copy."""

    directory: tempfile.TemporaryDirectory
    size: int

    def __post_init__(self) -> None:
        self.sent, self.received = (Path(self.directory.name) / name for name in ("sent", "received"))
        self.sent.write_bytes(os.urandom(self.size))

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        self.directory.cleanup()

    def are_alike(self) -> bool:
        return self.received.exists() and filecmp.cmp(self.sent, self.received, shallow=False)

    def arrived(self) -> int:
        return self.received.stat().st_size if self.received.exists() else 0


def random_file(size: int) -> Files:
    return Files(tempfile.TemporaryDirectory(prefix="natlab-"), size)
