"""Fixtures of the tests with PostgreSQL and Garage. Each test has its own servers."""

from collections.abc import Iterator

import pytest

from hosts import Hosts
from servers import PASSWORD, Garage, Postgres


@pytest.fixture
def postgres(monkeypatch: pytest.MonkeyPatch) -> Iterator[Postgres]:
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    with Postgres() as server:
        server.start_primary()
        yield server


@pytest.fixture
def standby(postgres: Postgres) -> Iterator[Postgres]:
    with Postgres() as server:
        server.start_standby(postgres)
        yield server


@pytest.fixture
def garage(monkeypatch: pytest.MonkeyPatch) -> Iterator[Garage]:
    with Garage() as cluster:
        cluster.start()
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        yield cluster


@pytest.fixture
def hosts(kad_node: str) -> Iterator[Hosts]:
    with Hosts(kad_node) as hosts:
        yield hosts
