"""String formats that Kubernetes validates (kube-openapi strfmt)."""

import base64
import binascii
import ipaddress
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime
from urllib.parse import urlsplit

from edgekube.lib.formats.duration import parse_openapi_duration

_UUID = re.compile(
    r"[0-9a-f]{8}-?[0-9a-f]{4}-?([1-5])?[0-9a-f]{3,4}-?[0-9a-f]{4}-?[0-9a-f]{12}", re.IGNORECASE
)
_MAC = re.compile(r"([0-9a-f]{2}[:-]){5}[0-9a-f]{2}", re.IGNORECASE)
_HOST = re.compile(
    r"([a-zA-Z0-9_]([a-zA-Z0-9_-]{0,61}[a-zA-Z0-9_])?\.)*[a-zA-Z0-9_]([a-zA-Z0-9_-]{0,61}[a-zA-Z0-9_])?\.?"
)
_EMAIL = re.compile(r"[^@\s]+@[^@\s]+")


def _validity_check(parse: Callable[[str], object]) -> Callable[[str], bool]:
    """Return a function that checks whether `parse` accepts a string."""

    def check(text: str) -> bool:
        try:
            parse(text)
        except (ValueError, binascii.Error):
            return False
        return True

    return check


def _date_time(text: str) -> datetime:
    if "T" not in text.upper() or not re.search(r"(Z|[+-]\d\d:\d\d)$", text, re.IGNORECASE):
        raise ValueError(text)
    return datetime.fromisoformat(text)


def _uri(text: str) -> None:
    # Only the start of the text is checked. Python would keep all of it in the cache of parsed URLs.
    if not urlsplit(text[:2048]).scheme and not text.startswith("/"):
        raise ValueError(text)


CHECKS: Mapping[str, Callable[[str], bool]] = {
    "date-time": _validity_check(_date_time),
    "datetime": _validity_check(_date_time),
    "date": _validity_check(date.fromisoformat),
    "duration": _validity_check(parse_openapi_duration),
    "ipv4": _validity_check(ipaddress.IPv4Address),
    "ipv6": _validity_check(ipaddress.IPv6Address),
    "cidr": lambda text: (
        "/" in text and _validity_check(lambda t: ipaddress.ip_network(t, strict=False))(text)
    ),
    "mac": lambda text: _MAC.fullmatch(text) is not None,
    "uuid": lambda text: _UUID.fullmatch(text) is not None,
    "hostname": lambda text: len(text) <= 253 and _HOST.fullmatch(text) is not None,
    "email": lambda text: _EMAIL.fullmatch(text) is not None,
    "uri": _validity_check(_uri),
    "byte": _validity_check(lambda text: base64.b64decode(text, validate=True)),
}
