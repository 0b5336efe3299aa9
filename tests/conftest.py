"""Options and fixtures of all Python suites."""

import os
import shutil
from collections.abc import Iterator

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--repeat", type=int, default=100, help="connections of each kind in test_connection_reliability")
    parser.addoption("--line", help="for test_slow_links: adsl, cable, fibre, mobile, satellite, or a rate like 2mbit")
    parser.addoption("--screenshot", help="for test_dashboard and test_wallet: where to save the picture")
    parser.addoption("--size", type=int, help="for test_slow_links and test_objects: bytes of the file")


@pytest.fixture(scope="session", autouse=True)
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hides the settings, the proxies and the node of the user. Nodes without --data get no data directory."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("KAD_", "XDG_")) or name.lower().endswith("_proxy"):
                patch.delenv(name)
        patch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
        patch.setenv("KAD_DATA", "")
        yield


@pytest.fixture(scope="session")
def kad_node() -> str:
    """The path of the binary under test."""
    found = shutil.which("kad-node")
    if found is None:
        pytest.fail("kad-node is not on PATH; run `cargo build`, and add target/debug", pytrace=False)
    return found
