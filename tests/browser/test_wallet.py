"""The example `profiles`, started by its one command.

`-k wallet_signs --screenshot docs/images/profiles.png` saves the picture of the README.
"""

import base64
import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import BrowserContext, Page, expect

from documents import GUIDE, Terminal, block, is_listening
from gateways import BUNDLE, ROOT
from lab.namespace import Namespace
from lab.requirements import program
from network import host_and_port, run
from processes import until
from tab import AXE, NARROW, VIOLATIONS, WIDE

pytestmark = pytest.mark.long

EXAMPLE = "kad-node/examples/profiles"
COMMAND = block(GUIDE, "sh", "npm start").strip()
URL = "http://localhost:8000/"

# npm needs the user's cache and proxies, which the fixtures hide.
USER_ENVIRONMENT = dict(os.environ)

# The address of the private key 2.
VICTIM = "0x2B5AD5c4795c026514f8317c7a215E218DcCD6cF"


@dataclass
class Example:
    terminal: Terminal
    gateways: list[str]
    directories: list[Path]

    def records(self) -> list[int]:
        """The number of records that each daemon stores."""
        outputs = [run("profiles", "status", "--json", "--data", data).stdout for data in self.directories]
        return [json.loads(output)["records"] for output in outputs]


@pytest.fixture(scope="session")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A clean copy of the sources, after the first step of `npm start`. That step needs the registry, so the scope of
    this fixture makes it run before the test enters the laboratory."""
    clone = tmp_path_factory.mktemp("clone")
    for package in ("kad-node/js", EXAMPLE):
        shutil.copytree(ROOT / package, clone / package, ignore=shutil.ignore_patterns("node_modules", "dist"))
    run(program("npm"), "run", "prestart", "--prefix", EXAMPLE, cwd=clone, env=USER_ENVIRONMENT)
    return clone


@pytest.fixture(scope="session")
def testing(clone: Path) -> str:
    """A script that defines the exports of wallet.js as the global `testing`."""
    source = Path(__file__).with_name("wallet.js").read_bytes()
    esbuild = [
        "node_modules/.bin/esbuild",
        "--bundle",
        "--global-name=testing",
        "--footer:js=window.testing = testing;",
    ]
    return run(*esbuild, input=source, cwd=clone / EXAMPLE).stdout.decode()


@contextmanager
def start(laptop: Namespace, clone: Path, options: str = "") -> Iterator[Example]:
    command = f"npm_config_offline=true {COMMAND} -- --daemon {shlex.quote(program('profiles'))} {options}"
    with Terminal(laptop, clone, command) as terminal:
        terminal.sees("Press Ctrl-C")
        nodes = re.findall(r"gateway (\S+) +--data (.+)", terminal.out.last())
        assert len(nodes) == 3
        example = Example(terminal, [gateway for gateway, _ in nodes], [Path(data) for _, data in nodes])
        try:
            yield example
        finally:
            shutil.rmtree(example.directories[0].parent, ignore_errors=True)


@pytest.fixture(scope="module")
def example(clone: Path, laptop: Namespace) -> Iterator[Example]:
    with start(laptop, clone) as example:
        yield example


def open_page(context: BrowserContext, url: str, script: str = "") -> Page:
    """Opens a page, in which `script` runs before the page's own scripts."""
    page = context.new_page()
    page.add_init_script(script or ";")
    page.goto(url)
    return page


def publish(page: Page, name: str, status: str = "", result: str = "Published until") -> None:
    page.get_by_label("Name").fill(name)
    page.get_by_label("Status").fill(status)
    press(page, "Sign and publish", result)


def press(page: Page, name: str, result: str) -> None:
    button = page.get_by_role("button", name=name)
    button.click()
    expect(button).to_be_enabled()
    assert result in page.get_by_role("status").inner_text()


def follow_link(publisher: Page) -> Page:
    with publisher.context.expect_page() as opened:
        publisher.get_by_role("link").click()
    return opened.value


