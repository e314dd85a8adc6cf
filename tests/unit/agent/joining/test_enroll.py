"""Tests the one-line error that a board reports when a server rejects it or is not an edgekube server."""

import json
import ssl
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from edgekube.agent.joining.enrollment import Enrollment
from edgekube.agent.joining.identity import Applicant
from edgekube.config.joining.client import post
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.paths import AgentPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib import pki

pytestmark = pytest.mark.attack("joining host", "joins the cluster without authorization")


@pytest.fixture
def server(tmp_path):
    """Yield an HTTPS server whose `answers` attribute maps each path to a status, a body and headers."""
    authority = pki.new_authority("ca", datetime.now(UTC))
    pair = pki.issue(authority, pki.Subject(name="x", hosts=("127.0.0.1",)), datetime.now(UTC))
    pair.save(tmp_path / "x.crt", tmp_path / "x.key")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, body, *headers = self.server.answers[self.path]
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(status)
            for header in headers:
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    https_server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "x.crt", tmp_path / "x.key")
    https_server.socket = context.wrap_socket(https_server.socket, server_side=True)
    https_server.authority = authority.certificate
    thread = threading.Thread(target=https_server.serve_forever, args=(0.01,))
    thread.start()
    yield https_server
    https_server.shutdown()
    thread.join()
    https_server.server_close()


@pytest.mark.parametrize(
    ("authority", "join", "message"),
    [
        ((200, b"<html>"), None, "did not send a CA certificate, so it is not an edgekube server"),
        (
            None,
            (200, b"[]"),
            "the server's response is malformed, so it is not an edgekube server of this version",
        ),
        (None, (403, b"\x1b[2Jno\nway"), "?[2Jno?way"),
        ((404, b"no such page"), None, "no such page"),
        (
            None,
            (409, json.dumps({"kind": "Status", "message": "the name belongs to another board"}).encode()),
            "the name belongs to another board",
        ),
    ],
)
def test_failed_join_reports_the_reason_in_one_sanitized_line(server, tmp_path, authority, join, message):
    server.answers = {
        "/edgekube/v1/ca": authority or (200, server.authority),
        "/edgekube/v1/join": join,
    }
    assert attempt(server, tmp_path, server.authority).endswith(f"{server.server_port}: {message}")


def attempt(server, folder, authority):
    applicant = Applicant.load(AgentPaths(folder), "pi", files=SystemFiles(folder))
    enrollment = Enrollment(applicant, [f"https://127.0.0.1:{server.server_port}"], searches=False)
    return enrollment.attempt(JoinToken.new(pki.fingerprint(authority))).text


@pytest.mark.parametrize(
    ("shown", "message"),
    [
        (["own"], "has a CA that does not match"),
        (["true"], "CERTIFICATE_VERIFY_FAILED"),
        (["true", "own"], "CERTIFICATE_VERIFY_FAILED"),
    ],
    ids=["its own CA", "the true CA", "the true CA with its own behind it"],
)
def test_join_token_is_not_sent_to_an_impostor_server(server, tmp_path, shown, message):
    known = {"own": server.authority, "true": pki.new_authority("true", datetime.now(UTC)).certificate}
    server.answers = {
        "/edgekube/v1/ca": (200, b"".join(known[each] for each in shown)),
        "/edgekube/v1/join": (403, b"got it"),
    }
    assert message in attempt(server, tmp_path, known["true"])


def test_tokenless_join_stops_and_suggests_the_pin_flag_if_the_server_ca_changes_before_approval(
    server, tmp_path
):
    applicant = Applicant.load(AgentPaths(tmp_path), "pi", files=SystemFiles(tmp_path))
    enrollment = Enrollment(applicant, [f"https://127.0.0.1:{server.server_port}"], searches=False)
    facts = dict.fromkeys(("cluster", "clusterDns", "clusterDomain", "clusterCidr", "serviceCidr"), "") | {
        "brokers": []
    }
    joined = {"type": "joined", "nodeName": "pi", "certificates": "", "brokerAuthority": "", "facts": facts}
    joined["authorities"] = [server.authority.decode()]
    for answer in ({"type": "pending", "nonce": "", "message": ""}, joined):
        authority = pki.new_authority("ca", datetime.now(UTC))
        files = (tmp_path / "x.crt", tmp_path / "x.key")
        pki.issue(authority, pki.Subject(name="x", hosts=("127.0.0.1",)), datetime.now(UTC)).save(*files)
        server.socket.context.load_cert_chain(*files)
        server.answers = {
            "/edgekube/v1/ca": (200, authority.certificate),
            "/edgekube/v1/join": (200, json.dumps(answer).encode()),
        }
        waiting = [enrollment.attempt(None) for _ in range(3)]
        assert all(waiting)
    assert "--pin" in waiting[-1].text


def test_join_response_with_negative_chunk_size_is_read_only_up_to_the_limit(server):
    server.answers = {
        "/": (200, b"-1\r\n" + b"x" * 99 + b"\r\nffff\r\n" + b"x" * 999, ("Transfer-Encoding", "chunked"))
    }
    assert (
        len(post(f"https://127.0.0.1:{server.server_port}", server.authority, path="/", body=b"", limit=100))
        == 100
    )
