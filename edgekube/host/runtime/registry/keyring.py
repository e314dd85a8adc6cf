"""Finds the credentials for an image in the `auths` section of a Docker configuration file.

Image pull Secrets and the files of `docker login` and `podman login` have this format. The matching rules are
those of the kubelet (pkg/credentialprovider/keyring.go in Kubernetes).
"""

import base64
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.lib.oci.reference import canonical_host, parse_server

MAX_SERVER_LENGTH = 512
"""Longer server names are ignored, because compiling a wildcard pattern takes time and memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyringEntry:
    """The credentials for the repositories on `host` whose paths start with `path`."""

    host: str
    """The host and the optional port. Each label of the host name may contain wildcards."""
    path: str
    credentials: RegistryCredentials

    @property
    def specificity(self) -> tuple[bool, int]:
        """A sort key that is greater for an entry that applies to fewer repositories."""
        return "*" not in self.host, len(self.path)


def matching_entries(auths: object, *, host: str, path: str) -> list[KeyringEntry]:
    """Return the entries that apply to a repository, most specific first. Malformed entries are skipped.

    Args:
        auths: The decoded `auths` section, which maps server names to logins.
        host: The repository's registry, with the port if it has one.
        path: The repository's path, such as `library/nginx`.
    """
    entries = []
    for server, login in auths.items() if isinstance(auths, dict) else ():
        pattern, prefix = parse_server(server)
        if (
            len(server) <= MAX_SERVER_LENGTH
            and _host_matches(canonical_host(host), pattern)
            and path.startswith(prefix)
            and (credentials := _credentials(login))
        ):
            entries.append(KeyringEntry(host=pattern, path=prefix, credentials=credentials))
    return sorted(entries, key=lambda entry: entry.specificity, reverse=True)


def decode_auth(auth: str) -> RegistryCredentials:
    """Decode an `auth` field, which is `USER:PASSWORD` in base64 with optional padding.

    Raises:
        ValueError: The field is malformed.
    """
    with suppress(ValueError):
        user, colon, password = base64.b64decode(f"{auth}==").decode().partition(":")
        if colon:
            return RegistryCredentials(user, password)
    raise ValueError("auth must be USER:PASSWORD, encoded in base64")


def _host_matches(host: str, pattern: str) -> bool:
    """Return whether a host matches a pattern. A wildcard never matches a dot or the port."""
    if "*" not in pattern:
        return host == pattern
    name, _, port = host.partition(":")
    name_pattern, _, pattern_port = pattern.partition(":")
    labels = name.split(".")
    patterns = name_pattern.split(".")
    return port == pattern_port and len(labels) == len(patterns) and all(map(fnmatchcase, labels, patterns))


def _credentials(login: object) -> RegistryCredentials | None:
    if not isinstance(login, dict):
        return None
    with suppress(ValueError):
        return decode_auth(str(login.get("auth", "")))
    if login.get("username"):
        return RegistryCredentials(str(login["username"]), str(login.get("password", "")))
    return None
