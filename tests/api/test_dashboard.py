"""`kad-node ui` and the dashboard. `--screenshot docs/images/dashboard.png` saves the picture of docs/operating.md."""

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import Browser, expect

from network import MB, Network, Node, random_file, request, run, sizes, write_tree
from processes import until
from tab import NARROW, WIDE, Tab, launch_chromium

MARKUP = "<img src=x onerror=alert(1)>"
ALL_LOOKS = [("light", NARROW), ("dark", WIDE), ("dark", NARROW), ("light", WIDE)]


@pytest.fixture
def chromium() -> Iterator[Browser]:
    with launch_chromium() as browser:
        yield browser


def family(network: Network, work: Path) -> list[Node]:
    """The members server, home and laptop, with some files and a service."""
    run(network.program, "member", "init", "family", "--member", "server", "--data", network.next_directory())
    server = network.start("--max-storage=500MB")
    for name in ("home", "laptop"):
        (work / name).touch(0o600)
        (work / name).write_bytes(run(network.program, "member", "add", name, "--data", server.data).stdout)
        network.start("--join", work / name)
    until("all have met", lambda: all(len(node.get("/v1/peers")["peers"]) == 2 for node in network.nodes))
    server.command(
        "file", "put", write_tree(work / "recipes", {"baking/bread.txt": "flour", MARKUP: ""}), "--name", "recipes"
    )
    server.put(os.urandom(840_000), "label=tax-return.pdf")
    server.put(os.urandom(2_400_000), "label=garden.jpg")
    network.nodes[2].command("service", "add", "web", network.nodes[2].gateway)
    return network.nodes


@sizes("looks", [("dark", NARROW)], ALL_LOOKS)
def test_a_keyboard_user_moves_a_file_traces_it_and_sees_a_member_fail(
    network: Network, chromium: Browser, work: Path, looks: list, pytestconfig: pytest.Config
) -> None:
    server, home, laptop = family(network, work)
    tab, film = Tab(chromium, server.command("ui")["url"]), random_file(work / "holiday.mp4", 50 * MB)
    tab.go("Files")
    tab.upload(film)
    tab.sees("stored with")
    server.command("status", "--wait")
    tab.go("Overview")
    expect(tab.find("heading", "Healthy")).to_be_visible()
    tab.audit(looks)
    if path := pytestconfig.getoption("screenshot"):
        expect(tab.page.locator("svg.rates")).to_be_visible()
        expect(tab.page.locator("#toast")).to_be_empty()
        tab.page.emulate_media(color_scheme="light")
        tab.page.set_viewport_size({"width": WIDE, "height": 635})
        assert len(tab.page.screenshot(path=path)) < 150_000

    other = Tab(chromium, home.command("ui")["url"])
    other.go("Files")
    assert other.download("Download holiday.mp4") == (film.name, film.read_bytes())
    token = other.page.evaluate("sessionStorage.token")
    assert not [url for url in [*other.urls, other.page.url] if token in url or "code=" in url]
    assert other.page.context.cookies() == other.errors == []
    other.page.close()

    key = laptop.command("file", "put", work / "recipes/baking/bread.txt", "--label", MARKUP, "--quorum=3")["key"]
    tab.go("Files")
    expect(tab.rows("Pins", MARKUP)).to_contain_text("3 replicas")
    tab.audit(looks)

    tab.go("Lookup")
    tab.enter("Key, node id or member", key)
    expect(tab.rows("Requests", "holder")).to_have_count(2)
    expect(tab.page.locator(".timeline rect")).to_have_count(2)
    tab.audit(looks)

    tab.go("Members")
    expect(tab.rows("Services", "web@laptop").get_by_text("up", exact=True)).to_be_visible()
    laptop.kill()
    tab.go("Routing")
    expect(tab.rows("Peers", "home")).to_be_visible()
    tab.audit(looks)
    tab.go("Members")
    expect(tab.rows("Members", "laptop")).to_contain_text("offline")
    tab.audit(looks)
    tab.go("Overview")
    expect(tab.find("heading", "Degraded")).to_be_visible()
    tab.sees("kad-node member revoke laptop")
    tab.audit(looks)
    assert tab.errors == []

    server.stop()
    expect(tab.find("heading", "No answer")).to_be_visible()


@sizes("looks", [("dark", NARROW)], ALL_LOOKS)
def test_a_keyboard_user_puts_gets_and_watches_a_pair(network: Network, chromium: Browser, looks: list) -> None:
    node, peer = network.servers(2)
    key = "cities/#1 ü?"
    route = f"/v1/kv/{quote(key)}"
    tab = Tab(chromium, node.command("ui")["url"])
    tab.go("Pairs")
    screens = tab.find("navigation", "Screens").get_by_role("link").all_inner_texts()
    assert screens.index("Pairs") < screens.index("Files")

    tab.enter("Key to read", key)
    tab.sees("The key has no value")
    # The browser logs the status 404.
    tab.errors.clear()

    tab.page.get_by_label("Key", exact=True).fill(key)
    tab.enter("Value", " Paris ")
    tab.sees("2 of 2")
    assert peer.request("GET", route).body == b" Paris "
    tab.press("button", "Get")
    expect(tab.page.locator("#pairs code")).to_have_text("Paris")
    tab.sees("this node")

    tab.press("button", "Watch")
    expect(tab.rows("Changes", "Paris")).to_be_visible()
    for value, shown in [(MARKUP.encode(), MARKUP), (b"\xff\xfe", "2 B of binary data")]:
        peer.request("PUT", route, value)
        expect(tab.rows("Changes").first).to_contain_text(shown)
    peer.request("DELETE", route)
    expect(tab.rows("Changes").first).to_contain_text("deleted")
    expect(tab.rows("Changes")).to_have_count(4)
    tab.audit(looks)

    tab.press("button", "Stop")
    expect(tab.find("table", "Changes")).to_have_count(0)
    assert tab.errors == []


