"""Describes how to connect to the extension API server that an APIService points to."""

import base64
import binascii
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote

from edgekube.apiserver.base.user import User
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.tls import verifying_context

REMOTE_HEADER_PREFIX = "x-remote-"
"""The prefix of the headers that only a front proxy may send. They are removed from client requests."""


class InvalidCaBundle(EdgekubeError):
    """The caBundle of an APIService contains no valid certificate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FrontProxy:
    """The PEM files of the front proxy's client certificate and key.

    Extension API servers trust the X-Remote-* user headers only from a client with this certificate.
    """

    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class ExtensionServer:
    """An extension API server, which serves one API group version behind a Service."""

    name: str
    group: str
    version: str
    namespace: str
    service: str
    port: int
    bundle: str = ""
    """The CA bundle, as base64-encoded PEM."""
    insecure: bool = False

    @property
    def host(self) -> str:
        """The DNS name that the extension API server's certificate must contain."""
        return f"{self.service}.{self.namespace}.svc"

    @property
    def root(self) -> str:
        """The URL path of the extension API server's discovery document."""
        return f"/apis/{self.group}/{self.version}"


def extension_server_of(api_service: JsonObject) -> ExtensionServer | None:
    """Return the extension API server of an APIService, or None if the APIService is local."""
    spec = api_service["spec"]
    service = spec.get("service")
    if service is None:
        return None
    return ExtensionServer(
        name=api_service["metadata"]["name"],
        group=spec.get("group", ""),
        version=spec["version"],
        namespace=service["namespace"],
        service=service["name"],
        port=service.get("port", 443),
        bundle=spec.get("caBundle", ""),
        insecure=bool(spec.get("insecureSkipTLSVerify")),
    )


@lru_cache(maxsize=64)
def tls_context(bundle: str, proxy: FrontProxy | None, *, insecure: bool) -> ssl.SSLContext:
    """Return the TLS context for connections to an extension API server.

    Args:
        bundle: The CA bundle as base64-encoded PEM, or "" to use the system's CAs.
        proxy: The client certificate to present, if any.
        insecure: Whether to skip verification of the server's certificate.

    Raises:
        InvalidCaBundle: The bundle cannot be parsed.
    """
    try:
        context = verifying_context(cadata=base64.b64decode(bundle).decode() if bundle else None)
    except (ValueError, binascii.Error, ssl.SSLError) as error:
        raise InvalidCaBundle(
            f"the APIService's caBundle cannot be read as base64-encoded PEM certificates: {error}"
        ) from error
    if insecure:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if proxy is not None:
        context.load_cert_chain(proxy.certificate, proxy.key)
    return context


def headers_of(user: User) -> Iterable[tuple[str, str]]:
    """Yield the X-Remote-* headers that identify a user to an extension API server.

    See "Authenticating Proxy" in the Kubernetes documentation.
    """
    yield "X-Remote-User", user.name
    if user.uid:
        yield "X-Remote-Uid", user.uid
    for group in user.groups:
        yield "X-Remote-Group", group
    for key, values in user.extra.items():
        for value in values:
            yield f"X-Remote-Extra-{quote(key, safe='')}", value
