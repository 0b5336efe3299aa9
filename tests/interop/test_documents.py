#!/usr/bin/env python3
"""Runs the shell blocks that are marked ```sh run in the README and the guides, each document as one bash script in an
empty directory, and checks the links between all documents.

Uses the kad-node on the path, and stops at the first command that fails. Each line of any other shell block must
be a command that .ci/run runs itself, so that every documented command is tested.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile

TIMEOUT_SECONDS = 300
DOCUMENTS = ["README.md", "docs/tutorial.md", "docs/commands.md", "docs/embedding.md"]

PROLOGUE = r"""
set -Eeuo pipefail
trap 'echo "this command failed: $BASH_COMMAND" >&2' ERR
"""


def blocks(text: str):
    """The shell blocks: how they are marked, line number, content."""
    for match in re.finditer(r"^```sh *(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        yield match[1], text.count("\n", 0, match.start()) + 1, match[2]


def anchors(text: str):
    """The anchors that GitHub gives to headings."""
    headings = re.findall(r"^#+ (.*)$", re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(root: pathlib.Path):
    """Links to files or headings that do not exist."""
    for document in [*root.glob("*.md"), *root.glob("docs/*.md")]:
        for link in re.findall(r"\]\(([^)\s]+)\)", document.read_text()):
            path, _, anchor = link.partition("#")
            target = document.parent / path if path else document
            if "://" in link or (target.exists() and (not anchor or anchor in anchors(target.read_text()))):
                continue
            yield f"{document.relative_to(root)}: {link} does not exist"


def main() -> int:
    root = pathlib.Path(__file__).resolve().parent.parent
    if broken := list(broken_links(root)):
        print(*broken, sep="\n", file=sys.stderr)
        return 1
    if shutil.which("kad-node") is None:
        print("kad-node is not on the path", file=sys.stderr)
        return 1
    checks = (root / ".ci" / "run").read_text()
    scripts = {}
    for name in DOCUMENTS:
        for mark, number, body in blocks((root / name).read_text()):
            if mark == "run":
                scripts[name] = scripts.get(name, "") + body
                continue
            commands = [line.split("#")[0].strip() for line in body.splitlines()]
            if missing := [command for command in commands if command not in checks]:
                print(f"{name}:{number}: nothing runs {missing}", file=sys.stderr)
                return 1
    if not scripts:
        print("there is no block to run", file=sys.stderr)
        return 1
    return max([run(name, script) for name, script in scripts.items()])


def run(name: str, script: str) -> int:
    """The exit status of a script: 0 if all of its commands worked, else 1."""
    with tempfile.TemporaryDirectory(prefix="kad-readme-") as directory:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("KAD_")}
        # A separate session, so that its background processes can be killed with it.
        bash = subprocess.Popen(["bash", "-c", PROLOGUE + script], cwd=directory, env=environment, start_new_session=True)
        try:
            status = bash.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            print(f"{name}: not done after {TIMEOUT_SECONDS} s", file=sys.stderr)
            status = 1
        finally:
            try:
                os.killpg(bash.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            bash.wait()
    print(f"{name}: " + ("all commands worked" if status == 0 else f"failed with status {status}"))
    return 1 if status else 0


if __name__ == "__main__":
    sys.exit(main())
