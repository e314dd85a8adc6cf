"""Builds problems for the tests of alerts, and receives alerts on the loopback interface."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

import msgspec

from edgekube.api.edge.problems import CLUSTER, ListedProblem
from edgekube.lib.problems import Problem, Subject


def listed(name, reason="Offline", *, namespace="", **changes):
    """Return a problem of a node, or of a Deployment if there is a namespace."""
    subject = Subject(kind="Deployment" if namespace else "Node", namespace=namespace, name=name)
    problem = ListedProblem.of(Problem(reason=reason, subject=subject, message="The cause."))
    return msgspec.structs.replace(problem, **changes)


PENDING = ListedProblem.of(Problem(reason="ChecksPending", subject=CLUSTER, message=""))


class Webhook(BaseHTTPRequestHandler):
    """Records the host, the path and the JSON body of each request, and sends the server's `response`."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.received.append((self.headers["Host"], self.path, json.loads(body or "null")))
        status, text = self.server.response
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def do_GET(self):
        self.do_POST()

    def log_message(self, *_):
        pass


@contextmanager
def receiving(handler=Webhook):
    """Yield a server that runs in a thread."""
    with TCPServer(("127.0.0.1", 0), handler) as server:
        server.address = f"127.0.0.1:{server.server_address[1]}"
        server.received = []
        server.response = (200, b"{}")
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
