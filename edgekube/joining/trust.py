"""Check that a machine joins, and stays in, only the cluster that its owner specified.

A server can run anything as root on its nodes, so a node must know which cluster to trust before it joins. A
cluster is identified by the hash of its server CA, which is part of every join token.

A machine stores the CA certificate when it joins. If a later token or `--server` refers to another cluster,
the mismatch is reported. Otherwise the machine would silently stay in its old cluster.

The running agent imports this module, so it must not import `cryptography`, which costs 19 MB of memory.
"""

import hashlib
import socket
import ssl
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.board.base import PreflightFailure
from edgekube.config.options import API_PORT
from edgekube.lib.net.tls import ignore_dates, verifying_context
from edgekube.security.join_tokens import JoinToken

PROBE_TIMEOUT_SECONDS = 3.0
TOKEN_REQUIRED = (
    "a node needs a join token to verify its server. "  # noqa: S105 - This is a message, not a secret.
    "Create one on the server with `sudo edgekube token create`, and pass it with --token-file FILE. "
    "To trust whichever server answers instead, which gives that server root on this machine, "
    "pass --insecure-join"
)


def stored_ca_hash(certificate: Path) -> str:
    """Return the hash of a PEM certificate file as used in join tokens, or "" if it is unreadable."""
    try:
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate.read_text())).hexdigest()
    except (OSError, ValueError):
        return ""


def token_mismatch(token: JoinToken, certificate: Path, *, data_dir: Path) -> PreflightFailure | None:
    """Check that a join token is for the cluster that this machine already belongs to.

    Args:
        token: The join token that the machine's owner provided.
        certificate: The server CA certificate that the machine stored when it joined or created its cluster.
        data_dir: The data directory that contains `certificate`. It appears in the suggested fix.

    Returns:
        A fatal error if the token is for a different cluster, or else None.
    """
    stored = stored_ca_hash(certificate)
    if stored in {"", token.authority}:
        return None
    return PreflightFailure(
        f"the join token is for the cluster with the CA hash {token.authority[:12]}, "
        f"but this machine belongs to the cluster with the CA hash {stored[:12]}",
        f"{_how_to_leave(data_dir)} To stay in the current cluster, omit the token. "
        "`sudo edgekube install --unset token-file` removes a stored one.",
        fatal=True,
        reason="TokenForAnotherCluster",
    )


def server_mismatch(url: str, certificate: Path, *, data_dir: Path) -> PreflightFailure | None:
    """Connect to a server, and return a warning if it does not belong to this machine's cluster.

    The mismatch is only a warning, because another machine may have taken over the address of a server that
    moved. Only a TLS handshake is sent.

    Args:
        url: The URL of the server.
        certificate: The server CA certificate that the machine stored when it joined or created its cluster.
        data_dir: The data directory that contains `certificate`. It appears in the suggested fix.

    Returns:
        The warning, or None if the server matches, is unreachable or does not have an HTTPS URL.
    """
    try:
        parts = urlsplit(url)
        if parts.scheme != "https":
            return None
        context = ignore_dates(verifying_context(cafile=certificate))
        context.check_hostname = False
        address = (parts.hostname, parts.port or API_PORT)
        with socket.create_connection(address, PROBE_TIMEOUT_SECONDS) as connection:
            context.wrap_socket(connection).close()
    except ssl.SSLCertVerificationError:
        return PreflightFailure(
            f"--server {url} is not a server of the cluster that this machine belongs to",
            f"{_how_to_leave(data_dir)} To stay in the current cluster, set --server to one of its servers.",
            reason="ServerOfAnotherCluster",
        )
    except (OSError, ValueError):
        return None
    return None


def _how_to_leave(data_dir: Path) -> str:
    return (
        "To change clusters, run `sudo edgekube uninstall`, which deletes this machine's pods and data, "
        f"and install again. If you started this process by hand, stop it and delete {data_dir} instead."
    )
