"""Parse the names, addresses and numbers in flags and settings. An invalid value raises ValueError."""

import re
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
NODE_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?")
DOMAIN = r"(?a)(?![0-9.]+$)\w[\w-]{0,62}(\.\w[\w-]{0,62})*\.?"


def ip_address_text(text: str) -> str:
    """Parse an IP address and return its standard form. Reject 0.0.0.0 and `::`."""
    try:
        address = ip_address(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not an IP address") from error
    if address.is_unspecified:
        raise ValueError(
            f"{text} is a wildcard address, which clients cannot connect to. Use a specific IP address."
        )
    return str(address)


def host(text: str) -> str:
    """Validate an IP address or a host name. An empty string is accepted."""
    try:
        if text and not re.fullmatch(DOMAIN, text):
            ip_address(text)
    except ValueError as error:
        raise ValueError(
            f"{text!r} is not an IP address or a host name without a scheme and a port"
        ) from error
    return text


def server_url(text: str) -> str:
    """Validate the URL of a server. An empty string is accepted."""
    parts = urlsplit(text)
    if text and not (text.startswith("https://") and host(parts.hostname or "") and parts.port != 0):
        raise ValueError(f"{text!r} must be https://HOST:6443")
    return text


def agent_server_url(text: str) -> str:
    """Validate the URL of a server, or the wss:// URL of a reverse proxy in front of it."""
    if not text.startswith("wss://"):
        return server_url(text)
    parts = urlsplit(text)
    if not (re.fullmatch(r"(?a)[\w.:/\[\]~-]+", text) and host(parts.hostname or "") and parts.port != 0):
        raise ValueError("the URL must be wss://HOST[:PORT][/PATH]")
    return text


def port_number(text: str) -> int:
    """Parse a TCP port."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 1 << 16):
        raise ValueError(f"{text!r} is not a port number between 1 and 65535")
    return int(text)


def port_range(text: str) -> str:
    """Validate a value of the form FIRST-LAST, and return it unchanged."""
    first, dash, last = text.partition("-")
    if not dash or port_number(first) > port_number(last):
        raise ValueError(f"{text!r} is not a range of ports, such as 30000-32767")
    return text


def cidr_list(text: str) -> str:
    """Validate a comma-separated list of IP addresses and CIDRs, and return it as a list of CIDRs."""
    try:
        # The zone of an IPv6 address, which follows "%", could be any text.
        entries = text.replace(",", " ").split()
        return ",".join(str(ip_network(entry.partition("%")[0], strict=False)) for entry in entries)
    except ValueError as error:
        raise ValueError(f"{error}. Use a list such as 192.168.1.5,10.244.0.0/14") from error


def dns_label(text: str) -> str:
    """Validate a cluster name, which must be a DNS label or empty.

    The name becomes part of MQTT topics, cgroup names and directory names.
    """
    if text and LABEL.fullmatch(text) is None:
        raise ValueError(f"{text!r} is not a valid name. Use at most 63 lowercase letters, digits and '-'")
    return text


def dns_labels(text: str) -> str:
    """Validate a comma-separated list of DNS labels, and return it without spaces."""
    return ",".join(dns_label(name.strip()) for name in text.split(","))


def node_name(text: str) -> str:
    """Validate a node name. An empty string is accepted."""
    if text and NODE_NAME.fullmatch(text) is None:
        raise ValueError(
            f"{text!r} is not a valid node name. Use at most 63 lowercase letters, digits, '-' and '.'"
        )
    return text
