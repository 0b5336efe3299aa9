"""The chart of the README as an SVG image: a panel of bars for each operation on pairs, and each setting."""

from chart import BETTER, GRID, image, text
from results import GET_FIRST, GET_NEWEST, KINDS, OURS, PUT, STATES, Table, number

# Layout in pixels.
WIDTH = 820
MARGIN = 12
TOP = 84
PANELS_LEFT = 120
PANEL_WIDTH = 232
LONGEST_BAR = 155
ROW_HEIGHT = 17
HEADING_HEIGHT = 26

PEER_COLOUR = "#a6a6a6"
BOLD = 'font-weight="bold"'
MUTED = 'fill="#666"'

RATE_LABELS = {PUT: "puts/s", GET_NEWEST: "gets/s of the newest value", GET_FIRST: "gets/s of the first replica"}


def pairs_chart(latencies: Table | None, rates: Table | None) -> str:
    if latencies is None or rates is None:
        return image(WIDTH, 40, [text(MARGIN, 24, "start", "Not measured yet.")])

    figures = {figure.label: figure for figure in latencies.figures + rates.figures}
    systems = [OURS, *latencies.figures[0].peers]
    rates_column = len(STATES)
    parts = [text(MARGIN, 24, "start", "Key-value pairs beside other DHTs", f'font-size="15" {BOLD}')]
    for column, state in enumerate(STATES):
        parts += _column_heading(column, f"Median latency, {state}", "shorter is better")
    parts += _column_heading(rates_column, "Throughput", "longer is better")

    y = TOP
    for kind in KINDS:
        parts.append(f'<path d="M{MARGIN} {y}H{WIDTH - MARGIN}" stroke="{GRID}"/>')
        parts.append(text(MARGIN, y + 18, "start", kind.capitalize(), BOLD))
        y += HEADING_HEIGHT

        for row, name in enumerate(systems):
            parts.append(text(PANELS_LEFT - 8, y + row * ROW_HEIGHT + 12, "end", name))
        for column, state in enumerate(STATES):
            latency = figures[f"{kind}, {state}, median ms"]
            parts += _panel(column, y, systems, {OURS: latency.ours, **latency.peers}, " ms")
        if kind in RATE_LABELS:
            rate = figures[RATE_LABELS[kind]]
            parts += _panel(rates_column, y, systems, {OURS: rate.ours, rates.peer: rate.theirs}, "/s")
        y += len(systems) * ROW_HEIGHT + MARGIN

    for note in (
        f"Latency: {latencies.title}, at commit {latencies.commit}.",
        f"Throughput: {rates.title}, at commit {rates.commit}.",
        "Each panel has its own linear scale.",
    ):
        y += ROW_HEIGHT
        parts.append(text(MARGIN, y, "start", note, MUTED))
    return image(WIDTH, y + MARGIN, parts)


def _column_heading(column: int, title: str, hint: str) -> list[str]:
    left = PANELS_LEFT + column * PANEL_WIDTH
    return [text(left, TOP - 26, "start", title, BOLD), text(left, TOP - 10, "start", hint, MUTED)]


def _panel(column: int, top: int, systems: list[str], values: dict[str, float], unit: str) -> list[str]:
    left = PANELS_LEFT + column * PANEL_WIDTH
    parts = []
    for row, name in enumerate(systems):
        y = top + row * ROW_HEIGHT
        if name not in values:
            parts.append(text(left, y + 12, "start", "not measured", MUTED))
            continue

        length = round(LONGEST_BAR * values[name] / max(values.values()), 1)
        colour = BETTER if name == OURS else PEER_COLOUR
        parts.append(f'<path d="M{left} {y + 8}h{length}" stroke="{colour}" stroke-width="13"/>')
        parts.append(text(left + length + 5, y + 12, "start", f"{number(values[name])}{unit}"))
    return parts
