"""Validates names and other short strings, following k8s.io/apimachinery/pkg/util/validation.

Each validation function returns a list of error messages, which is empty if the value is valid.
"""

import ipaddress
import re
from collections.abc import Callable
from zlib import crc32

from edgekube.api.intstr import parse_percent

Rule = Callable[[str], list[str]]

_LABEL_FMT = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_SUBDOMAIN_FMT = _LABEL_FMT + r"(\." + _LABEL_FMT + ")*"
_LABEL_1035_FMT = "[a-z]([-a-z0-9]*[a-z0-9])?"
_QUALIFIED_FMT = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]"
_VALUE_FMT = f"({_QUALIFIED_FMT})?"
_KEY_FMT = "[-._a-zA-Z0-9]+"
_PERCENT_FMT = "[0-9]+%"
_HEADER_FMT = "[-A-Za-z0-9]+"

_WILDCARD_FMT = r"\*\." + _SUBDOMAIN_FMT
_PATH_FMT = r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+"

_LABEL = re.compile(_LABEL_FMT)
_WILDCARD = re.compile(_WILDCARD_FMT)
_PATH = re.compile(_PATH_FMT)
SUBDOMAIN = re.compile(_SUBDOMAIN_FMT)
_LABEL_1035 = re.compile(_LABEL_1035_FMT)
QUALIFIED = re.compile(_QUALIFIED_FMT)
_KEY = re.compile(_KEY_FMT)
_HEADER = re.compile(_HEADER_FMT)
_PORT_CHARACTERS = re.compile("[-a-z0-9]+")
_VARIABLE = re.compile("[ -<>-~]+")

LABEL_LENGTH = 63
SUBDOMAIN_LENGTH = 253
RBAC_NAME_LENGTH = 1024
MAX_MATCHED_LENGTH = 4096
"""A longer name is only reported as too long, because matching needs over 200 bytes for each of its dots."""


def _regex_error(text: str, pattern: str, *examples: str) -> str:
    """Append examples and the regular expression to an error message, as Kubernetes does."""
    shown = " or ".join(f"'{example}', " for example in examples)
    return f"{text} (e.g. {shown}regex used for validation is '{pattern}')"


_LABEL_ERROR = _regex_error(
    "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', "
    "and must start and end with an alphanumeric character",
    _LABEL_FMT,
    "my-name",
    "123-abc",
)
SUBDOMAIN_ERROR = _regex_error(
    "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', "
    "and must start and end with an alphanumeric character",
    _SUBDOMAIN_FMT,
    "example.com",
)
_WILDCARD_ERROR = _regex_error(
    "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, "
    "which must consist of lower case alphanumeric characters, '-' or '.' and end with an "
    "alphanumeric character",
    _WILDCARD_FMT,
    "*.example.com",
)
_PATH_ERROR = f"(regex used for validation is '{_PATH_FMT}')"
_LABEL_1035_ERROR = _regex_error(
    "a DNS-1035 label must consist of lower case alphanumeric characters or '-', "
    "start with an alphabetic character, and end with an alphanumeric character",
    _LABEL_1035_FMT,
    "my-name",
    "abc-123",
)
QUALIFIED_ERROR = _regex_error(
    "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an "
    "alphanumeric character",
    _QUALIFIED_FMT,
    "MyName",
    "my.name",
    "123-abc",
)
VALUE_ERROR = _regex_error(
    "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', "
    "and must start and end with an alphanumeric character",
    _VALUE_FMT,
    "MyValue",
    "my_value",
    "12345",
)
_KEY_ERROR = _regex_error(
    "a valid config key must consist of alphanumeric characters, '-', '_' or '.'",
    _KEY_FMT,
    "key.name",
    "KEY_NAME",
    "key-name",
)
_PERCENT_ERROR = _regex_error(
    "a valid percent string must be a numeric string followed by an ending '%'", _PERCENT_FMT, "1%", "93%"
)


_HEADER_ERROR = _regex_error(
    "a valid HTTP header must consist of alphanumeric characters or '-'", _HEADER_FMT, "X-Header-Name"
)


def _too_long(limit: int) -> str:
    return f"must be no more than {limit} bytes"


def _checked(text: str, limit: int, pattern: re.Pattern[str], error: str) -> list[str]:
    errors = [_too_long(limit)] if len(text.encode()) > limit else []
    return errors if len(text) > MAX_MATCHED_LENGTH or pattern.fullmatch(text) else [*errors, error]


