#!/usr/bin/env python3
"""Writes the results of speed.py into docs/performance.md, its chart, and the README.

Rows that were not measured again keep their results from docs/performance.json.
"""

import argparse
from pathlib import Path

from chart import chart
from results import ROOT, Table, load, markdown, number, save

BEGIN, END = "<!-- begin of speed results -->", "<!-- end of speed results -->"

PUBLISHED = ROOT / "docs/performance.json"

# The figures in the README: their row, their label, their text there, and the peer.
QUOTED = [
    ("members-30ms", "put, MB/s", "store a file on three members, over 100 Mbit/s and 30 ms, MB/s", "scp to all three"),
    ("members-30ms", "get, MB/s", "read it back, MB/s", "scp"),
    ("members-30ms", "forward, MB/s", "one stream through `forward`, MB/s", "ssh -L"),
    ("members", "put, MB/s", "store a file on three members, without a limit on the line, MB/s", "scp to all three"),
    ("members", "get, MB/s", "read it back, MB/s", "scp"),
    ("members", "forward, MB/s", "one stream through `forward`, MB/s", "ssh -L"),
    ("small-values", "lookups/s", "lookups among 100 nodes, per second", "rust-libp2p"),
]

# These rows compare Nautilus KAD with itself.
NOT_IN_CHART = ("dead-node", "dead-nodes", "tail")


def replace_results(document: Path, text: str) -> None:
    before, rest = document.read_text().split(BEGIN)
    _, after = rest.split(END)
    document.write_text(f"{before}{BEGIN}\n\n{text}\n{END}{after}")


def full_results(tables: dict[str, Table]) -> str:
    parts, setting = ["![Ratios of Nautilus KAD to its peers, from the tables below](performance.svg)\n"], ""
    for table in tables.values():
        if table.setting != setting:
            setting = table.setting
            parts.append(f"{setting}\n")
        parts.append(str(table))
    return "\n".join(parts)


def quote(tables: dict[str, Table]) -> str:
    rows = [["", "Nautilus KAD", "peer"]]
    for name, label, text, peer in QUOTED:
        if table := tables.get(name):
            (figure,) = (figure for figure in table.figures if figure.label == label)
            rows.append([text, number(figure.ours), f"{peer}: {number(figure.theirs)}"])
    return markdown(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("json", type=Path, metavar="FILE", help="results of speed.py, such as target/speed.json")
    measured = load(parser.parse_args().json)
    older = {name: table for name, table in load(PUBLISHED).items() if name not in measured}
    tables = measured | older
    save(PUBLISHED, tables)
    compared = [table for name, table in tables.items() if table.peer and name not in NOT_IN_CHART]
    (ROOT / "docs/performance.svg").write_text(chart(compared))
    replace_results(ROOT / "docs/performance.md", full_results(tables))
    replace_results(ROOT / "README.md", quote(tables))


if __name__ == "__main__":
    main()
