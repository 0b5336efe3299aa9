"""Options and fixtures of both Python suites."""

import shutil

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--repeat", type=int, default=100, help="connections of each kind in test_connection_reliability")
    parser.addoption("--line", help="for test_slow_links: adsl, cable, fibre, mobile, satellite, or a rate like 2mbit")
    parser.addoption("--size", type=int, help="for test_slow_links: bytes of the file")


@pytest.fixture(scope="session")
def kad_node() -> str:
    """The path of the program under test."""
    found = shutil.which("kad-node")
    if found is None:
        pytest.fail("kad-node is not on PATH; run `cargo build --release`, and add target/release", pytrace=False)
    return found
