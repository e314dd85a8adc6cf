"""Annotations of Ingresses as people know them from ingress-nginx, HAProxy's controllers and Traefik. Pure."""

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
MAX_RANGES = 50
"""HAProxy counts milliseconds in 31 bits, and reads 64 words of a line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackendSettings:
    """How requests reach a backend; 0 is the proxy's default."""

    protocol: str = ""
    """HTTP, HTTPS, GRPC or GRPCS; "": as the Service says."""
    connect_seconds: int = 0
    server_seconds: int = 0
    tunnel_seconds: int = 0
    body_bytes: int = 0
    allowed: tuple[str, ...] = ()
    """CIDRs of the clients that are let in; (): all."""
    denied: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class IngressAnnotations:
    """What an Ingress' annotations come to; `closed`: it asks for a protection that it would not get."""

    backend: BackendSettings
    redirect: bool
    tls: bool
    closed: bool
    problems: tuple[str, ...]


def _amount(text: str, units: Mapping[str, int]) -> int:
    found = re.fullmatch(r"([0-9]{1,12})([a-z]?)", text.lower())
    if found is None or found[2] not in units:
        raise ValueError(f"must be a number, with one of the units {', '.join(filter(None, units))} or none")
    return int(found[1]) * units[found[2]]


def _seconds(text: str) -> int:
    return min(_amount(text, {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}), MAX_SECONDS)


def _bytes(text: str) -> int:
    return min(_amount(text, {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}), 1 << 60)


def _ranges(text: str) -> tuple[str, ...]:
    # An IPv6 zone may be any text.
    if text.count(",") >= MAX_RANGES or "%" in text:
        raise ValueError(f"must be at most {MAX_RANGES} CIDRs")
    return tuple(str(ip_network(part.strip(), strict=False)) for part in text.split(","))


def _protocol(text: str) -> str:
    if text.upper() not in {"HTTP", "HTTPS", "GRPC", "GRPCS"}:
        raise ValueError("must be HTTP, HTTPS, GRPC or GRPCS")
    return text.upper()


def _merged(value: Any, earlier: Any) -> Any:
    """Return what two annotations for one setting come to; of two lists of CIDRs neither may be dropped."""
    if isinstance(value, tuple) and set(value) != set(earlier):
        raise ValueError("another annotation lists other CIDRs")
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
"""Field of BackendSettings, its parser, and the names of its annotations."""
NO_SETTING = r"(force-)?ssl-redirect|router\.(tls|entrypoints)|websocket-services|proxy-(request-)?buffering|proxy-http-version"
"""Read apart, or asking for what is so anyway."""
PROTECTING = r"(basic-|o)?auth.*|router\.(middlewares|tls\.options)|.*list(-source-range)?"


def read_annotations(annotations: Mapping[str, str]) -> IngressAnnotations:
    """Return what the annotations of an Ingress ask for, and which of them are not followed."""
    known = {key: key.partition("/")[2] for key in sorted(annotations) if key.partition("/")[0] in DOMAINS}
    values = {name: annotations[key].strip() for key, name in known.items()}
    fields: dict[str, Any] = {}
    wrong = {}
    for key, name in known.items():
        row = next((row for row in SETTINGS if re.fullmatch(row[2], name)), None)
        try:
            if row is not None:
                value = row[1](annotations[key].strip())
                fields[row[0]] = _merged(value, fields.get(row[0], value))
            elif not re.fullmatch(NO_SETTING, name):
                wrong[key] = "not supported"
        except ValueError as error:
            wrong[key] = str(error)[:200]
    closing = {key for key in wrong if re.fullmatch(PROTECTING, known[key])}
    outcome = {True: "it may protect the site, which answers 503 until it is removed", False: "it is ignored"}
    entries = values.get("router.entrypoints", "")
    redirect = (
        "true" in {values.get("ssl-redirect"), values.get("force-ssl-redirect")} or entries == "websecure"
    )
    return IngressAnnotations(
        BackendSettings(**fields),
        redirect,
        tls="websecure" in entries or values.get("router.tls") == "true",
        closed=bool(closing),
        problems=tuple(f"{key}: {why}; {outcome[key in closing]}" for key, why in wrong.items()),
    )


def for_port(
    settings: BackendSettings, service: core_v1.Service, *, port: core_v1.ServicePort
) -> BackendSettings:
    """Return settings with the protocol of a Service's port: as for Traefik, TLS if it is 443 or named https…."""
    scheme = (
        service.metadata.annotations.get(f"{TRAEFIK}/service.serversscheme") or port.app_protocol
    ).lower()
    said = {"http": "HTTP", "ws": "HTTP", "https": "HTTPS", "wss": "HTTPS", "h2c": "GRPC", "grpc": "GRPC"}
    guessed = "HTTPS" if port.port == 443 or port.name.startswith("https") else ""
    return replace(
        settings, protocol=settings.protocol or said.get(scheme.removeprefix("kubernetes.io/"), guessed)
    )