def test_codes_and_links_work_once_and_need_no_api_flag(network: Network) -> None:
    node = network.start(listeners=())
    printed = run(network.program, "ui", "--no-open", "--data", node.data)
    address, code = printed.stdout.decode().strip().removeprefix("http://").split("/#code=")
    assert f"ssh -N -L {node.command('ui')['port']}:{address} " in printed.stderr.decode()
    assert "default-src 'none'" in request(address, "GET", "/").headers["Content-Security-Policy"]

    with_code = {"Authorization": f"Bearer {code}"}
    for headers in ({}, with_code):
        assert request(address, "GET", "/v1/pins", headers=headers).status == 401
    for foreign in ({"Host": "evil.example"}, {"Origin": "http://127.0.0.1:1"}):
        assert request(address, "POST", "/session", headers=with_code | foreign).status == 403
    session = {"Authorization": f"Bearer {request(address, 'POST', '/session', headers=with_code).json()['token']}"}
    assert request(address, "POST", "/session", headers=with_code).status == 401
    assert request(address, "POST", "/v1/dashboard", headers=session).status == 403

    stored = request(address, "POST", "/v1/files?encrypt=true", b"<script>", session).json()
    links = f"/v1/links/{stored['key']}"
    assert request(address, "POST", links, headers=session).problem() == (403, "wrong_secret")
    link = request(address, "POST", links, headers=session | {"Kad-Secret": stored["secret"]}).json()["url"]
    file = request(address, "GET", link)
    assert (file.body, file.headers["Content-Disposition"]) == (b"<script>", "attachment")
    assert request(address, "GET", link).problem() == (403, "forbidden")

    taken = network.start().api.split(":")[1]
    assert "--port" in node.command("ui", "--port", taken, status=2)["hint"]
    # The node restarts within its process, and must release the port and end the session.
    node.command("member", "init", "family", "--member", "server")
    node.command("ui", "--port", address.split(":")[1])
    assert request(address, "GET", "/v1/pins", headers=session).status == 401


@pytest.mark.long
def test_the_page_lists_directories_and_escapes_peer_markup(network: Network, chromium: Browser, work: Path) -> None:
    server, home, _ = family(network, work)
    tab, members = Tab(chromium, home.command("ui")["url"]), home.get("/v1/members")
    tab.go("Files")
    assert tab.download("Download recipes@server")[0] == "recipes@server.zip"
    tab.enter("Key or name", "recipes")
    tab.sees(MARKUP)
    tab.audit(ALL_LOOKS)
    tab.press("button", "baking")
    assert tab.download("bread.txt") == ("bread.txt", b"flour")
    tab.press("button", "Close")
    expect(tab.find("button", "Unpin recipes@server")).to_have_count(0)

    owner = Tab(chromium, server.command("ui")["url"])
    owner.go("Files")
    owner.press("button", "Unpin recipes@server")
    owner.audit(ALL_LOOKS)
    owner.press("button", "Unpin all versions")
    expect(owner.rows("Pins")).to_have_count(2)
    assert owner.errors == []
    owner.page.close()
    expect(tab.rows("Pins")).to_have_count(2)

    # An honest daemon cannot be made to report such a version.
    members["members"][1]["version"] = MARKUP
    tab.page.route("**/v1/members", lambda route: route.fulfill(body=json.dumps(members)))
    tab.go("Members")
    expect(tab.rows("Members", "laptop")).to_contain_text(MARKUP)
    assert tab.errors == []


@pytest.mark.long
def test_a_single_node_from_empty_to_thousands_of_pins(network: Network, chromium: Browser) -> None:
    node = network.start()
    tab = Tab(chromium, f"http://{node.api}/#code=0")
    tab.sees("already used, or has expired")
    tab.audit(ALL_LOOKS)
    tab.errors.clear()
    tab.enter("Token", node.token)
    for screen, text in {
        "Overview": "No other machines",
        "Pairs": "Store a value under any key",
        "Members": "No services",
        "Routing": "The routing table is empty",
        "Lookup": "See how the node finds a key",
        "Files": "Nothing is pinned",
    }.items():
        tab.go(screen)
        tab.sees(text)
        tab.audit(ALL_LOOKS)
    assert tab.errors == []

    tab.press("checkbox", "Encrypt", "Space")
    drop = """() => {
        const dataTransfer = new DataTransfer();
        dataTransfer.items.add(new File(["private"], "diary.txt"));
        dispatchEvent(new DragEvent("drop", { dataTransfer }));
    }"""
    tab.page.evaluate(drop)
    reference = tab.page.locator("#uploads .copyable code").inner_text()
    tab.audit(ALL_LOOKS)
    tab.press("button", "Download diary.txt")
    tab.enter("Secret, or KEY#SECRET", reference)
    assert tab.download("Download") == ("diary.txt", b"private")
    assert not [url for url in tab.urls if reference.split("#")[1] in url]
    tab.press("button", "Close")
    tab.press("button", "Unpin diary.txt")
    tab.press("button", "Unpin")
    tab.sees("Nothing is pinned")

    tab.go("Lookup")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: node.put(b"%d" % number, f"label=file-{number:04}"), range(2000)))
    tab.go("Files")
    tab.press("button", "Next")
    expect(tab.rows("Pins").first).to_contain_text("file-0025")
    expect(tab.find("button", "Next")).to_be_focused()
    tab.enter("Search pins", "-199")
    expect(tab.rows("Pins")).to_have_count(10)
    node.kill()
    tab.sees("this dashboard is out of date")
    tab.audit(ALL_LOOKS)
