"""Parses the URLs of etcd stores. The query parameters have the same names as etcdctl's options."""

from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.etcd.client import Endpoint, TlsFiles

CLIENT_PORT = 2379
DEFAULT_PREFIX = "/edgekube"
URL_FORMAT = "etcd://HOST[:PORT],HOST…[/PREFIX]?cacert=FILE&cert=FILE&key=FILE"


def parse_url(url: str) -> tuple[list[Endpoint], TlsFiles, str]:
    """Return the endpoints, TLS files and key prefix of a URL. Raise StoreError if it is invalid."""
    location, _, query = url.removeprefix("etcd://").partition("?")
    hosts, _, prefix = location.rstrip("/").partition("/")
    files = {name: Path(file) for name, file in parse_qsl(query)}
    if files.keys() != {"cacert", "cert", "key"}:
        raise StoreError(f"{url}: an etcd URL must have the form {URL_FORMAT}")
    try:
        endpoints = [endpoint_of(f"//{host}") for host in hosts.split(",")]
    except ValueError as error:
        raise StoreError(f"{url}: {error}; an etcd URL must have the form {URL_FORMAT}") from error
    tls = TlsFiles(authority=files["cacert"], certificate=files["cert"], key=files["key"])
    return endpoints, tls, f"/{prefix}" if prefix else DEFAULT_PREFIX


def endpoint_of(url: str) -> Endpoint:
    """Return the host and port in an etcd member's URL. Raise ValueError if the URL is invalid."""
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("the etcd URL has no host")
    return parts.hostname, parts.port or CLIENT_PORT
