"""Classifies the error messages of podman, Docker and their OCI runtimes, which have no error codes.

The messages also contain text that users choose. Commands and paths are quoted, so quoted text is ignored.
Image names cannot contain a space, so every pattern has several words.
"""

import re
from collections.abc import Mapping

from edgekube.host.runtime.base import ImagePullError, RegistryUnavailable

_PULL_CAUSES = {
    "ImageDiskFull": "no space left",
    "ImageWrongArchitecture": "no image found in (manifest list|image index)|no matching manifest",
    "RegistryRateLimited": "too many requests|rate limit|rate exceeded",
    "RegistryUntrusted": "x509: (certificate|cannot) |verify certificate|http response to https",
    "ImageAccessDenied": (
        "access denied|is denied|authentication required|invalid username|incorrect username|basic auth"
        r"|401 \(?unauthorized|403 \(?forbidden|: (denied|unauthorized)(: |$)"
    ),
    "RegistryUnreachable": (
        "dial tcp|timeout exceeded|(i/o|handshake) timeout|connection reset|unexpected eof|http status: 5"
    ),
    "ImageNotFound": "(manifest|name) unknown(: |$)|not found",
}
_START_CAUSES = {
    "ImageWrongArchitecture": "exec format error",
    "CommandNotFound": "executable file|open executable|process: exec: |no command (or entrypoint|specified)",
}


def without_quotations(message: str) -> str:
    """Remove the text in double quotes or backticks from a message."""
    return re.sub(r'"(?:\\.|[^"\\])*"?|`.*`', "", message)


def start_cause(message: str) -> str:
    """Return the problem reason for an error about a container, or "" if it is unknown."""
    return _classify(message, _START_CAUSES)


def pull_error(image: str, message: str) -> ImagePullError:
    """Return the exception for the error message of a pull."""
    cause = _classify(message, _PULL_CAUSES)
    error_type = RegistryUnavailable if cause == "RegistryUnreachable" else ImagePullError
    return error_type(f"{image}: {message}", problem_reason=cause)


def _classify(message: str, patterns: Mapping[str, str]) -> str:
    text = without_quotations(message).lower()
    return next((cause for cause, pattern in patterns.items() if re.search(pattern, text)), "")
