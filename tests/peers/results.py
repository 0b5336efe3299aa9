"""The results of the benchmark: tables of figures, as Markdown and as a JSON file."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()

OURS = "Nautilus KAD"

# The rows of the chart in the README.
PAIR_ROWS = ("pair-latencies", "pair-rates")

# The rows that docs/reference/performance.md and docs/apps/performance.md show, in their order.
DHT_ROWS = (*PAIR_ROWS, "small-values", "internet-100ms", "tail", "joins")
APPLICATION_ROWS = ("files", "tunnel", "link-30ms", "members-30ms")
PAGE_ROWS = DHT_ROWS + APPLICATION_ROWS

# The operations and the states of the network in the row `pair-latencies`.
PUT = "put"
GET_NEWEST = "get of the newest value"
GET_FIRST = "get of the first replica"
GET_MISSING = "get of a missing key"
KINDS = (PUT, GET_NEWEST, GET_FIRST, GET_MISSING)

DEAD_PERCENT = 15
ALL_ALIVE = "no dead nodes"
SOME_DEAD = f"{DEAD_PERCENT} % dead"
STATES = (ALL_ALIVE, SOME_DEAD)

MB, GB, MIB = 10**6, 10**9, 1 << 20


@dataclass(frozen=True)
class Figure:
    """A figure of Nautilus KAD, and of the peer if there is one. A higher rate is better; a higher cost is worse.

    The target applies to the ratio of the two figures, or to our figure if there is no peer. With several peers,
    `peers` has their figures by name, and `theirs` is the best of these figures.
    """

    label: str
    ours: float
    theirs: float | None = None
    is_rate: bool = False
    target: float | None = None
    peers: dict[str, float] | None = None

    @property
    def ratio(self) -> float | None:
        # Counters stay at 0 for very small files, and for writes to a file system in memory.
        return self.ours / self.theirs if self.theirs else None

    def verdict(self) -> str:
        value = self.ours if self.theirs is None else self.ratio
        if self.target is None or value is None:
            return ""
        is_met = value >= self.target if self.is_rate else value <= self.target
        subject = "" if self.theirs is None else "ratio "
        return f"{subject}{'≥' if self.is_rate else '≤'} {self.target:,g}: {'met' if is_met else '**missed**'}"


@dataclass
class Table:
    """The figures of one row of the benchmark. `setting` has the date, the versions and the machine."""

    title: str
    peer: str = ""
    figures: list[Figure] = field(default_factory=list)
    setting: str = ""
    commit: str = ""
    notes: str = ""

    def rate(self, label: str, ours: float, theirs: float | None = None, at_least: float | None = None) -> None:
        self.figures.append(Figure(label, ours, theirs, is_rate=True, target=at_least))

    def cost(self, label: str, ours: float, theirs: float | None = None, at_most: float | None = None) -> None:
        self.figures.append(Figure(label, ours, theirs, is_rate=False, target=at_most))

    def costs(self, label: str, by_system: dict[str, float], at_most: float | None = None) -> None:
        """Adds a cost of Nautilus KAD and of several peers."""
        peers = {name: cost for name, cost in by_system.items() if name != OURS}
        self.figures.append(Figure(label, by_system[OURS], min(peers.values()), target=at_most, peers=peers))

    def __str__(self) -> str:
        columns = {
            "": [figure.label for figure in self.figures],
            OURS: [number(figure.ours) for figure in self.figures],
        }
        if self.peer:
            columns[self.peer] = [number(figure.theirs) for figure in self.figures]
            columns["ratio"] = [number(figure.ratio) for figure in self.figures]
        elif self.figures[0].peers:
            for name in self.figures[0].peers:
                columns[name] = [number(figure.peers[name]) for figure in self.figures]
            columns["ratio to the best peer"] = [number(figure.ratio) for figure in self.figures]
        if any(figure.target is not None for figure in self.figures):
            columns["target"] = [figure.verdict() for figure in self.figures]
        rows = [list(columns), *map(list, zip(*columns.values()))]
        text = f"### {self.title}\n\n{markdown(rows)}"
        return f"{text}\n{self.notes}" if self.notes else text


def number(value: float | None) -> str:
    """A count in full, and any other number with about three digits."""
    if value is None:
        return ""
    decimals = 0 if value >= 100 or isinstance(value, int) else 1 if value >= 10 else 2
    return f"{value:,.{decimals}f}"


def markdown(rows: list[list[str]], alignment: str = "---:") -> str:
    """A table whose head is the first row. `alignment` is the rule below every column but the first."""
    rule = ["---"] + [alignment] * (len(rows[0]) - 1)
    return "".join(f"| {' | '.join(row)} |\n" for row in (rows[0], rule, *rows[1:]))


def load(path: Path) -> dict[str, Table]:
    """The tables of a JSON file, by the name of their row."""
    return {
        name: Table(**{**table, "figures": [Figure(**figure) for figure in table["figures"]]})
        for name, table in json.loads(path.read_text()).items()
    }


def save(path: Path, tables: dict[str, Table]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({name: asdict(table) for name, table in tables.items()}, indent=2) + "\n")
