"""Explain why the API server could not be queried. The functions in this module do no I/O."""

import errno
import re
import socket
import ssl
from urllib.parse import urlsplit

from edgekube.api.edge.problems import CLUSTER
from edgekube.api.errors import Forbidden, NotFound, StatusError, Unauthorized
from edgekube.client.errors import Unreachable
from edgekube.lib.net import hosts
from edgekube.lib.problems import Problem

# The verification errors of OpenSSL, from its x509_vfy.h.
NOT_YET_VALID = 9
EXPIRED = 10
HOSTNAME_MISMATCH = 62
IP_ADDRESS_MISMATCH = 64


def explain(error: Unreachable | StatusError, server: str) -> Problem:
    """Return the problem behind a failed request to the API server at URL `server`."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return _untrusted(cause, server)
    if isinstance(error, Unauthorized) or (
        isinstance(cause, ssl.SSLError) and "ALERT" in (cause.reason or "")
    ):
        return unauthorized(server)
    reason, message = _rejected(error) if isinstance(error, StatusError) else _unreachable(error, server)
    return _problem(reason, message, server=server)


def reason_of(error: BaseException) -> str:
    """Return the problem reason for a failed connection, authentication or authorization, or else ""."""
    if isinstance(error, Forbidden):
        # Admission also answers with Forbidden, for example for an exceeded quota. A role does not fix that.
        # Kubernetes has no field for the difference, so compare the part that no webhook or policy can write.
        return "Forbidden" if re.match(r'(\S+ ("[^"]*" )?is )?forbidden: User "', str(error)) else ""
    return explain(error, "").reason if isinstance(error, Unreachable | Unauthorized) else ""


def unauthorized(server: str) -> Problem:
    """Return the problem that the API server rejects the user's credentials."""
    message = "The token or client certificate in your kubeconfig has expired or belongs to another cluster."
    return _problem("Unauthorized", message, server=server)


def is_loopback(server: str) -> bool:
    """Return True if the URL of an API server points to this machine."""
    return hosts.is_loopback(_host(server))


def _host(server: str) -> str:
    return urlsplit(server).hostname or server


def _machine_name(server: str) -> str:
    return "this machine" if is_loopback(server) else _host(server)


def _problem(reason: str, message: str, *, server: str, variant: str = "") -> Problem:
    port = str(urlsplit(server).port or 443)
    return Problem(
        reason=reason,
        message=message,
        subject=CLUSTER,
        variant=variant or ("Local" if is_loopback(server) else ""),
        values={"server": server, "host": _host(server), "port": port, "machine": _machine_name(server)},
    )


def _unreachable(error: Unreachable, server: str) -> tuple[str, str]:
    match error.__cause__:
        case socket.gaierror():
            return "NameLookupFailed", f"The server's name {_host(server)} cannot be resolved."
        case OSError(errno=errno.EHOSTUNREACH | errno.ENETUNREACH):
            return "NoRoute", "There is no route to the server's address."
        case TimeoutError():
            return "Timeout", "The request timed out."
        case ConnectionRefusedError():
            message = f"The API server is not running on {_machine_name(server)}, or it uses another port."
            return "ConnectionRefused", message
    return "ConnectionFailed", str(error)


def _rejected(error: StatusError) -> tuple[str, str]:
    if isinstance(error, NotFound):
        return "NotEdgekube", "The server does not have edgekube's API resources."
    return "Forbidden" if isinstance(error, Forbidden) else "ServerError", str(error)


def _untrusted(error: ssl.SSLCertVerificationError, server: str) -> Problem:
    if error.verify_code in {NOT_YET_VALID, EXPIRED}:
        cause = "The server's certificate has expired or is not valid yet. A wrong clock is the usual reason."
        return _problem("CertificateInvalid", cause, server=server, variant="Clock")
    if error.verify_code in {HOSTNAME_MISMATCH, IP_ADDRESS_MISMATCH}:
        cause = f"The server's certificate was not issued for {_host(server)}."
        return _problem("CertificateInvalid", cause, server=server, variant="Address")
    cause = "Your kubeconfig has a different CA. The cluster was recreated, or this is another machine."
    return _problem("CertificateInvalid", cause, server=server)
