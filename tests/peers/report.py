#!/usr/bin/env python3
"""Writes the results of speed.py into the two performance pages, their charts, and the chart of the README.

Rows that were not measured again keep their results from docs/reference/performance.json. Targets are not published.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from chart import chart
from pairs_chart import pairs_chart
from results import APPLICATION_ROWS, DHT_ROWS, PAGE_ROWS, PAIR_ROWS, ROOT, Table, load, save

DOCS = ROOT / "docs"
PUBLISHED = DOCS / "reference/performance.json"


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


def write_page(page: Path, image: Path, rows: tuple[str, ...], tables: dict[str, Table]) -> None:
    for name in rows:
        replace_between_markers(page, name, page_table(name, tables.get(name)))

    shown = [tables[name] for name in rows if name in tables]
    settings = sorted({table.setting for table in shown})
    replace_between_markers(page, "setting", "".join(f"{setting}\n" for setting in settings))

    # Pairs have their own chart.
    charted = [tables[name] for name in rows if name in tables and name not in PAIR_ROWS]
    image.write_text(chart([table for table in charted if table.peer]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("json", nargs="?", type=Path, metavar="FILE", help="new results, such as target/speed.json")
    results = load(PUBLISHED) | load(parser.parse_args().json or PUBLISHED)
    tables = {name: without_targets(results[name]) for name in PAGE_ROWS if name in results}
    save(PUBLISHED, tables)
    write_page(DOCS / "reference/performance.md", DOCS / "images/performance.svg", DHT_ROWS, tables)
    write_page(DOCS / "apps/performance.md", DOCS / "images/performance-apps.svg", APPLICATION_ROWS, tables)
    (DOCS / "images/performance-pairs.svg").write_text(pairs_chart(*map(tables.get, PAIR_ROWS)))


if __name__ == "__main__":
    main()