def audit(page: Page) -> None:
    page.evaluate(AXE)
    for theme, width in [("dark", NARROW), ("light", WIDE)]:
        page.emulate_media(color_scheme=theme)
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate(VIOLATIONS) == [], theme
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def save_picture(publisher: Page, watcher: Page, path: str) -> None:
    """Saves both pages side by side, one in each theme."""
    width = 430
    height = 420
    html = '<body style="margin: 0; display: flex">'
    for page, theme in [(publisher, "light"), (watcher, "dark")]:
        page.emulate_media(color_scheme=theme)
        page.set_viewport_size({"width": width, "height": height})
        html += f'<img src="data:image/png;base64,{base64.b64encode(page.screenshot()).decode()}">'

    picture = publisher.context.new_page()
    picture.set_viewport_size({"width": 2 * width, "height": height})
    picture.set_content(html)
    assert len(picture.screenshot(path=path)) < 100_000


def test_the_commands_of_the_guide_build_the_bundle(clone: Path) -> None:
    """This test comes first, as it needs the registry too."""
    bundle = clone / BUNDLE.relative_to(ROOT)
    bundle.unlink()
    run("bash", "-ec", block(GUIDE, "sh", "npm ci"), cwd=clone, env=USER_ENVIRONMENT)
    assert bundle.exists()


def test_the_readmes_have_the_command_of_the_guide() -> None:
    assert f"`{COMMAND}`" in (ROOT / "README.md").read_text()
    assert block(f"{EXAMPLE}/README.md", "sh").strip() == COMMAND


@pytest.mark.usefixtures("example")
def test_a_wallet_signs_and_a_second_page_follows(
    context: BrowserContext, testing: str, pytestconfig: pytest.Config
) -> None:
    publisher = open_page(context, URL, testing + "testing.installWallet(1);")
    publisher.evaluate("ethereum.isRejecting = true")
    publish(publisher, "Ada", result="User rejected the request")
    publisher.evaluate("ethereum.isRejecting = false")

    publish(publisher, "Ada", "In a café")
    [message] = publisher.evaluate("ethereum.shownMessages")
    assert message.splitlines()[:-1] == block(f"{EXAMPLE}/README.md", "text").splitlines()[:-1]
    watcher = follow_link(publisher)
    expect(watcher.locator("#status")).to_have_text("In a café")

    publish(publisher, "Ada Lovelace", "Computing Bernoulli numbers")
    expect(watcher.locator("#name")).to_have_text("Ada Lovelace")
    expect(watcher.get_by_role("status")).to_contain_text("Signature verified")
    audit(publisher)
    audit(watcher)
    if path := pytestconfig.getoption("screenshot"):
        save_picture(publisher, watcher, path)


@pytest.mark.usefixtures("example")
def test_a_generated_key_outlasts_a_reload_and_markup_is_shown_as_text(context: BrowserContext) -> None:
    publisher = open_page(context, URL)
    expect(publisher.get_by_role("status")).to_contain_text("No wallet found")
    publish(publisher, "Ben")
    watcher = follow_link(publisher)
    expect(watcher.locator("#name")).to_have_text("Ben")

    markup = "<img src=x onerror=alert(1)>"
    publisher.reload()
    publish(publisher, markup, markup)
    expect(watcher.locator("#name, #status")).to_have_text([markup, markup])


def test_no_daemon_stores_a_forged_profile(example: Example, context: BrowserContext, testing: str) -> None:
    watcher = open_page(context, f"{URL}watch.html?address={VICTIM}", testing)
    expect(watcher.get_by_role("status")).to_contain_text("has no profile")
    before = example.records()

    def submit(signer: str) -> dict:
        options = {"gateways": example.gateways, "secret": 2, "signer": signer}
        return watcher.evaluate("(options) => testing.submit(options)", options)

    for signer in ("anotherKey", "anotherMessage", "negatedS"):
        assert submit(signer) == {"page": "invalid signature", "network": "invalid_record"}, signer
    assert example.records() == before
    assert watcher.locator("#name").text_content() == ""

    # The control: only the signatures were wrong, and a stored profile would have been noticed.
    assert submit("genuine") == {"page": "accepted", "network": "accepted"}
    expect(watcher.locator("#name")).to_have_text("genuine")
    until("each daemon has the profile", lambda: example.records() == [count + 1 for count in before])


