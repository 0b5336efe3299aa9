"""Nodes of OpenDHT in one process, with default settings. pairs.py describes the input and the output."""

import json
import os
import sys
import threading
import time

import opendht

PORT = 4000

# Time between two joins. The binding does not report the end of a join.
JOIN_SECONDS = 0.1


def start_node(number: int) -> opendht.DhtRunner:
    node = opendht.DhtRunner()
    node.run(ipv4=f"10.{128 + number // 256}.{number % 256}.1", port=PORT + number)
    if number > 0:
        node.bootstrap("10.128.0.1", str(PORT))
    time.sleep(JOIN_SECONDS)
    return node


def start_operation(verb: str, node: opendht.DhtRunner, key: str, value: str = "") -> None:
    began = time.monotonic()
    found = []
    reported = threading.Event()

    def report(ok: bool, _nodes: object = None) -> None:
        if reported.is_set():
            return
        reported.set()
        result = {"key": key, "ms": (time.monotonic() - began) * 1000, "ok": ok, "value": max(found, default="")}
        # Each node has its own thread, and a single write keeps the line in one piece.
        os.write(sys.stdout.fileno(), f"{json.dumps(result)}\n".encode())

    def receive(replica: opendht.Value) -> bool:
        """Returns whether the get continues."""
        found.append(replica.data.decode())
        if verb == "first":
            report(True)
        return verb == "get"

    if verb == "put":
        node.put(opendht.InfoHash.get(key), opendht.Value(value.encode()), report)
    else:
        node.get(opendht.InfoHash.get(key), receive, report)


def main() -> None:
    nodes = [start_node(number) for number in range(int(sys.argv[1]))]
    print("{}", flush=True)

    for line in sys.stdin:
        verb, number, *arguments = line.split()
        start_operation(verb, nodes[int(number)], *arguments)


if __name__ == "__main__":
    main()
