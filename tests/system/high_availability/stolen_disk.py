"""Tries the credentials in a copy of a server's disk against the ports of a lab's servers."""

import contextlib
import shutil
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgekube.config.joining.join_tokens import JoinToken
from edgekube.lib import pki
from tests.support.e2e.servers import Connection

REVIEW = b'{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}'
PEER_CALL = msgspec.msgpack.encode([1, "unknown", b"", ""])


class Port(NamedTuple):
    """A port of a server, a request for it, and text that the response has only for an accepted client."""

    number: int
    request: bytes
    accepted: bytes


def api_port(token=""):
    authorization = f"Authorization: Bearer {token}\r\n" if token else ""
    head = (
        "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nHost: server\r\n"
        f"{authorization}Content-Type: application/json\r\nContent-Length: {len(REVIEW)}\r\n\r\n"
    )
    return Port(6443, head.encode() + REVIEW, b" 201 ")


ETCD_REQUEST = b"GET /version HTTP/1.1\r\nHost: server\r\n\r\n"
PORTS = {
    "API": api_port(),
    "peer port": Port(6444, len(PEER_CALL).to_bytes(4) + PEER_CALL, b"\x94\x01"),
    # An MQTT 3.1.1 CONNECT packet, and the CONNACK packet that accepts it.
    "broker": Port(8883, b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x1e\x00\x01x", b"\x20\x02\x00\x00"),
    "etcd clients": Port(2379, ETCD_REQUEST, b" 200 "),
    "etcd members": Port(2380, ETCD_REQUEST, b" 200 "),
}


class StolenDisk:
    """A copy of a server's directory, with one forged certificate for each CA in it."""

    def __init__(self, control_plane, server, folder):
        lab = control_plane.lab
        self._lab = lab
        self._namespace = Path(f"/proc/{lab.machine('client1').handle.pid}/ns/net")
        paths = lab.paths_of(server)
        shutil.copytree(paths.tls, folder)
        thief = pki.Subject(
            name="thief", organizations=("system:masters",), hosts=(lab.address("client1"),), is_peer=True
        )
        for key in list(folder.glob("*-ca.key")):
            authority = pki.KeyPair.load(key.with_suffix(".crt"), key)
            forged = folder / f"forged-with-{key.stem}.key"
            pki.issue(authority, thief, datetime.now(UTC)).save(forged.with_suffix(".crt"), forged)
        self._keys = [key for key in folder.glob("*.key") if key.with_suffix(".crt").exists()]
        self.tokens = {
            "admin-token": paths.admin_token.read_text().strip(),
            "node-token": JoinToken.read(paths.node_token).bearer,
        }

    def accepted(self, server):
        """Return the names of the credentials that each port of a server accepts."""
        found = {
            name: {key.stem for key in self._keys if self._is_accepted(server, port, key)}
            for name, port in PORTS.items()
        }
        found["API"] |= {name for name, token in self.tokens.items() if self.accepts_token(server, token)}
        return found

    def accepts_token(self, server, token):
        return self._is_accepted(server, api_port(token), None)

    def _is_accepted(self, server, port, key):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if key:
            context.load_cert_chain(key.with_suffix(".crt"), key)
        connection = Connection(self._namespace, self._lab.address(server), port.number, context, 30)
        # A closed port or a timeout is not a refusal of the credential, so those errors are raised.
        refusals = (ssl.SSLError, ConnectionResetError, BrokenPipeError)
        with contextlib.closing(connection), contextlib.suppress(*refusals):
            connection.connect()
            connection.sock.sendall(port.request)
            return port.accepted in connection.sock.recv(16)
        return False