@pytest.mark.parametrize(("forgers", "name", "notice"), [(1, "Ada", "Signature verified"), (3, "", "has no profile")])
def test_no_page_shows_a_profile_that_a_gateway_has_forged(
    example: Example, context: BrowserContext, testing: str, forgers: int, name: str, notice: str
) -> None:
    publisher = open_page(context, URL)
    publish(publisher, "Ada")

    url = URL + publisher.get_by_role("link").get_attribute("href")
    watcher = open_page(context, url, testing + f"testing.forgeResponses({json.dumps(example.gateways[:forgers])});")
    watcher.wait_for_function(f"forgeries >= {forgers}")
    expect(watcher.get_by_role("status")).to_contain_text(notice)
    assert watcher.locator("#name").text_content() == name


def test_a_profile_a_change_and_a_deletion_outlast_their_tabs_and_the_maximum_ttl(
    clone: Path, laptop: Namespace, context: BrowserContext, testing: str
) -> None:
    max_ttl = 20
    url = "http://localhost:8002/"
    unchanged, changed, deleted, not_kept = range(11, 15)

    with start(laptop, clone, f"--port 8002 --max-ttl {max_ttl}") as example:
        messages = {}
        for secret in (unchanged, changed, deleted):
            with open_page(context, url, testing + f"testing.installWallet({secret});") as publisher:
                publish(publisher, "Ada")
                [messages[secret]] = publisher.evaluate("ethereum.shownMessages")
                if secret == changed:
                    publisher.get_by_label("24 hours").check()
                    publish(publisher, "Ada Lovelace")
                if secret == deleted:
                    press(publisher, "Delete", "Deleted. You can close this tab.")

        stranger = open_page(context, url, testing)
        client = {"network": {"name": "profiles", "maxTtl": max_ttl}, "gateways": example.gateways}

        def address_of(secret: int) -> str:
            return stranger.evaluate("(secret) => testing.addressOf(secret)", secret)

        def store(secret: int) -> str:
            options = {"client": client, "secret": secret, "message": messages[secret]}
            return stranger.evaluate("(options) => testing.store(options)", options)

        def shown(secret: int) -> str:
            with open_page(context, f"{url}watch.html?address={address_of(secret)}") as watcher:
                expect(watcher.get_by_role("status")).to_contain_text("Watching for changes")
                return watcher.locator("#name").text_content()

        # The control: the network does drop a profile that no gateway keeps.
        messages[not_kept] = messages[unchanged].replace(address_of(unchanged), address_of(not_kept))
        assert (store(not_kept), shown(not_kept)) == ("accepted", "Ada")

        stranger.wait_for_timeout(2.5 * max_ttl * 1000)
        assert [store(changed), store(deleted)] == ["version_conflict"] * 2
        assert [shown(secret) for secret in (unchanged, changed, deleted, not_kept)] == ["Ada", "Ada Lovelace", "", ""]


@pytest.mark.usefixtures("example")
def test_the_page_says_when_the_gateways_do_not_keep_a_profile(context: BrowserContext) -> None:
    problem = {"code": "no_space", "detail": "the gateway cannot keep another record"}
    headers = {"Access-Control-Allow-Origin": "*"}
    context.route("**/dht/keep/**", lambda route: route.fulfill(status=507, json=problem, headers=headers))

    publisher = open_page(context, URL)
    publish(publisher, "Ada", result="Published, but only until")
    expect(publisher.get_by_role("status")).to_contain_text("--gateway-keep")
    expect(follow_link(publisher).locator("#name")).to_have_text("Ada")


def test_ctrl_c_leaves_nothing_behind(clone: Path, laptop: Namespace) -> None:
    with start(laptop, clone, "--port 8001") as example:
        ports = [8001, *(host_and_port(gateway.removeprefix("http://"))[1] for gateway in example.gateways)]
        assert all(is_listening(laptop, port) for port in ports)

        example.terminal.press_ctrl_c()
        until("all ports are closed", lambda: not any(is_listening(laptop, port) for port in ports))
        until("the data is deleted", lambda: not example.directories[0].parent.exists())
