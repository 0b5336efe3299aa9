"""The listings of docs/browsers.md and of the README, as printed. test_wallet.py runs the commands of npm."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, expect

from documents import GUIDE, Terminal, block, is_listening
from gateways import BUNDLE, ROOT
from lab.namespace import Namespace
from lab.requirements import program
from network import run
from processes import SECONDS, until

pytestmark = pytest.mark.usefixtures("kad_node")

# The frame of the request SPACE, whose answer has the remaining budget of the client's subnet.
SPACE = bytes([1, 0x08, 0, 0])


@pytest.fixture
def first_page(laptop: Namespace, context: BrowserContext, tmp_path: Path) -> Iterator[Page]:
    (tmp_path / "kad-node").symlink_to(ROOT / "kad-node")
    with Terminal(laptop, tmp_path, block(GUIDE, "sh", "mkdir site")) as terminal:
        terminal.sees("node id")
        until("the web server listens", lambda: is_listening(laptop, 8000))
        (tmp_path / "site/index.html").write_text(block(GUIDE, "html"))

        page = context.new_page()
        page.goto("http://localhost:8000")
        yield page


def output_of(page: Page, site: Path, script: str) -> str:
    """Runs a module in a newly loaded page, and returns the first line that it logs."""
    (site / "empty.html").write_text("<!doctype html>")
    name = f"{hash(script)}.js"
    (site / name).write_text(script)

    page.goto("http://localhost:8000/empty.html")
    with page.expect_console_message(lambda message: message.type == "log") as logged:
        page.evaluate("async (url) => { await import(url); }", f"./{name}")
    return logged.value.text


def test_the_first_page_shares_a_pair_with_the_cli(first_page: Page, tmp_path: Path) -> None:
    assert len(block(GUIDE, "html").splitlines()) <= 15
    expect(first_page.locator("p")).to_have_text("The city is Paris.")

    commands = run("bash", "-ec", block(GUIDE, "sh", "kad-node get"), cwd=tmp_path)
    assert commands.stdout.startswith(b"Paris")
    expect(first_page.locator("p")).to_have_text("The city is Rome.")


def test_the_scripts_print_what_their_comments_say_and_a_key_outlasts_its_page(
    first_page: Page, tmp_path: Path
) -> None:
    site = tmp_path / "site"
    assert output_of(first_page, site, block("README.md", "js")) == "Paris"

    client = block(GUIDE, "js", "indexedDB")
    first_id = output_of(first_page, site, client + "console.log(await dht.id());")
    assert output_of(first_page, site, client + "console.log(await dht.id());") == first_id
    assert output_of(first_page, site, client + block(GUIDE, "js", "dht.signed.get")) == "At work true"
    assert output_of(first_page, site, client + block(GUIDE, "js", "dht.signed.keep")) == "365 days"


def localized(text: str) -> str:
    """Names below `localhost` need no DNS, and Caddy certifies them with its own authority."""
    return text.replace("example.org", "example.localhost")


def budget_of(laptop: Namespace, address: str, *options: str) -> bytes:
    """The answer to SPACE for a client at this address. Empty if the request fails."""
    curl = ["curl", "--silent", "--fail", "--insecure", "--ipv4", "--interface", address, "--data-binary", "@-"]
    curl += ["--header", localized("Origin: https://app.example.org"), localized("https://gateway.example.org/dht")]
    return subprocess.run(laptop.inside(*curl, *options), input=SPACE, capture_output=True, timeout=SECONDS).stdout


@pytest.mark.long
def test_an_https_page_uses_a_gateway_behind_caddy(laptop: Namespace, chromium: Browser, tmp_path: Path) -> None:
    program("caddy")
    html = block(GUIDE, "html").replace("http://127.0.0.1:8080", "https://gateway.example.org")
    (tmp_path / "index.html").write_text(localized(html))
    (tmp_path / BUNDLE.name).symlink_to(BUNDLE)
    # Caddy serves the page too, and must not add its authority to the trust store of this machine.
    additions = "{\n skip_install_trust\n}\napp.example.org {\n file_server\n}\n"
    (tmp_path / "Caddyfile").write_text(localized(additions + block(GUIDE, "caddyfile")))

    with (
        Terminal(laptop, tmp_path, localized(block(GUIDE, "sh", "caddy run"))) as terminal,
        chromium.new_context(ignore_https_errors=True) as context,
    ):
        terminal.sees("node id")
        until("the gateway answers through Caddy", lambda: budget_of(laptop, "127.0.0.1"))
        page = context.new_page()
        page.goto(localized("https://app.example.org"))
        expect(page.locator("p")).to_have_text("The city is Paris.")
        run("kad-node", "put", "city", "Rome", "--data", tmp_path / "gateway")
        expect(page.locator("p")).to_have_text("The city is Rome.")

        # The proxy also forwards the requests to keep a record.
        keep = """async ([bundle, gateway]) => {
            const { Client } = await import(bundle);
            const dht = new Client({ network: "my-app", gateways: [gateway] });
            await dht.signed.put("name", "Ada", { horizon: 3600 });
            return (await dht.signed.keep(await dht.id(), "name")).gateways;
        }"""
        assert page.evaluate(keep, [f"./{BUNDLE.name}", localized("https://gateway.example.org")]) == 1

        # The put of the page counts against its own address, and a client cannot claim another address.
        used = budget_of(laptop, "127.0.0.1")
        unused = budget_of(laptop, "127.0.0.2")
        assert used and unused and used != unused
        assert budget_of(laptop, "127.0.0.1", "--header", "X-Forwarded-For: 127.0.0.2") == used
