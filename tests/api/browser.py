"""Chromium, and a web server to which its pages report."""

import json
import os
import queue
import signal
import subprocess
import tempfile
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from processes import SECONDS

# Root cannot use the sandbox of Chromium's processes. The sandbox of pages does not depend on it.
CHROMIUM = ["chromium", "--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking"]


class Handler(SimpleHTTPRequestHandler):
    def do_POST(self) -> None:
        report = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()
        self.server.reports.put(report)

    def log_message(self, *_: object) -> None:
        pass


class Browser(ThreadingHTTPServer):
    """Serves a directory at `url`. A context manager."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), partial(Handler, directory=directory))
        self.url, self.reports = f"http://127.0.0.1:{self.server_port}", queue.Queue()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def visit(self, page: str) -> object:
        """Opens a page with a new profile, and returns the JSON that the page posts to `url`."""
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
            # Without a debugging port, a headless browser may exit once the page has loaded.
            command = [*CHROMIUM, f"--user-data-dir={profile}", "--remote-debugging-port=0", page]
            environment = os.environ | {"TMPDIR": profile}
            with subprocess.Popen(
                command, env=environment, stderr=subprocess.DEVNULL, start_new_session=True
            ) as chromium:
                try:
                    return self.reports.get(timeout=SECONDS)
                finally:
                    os.killpg(chromium.pid, signal.SIGKILL)
