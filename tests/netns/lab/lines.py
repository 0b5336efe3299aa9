"""Access lines: a rate and a queue in each direction by tc; delay, jitter and loss by the cable.

The names and figures are those of `kad_net::line`, so that the memory transport, the simulator and this laboratory have
the same lines.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from .namespace import LabError, Namespace

# How long a full buffer takes to drain, as in `kad_net::line`.
BUFFER_MS = 100

# Size of a burst: two packets, or the data between two ticks of a slow kernel timer (250 Hz).
MIN_BURST = 3200
TICK_SECONDS = 0.004

UNITS = {"kbit": 1_000, "mbit": 1_000_000}


@dataclass(frozen=True)
class Line:
    """Rates in bits per second, times in milliseconds, loss in percent. Jitter is the longest additional delay of each
    way."""

    down: int
    up: int
    round_trip: float = 0
    jitter: float = 0
    loss: float = 0


LINES = {
    "adsl": Line(16_000_000, 1_000_000, 25),
    "cable": Line(100_000_000, 10_000_000, 15),
    "fibre": Line(500_000_000, 100_000_000, 5),
    "mobile": Line(20_000_000, 5_000_000, 60, jitter=15, loss=1),
    "satellite": Line(100_000_000, 10_000_000, 600),
}


def named(text: str) -> Line:
    """The line of a name, or one without delay whose uplink has a rate such as `500kbit` or `2mbit`, and whose downlink
    has 50 Mbit/s."""
    if text in LINES:
        return LINES[text]
    found = re.fullmatch(r"([0-9.]+)(kbit|mbit)", text)
    if not found:
        raise LabError(f"{text} is not a line; use one of {', '.join(LINES)}, or a rate such as 500kbit or 2mbit")
    up = int(float(found[1]) * UNITS[found[2]])
    return Line(max(up, 50_000_000), up)


def limit(where: Namespace, device: str, rate: int) -> None:
    """Limits the rate of a device in bits per second. Packets that do not fit into the buffer are dropped."""
    burst = max(MIN_BURST, int(rate / 8 * TICK_SECONDS))
    queue = f"root tbf rate {rate}bit burst {burst} latency {BUFFER_MS}ms"
    where.output("tc", "qdisc", "replace", "dev", device, *queue.split())
