"""
Join a cluster: run once as `python -m edgekube.app.enroll`, then never again.

A process of its own because signing needs `cryptography` (19 MB) and HTTPS, which the agent never
needs afterwards. The CA is fetched unverified and believed only if its hash is the token's.
"""

import argparse
import http.client
import ssl
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from edgekube.app import membership
from edgekube.app.membership import AUTHORITY_PATH, JOIN_PATH, JoinAnswer, JoinRequest, Membership
from edgekube.app.nodecertificate import save_certificates
from edgekube.app.paths import AgentPaths
from edgekube.app.tokens import JoinToken
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.files import write_atomic
from edgekube.lib.tls import ignore_dates

NODES, USER_PREFIX = "system:nodes", "system:node:"
TIMEOUT = 20.0
"""Seconds one HTTP call may take."""


class _Status(msgspec.Struct):
    message: str = ""


class JoinRefused(EdgekubeError):
    """The server said no for good, or there is no token to ask with."""


class ServerAway(EdgekubeError):
    """The server cannot be reached (yet)."""


class TokenAwaited(EdgekubeError):
    """The file with the token is on its way: `up` starts server and agent at once."""


class NotApproved(EdgekubeError):
    """A person has to approve the request."""

    def __init__(self, request: str) -> None:
        super().__init__(
            f"waiting for approval; an administrator types: kubectl certificate approve {request}"
        )


def enroll(server: str, token: JoinToken, node_name: str, paths: AgentPaths) -> None:
    """Get and save certificates and membership; raises JoinRefused, NotApproved or ServerAway."""
    authority = _fetch_authority(server, token)
    if not paths.key.exists():
        write_atomic(paths.key, pki.new_key())
    subject = pki.Subject(name=f"{USER_PREFIX}{node_name}", organizations=(NODES,), serial=_serial())
    csr = pki.request(paths.key.read_bytes(), subject)
    context = ignore_dates(ssl.create_default_context(cadata=authority.decode()))
    body = msgspec.json.encode(JoinRequest(csr.decode()))
    headers = {"Authorization": f"Bearer {token.bearer}", "Content-Type": "application/json"}
    answer = msgspec.json.decode(
        _call(server, "POST", JOIN_PATH, context, body, headers), type=JoinAnswer | str
    )
    if isinstance(answer, str):
        raise NotApproved(answer)
    write_atomic(paths.api_authority, authority, mode=0o644)
    write_atomic(paths.broker_authority, answer.broker_authority.encode(), mode=0o644)
    save_certificates(answer.certificates.encode(), paths)
    membership.save(paths.membership, Membership(node_name, answer.facts))


def _read_token(file: Path, *, awaited: bool) -> JoinToken:
    """Return the token; raises TokenAwaited if the missing file is `awaited`, else JoinRefused, and InvalidToken."""
    try:
        return JoinToken.parse(file.read_text(errors="replace"))
    except OSError as error:
        if awaited and isinstance(error, FileNotFoundError):
            raise TokenAwaited(f"{file}: {error.strerror}") from error
        raise JoinRefused(f"--token-file {file}: {error.strerror}") from error


def _serial() -> str:
    """Return the number that the board's maker gave it; "" where the firmware tells none."""
    try:
        return Path("/proc/device-tree/serial-number").read_text().strip("\0\n ")[:64]
    except (OSError, UnicodeDecodeError):
        return ""


def _fetch_authority(server: str, token: JoinToken) -> bytes:
    blind = ssl.create_default_context()
    blind.check_hostname = False
    blind.verify_mode = ssl.CERT_NONE
    authority = _call(server, "GET", AUTHORITY_PATH, blind, b"", {})
    try:
        found = pki.fingerprint(authority)
    except ValueError as error:
        raise JoinRefused(f"{server} sends no certificate: it is no edgekube server") from error
    if found != token.authority:
        raise JoinRefused(f"{server} has another CA than the token: wrong server, or somebody in between")
    return authority


def _call(
    server: str, method: str, path: str, context: ssl.SSLContext, body: bytes, headers: dict[str, str]
) -> bytes:
    url = urlsplit(server)
    connection = http.client.HTTPSConnection(
        url.hostname or "", url.port or 6443, timeout=TIMEOUT, context=context
    )
    try:
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        data = answer.read()
    except (OSError, http.client.HTTPException) as error:
        raise ServerAway(f"{server}: {error}") from error
    finally:
        connection.close()
    if answer.status >= 500 or answer.status == 429:
        raise ServerAway(f"{server}: HTTP {answer.status}: {data[:300].decode(errors='replace')}")
    if answer.status >= 300:
        raise JoinRefused(f"{server}: {_message(data) or f'HTTP {answer.status}'}")
    return data


def _message(data: bytes) -> str:
    """Return what a Status says, the text itself where it is none."""
    try:
        return msgspec.json.decode(data, type=_Status).message
    except msgspec.MsgspecError:
        return data[:300].decode(errors="replace")


def main() -> int:
    """Join, waiting for the server as long as it takes."""
    parser = argparse.ArgumentParser(prog="edgekube.app.enroll")
    parser.add_argument("--server", required=True)
    parser.add_argument("--token-file", type=Path, required=True)
    parser.add_argument("--node-name", required=True)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--await-token-file", action="store_true")
    options = parser.parse_args()
    delay = 0.2
    while True:
        try:
            token = _read_token(options.token_file, awaited=options.await_token_file)
            enroll(options.server, token, options.node_name, AgentPaths(options.data_dir))
        except (ServerAway, NotApproved, TokenAwaited) as error:
            print(f"join: {error}; again in {delay:.1f} s", file=sys.stderr)  # noqa: T201 - a program of its own
            time.sleep(delay)
            delay = min(delay * 1.5, 15.0)
        except EdgekubeError as error:
            print(f"join: {error}", file=sys.stderr)  # noqa: T201
            return 1
        else:
            return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
