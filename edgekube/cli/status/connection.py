"""Explain why the API server could not be queried, and suggest what to check.

The functions in this module do no I/O.
"""

import errno
import shlex
import socket
import ssl
from urllib.parse import urlsplit

from edgekube.api.errors import Forbidden, NotFound, StatusError, Unauthorized
from edgekube.cli.status.report import Problem
from edgekube.client.errors import Unreachable
from edgekube.lib.net import hosts

CHECK_SERVER = "sudo edgekube status --local"
# The verification errors of OpenSSL, from its x509_vfy.h.
NOT_YET_VALID = 9
EXPIRED = 10
HOSTNAME_MISMATCH = 62
IP_ADDRESS_MISMATCH = 64


def explain(error: Unreachable | StatusError, server: str) -> Problem:
    """Describe the cause and remedy of a failed request to the API server at URL `server`."""
    return _rejected(error, server) if isinstance(error, StatusError) else _unreachable(error, server)


def reason_of(error: BaseException) -> str:
    """Return the problem reason for a failed connection, authentication or authorization, or else ""."""
    if isinstance(error, Forbidden):
        # Admission also answers with Forbidden, for example for an exceeded quota. A role does not fix that.
        return "Forbidden" if 'User "' in str(error) else ""
    return explain(error, "").reason if isinstance(error, Unreachable | Unauthorized) else ""


def _unreachable(error: Unreachable, server: str) -> Problem:
    host = _host(server)
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return _untrusted(cause, server)
    if isinstance(cause, ssl.SSLError) and "ALERT" in (cause.reason or ""):
        return unauthorized(server)
    if isinstance(cause, socket.gaierror):
        return Problem(
            reason="NameLookupFailed",
            problem=f"The server's name {host} cannot be resolved.",
            fix=(
                "Check that the server is powered on and that this computer is on its network or "
                "VPN. Then check the address in your kubeconfig:"
            ),
            command="kubectl config view --minify",
        )
    is_unroutable = isinstance(cause, OSError) and cause.errno in {errno.EHOSTUNREACH, errno.ENETUNREACH}
    if isinstance(cause, TimeoutError) or is_unroutable:
        network = (
            f"Check that {host} is powered on, that this computer is on its network or VPN, and "
            f"that no firewall blocks TCP port {urlsplit(server).port or 443}. Then check the "
            f"services on {host}:"
        )
        return Problem(
            reason="NoRoute" if is_unroutable else "Timeout",
            problem="The server does not answer.",
            cause="There is no route to the server's address." if is_unroutable else "The request timed out.",
            fix="Check the services on this machine:" if is_loopback(server) else network,
            command=CHECK_SERVER,
        )
    if isinstance(cause, ConnectionRefusedError):
        return _refused(server)
    return Problem(
        reason="ConnectionFailed",
        problem="The connection to the server failed.",
        cause=str(error),
        fix=f"The server may be restarting. If this persists, check the services on {_machine_name(server)}:",
        command=CHECK_SERVER,
    )


def is_loopback(server: str) -> bool:
    """Return True if the URL of an API server points to this machine."""
    return hosts.is_loopback(_host(server))


def _host(server: str) -> str:
    return urlsplit(server).hostname or server


def _machine_name(server: str) -> str:
    return "this machine" if is_loopback(server) else _host(server)


def _refused(server: str) -> Problem:
    start = "If you stopped the cluster, start it with `sudo edgekube up`. " if is_loopback(server) else ""
    return Problem(
        reason="ConnectionRefused",
        problem="The server refused the connection.",
        cause=f"The API server is not running on {_machine_name(server)}, or it uses another port.",
        fix=f"{start}To find out why it is not running, check the services on {_machine_name(server)}:",
        command=CHECK_SERVER,
    )


def _renewal(server: str) -> tuple[str, str]:
    """Return instructions and a shell command for replacing an outdated kubeconfig."""
    if is_loopback(server):
        return "Update your kubeconfig:", "sudo edgekube user kubeconfig --merge"
    fix = (
        f"Write a new kubeconfig on {_host(server)} with the command below. Then copy the file "
        "to this computer and run `edgekube user kubeconfig --merge --from cluster.yaml` here."
    )
    return fix, f"sudo edgekube user kubeconfig --server {shlex.quote(server)} --into cluster.yaml"


def _untrusted(error: ssl.SSLCertVerificationError, server: str) -> Problem:
    host = _host(server)
    if error.verify_code in {NOT_YET_VALID, EXPIRED}:
        cause = "The server's certificate has expired or is not valid yet. A wrong clock is the usual reason."
        fix = f"Check the date on this computer. Then check it on {_machine_name(server)}:"
        command = "timedatectl"
    elif error.verify_code in {HOSTNAME_MISMATCH, IP_ADDRESS_MISMATCH}:
        cause = f"The server's certificate was not issued for {host}."
        fix = (
            f"Use an address that the server's certificate lists, or start the server with --tls-san {host}."
        )
        command = ""
    else:
        cause = (
            "Your kubeconfig has a different CA. The cluster was recreated, or another machine now "
            "has this address."
        )
        fix, command = _renewal(server)
    return Problem(
        reason="CertificateInvalid",
        problem="The server's certificate is not trusted.",
        cause=cause,
        fix=fix,
        command=command,
    )


def unauthorized(server: str) -> Problem:
    """Describe the problem and its remedy when the API server rejects the user's credentials."""
    fix, command = _renewal(server)
    return Problem(
        reason="Unauthorized",
        problem="The server rejected your credentials.",
        cause="The token or client certificate in your kubeconfig has expired or belongs to another cluster.",
        fix=fix,
        command=command,
    )


def _rejected(error: StatusError, server: str) -> Problem:
    if isinstance(error, Unauthorized):
        return unauthorized(server)
    if isinstance(error, Forbidden):
        return Problem(
            reason="Forbidden",
            problem="You are not allowed to read the state of this cluster.",
            cause=str(error),
            fix=(
                "Pass a namespace that you may read with -n, or ask an administrator to bind the "
                "ClusterRole view to your user. To list your permissions, run:"
            ),
            command="kubectl auth can-i --list",
        )
    if isinstance(error, NotFound):
        return Problem(
            reason="NotEdgekube",
            problem="This server is not an edgekube server.",
            fix="Select another context with --context. List your contexts:",
            command="kubectl config get-contexts",
        )
    return Problem(
        reason="ServerError",
        problem="The server answered with an error.",
        cause=str(error),
        fix=f"The server may be starting. If this persists, check the services on {_machine_name(server)}:",
        command=CHECK_SERVER,
    )
