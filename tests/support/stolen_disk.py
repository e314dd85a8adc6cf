"""Tries the credentials in a copy of a server's directory against a running server."""

import http.client
import shutil
import socket
import ssl
from contextlib import closing

from edgekube.config.paths import ServerPaths
from edgekube.lib.net.tls import verifying_context

MQTT_CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01x"
REFUSED_BY_TLS = "refused by TLS"


class StolenDisk:
    """A copy of a server's directory. `connect(port)` returns a TCP connection to the attacked server."""

    def __init__(self, paths, folder, connect):
        shutil.copytree(
            paths.root, folder, ignore=shutil.ignore_patterns("etcd", "state.db*", "snapshots", "reserve")
        )
        self.paths = ServerPaths(folder)
        self.connect = connect

    def context(self, leaf=""):
        """Return a TLS context that presents the named certificate and accepts any server."""
        context = verifying_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if leaf:
            context.load_cert_chain(self.paths.tls / f"{leaf}.crt", self.paths.tls / f"{leaf}.key")
        return context

    def exchange(self, port, leaf, request):
        """Send bytes over TLS, and return the start of the response or REFUSED_BY_TLS."""
        with self.connect(port) as plain:
            try:
                with self.context(leaf).wrap_socket(plain) as connection:
                    connection.sendall(request)
                    return connection.recv(4) or REFUSED_BY_TLS
            except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
                return REFUSED_BY_TLS

    def api_status(self, port, *, leaf="", token=""):
        """Return the status code of an API request that needs credentials, or REFUSED_BY_TLS."""
        with closing(http.client.HTTPConnection("localhost")) as connection, self.connect(port) as plain:
            try:
                connection.sock = self.context(leaf).wrap_socket(plain)
                connection.request(
                    "GET", "/api", headers={"Authorization": f"Bearer {token}"} if token else {}
                )
                return connection.getresponse().status
            except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
                return REFUSED_BY_TLS

    def api_statuses(self, port, **tokens):
        """Return `api_status` for the admin certificate, the tokens on the disk and further tokens."""
        tokens["admin-token"] = self.paths.admin_token.read_text().strip()
        tokens["node-token"] = self.paths.node_token.read_text().strip().rpartition("::")[2]
        statuses = {name: self.api_status(port, token=token) for name, token in tokens.items()}
        return statuses | {"admin.crt": self.api_status(port, leaf="admin")}


def connect_locally(port):
    return socket.create_connection(("127.0.0.1", port), timeout=30)
