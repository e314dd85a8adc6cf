"""Reads registry mirrors, credentials and certificates from a registries.yaml file in the k3s format.

See "Private Registry Configuration" in the k3s documentation.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

import msgspec

from edgekube.host.runtime.base import ImagePullError, RegistryCredentials
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.keyring import decode_auth
from edgekube.lib.formats import yaml
from edgekube.lib.oci.reference import (
    DOCKER_HUB,
    HUB_HOST,
    ImageReference,
    canonical_host,
    is_local_registry,
    parse_server,
)

Section = TypeVar("Section", bound=msgspec.Struct)


class _Mirror(msgspec.Struct, frozen=True):
    endpoint: list[str] | None = None
    rewrite: dict[str, str] | None = None


class _Auth(msgspec.Struct, frozen=True):
    username: str | None = None
    password: str | None = None
    auth: str | None = None
    identity_token: str | None = None


class _Tls(msgspec.Struct, frozen=True):
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    insecure_skip_verify: bool | None = None


class _Config(msgspec.Struct, frozen=True):
    auth: _Auth | None = None
    tls: _Tls | None = None


class _Registries(msgspec.Struct, frozen=True):
    """The whole file. An entry is checked only when it is used, so a mistake affects only its registry."""

    mirrors: dict[str, Any] | None = None
    configs: dict[str, Any] | None = None


def configured_endpoints(
    file: Path, reference: ImageReference, *, warn: Callable[[str], None]
) -> list[RegistryEndpoint]:
    """Return the registry endpoints to try for an image, with the mirrors first.

    The list is empty if the registries.yaml `file` does not exist or has no settings for the image. As in
    k3s, unknown keys and invalid endpoints are ignored. `warn` receives a message for each of them.

    Raises:
        ImagePullError: The file is unreadable, or the settings for this image are invalid.
    """
    plain = RegistryEndpoint(reference.host, reference.path)
    try:
        tree = yaml.load(file.read_text(), text_keys=_Auth.__struct_fields__) or {}
        registries = msgspec.convert(tree, _Registries)
        for location in _unknown_keys(tree, registries):
            warn(f"{file}: {location} is ignored")
        mirror = _section(registries.mirrors, _Mirror, host=reference.host)
        endpoints = []
        for number, url in enumerate(mirror.endpoint or (), start=1):
            try:
                endpoints.append(_mirror(url, _rewritten(reference.path, mirror), registry=reference.host))
            except ValueError:
                warn(
                    f"{file}: endpoint {number} of the mirror for {reference.host} is ignored, because it "
                    "does not have the form http://HOST[:PORT] or https://HOST[:PORT]"
                )
        if all(endpoint.host != plain.host for endpoint in endpoints):
            endpoints.append(plain)
        found = [_configured(endpoint, registries) for endpoint in endpoints]
    except FileNotFoundError:
        return []
    except yaml.YamlError as error:
        # Omit the parser's message. It may quote a password, and this error appears in Events.
        raise ImagePullError(f"{file} is not valid YAML") from error
    except (OSError, ValueError, IndexError, re.error) as error:
        raise ImagePullError(f"{file}: {error}") from error
    return [] if found == [plain] and not found[0].is_listed else found


def find_mistakes(file: Path) -> list[str]:
    """Return the errors and warnings that pulls from the registries in `file` would cause."""
    hosts = [DOCKER_HUB]
    with suppress(yaml.YamlError, OSError, ValueError):  # The loop below describes this error.
        registries = msgspec.convert(yaml.load(file.read_text()) or {}, _Registries)
        hosts += [*(registries.mirrors or ()), *(registries.configs or ())]
    warnings: list[str] = []
    try:
        for host in dict.fromkeys(hosts):
            configured_endpoints(file, ImageReference(host, "image"), warn=warnings.append)
    except ImagePullError as error:
        return [str(error)]
    return warnings


def _section(entries: dict[str, Any] | None, kind: type[Section], *, host: str) -> Section:
    """Return the entry of `mirrors` or `configs` for a host, or the entry `*`, or an empty entry."""
    entries = entries or {}
    same_host = (key for key in entries if parse_server(key) == (canonical_host(host), ""))
    key = host if host in entries else next(same_host, "*")
    try:
        return msgspec.convert(entries.get(key) or {}, kind)
    except msgspec.ValidationError as error:
        raise ValueError(f"the entry for {key} is invalid: {error}") from error


def _unknown_keys(tree: object, registries: _Registries) -> Iterator[str]:
    """Yield a description of each key that has no meaning."""
    sections: list[tuple[str, object, type[msgspec.Struct]]] = [("the top level", tree, _Registries)]
    sections += [(f"mirrors.{host}", entry, _Mirror) for host, entry in (registries.mirrors or {}).items()]
    for host, entry in (registries.configs or {}).items():
        if isinstance(entry, dict):
            sections += [
                (f"configs.{host}", entry, _Config),
                (f"configs.{host}.auth", entry.get("auth"), _Auth),
                (f"configs.{host}.tls", entry.get("tls"), _Tls),
            ]
    for location, section, kind in sections:
        for key in section if isinstance(section, dict) else ():
            if key not in kind.__struct_fields__:
                # If a space is missing after a colon, the key contains the value, which may be a password.
                name = re.split(r"[^\w.-]", key)[0]
                yield f"the unknown key {name!r} at {location}"


def _rewritten(path: str, mirror: _Mirror) -> str:
    for pattern, replacement in (mirror.rewrite or {}).items():
        if re.search(pattern, path):
            template = re.sub(r"\$\{(\w+)\}|\$(\d+|\w+)", r"\\g<\1\2>", replacement)
            # Replace only once. Unlike Go, Python would match "(.*)" again at the end of the string.
            return re.sub(pattern, template, path, count=1)
    return path


def _mirror(url: str, path: str, *, registry: str) -> RegistryEndpoint:
    if "://" not in url:
        is_plain = is_local_registry(host := url.partition("/")[0]) and not host.endswith(":443")
        url = f"{'http' if is_plain else 'https'}://{url}"
    parts = urlsplit(url)
    if parts.scheme not in {"http", "https"} or not parts.hostname or parts.username or parts.port == 0:
        raise ValueError("the endpoint is not a registry's URL")
    host = canonical_host(parts.netloc)
    is_mirror = host != canonical_host(registry)
    netloc = HUB_HOST if host == DOCKER_HUB else parts.netloc
    return RegistryEndpoint(
        host if is_mirror else registry,
        path,
        url=f"{parts.scheme}://{netloc}{parts.path.rstrip('/') or '/v2'}",
        namespace=registry if is_mirror else "",
    )


def _configured(endpoint: RegistryEndpoint, registries: _Registries) -> RegistryEndpoint:
    config = _section(registries.configs, _Config, host=endpoint.host)
    tls = config.tls or _Tls()
    listed = map(parse_server, registries.configs or ())
    is_listed = bool(endpoint.url) or (canonical_host(endpoint.host), "") in listed
    return replace(
        endpoint,
        # Any user can name a registry, which must not receive the password of the entry `*`.
        credentials=_credentials(config.auth or _Auth()) if is_listed else None,
        insecure=bool(tls.insecure_skip_verify),
        ca_file=tls.ca_file,
        cert_file=tls.cert_file,
        key_file=tls.key_file,
        is_listed=is_listed,
    )


def _credentials(auth: _Auth) -> RegistryCredentials | None:
    """Return the credentials of an `auth` section. The order of precedence is that of containerd."""
    if auth.username:
        return RegistryCredentials(auth.username, auth.password or "")
    if auth.identity_token:
        return RegistryCredentials("", auth.identity_token)
    return decode_auth(auth.auth) if auth.auth else None
