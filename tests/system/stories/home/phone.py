"""A stand-in for the services on the Internet that receive a cluster's alerts and heartbeats."""

import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from edgekube.host.network.netns import run_inside
from tests.support.machines import internet
from tests.support.machines.nspawn import NAMESPACES, Lan

MESSAGES_URL = f"https://{internet.WEBHOOKS}/messages"
HEARTBEAT_URL = f"https://{internet.WEBHOOKS}/heartbeat"


@dataclass
class Phone:
    """The alerts and heartbeats that have arrived since the last call of `clear`."""

    messages: list[str] = field(default_factory=list)
    heartbeats: int = 0

    def clear(self) -> None:
        self.messages.clear()
        self.heartbeats = 0

    def shows(self, text: str) -> bool:
        return any(text in message for message in self.messages)


@contextmanager
def running_phone(lan: Lan) -> Iterator[Phone]:
    """Serve both URLs in the LAN's stand-in for the Internet, which must be running."""
    phone = Phone()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            phone.heartbeats += 1
            self.accept()

        def do_POST(self):
            alert = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            print(f"\n{time.strftime('%X')} The phone shows {alert['title']}\n{alert['message']}", flush=True)
            phone.messages.append(alert["message"])
            self.accept()

        def accept(self):
            self.send_response_only(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(lan.directory / "internet/site.crt", lan.directory / "internet/site.key")
    address = (internet.ADDRESSES[internet.WEBHOOKS], 443)
    with run_inside(NAMESPACES / lan.namespace, lambda: ThreadingHTTPServer(address, Handler)) as server:
        # A client that loses its power during the handshake must not block the others.
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield phone
        finally:
            server.shutdown()
