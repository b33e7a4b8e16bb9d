"""A bad network between one supernode and its superlink, on the loopback interface."""

from __future__ import annotations

import contextlib
import http.client
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Relay(ThreadingHTTPServer):
    """Forwards every request, drops the first answer of each kind, and delays the second.

    It has the superlink's key, so that it can tell the requests apart.

    Args:
        folder: the deployment's folder.
        superlink: the port of the superlink.
    """

    def __init__(self, folder: Path, superlink: int) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.superlink, self.trust = superlink, ssl.create_default_context(cafile=folder / "authority.pem")
        own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        own.load_cert_chain(folder / "superlink.pem", folder / "superlink.key")
        self.socket = own.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.lock = threading.Lock()
        self.dropped: set[str] = set()
        self.delayed: set[str] = set()
        self.tasks: list[bytes] = []
        """The different answers that have handed out a task."""
        self.open_tasks = 0
        """How many of them may pass. Later ones wait until this number is raised."""

    def __enter__(self) -> Relay:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.open_tasks = 10**9
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """Ignore connections that a killed process has left."""

    def lets_pass(self, path: str, answer: bytes) -> bool:
        """Wait for as long as an answer is delayed, and return whether it arrives."""
        is_task = path.endswith("/pull-messages") and b"train.task" in answer
        kind = "task" if is_task else path.rpartition("/")[2]
        with self.lock:
            if is_task and answer not in self.tasks:
                self.tasks.append(answer)
            if kind not in self.dropped:
                self.dropped.add(kind)
                return False
            delay = 0.0 if kind in self.delayed else 0.5
            self.delayed.add(kind)
        time.sleep(delay)
        while is_task and self.tasks.index(answer) >= self.open_tasks:
            time.sleep(0.05)
        return True


class Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Relay

    def do_POST(self) -> None:
        body, relay = self.rfile.read(int(self.headers["Content-Length"])), self.server
        self.close_connection = True
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", relay.superlink, context=relay.trust)) as link:
            link.request("POST", self.path, body, dict(self.headers))
            response = link.getresponse()
            answer = response.read()
        if relay.lets_pass(self.path, answer):
            self.send_response_only(response.status)
            for name, value in (*response.getheaders(), ("Connection", "close")):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(answer)

    def log_message(self, *_: object) -> None:
        pass
