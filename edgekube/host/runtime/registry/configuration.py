"""Reads registry mirrors and credentials from podman's configuration files.

See containers-registries.conf(5) and containers-auth.json(5).
"""

import os
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.host.runtime.registry.keyring import matching_entries
from edgekube.lib.oci.reference import ImageReference

CONFIG_FOLDER = Path("/etc/containers")
KUBELET_AUTH_FILE = Path("/var/lib/kubelet/config.json")


@dataclass(frozen=True, slots=True)
class RegistryEndpoint:
    """A registry or mirror that serves an image, and the path of the repository on it."""

    host: str
    path: str
    insecure: bool = False
    url: str = ""
    """The root URL of the registry API. An empty string means `https://<host>/v2`."""
    namespace: str = ""
    """For a mirror, the registry whose image is requested. It is sent as the query parameter `ns`."""
    credentials: RegistryCredentials | None = None
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    fallback_address: str = ""
    """An IP address to try when a loopback address refuses the connection. In a sandbox, this is the host."""
    is_listed: bool = field(default=False, compare=False)
    """Whether the node's configuration names this host. A wildcard does not count."""


def registry_endpoints(
    reference: ImageReference, rules: Iterable[Mapping[str, Any]]
) -> list[RegistryEndpoint]:
    """Return the registry endpoints to try for an image, with the mirrors first.

    The list is empty if the registry is blocked. `rules` are the [[registry]] tables of podman's
    registries.conf.
    """
    name = reference.exact
    rule = max(
        (rule for rule in rules if _matches_prefix(_prefix(rule), name)),
        key=lambda r: len(_prefix(r)),
        default=None,
    )
    if rule is None:
        return [RegistryEndpoint(reference.host, reference.path)]
    if rule.get("blocked"):
        return []
    mirrors = [entry for entry in rule.get("mirror", ()) if _mirror_applies(entry, rule, reference)]
    return [_endpoint(entry, _prefix(rule), reference) for entry in (*mirrors, rule)]


def _prefix(rule: Mapping[str, Any]) -> str:
    return str(rule.get("prefix") or rule.get("location") or "")


def _matches_prefix(prefix: str, name: str) -> bool:
    if prefix.startswith("*."):
        return name.partition("/")[0].partition(":")[0].endswith(prefix[1:])
    return (
        bool(prefix)
        and name.startswith(prefix)
        and name[len(prefix) : len(prefix) + 1] in {"", "/", ":", "@"}
    )


def _mirror_applies(mirror: Mapping[str, Any], rule: Mapping[str, Any], reference: ImageReference) -> bool:
    """Return whether a registry mirror may be used for an image reference.

    A mirror can be limited to pulls by tag or to pulls by digest.
    """
    mode = mirror.get("pull-from-mirror") or ("digest-only" if rule.get("mirror-by-digest-only") else "all")
    return mode in {"all", "digest-only" if reference.digest else "tag-only"}


def _endpoint(entry: Mapping[str, Any], prefix: str, reference: ImageReference) -> RegistryEndpoint:
    location = str(entry.get("location") or "")
    repository = reference.repository
    if location:
        rest = (
            repository.partition("/")[2] if prefix.startswith("*.") else repository[len(prefix) :].lstrip("/")
        )
        repository = f"{location}/{rest}" if rest else location
    host, _, path = repository.partition("/")
    is_listed = host == (location or prefix).partition("/")[0]
    return RegistryEndpoint(host, path, insecure=bool(entry.get("insecure")), is_listed=is_listed)


def read_registries_conf(folder: Path = CONFIG_FOLDER) -> list[Mapping[str, Any]]:
    """Return the [[registry]] tables of registries.conf and its drop-in files.

    If two tables have the same prefix, the one in the later file wins.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is not valid TOML.
    """
    main = Path(os.environ.get("CONTAINERS_REGISTRIES_CONF") or folder / "registries.conf")
    found: dict[str, Mapping[str, Any]] = {}
    for path in (main, *sorted((folder / "registries.conf.d").glob("*.conf"))):
        if path.exists():
            for rule in tomllib.loads(path.read_text()).get("registry", ()):
                found[_prefix(rule)] = rule
    return list(found.values())


def stored_credentials(endpoint: RegistryEndpoint) -> RegistryCredentials | None:
    """Return the credentials that `podman login` or `docker login` stored for the registry."""
    home = Path.home()
    auth_file = os.environ.get("REGISTRY_AUTH_FILE")
    files = [
        Path(auth_file) if auth_file else Path(f"/run/containers/{os.getuid()}/auth.json"),
        home / ".config/containers/auth.json",
        KUBELET_AUTH_FILE,
        home / ".docker/config.json",
    ]
    for path in files:
        try:
            auths = msgspec.json.decode(path.read_bytes())["auths"]
        except (OSError, msgspec.DecodeError, KeyError, TypeError):
            continue
        for entry in matching_entries(auths, host=endpoint.host, path=endpoint.path):
            # Only one login is tried, so the login for `team` must not be chosen for `team2/app`.
            if Path(endpoint.path).is_relative_to(entry.path):
                return entry.credentials
    return None
