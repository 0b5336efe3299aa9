"""The code blocks of documents. A frozen page has the blocks that a release had on the page with that path."""

import hashlib
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RELEASES = ROOT / "tests/compat/releases"


def frozen_pages(pattern: str = "**/*.md") -> list[str]:
    """The paths of the frozen pages, from the root of the repository."""
    return sorted(str(page.relative_to(ROOT)) for page in RELEASES.glob(f"*/documents/{pattern}"))


def code_blocks(name: str) -> list[tuple[str, str]]:
    """The info string, such as `rust,no_run`, and the content of each fenced block."""
    return re.findall(r"^```([^\n]*)\n(.*?)^```$", (ROOT / name).read_text(), re.MULTILINE | re.DOTALL)


def distinct(pages: list[str], *infos: str) -> list[str]:
    """The pages that have blocks with these info strings, unless an earlier page has the same blocks."""
    first_pages: dict[tuple, str] = {}
    for page in pages:
        if blocks := tuple(block for block in code_blocks(page) if block[0] in infos):
            first_pages.setdefault(blocks, page)
    return list(first_pages.values())


def checksum(blocks: list[tuple[str, str]]) -> str:
    return hashlib.sha256("".join(f"{info}\n{body}" for info, body in blocks).encode()).hexdigest()[:12]
