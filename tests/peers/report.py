#!/usr/bin/env python3
"""Writes the results of speed.py into the two performance pages, their charts, and the README.

Rows that were not measured again keep their results from docs/reference/performance.json. Targets are not published.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from chart import chart
from results import APPLICATION_ROWS, DHT_ROWS, PAGE_ROWS, ROOT, Table, load, markdown, number, save

DOCS = ROOT / "docs"
PUBLISHED = DOCS / "reference/performance.json"

# The figures in the README: their row, their label, and their text there.
QUOTED = [
    ("small-values", "lookups/s", "lookups per second, 100 nodes on loopback"),
    ("small-values", "puts/s", "puts of immutable values, per second"),
    ("small-values", "gets/s", "gets of these values, per second"),
    ("internet-100ms", "lookup, median ms", "median lookup, 120 nodes with a round trip of 100 ms"),
    ("internet-100ms", "pair put, median ms", "median put of a key-value pair"),
    ("internet-100ms", "pair get, median ms", "median get of a pair"),
    ("internet-100ms", "put, median ms", "median put of an immutable value"),
    ("internet-100ms", "get, median ms", "median get of such a value"),
    ("internet-100ms", "pair put with 15 % dead, median ms", "median put of a pair, after 15 % of the nodes have died"),
    ("internet-100ms", "pair get with 15 % dead, p99 ms", "99th percentile of the gets of pairs after that"),
]


def replace_between_markers(document: Path, name: str, text: str) -> None:
    begin = f"<!-- begin of {name} -->"
    end = f"<!-- end of {name} -->"
    before, rest = document.read_text().split(begin)
    _, after = rest.split(end)
    document.write_text(f"{before}{begin}\n\n{text}\n{end}{after}")


def without_targets(table: Table) -> Table:
    return replace(table, figures=[replace(figure, target=None) for figure in table.figures])


def page_table(name: str, table: Table | None) -> str:
    if table is None:
        return f"### `{name}`\n\nNot measured yet.\n"
    return f"{table}\nMeasured at commit `{table.commit}`: `speed.py {name}`.\n"


def readme_table(tables: dict[str, Table]) -> str:
    rows = [["", "Nautilus KAD", "compared with"]]
    commits = set()
    for name, label, text in QUOTED:
        if table := tables.get(name):
            figures = {figure.label: figure for figure in table.figures}
            ours = figures[label].ours
            # rust-libp2p has one kind of record, which stands beside our pairs too.
            theirs = figures[label.removeprefix("pair ")].theirs
            unit = " ms" if label.endswith("ms") else ""
            rows.append([text, f"{number(ours)}{unit}", f"{table.peer}: {number(theirs)}{unit}"])
            commits.add(f"`{table.commit}`")
    return f"{markdown(rows)}\nMeasured at commit {' and '.join(sorted(commits))}.\n"


def write_page(page: Path, image: Path, rows: tuple[str, ...], tables: dict[str, Table]) -> None:
    for name in rows:
        replace_between_markers(page, name, page_table(name, tables.get(name)))

    shown = [tables[name] for name in rows if name in tables]
    settings = sorted({table.setting for table in shown})
    replace_between_markers(page, "setting", "".join(f"{setting}\n" for setting in settings))
    image.write_text(chart([table for table in shown if table.peer]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("json", nargs="?", type=Path, metavar="FILE", help="new results, such as target/speed.json")
    results = load(PUBLISHED) | load(parser.parse_args().json or PUBLISHED)
    tables = {name: without_targets(results[name]) for name in PAGE_ROWS if name in results}
    save(PUBLISHED, tables)
    write_page(DOCS / "reference/performance.md", DOCS / "images/performance.svg", DHT_ROWS, tables)
    write_page(DOCS / "apps/performance.md", DOCS / "images/performance-apps.svg", APPLICATION_ROWS, tables)
    replace_between_markers(ROOT / "README.md", "speed results", readme_table(tables))


if __name__ == "__main__":
    main()
