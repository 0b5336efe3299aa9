"""cable.py NS_A DEV_A NS_B DEV_B DELAY_MS JITTER_MS LOSS_PERCENT SEED

A link with delay and loss in user space, for kernels without netem: one TAP device in each of two namespaces, every
frame delayed by DELAY_MS and up to JITTER_MS more, and dropped with LOSS_PERCENT, independently in each direction.
Frames keep their order. Prints "ready" once both devices exist; they disappear when it ends.
"""

import ctypes
import fcntl
import heapq
import os
import random
import select
import struct
import sys
import time
from typing import BinaryIO

LIBC = ctypes.CDLL(None, use_errno=True)

# From linux/if_tun.h.
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000

# Frames in transit: a second of full frames at 100 Mbit/s. Further ones are dropped.
MAX_HELD = 8192

# Frames that are read from one side before the other one is read.
MAX_TAKEN = 64


def enter_namespace(name: str) -> None:
    """Moves the calling thread into this namespace."""
    with open(f"/run/netns/{name}", "rb") as file:
        enter(file)


def enter(namespace: BinaryIO) -> None:
    """Moves the calling thread into the namespace of an open file."""
    if LIBC.setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), f"the namespace {namespace.name} cannot be entered")


def tap(namespace: str, name: str) -> int:
    enter_namespace(namespace)
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return fd


def main(ns_a: str, dev_a: str, ns_b: str, dev_b: str, *link: str) -> None:
    delay, jitter, loss = (float(value) for value in link[:3])
    delay, jitter, loss, chance = delay / 1000, jitter / 1000, loss / 100, random.Random(link[3])
    a, b = tap(ns_a, dev_a), tap(ns_b, dev_b)
    print("ready", flush=True)
    # Frames ordered by arrival time and sequence number, and the latest arrival time in each direction.
    peer, held, number, last = {a: b, b: a}, [], 0, {a: 0.0, b: 0.0}
    while True:
        wait = max(0, held[0][0] - time.monotonic()) if held else None
        for fd in select.select([a, b], [], [], wait)[0]:
            for _ in range(MAX_TAKEN):
                try:
                    frame = os.read(fd, 65536)
                except OSError:  # nothing is left, or the interface is down
                    break
                if chance.random() >= loss and len(held) < MAX_HELD:
                    late = jitter * chance.random() if jitter else 0
                    last[fd] = max(last[fd], time.monotonic() + delay + late)
                    number += 1
                    heapq.heappush(held, (last[fd], number, peer[fd], frame))
        while held and held[0][0] <= time.monotonic():
            _, _, out, frame = heapq.heappop(held)
            try:
                os.write(out, frame)
            except OSError:  # the other end is down, or its queue is full: a lost frame
                pass


if __name__ == "__main__":
    main(*sys.argv[1:])
