"""Facts about host names and IP addresses."""

from ipaddress import ip_address


def is_loopback(host: str) -> bool:
    """Return whether a host name or an IP address always refers to this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
