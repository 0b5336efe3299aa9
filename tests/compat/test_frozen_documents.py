"""The frozen documents and interfaces of releases change only for a break that the changelog lists.

The runners of today's documents run the frozen code; tests/README.md lists them.
"""

import re

import pytest

import interface
from pages import RELEASES, ROOT, checksum, code_blocks, frozen_pages


def is_in_changelog(quotation: str) -> bool:
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    return len(quotation.split()) >= 5 and quotation in changelog


def test_each_change_of_a_frozen_page_quotes_the_changelog() -> None:
    assert frozen_pages()
    for page in frozen_pages():
        text = (ROOT / page).read_text()
        breaks = re.findall(r"^Break (\w+): (.*)$", text, re.MULTILINE)
        recorded = re.findall(r"^Checksum: (\w+)$", text, re.MULTILINE) + [digits for digits, _ in breaks]
        actual = checksum(code_blocks(page))

        hint = f"restore it, or add the line 'Break {actual}: A SENTENCE OF THE CHANGELOG'"
        assert recorded[-1:] == [actual], f"{page} has changed; {hint}"
        for _, quotation in breaks:
            assert is_in_changelog(quotation), f"{page}: the changelog has no sentence {quotation!r}"


@pytest.mark.usefixtures("kad_node")
def test_the_commands_flags_keys_routes_and_python_names_of_each_release_still_exist() -> None:
    current = interface.names()
    lines = [line for file in RELEASES.glob("*/interface.txt") for line in file.read_text().splitlines()]
    assert lines

    entries = (line.partition("  # Break: ") for line in lines)
    missing = [name for name, _, quotation in entries if name not in current and not is_in_changelog(quotation)]
    hint = "restore these names, or append '  # Break: A SENTENCE OF THE CHANGELOG' to their lines in interface.txt"
    assert not missing, "\n".join([hint, *missing])
