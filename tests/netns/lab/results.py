"""Statistics and tables of measurements."""

import math


def print_table(head: list[str], rows: list[list[object]]) -> None:
    """Prints a table in Markdown."""
    for line in (head, ["---"] * len(head), *rows):
        print("| " + " | ".join(map(str, line)) + " |")


def median(values: list[float]) -> float:
    return percentile(values, 50)


def percentile(values: list[float], share: float) -> float:
    """The percentile by the nearest-rank method."""
    assert values, "nothing was measured"
    return sorted(values)[max(0, math.ceil(len(values) * share / 100) - 1)]
