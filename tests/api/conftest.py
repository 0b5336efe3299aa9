"""Fixtures of the tests of the HTTP API."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from network import Network


@pytest.fixture
def work() -> Iterator[Path]:
    """An empty directory. Unlike `tmp_path`, it is deleted immediately, as it may hold gigabytes."""
    with tempfile.TemporaryDirectory(prefix="kad-") as directory:
        yield Path(directory)


@pytest.fixture
def network(kad_node: str) -> Iterator[Network]:
    with Network(kad_node) as network:
        yield network
