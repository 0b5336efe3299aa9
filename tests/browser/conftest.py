"""Fixtures of the tests in a browser.

Each module has a laboratory (netns/lab). The tests and the daemons run in its internet. Chromium and the web server of
its pages run on a laptop, whose router forwards no UDP.
"""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext, Page

from browser import Browser as WebServer
from gateways import BUNDLE, GatewayNetwork, machine_without_udp
from lab.namespace import Namespace
from lab.requirements import check_machine, program
from lab.topology import MAX_NAME, Lab
from processes import SECONDS
from tab import launch_chromium


@pytest.fixture(scope="module")
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    check_machine()
    name = request.path.stem.replace("test_", "web").replace("_", "")
    with Lab(name[:MAX_NAME]) as lab, lab.internet.entered():
        yield lab


@pytest.fixture(scope="module")
def laptop(lab: Lab) -> Namespace:
    return machine_without_udp(lab, "laptop")


@pytest.fixture(scope="module")
def chromium(laptop: Namespace) -> Iterator[Browser]:
    with ExitStack() as stack:
        with laptop.entered():
            browser = stack.enter_context(launch_chromium())
        yield browser


@pytest.fixture
def context(chromium: Browser) -> Iterator[BrowserContext]:
    """A new profile of the browser."""
    with chromium.new_context() as context:
        context.set_default_timeout(SECONDS * 1000)
        yield context


@pytest.fixture
def site(laptop: Namespace, tmp_path: Path) -> Iterator[str]:
    """The origin of a web server for `tmp_path`, which has the bundle and the files of `site/`. It listens on the
    laptop's loopback, because WebCrypto needs a secure context."""
    if not BUNDLE.exists():
        pytest.fail("the bundle is missing; run `npm ci && npm run build` in kad-node/js", pytrace=False)
    shutil.copy(BUNDLE, tmp_path)
    shutil.copytree(Path(__file__).with_name("site"), tmp_path, dirs_exist_ok=True)

    with laptop.entered():
        server = WebServer(tmp_path)
    with server:
        yield server.url


@pytest.fixture
def page(context: BrowserContext, site: str) -> Iterator[Page]:
    """A page with the exports of the package and of `site/helpers.js` as globals. Uncaught errors fail the test."""
    errors = []
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(error))
    page.goto(site)
    yield page
    assert errors == []


@pytest.fixture
def network(lab: Lab) -> Iterator[GatewayNetwork]:
    """Four holders without gateways. They run the example `poll`, which is `kad-node` with a record type."""
    with GatewayNetwork(lab, program("poll")) as network:
        network.servers(4)
        yield network
