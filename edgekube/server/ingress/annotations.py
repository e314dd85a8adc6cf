"""Parses the Ingress annotations of ingress-nginx, the HAProxy controllers and Traefik.

The functions in this module do no I/O.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Any

from edgekube.api.types import core_v1

TRAEFIK = "traefik.ingress.kubernetes.io"
DOMAINS = frozenset(
    {
        "nginx.ingress.kubernetes.io",
        "ingress.kubernetes.io",
        "nginx.org",
        "haproxy.org",
        "haproxy-ingress.github.io",
        TRAEFIK,
    }
)
MAX_SECONDS = 24 * 86400
"""The longest timeout, because HAProxy stores milliseconds in 31 bits."""
MAX_RANGES = 50
"""The maximum number of CIDRs in a list, because HAProxy reads at most 64 words per line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackendSettings:
    """The protocol, timeouts and limits for requests to a backend. Zero selects the proxy's default."""

    protocol: str = ""
    """HTTP, HTTPS, GRPC or GRPCS. If it is empty, the Service's port determines the protocol."""
    connect_seconds: int = 0
    server_seconds: int = 0
    tunnel_seconds: int = 0
    body_bytes: int = 0
    allowed: tuple[str, ...] = ()
    """The CIDRs of the clients that are allowed. If it is empty, all clients are allowed."""
    denied: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class IngressAnnotations:
    """The settings that result from the annotations of an Ingress.

    `closed` lists the annotations that request an access control that cannot be enforced. The backends then
    return 503. `problems` has a message for each invalid or unsupported annotation.
    """

    backend: BackendSettings
    redirect: bool | None
    """Whether to redirect HTTP requests for hosts with TLS, or None if no annotation decides it."""
    forces_redirect: bool
    """Whether to redirect HTTP requests even if `spec.tls` does not list their host."""
    tls: bool
    closed: frozenset[str]
    problems: Mapping[str, str]


def _amount(text: str, units: Mapping[str, int]) -> int:
    found = re.fullmatch(r"([0-9]{1,12})([a-z]?)", text.lower())
    if found is None or found[2] not in units:
        raise ValueError(
            f"must be a number, optionally followed by one of the units {', '.join(filter(None, units))}"
        )
    return int(found[1]) * units[found[2]]


def _seconds(text: str) -> int:
    return min(_amount(text, {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}), MAX_SECONDS)


def _bytes(text: str) -> int:
    return min(_amount(text, {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}), 1 << 60)


def _ranges(text: str) -> tuple[str, ...]:
    # Reject IPv6 zones (after "%"), because a zone may contain arbitrary text.
    if text.count(",") >= MAX_RANGES or "%" in text:
        raise ValueError(f"must be a list of at most {MAX_RANGES} CIDRs, without IPv6 zones (%)")
    return tuple(str(ip_network(part.strip(), strict=False)) for part in text.split(","))


def _protocol(text: str) -> str:
    if text.upper() not in {"HTTP", "HTTPS", "GRPC", "GRPCS"}:
        raise ValueError("must be HTTP, HTTPS, GRPC or GRPCS")
    return text.upper()


def _merged(value: Any, earlier: Any) -> Any:
    """Combine the values of two Ingress annotations for the same setting by taking the larger.

    If the values are CIDR lists, they must be equal, because it is not safe to ignore either list.
    """
    if isinstance(value, tuple) and set(value) != set(earlier):
        raise ValueError("another annotation for the same setting lists different CIDRs")
    return max(value, earlier)


SETTINGS: tuple[tuple[str, Callable[[str], Any], str], ...] = (
    ("protocol", _protocol, "backend-protocol|protocol"),
    ("protocol", lambda text: "HTTPS" if text == "true" else "HTTP", "server-ssl|secure-backends"),
    ("connect_seconds", _seconds, "proxy-connect-timeout|timeout-connect"),
    ("server_seconds", _seconds, "proxy-(read|send)-timeout|timeout-server"),
    ("tunnel_seconds", _seconds, "timeout-tunnel"),
    ("body_bytes", _bytes, "proxy-body-size|client-max-body-size"),
    ("allowed", _ranges, "(white|allow)list-source-range|allow-list|whitelist"),
    ("denied", _ranges, "denylist-source-range|deny-list|blacklist"),
)
"""Each entry has a field of BackendSettings, its parser, and a pattern for the annotation names."""
OTHER_KNOWN_ANNOTATIONS = (
    r"(force-)?ssl-redirect|router\.(tls|entrypoints)|websocket-services"
    r"|proxy-(request-)?buffering|proxy-http-version"
)
"""Annotations that are parsed separately, or that request the default behavior."""
SECURITY_ANNOTATIONS = r"(basic-|o)?auth.*|router\.(middlewares|tls\.options)|.*list(-source-range)?"


def read_annotations(annotations: Mapping[str, str]) -> IngressAnnotations:
    """Parse the annotations of an Ingress, and list those that are invalid or unsupported."""
    known = {key: key.partition("/")[2] for key in sorted(annotations) if key.partition("/")[0] in DOMAINS}
    values = {name: annotations[key].strip() for key, name in known.items()}
    fields: dict[str, Any] = {}
    errors = {}
    for key, name in known.items():
        setting = next((setting for setting in SETTINGS if re.fullmatch(setting[2], name)), None)
        try:
            if setting is not None:
                value = setting[1](annotations[key].strip())
                fields[setting[0]] = _merged(value, fields.get(setting[0], value))
            elif not re.fullmatch(OTHER_KNOWN_ANNOTATIONS, name):
                errors[key] = "not supported"
        except ValueError as error:
            errors[key] = str(error)[:200]
    unsupported_security = {key for key in errors if re.fullmatch(SECURITY_ANNOTATIONS, known[key])}
    outcome = {
        True: (
            "this annotation may be meant to restrict access, so the Ingress returns 503 until "
            "the annotation is removed"
        ),
        False: "it is ignored",
    }
    entries = values.get("router.entrypoints", "")
    is_forced = values.get("force-ssl-redirect") == "true" or entries == "websecure"
    return IngressAnnotations(
        BackendSettings(**fields),
        redirect=is_forced or {"true": True, "false": False}.get(values.get("ssl-redirect", "")),
        forces_redirect=is_forced,
        tls="websecure" in entries or values.get("router.tls") == "true",
        closed=frozenset(unsupported_security),
        problems={
            key: f"{key}: {reason}; {outcome[key in unsupported_security]}" for key, reason in errors.items()
        },
    )


def for_port(
    settings: BackendSettings, service: core_v1.Service, *, port: core_v1.ServicePort
) -> BackendSettings:
    """Fill in the backend protocol from a Service port, unless an annotation has set it.

    As in Traefik, a port without a known scheme uses TLS if its number is 443 or its name starts with
    "https".

    Args:
        settings: The settings from the annotations of the Ingress.
        service: The backend Service, which may have Traefik's `service.serversscheme` annotation.
    """
    scheme = (
        service.metadata.annotations.get(f"{TRAEFIK}/service.serversscheme") or port.app_protocol
    ).lower()
    protocols = {
        "http": "HTTP",
        "ws": "HTTP",
        "https": "HTTPS",
        "wss": "HTTPS",
        "h2c": "GRPC",
        "grpc": "GRPC",
    }
    guessed = "HTTPS" if port.port == 443 or port.name.startswith("https") else ""
    return replace(
        settings, protocol=settings.protocol or protocols.get(scheme.removeprefix("kubernetes.io/"), guessed)
    )
