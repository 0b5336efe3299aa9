"""`freeze_documents.py VERSION` copies the code of the user documents, and lists the names of the interfaces.

Needs the release's `kad-node` on the path.
"""

import sys
from pathlib import Path

sys.path.extend(str(Path(__file__).resolve().parents[2] / name) for name in ("tests", "kad-node/python"))

import interface
from pages import RELEASES, ROOT, checksum, code_blocks

PAGES = ["README.md", "docs/**/*.md", "kad-*/README.md", "kad-node/*/README.md", "kad-core/src/endpoint/example.md"]
EXAMPLES = "kad-*/examples/*.rs"

# The blocks that a test can run. The marks of machines are those of the walk-through of members.
INFOS = ["rust", "rust,no_run", "python", "sh run", "sh source", "sh server", "sh home", "sh office"]


def write_page(page: Path, source: str, blocks: list[tuple[str, str]]) -> None:
    page.parent.mkdir(parents=True, exist_ok=True)
    fenced = "".join(f"\n```{info}\n{body}```\n" for info, body in blocks)
    page.write_text(f"The code of `{source}`.\n\nChecksum: {checksum(blocks)}\n{fenced}")


def main(version: str) -> None:
    directory = RELEASES / version / "documents"
    if directory.exists():
        sys.exit(f"error: {directory} exists, and the documents of a release are frozen once")

    pages = [str(page.relative_to(ROOT)) for pattern in PAGES for page in ROOT.glob(pattern)]
    for name in pages:
        if blocks := [block for block in code_blocks(name) if block[0] in INFOS]:
            write_page(directory / name, name, blocks)

    guides = "".join((ROOT / name).read_text() for name in pages)
    for example in ROOT.glob(EXAMPLES):
        if f"examples/{example.name}" in guides:
            name, text = str(example.relative_to(ROOT)), example.read_text()
            # A doctest gets neither arguments nor input.
            info = "rust,no_run" if "env::args" in text else "rust"
            write_page(directory / f"{name}.md", name, [(info, text[text.index("\nuse ") + 1 :])])

    (RELEASES / version / "interface.txt").write_text("".join(f"{name}\n" for name in sorted(interface.names())))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
