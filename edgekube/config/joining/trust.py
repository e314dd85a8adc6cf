"""Check that a machine joins, and stays in, only the cluster that its owner specified.

A server can run anything as root on its nodes, so a node must know which cluster to trust before it joins. A
cluster is identified by the hash of its server CA, which is part of every join token.

A machine stores the CA certificate when it joins. If a later token or `--server` refers to another cluster,
the mismatch is reported. Otherwise the machine would silently stay in its old cluster.

The running agent imports this module, so it must not import `cryptography`, which costs 19 MB of memory.
"""

import contextlib
import hashlib
import operator
import socket
import ssl
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.config import membership
from edgekube.config.joining.authority_history import authority_hashes, history_file
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.options import API_PORT
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile, mirror_exists, read_checked_mirror
from edgekube.lib.net.tls import certificate_der, ignore_dates, verifying_context
from edgekube.lib.problems import Problem, ProblemError

PROBE_TIMEOUT_SECONDS = 3.0
MAX_DAMAGED_DIGITS = 4
"""A token whose CA hash differs in at most this many of its 64 digits is damaged, not of another cluster."""
TOKEN_REQUIRED = (
    "a node needs a join token to verify its server. "  # noqa: S105 - This is a message, not a secret.
    "Create one on the server with `sudo edgekube token add`, and pass it with --token-file FILE. "
    "To trust whichever server answers instead, which gives that server root on this machine, "
    "pass --insecure-join"
)


def known_authority(paths: AgentPaths) -> str:
    """Return the CA hash of the cluster that a node has joined, or "" if no intact file records it."""
    with contextlib.suppress(FileNotFoundError, DamagedFile):
        return hashlib.sha256(certificate_der(read_checked_mirror(paths.api_authority))).hexdigest()
    with contextlib.suppress(membership.NotJoined):
        return membership.load(paths.membership).authority
    return ""


def required_authority(paths: AgentPaths) -> str:
    """Return the CA hash with which a node without a token verifies servers, or "" if it has never joined.

    Raises:
        ProblemError: The node has joined, but has lost the hash. It must not trust whichever server responds,
            even if it first joined with `--insecure-join`.
    """
    authority = known_authority(paths)
    files = (paths.api_authority, paths.key, paths.membership)
    if authority or not any(map(mirror_exists, files)):
        return authority
    raise ProblemError(
        Problem(
            reason="ClusterIdentityLost",
            message=f"This node cannot verify its server, because {paths.api_authority}, {paths.membership} "
            "and their copies are damaged or missing",
        )
    )


def pinned_authority(token: JoinToken | None, paths: AgentPaths) -> str:
    """Return the CA hash with which a node verifies servers, or "" if the node accepts any CA.

    A token from before a CA rotation does not count, because a thief may have the key of that CA.

    Raises:
        ProblemError: There is no token, and the node has lost the CA hash of its cluster.
    """
    if token is None or token.authority in former_authorities(paths):
        return required_authority(paths)
    return token.authority


def former_authorities(paths: AgentPaths | ServerPaths) -> list[str]:
    """Return the hashes of the server CAs that a machine has stopped trusting because of CA rotations."""
    current = _current_authority(paths)
    history = authority_hashes(history_file(paths.api_authority))
    return history[history.index(current) + 1 :] if current in history else []


def _current_authority(paths: AgentPaths | ServerPaths) -> str:
    """Return the hash of the server CA that a machine trusts, or "" if no intact file records it."""
    if hashes := authority_hashes(paths.api_authority):
        return hashes[0]
    return known_authority(paths) if isinstance(paths, AgentPaths) else ""


def token_mismatch(token: JoinToken, paths: AgentPaths | ServerPaths) -> Problem | None:
    """Check that a join token is for the cluster that this machine already belongs to.

    Args:
        token: The join token that the machine's owner provided.
        paths: The files that the machine stored when it joined or created its cluster.

    Returns:
        A fatal error if the token is for a different cluster, or else None.
    """
    if token.authority in former_authorities(paths):
        return None
    stored = _current_authority(paths)
    if not stored or sum(map(operator.ne, stored, token.authority)) <= MAX_DAMAGED_DIGITS:
        return None
    return Problem(
        message=f"the join token is for the cluster with the CA hash {token.authority[:12]}, "
        f"but this machine belongs to the cluster with the CA hash {stored[:12]}",
        reason="TokenForAnotherCluster",
    )


def verify_server(url: str, certificate: Path, *, check_hostname: bool = True) -> None:
    """Perform a TLS handshake. Raise OSError unless the CA in `certificate` has certified the server."""
    parts = urlsplit(url)
    context = ignore_dates(verifying_context(cafile=certificate))
    context.check_hostname = check_hostname
    address = (parts.hostname, parts.port or API_PORT)
    with socket.create_connection(address, PROBE_TIMEOUT_SECONDS) as connection:
        context.wrap_socket(connection, server_hostname=parts.hostname).close()


def server_mismatch(url: str, certificate: Path) -> Problem | None:
    """Connect to a server, and return a warning if it does not belong to this machine's cluster.

    The mismatch is only a warning, because another machine may have taken over the address of a server that
    moved. Only a TLS handshake is sent.

    Args:
        url: The URL of the server.
        certificate: The server CA certificate that the machine stored when it joined or created its cluster.

    Returns:
        The warning, or None if the server matches, is unreachable or does not have an HTTPS URL.
    """
    try:
        if urlsplit(url).scheme == "https":
            verify_server(url, certificate, check_hostname=False)
    except ssl.SSLCertVerificationError:
        return Problem(
            message=f"--server {url} is not a server of the cluster that this machine belongs to",
            reason="ServerOfAnotherCluster",
        )
    except (OSError, ValueError):
        return None
    return None
