"""The ratios of Nautilus KAD to its peers as an SVG image."""

import math
from html import escape

from results import Figure, Table, number

# Layout in pixels. The two columns of figures end at OURS_RIGHT and THEIRS_RIGHT.
WIDTH, OURS_RIGHT, THEIRS_RIGHT, PLOT_LEFT, PLOT_RIGHT, TOP, ROW_HEIGHT = 820, 330, 385, 440, 770, 58, 22
BETTER, WORSE, INK, GRID = "#0072b2", "#d55e00", "#222", "#ddd"


def chart(tables: list[Table]) -> str:
    """One bar for each figure with a peer, on a logarithmic axis. Bars of better figures point to the right."""
    groups = [(table, [figure for figure in table.figures if figure.ratio]) for table in tables]
    advantages = [_advantage(figure) for _, figures in groups for figure in figures]
    low, high = min(-1, math.floor(min(advantages))), max(1, math.ceil(max(advantages)))

    def position(advantage: float) -> float:
        return round(PLOT_LEFT + (advantage - low) / (high - low) * (PLOT_RIGHT - PLOT_LEFT), 1)

    equal, y = position(0), TOP
    parts = [
        text(12, 24, "start", "Nautilus KAD beside other programs", 'font-size="15" font-weight="bold"'),
        text(OURS_RIGHT, TOP - 8, "end", "Nautilus KAD"),
        text(THEIRS_RIGHT, TOP - 8, "end", "other"),
        text(equal - 8, TOP - 8, "end", "← worse", f'fill="{WORSE}"'),
        text(equal + 8, TOP - 8, "start", "better →", f'fill="{BETTER}"'),
    ]
    for table, figures in groups:
        parts.append(f'<rect y="{y}" width="{WIDTH}" height="{ROW_HEIGHT}" fill="#f0f0f0"/>')
        parts.append(text(12, y + 15, "start", f"{table.title}, beside {table.peer}", 'font-weight="bold"'))
        parts.append(text(WIDTH - 12, y + 15, "end", f"commit {table.commit}"))
        y += ROW_HEIGHT
        for tick in range(low, high + 1):
            line = f"M{position(tick)} {y}v{ROW_HEIGHT * len(figures)}"
            parts.append(f'<path d="{line}" stroke="{GRID if tick else INK}"/>')
        for figure in figures:
            advantage = _advantage(figure)
            end = position(advantage)
            colour, anchor, gap = (BETTER, "start", 5) if advantage >= 0 else (WORSE, "end", -5)
            parts += [
                text(24, y + 15, "start", figure.label),
                text(OURS_RIGHT, y + 15, "end", number(figure.ours)),
                text(THEIRS_RIGHT, y + 15, "end", number(figure.theirs)),
                f'<path d="M{equal} {y + 11}H{end}" stroke="{colour}" stroke-width="14"/>',
                text(end + gap, y + 15, anchor, f"{number(2 ** abs(advantage))}×"),
            ]
            y += ROW_HEIGHT
    for tick in range(low, high + 1):
        parts.append(text(position(tick), y + 16, "middle", f"{2 ** abs(tick)}×" if tick else "equal"))
    return image(WIDTH, y + 28, parts)


def image(width: int, height: int, parts: list[str]) -> str:
    """An SVG document with these elements on a white background."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        f' font-family="sans-serif" font-size="12" fill="{INK}">'
    )
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>", ""])


def _advantage(figure: Figure) -> float:
    """The binary logarithm of the ratio, positive if our figure is better."""
    return math.log2(figure.ratio) * (1 if figure.is_rate else -1)


def text(x: float, y: float, anchor: str, content: str, style: str = "") -> str:
    return f'<text x="{x:g}" y="{y}" text-anchor="{anchor}" {style}>{escape(content)}</text>'