def label(text: str) -> list[str]:
    """Validate an RFC 1123 label, which has at most 63 characters from a-z, 0-9 and `-`."""
    has_dots = "." in text and len(text) <= MAX_MATCHED_LENGTH and SUBDOMAIN.fullmatch(text)
    error = "must not contain dots" if has_dots else _LABEL_ERROR
    return _checked(text, LABEL_LENGTH, _LABEL, error)


def label_1035(text: str) -> list[str]:
    """Validate an RFC 1035 label, which is an RFC 1123 label that starts with a letter."""
    return _checked(text, LABEL_LENGTH, _LABEL_1035, _LABEL_1035_ERROR)


def subdomain(text: str) -> list[str]:
    """Validate an RFC 1123 subdomain, which is at most 253 bytes of dot-separated labels."""
    return _checked(text, SUBDOMAIN_LENGTH, SUBDOMAIN, SUBDOMAIN_ERROR)


def fully_qualified_domain(text: str) -> list[str]:
    """Validate a domain name that has at least two labels and may end with a dot."""
    name = text.removesuffix(".")
    if problems := subdomain(name):
        return problems
    if "." not in name:
        return ["should be a domain with at least two segments separated by dots"]
    return [problem for part in name.split(".") for problem in label(part)]


def search_domain(text: str) -> list[str]:
    """Validate a DNS search domain, which may contain underscores, end with a dot, or be a single dot."""
    name = re.sub(r"(?<=[^.])_(?=[^.])|(?<![^.])_(?=[a-z0-9])", "a", text.removesuffix("."))
    return [] if text == "." else subdomain(name)


def group_version(text: str) -> list[str]:
    """Validate the syntax of an `apiVersion`, which has at most one slash."""
    return [f"unexpected GroupVersion string: {text}"] if text.count("/") > 1 else []


def wildcard_subdomain(text: str) -> list[str]:
    """Validate a wildcard host of an Ingress, which is `*.` followed by a subdomain."""
    return _checked(text, SUBDOMAIN_LENGTH, _WILDCARD, _WILDCARD_ERROR)


def domain_prefixed_path(text: str) -> list[str]:
    """Validate a path such as `example.com/some/path`, as used for IngressClass controllers."""
    domain, _, path = text.partition("/")
    if not domain or not path:
        return ['must be a domain-prefixed path (such as "acme.io/foo")']
    errors = subdomain(domain)
    if not _PATH.fullmatch(path):
        errors.append(f"Invalid path {_PATH_ERROR}")
    return errors


def path_segment(text: str) -> list[str]:
    """Validate a name that only has to be usable as a URL path segment, such as an RBAC name."""
    if text in (".", ".."):
        return [f"may not be '{text}'"]
    return [f"may not contain '{bad}'" for bad in "/%" if bad in text]


def rbac_name(text: str) -> list[str]:
    """Validate the name of a role or a binding.

    Kubernetes does not limit its length. However, a request cannot delete an object whose name is too long
    for a URL.
    """
    errors = [_too_long(RBAC_NAME_LENGTH)] if len(text.encode()) > RBAC_NAME_LENGTH else []
    return errors + path_segment(text)


def short_path_segment(text: str) -> list[str]:
    """Validate an object name for the kinds that have no naming rule in Kubernetes.

    The name must be usable in a URL, in a storage key and in a printed table.
    """
    errors = [_too_long(SUBDOMAIN_LENGTH)] if len(text.encode()) > SUBDOMAIN_LENGTH else []
    return errors + (path_segment(text) if text.isprintable() else ["must be printable"])


def with_suffix(name: str, suffix: str) -> str:
    """Return the name of an object that is derived from another object, such as an Event or a ReplicaSet.

    If the result would exceed 253 bytes, the end of `name` is replaced with a checksum. Different names
    therefore still give different results.
    """
    encoded = name.encode()
    room = SUBDOMAIN_LENGTH - len(suffix.encode())
    if len(encoded) <= room:
        return name + suffix
    checksum = f"{crc32(encoded):08x}"
    return encoded[: room - len(checksum)].decode(errors="ignore") + checksum + suffix


def as_prefix(rule: Rule, text: str) -> list[str]:
    """Validate a `generateName` prefix with the name validator `rule`, but allow a trailing `-`."""
    return rule(f"{text[:-1]}a" if len(text) > 1 and text.endswith("-") else text)


