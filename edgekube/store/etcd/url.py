"""URLs of stores on etcd; the parameters are named as etcdctl's options."""

from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from edgekube.store.base import StoreError
from edgekube.store.etcd.client import Endpoint, TlsFiles

CLIENT_PORT = 2379
DEFAULT_PREFIX = "/edgekube"
FORM = "etcd://HOST[:PORT],HOST…[/PREFIX]?cacert=FILE&cert=FILE&key=FILE"


def parse_url(url: str) -> tuple[list[Endpoint], TlsFiles, str]:
    """Return the members, the files of TLS, and the prefix of keys; raises StoreError."""
    place, _, query = url.removeprefix("etcd://").partition("?")
    hosts, _, prefix = place.rstrip("/").partition("/")
    files = {name: Path(file) for name, file in parse_qsl(query)}
    if files.keys() != {"cacert", "cert", "key"}:
        raise StoreError(f"{url}: write it as {FORM}")
    try:
        endpoints = [endpoint_of(f"//{host}") for host in hosts.split(",")]
    except ValueError as error:
        raise StoreError(f"{url}: {error}; write it as {FORM}") from error
    tls = TlsFiles(authority=files["cacert"], certificate=files["cert"], key=files["key"])
    return endpoints, tls, f"/{prefix}" if prefix else DEFAULT_PREFIX


def endpoint_of(url: str) -> Endpoint:
    """Return host and port of one member's URL; raises ValueError."""
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("a host is missing")
    return parts.hostname, parts.port or CLIENT_PORT
