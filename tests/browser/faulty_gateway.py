"""A gateway that lies about signed records. It asks no network, so it responds before any honest gateway."""

import threading
import time
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from nkad import wire
from nkad.records import SignedRecord, parse


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        # A client disconnects once it has enough responses.
        with suppress(ConnectionError):
            request, _ = wire.decode_request(self.rfile.read(int(self.headers["Content-Length"])))
            if self.server.fault == "hangs":
                self.rfile.read()
                return

            self.send_response(200)
            self.send_header("Access-Control-Allow-Origin", "*")
            self.end_headers()
            self.wfile.write(wire.encode(self.server.answer(request)))

    def log_message(self, *_: object) -> None:
        pass


class FaultyGateway(ThreadingHTTPServer):
    """`fault` is "forges", "withholds", "replays" or "hangs". `gateway` is HOST:PORT. A context manager."""

    def __init__(self, host: str, fault: str) -> None:
        super().__init__((host, 8080), Handler)
        self.gateway = f"{host}:8080"
        self.fault = fault
        self._first_versions: dict[bytes, SignedRecord] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def answer(self, request: wire.Ping | wire.Store | wire.FindValue) -> wire.Answer:
        if isinstance(request, wire.Ping):
            return wire.Pong(int(time.time()), (wire.Socket.of(*self.server_address),))

        if isinstance(request, wire.Store):
            [entry] = request.entries
            record = parse(entry.record.bytes)
            self._first_versions.setdefault(record.key, record)
            return wire.Stored([(wire.Verdict.STORED, 0)])

        record = self._first_versions.get(request.key)
        if record is None or self.fault == "withholds":
            return wire.Values([])
        if self.fault == "forges":
            record = replace(record, version=2 * record.version, value=b"forged")
        return wire.Values([record.on_wire()])
