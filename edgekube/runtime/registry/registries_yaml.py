"""Reads registry mirrors, credentials and certificates from a registries.yaml file in the k3s format.

See "Private Registry Configuration" in the k3s documentation.
"""

import base64
import re
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from edgekube.lib.formats import yaml
from edgekube.runtime.base import ImagePullError, RegistryCredentials
from edgekube.runtime.registry.client import HUB_HOST
from edgekube.runtime.registry.configuration import RegistryEndpoint
from edgekube.runtime.registry.reference import DOCKER_HUB, ImageReference


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class _Mirror(_Section, frozen=True):
    endpoint: list[str] | None = None
    rewrite: dict[str, str] | None = None


class _Auth(_Section, frozen=True):
    username: str | int = ""
    password: str | int = ""
    auth: str = ""


class _Tls(_Section, frozen=True):
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    insecure_skip_verify: bool | None = None


class _Config(_Section, frozen=True):
    auth: _Auth | None = None
    tls: _Tls | None = None


class _Registries(_Section, frozen=True):
    mirrors: dict[str, _Mirror | None] | None = None
    configs: dict[str, _Config | None] | None = None


def configured_endpoints(file: Path, reference: ImageReference) -> list[RegistryEndpoint]:
    """Return the registry endpoints to try for an image, with the mirrors first.

    The list is empty if the registries.yaml `file` does not exist or has no settings for the image.

    Raises:
        ImagePullError: The file is unreadable or invalid.
    """
    try:
        registries = msgspec.convert(yaml.load(file.read_text()) or {}, _Registries)
        mirrors = registries.mirrors or {}
        mirror = mirrors.get(reference.host, mirrors.get("*")) or _Mirror()
        path = _rewritten(reference.path, mirror)
        plain = RegistryEndpoint(reference.host, reference.path)
        endpoints = [_mirror(url, path) for url in mirror.endpoint or ()]
        if all(endpoint.host != plain.host for endpoint in endpoints):
            endpoints.append(plain)
        found = [_configured(endpoint, registries) for endpoint in endpoints]
    except FileNotFoundError:
        return []
    except yaml.YamlError as error:
        # Omit the parser's message. It may quote a password, and this error appears in Events.
        raise ImagePullError(f"{file} is not valid YAML") from error
    except (OSError, ValueError, re.error, msgspec.ValidationError) as error:
        raise ImagePullError(f"{file}: {error}") from error
    return [] if found == [plain] else found


def _rewritten(path: str, mirror: _Mirror) -> str:
    for pattern, replacement in (mirror.rewrite or {}).items():
        if re.search(pattern, path):
            template = re.sub(r"\$\{?(\d+)\}?", r"\\g<\1>", replacement)
            # Replace only once. Unlike Go, Python would match "(.*)" again at the end of the string.
            return re.sub(pattern, template, path, count=1)
    return path


def _mirror(url: str, path: str) -> RegistryEndpoint:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    if parts.scheme not in {"http", "https"} or not parts.hostname or parts.username:
        raise ValueError("an endpoint must be http://HOST[:PORT] or https://HOST[:PORT]")
    return RegistryEndpoint(
        parts.netloc, path, url=f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/') or '/v2'}"
    )


def _configured(endpoint: RegistryEndpoint, registries: _Registries) -> RegistryEndpoint:
    configs = registries.configs or {}
    names = (endpoint.host, *((DOCKER_HUB, HUB_HOST) if endpoint.host in {DOCKER_HUB, HUB_HOST} else ()), "*")
    config = next((configs[name] for name in names if name in configs), None) or _Config()
    auth = config.auth or _Auth()
    tls = config.tls or _Tls()
    user, _, password = (
        base64.b64decode(auth.auth).decode() or f"{auth.username}:{auth.password}"
    ).partition(":")
    return replace(
        endpoint,
        credentials=RegistryCredentials(user, password) if user else None,
        insecure=bool(tls.insecure_skip_verify),
        ca_file=tls.ca_file,
        cert_file=tls.cert_file,
        key_file=tls.key_file,
    )