def qualified(text: str) -> list[str]:
    """Validate the key of a label, an annotation or a taint, in the form `[prefix/]name`."""
    *prefixes, name = text.split("/", 2)
    if len(prefixes) > 1:
        return [
            (
                f"a qualified name {QUALIFIED_ERROR} with an optional DNS subdomain prefix and '/' "
                "(e.g. 'example.com/MyName')"
            )
        ]
    errors = []
    if prefixes:
        errors = [
            f"prefix part {error}"
            for error in (subdomain(prefixes[0]) if prefixes[0] else ["must be non-empty"])
        ]
    if not name:
        errors.append("name part must be non-empty")
    elif len(name.encode()) > LABEL_LENGTH:
        errors.append(f"name part {_too_long(LABEL_LENGTH)}")
    return errors if QUALIFIED.fullmatch(name) else [*errors, f"name part {QUALIFIED_ERROR}"]


def label_value(text: str) -> list[str]:
    """Validate the value of a label."""
    return _checked(text, LABEL_LENGTH, QUALIFIED, VALUE_ERROR) if text else []


def config_key(text: str) -> list[str]:
    """Validate a key of a ConfigMap or Secret, which must be usable as a file name."""
    errors = _checked(text, SUBDOMAIN_LENGTH, _KEY, _KEY_ERROR)
    if text in (".", ".."):
        errors.append(f"must not be '{text}'")
    elif text.startswith(".."):
        errors.append("must not start with '..'")
    return errors


def variable(text: str) -> list[str]:
    """Validate the name of an environment variable."""
    if _VARIABLE.fullmatch(text):
        return []
    return [
        "a valid environment variable name must consist only of printable ASCII characters other than '='"
    ]


def header(text: str) -> list[str]:
    """Validate the name of an HTTP header."""
    return [] if _HEADER.fullmatch(text) else [_HEADER_ERROR]


def port_number(number: int) -> list[str]:
    """Validate a port number."""
    return [] if 1 <= number <= 65535 else ["must be between 1 and 65535, inclusive"]


def port_name(text: str) -> list[str]:
    """Validate a port name, which must be an IANA service name (RFC 6335)."""
    errors = [_too_long(15)] if len(text) > 15 else []
    if not _PORT_CHARACTERS.fullmatch(text):
        errors.append("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)")
    if not any("a" <= letter <= "z" for letter in text):
        errors.append("must contain at least one letter (a-z)")
    if "--" in text:
        errors.append("must not contain consecutive hyphens")
    if text.startswith("-") or text.endswith("-"):
        errors.append("must not begin or end with a hyphen")
    return errors


def port(value: int | str) -> list[str]:
    """Validate a port that is given as a number or as a name."""
    return port_number(value) if isinstance(value, int) else port_name(value)


def percent(text: str) -> list[str]:
    """Validate a percentage such as `25%`."""
    return [_PERCENT_ERROR] if parse_percent(text) is None else []


_ZEROS = re.compile(r"(^|[./])0[0-9]")
MAPPED = "IPv4-mapped IPv6 address"


def ip_address(text: str) -> list[str]:
    """Validate an IPv4 or IPv6 address, and reject ambiguous forms (KEP-4858)."""
    invalid = ["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"]
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return ["must not have leading 0s"] if _is_ipv4_with_leading_zeros(text) else invalid
    if "%" in text:
        return invalid
    return [f"must not be an {MAPPED}"] if getattr(address, "ipv4_mapped", None) else []


def cidr(text: str) -> list[str]:
    """Validate a CIDR."""
    invalid = ["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"]
    address, slash, length = text.partition("/")
    if not slash or not length.isdecimal():
        return invalid
    try:
        interface = ipaddress.ip_interface(text)
    except ValueError:
        return (
            ["must not have leading 0s in IP or prefix length"]
            if _is_ipv4_with_leading_zeros(address)
            else invalid
        )
    if _ZEROS.search(text) and interface.version == 4:
        return ["must not have leading 0s in IP or prefix length"]
    if getattr(interface.ip, "ipv4_mapped", None):
        return [f"must not have an {MAPPED}"]
    return (
        []
        if interface.ip == interface.network.network_address
        else ["must not have bits set beyond the prefix length"]
    )


def _is_ipv4_with_leading_zeros(text: str) -> bool:
    """Return whether a string would be a valid IPv4 address without its leading zeros."""
    parts = text.split(".")
    return len(parts) == 4 and all(part.isdecimal() and len(part) < 5 and int(part) < 256 for part in parts)
