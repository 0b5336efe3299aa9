"""Fixtures of the tests in network namespaces."""

from collections.abc import Iterator

import pytest

from lab.pairs import Keys
from lab.requirements import check_machine


@pytest.fixture(scope="session", autouse=True)
def machine() -> None:
    """Fails all tests if this machine cannot run the laboratory."""
    check_machine()


@pytest.fixture
def keys() -> Iterator[Keys]:
    with Keys() as keys:
        yield keys
