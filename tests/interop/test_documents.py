"""The commands and links of the documents.

Shell blocks that are marked ```sh run are executed, each document as one bash script in an empty directory. Each line
of any other shell block must be a command of .ci/run, so that every documented command is tested. `cargo test` runs
the Rust blocks, except for the daemons: each daemon is a copy of an example, which a shell block starts.
The script of a frozen page in tests/compat runs too, unless today's page has the same script.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pages import code_blocks, distinct, frozen_pages

ROOT = Path(__file__).resolve().parents[2]

PAGES = sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md"))
WITH_SCRIPTS = [page for page in PAGES if "```sh run\n" in (ROOT / page).read_text()]
GUIDES = [f"docs/{name}.md" for name in ("tutorial", "library", "browsers", "from-libp2p", "operating", "how-it-works")]
WITH_COMMANDS = sorted({"README.md", *WITH_SCRIPTS, *GUIDES})
WITH_LINKS = [
    "*.md",
    "docs/**/*.md",
    "kad-*/*.md",
    "kad-node/*/*.md",
    "kad-node/examples/*/*.md",
    "tests/*.md",
    "tests/sim/*.md",
]

# tests/netns/test_members.py runs the blocks that are marked with a machine of docs/apps/members.md, or `source`;
# tests/packages/test_service.py runs them with `package`, and tests/browser with `browser`. The blocks with `adapter`
# need several terminals, and tests/adapters/tests/examples.rs has their steps.
MARKS = ["run", "project", "server", "home", "office", "survivor", "source", "package", "browser", "adapter"]

# Cargo needs the real home directory, which the fixtures hide.
HOME = str(Path.home())

TIMEOUT_SECONDS = 300

PROLOGUE = r"""
set -Eeuo pipefail
trap 'echo "this command failed: $BASH_COMMAND" >&2' ERR
"""


def shell_blocks(name: str) -> Iterator[tuple[str, str]]:
    """The mark and the content of each shell block."""
    yield from re.findall(r"^```sh *(\w*)\n(.*?)^```$", (ROOT / name).read_text(), re.MULTILINE | re.DOTALL)


def anchors(document: Path) -> set[str]:
    """The anchors that GitHub gives to headings."""
    prose = re.sub(r"^```.*?^```$", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_lead_to_existing_files_and_headings() -> None:
    broken = []
    for document in (document for pattern in WITH_LINKS for document in ROOT.glob(pattern)):
        for link in re.findall(r"\]\(([^)\s]+)\)", document.read_text()):
            path, _, anchor = link.partition("#")
            target = document.parent / path if path else document
            if "://" not in link and not (target.exists() and (not anchor or anchor in anchors(target))):
                broken.append(f"{document.relative_to(ROOT)}: {link}")
    assert not broken, "\n".join(broken)


def test_ci_runs_the_commands_of_other_shell_blocks() -> None:
    script = (ROOT / ".ci/run").read_text()
    missing = [
        f"{name}: {command}"
        for name in WITH_COMMANDS
        for mark, body in shell_blocks(name)
        for line in body.splitlines()
        if mark not in MARKS and (command := line.split("#")[0].strip()) not in script
    ]
    assert not missing, "\n".join(missing)


@pytest.mark.parametrize("name", ["README.md", *GUIDES])
def test_each_rust_block_is_a_doctest_or_an_example_that_the_page_starts(name: str) -> None:
    doctests = (ROOT / "tests/documents/src/lib.rs").read_text()
    examples = {
        re.sub(r"^//!.*\n|pub\(crate\) ", "", path.read_text(), flags=re.MULTILINE).lstrip(): path.stem
        for path in ROOT.glob("kad-node/examples/*.rs")
    }
    script = "".join(body for mark, body in shell_blocks(name) if mark == "run")

    for info, body in code_blocks(name):
        if info == "rust":
            assert f'include_str!("../../../{name}")' in doctests
        elif info == "rust,ignore":
            assert any(path.read_text().endswith(body) for path in ROOT.glob("tests/adapters/src/bin/*.rs"))
        elif info.startswith("rust"):
            assert body in examples, f"this block is not run, and differs from every example:\n{body}"
            assert f"{examples[body]} run " in script


def test_the_project_of_the_tutorial_resolves_to_the_dht_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Building the project would compile every dependency again, so its listings run as doctests instead."""
    monkeypatch.setenv("HOME", HOME)
    blocks = dict(code_blocks("docs/tutorial.md"))
    (tmp_path / "nautilus-kad").symlink_to(ROOT)
    subprocess.run(["bash", "-c", PROLOGUE + blocks["sh project"]], cwd=tmp_path, check=True)

    project = tmp_path / "poll"
    manifest = project / "Cargo.toml"
    manifest.write_text(manifest.read_text().replace("[dependencies]\n", blocks["toml"]))
    shutil.copy(ROOT / "Cargo.lock", project)

    tree = subprocess.check_output(["cargo", "tree", "--offline", "--prefix", "none"], cwd=project, text=True)
    packages = {line.split()[0] for line in tree.splitlines()}
    assert "kad-dht" in packages
    assert not packages & {"kad-apps", "axum", "clap"}


@pytest.mark.usefixtures("kad_node")
@pytest.mark.parametrize("name", distinct(WITH_SCRIPTS + frozen_pages(), "sh run"))
def test_the_commands_work(name: str, tmp_path: Path) -> None:
    script = "".join(body for mark, body in shell_blocks(name) if mark == "run")
    assert script, f"{name} has no block to run"
    directory, log = tmp_path / "empty", tmp_path / "log"
    directory.mkdir()
    environment = {key: value for key, value in os.environ.items() if not key.startswith("KAD_")}
    # Each document gets a new default data directory.
    environment["XDG_DATA_HOME"] = str(tmp_path)
    with log.open("wb") as output:
        # A separate session, so that its background processes can be killed with it.
        options = {"cwd": directory, "env": environment, "start_new_session": True}
        bash = subprocess.Popen(["bash", "-c", PROLOGUE + script], stdout=output, stderr=output, **options)
    try:
        status = bash.wait(TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        status = f"still running after {TIMEOUT_SECONDS} s"
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(bash.pid, signal.SIGKILL)
        bash.wait()
    assert status == 0, log.read_text(errors="replace")
