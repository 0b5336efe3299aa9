"""Unchanged programs read a directory through a gateway, after its publisher has stopped."""

import os
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from browser import Browser
from network import CLIENT, MB, Network, request, run, write_tree
from processes import until

FILES = {
    "data/large.bin": os.urandom(2 * MB),
    "data/empty": "",
    "data/a b/c#d?e%-f&g+.txt": "reserved characters",
    "data/a b/grüße: <i>'x\".txt": "markup",
    "app/index.html": '<link rel="stylesheet" href="style.css"><script type="module" src="main.js"></script>',
    "app/style.css": "html { color: rgb(1, 2, 3) }",
    "app/text.json": '"grüße"',
    "app/main.js": """
        const shown = [getComputedStyle(document.documentElement).color, await (await fetch("text.json")).json()];
        fetch(location.hash.slice(1), { method: "POST", mode: "no-cors", body: JSON.stringify(shown) });
    """,
}

WHEEL = {
    "greeting.py": "TEXT = 'hello'\n",
    "greeting-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n",
    "greeting-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "greeting-1.0.dist-info/RECORD": "",
}


@dataclass
class Site:
    tree: Path
    by_key: str
    by_name: str


@pytest.fixture(scope="module")
def site(kad_node: str) -> Iterator[Site]:
    with Network(kad_node) as network:
        tree = write_tree(network.directory / "tree", FILES)
        (tree / "simple/greeting").mkdir(parents=True)
        with zipfile.ZipFile(tree / "simple/greeting/greeting-1.0-py3-none-any.whl", "w") as wheel:
            for name, text in WHEEL.items():
                wheel.writestr(name, text)
        git = ["git", "--git-dir", tree / "data.git", "-c", "user.name=Test", "-c", "user.email=test@example.org"]
        run(*git, "init", "--bare")
        for arguments in (["add", "."], ["commit", "-m", "Add data"], ["gc"], ["update-server-info"]):
            run(*git, "--work-tree", tree / "data", *arguments)

        _, publisher = network.servers(2, "--network-kind=private")
        stored = publisher.command("file", "put", tree, "--name", "site")
        publisher.stop()
        gateway = f"http://{network.start(*CLIENT).gateway}"
        yield Site(tree, f"{gateway}/files/{stored['key']}", f"{gateway}/names/{stored['name']}")


@pytest.fixture(params=["by_key", "by_name"])
def url(site: Site, request: pytest.FixtureRequest) -> str:
    return getattr(site, request.param)


def test_wget_mirrors_a_directory(site: Site, url: str, work: Path) -> None:
    run("wget", "-r", "-np", "-nH", "--cut-dirs=3", "--reject=index.html*", f"{url}/data/", cwd=work)
    run("diff", "-r", site.tree / "data", work)


def test_rclone_copies_a_directory_with_its_times(site: Site, url: str, work: Path) -> None:
    run("rclone", "copy", "--http-url", url, ":http:data", work)
    run("diff", "-r", site.tree / "data", work)
    assert (work / "large.bin").stat().st_mtime == int((site.tree / "data/large.bin").stat().st_mtime)


def test_git_clones_a_repository(site: Site, url: str, work: Path) -> None:
    run("git", "clone", f"{url}/data.git", work)
    run("diff", "-r", "--exclude=.git", site.tree / "data", work)


def test_pip_installs_from_an_index(url: str, work: Path) -> None:
    pip = [sys.executable, "-m", "pip", "--isolated", "--disable-pip-version-check", "--no-cache-dir"]
    run(*pip, "install", "--index-url", f"{url}/simple", "--target", work, "greeting")
    assert (work / "greeting.py").read_text() == WHEEL["greeting.py"]


def test_curl_resumes_an_entry(url: str, work: Path) -> None:
    (work / "large.bin").write_bytes(FILES["data/large.bin"][:MB])
    run("curl", "-fsS", "-C", "-", "-O", f"{url}/data/large.bin", cwd=work)
    assert (work / "large.bin").read_bytes() == FILES["data/large.bin"]


def test_a_browser_runs_a_site_with_its_style_and_modules(site: Site, work: Path) -> None:
    with Browser(work) as browser:
        assert browser.visit(f"{site.by_name}/app#{browser.url}") == ["rgb(1, 2, 3)", "grüße"]


def test_a_listing_escapes_names(site: Site) -> None:
    page = run("curl", "-fsSL", f"{site.by_key}/data/a%20b").stdout.decode()
    assert "&lt;i&gt;" in page and "<i>" not in page


def test_a_mirror_serves_only_its_pins_and_outlasts_all_peers(network: Network, work: Path) -> None:
    publisher, mirror = network.start(), network.start(*CLIENT, "--gateway-content", "pinned")
    first = publisher.command("file", "put", write_tree(work, {"page": "one"}), "--name", "site")
    path = f"/names/{first['name']}/page"
    for refused in (path, f"/files/{first['key']}/page"):
        assert request(mirror.gateway, "GET", refused).problem() == (403, "forbidden")
    mirror.command("file", "pin", "add", "--follow", first["name"])
    publisher.command(
        "file", "put", write_tree(work, {"page": "two", "large": FILES["data/large.bin"]}), "--name", "site"
    )
    until("the version changes", lambda: request(mirror.gateway, "GET", path).body != b"one")
    publisher.kill()
    assert request(mirror.gateway, "GET", path).body == b"two"
    assert request(mirror.gateway, "GET", f"/names/{first['name']}/large").body == FILES["data/large.bin"]
