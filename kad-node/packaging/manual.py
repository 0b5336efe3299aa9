"""Makes man pages from the help of the binary, so that both have the same text."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

FILES = """
Files:
  /etc/kad-node.toml  settings of the system service
  /var/lib/kad-node  data directory of the system service, for root and the group kad-node
  ~/.local/share/kad-node  data directory of a user's own node, and the key of the authority
  /usr/share/doc/kad-node/docs  the documents; begin with operating.md
"""


def pages(program: Path, version: str, date: str, words: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """The name and the roff source of the page of a command, and of each command below it."""
    options = {"executable": program, "env": {}, "text": True}
    text = subprocess.check_output(["kad-node", *words, "-h"], **options)
    about, usage, body = text.split("\n\n", 2)
    name = "-".join(["kad-node", *words])
    commands = re.findall(r"^  (?!help )([a-z-]+) ", body.split("Options:")[0], re.MULTILINE)
    related = [f"{name}-{command}" for command in commands] or ["kad-node"]
    lines = [
        f'.TH {name.upper()} 1 {date} "kad-node {version}"',
        ".SH NAME",
        escape(f"{name} - {' '.join(about.split())}"),
        ".SH SYNOPSIS",
        escape(usage.removeprefix("Usage: ")),
        *sections(body if words else body + FILES),
        ".SH SEE ALSO",
        ",\n".join(f".BR {escape(page)} (1)" for page in related),
    ]
    yield name, "\n".join(lines) + "\n"
    for command in commands:
        yield from pages(program, version, date, (*words, command))


def sections(body: str) -> Iterator[str]:
    """Converts blocks with a heading to sections, and collects the other blocks as notes."""
    notes = []
    for block in re.split(r"\n\n(?=\S)", body.strip()):
        heading, *lines = block.splitlines()
        if not re.fullmatch(r"[\w ]+:", heading):
            notes.append(escape(block))
            continue
        yield f".SH {heading[:-1].upper()}"
        if heading.startswith("Example"):
            yield from (".nf", *(escape(line.strip()) for line in lines), ".fi")
            continue
        for line in filter(str.strip, lines):
            if item := re.fullmatch(r"(?:  | {6}(?=--))(\S.*?)(?:  +(.*))?", line):
                yield f".TP\n\\fB{escape(item[1])}\\fR"
                line = item[2]
            if line:
                yield escape(line.strip())
    if notes:
        yield ".SH NOTES\n" + "\n.PP\n".join(notes)


def escape(text: str) -> str:
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("~", r"\(ti")
    return re.sub(r"^\.", r"\\&.", text, flags=re.MULTILINE)
