"""The commit that a benchmark measures."""

import subprocess
from pathlib import Path

# Git pathspecs of all files except documents and results. tests/sim/src/cli/checkout.rs has the same list.
SOURCE = (":!*.md", ":!docs", ":!tests/sim/results", ":!tests/sim/met.toml")


def commit() -> str:
    """The abbreviated commit of the checkout, followed by `-dirty` if the source differs from it."""
    head = _git("rev-parse", "--short=8", "HEAD")
    changed = _git("diff", "--name-only", "HEAD", "--", *SOURCE)
    return f"{head}-dirty" if changed else head


def _git(*arguments: str) -> str:
    root = Path(__file__).resolve().parents[2]
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()
