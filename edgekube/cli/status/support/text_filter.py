"""Remove possible secrets from logs and messages.

No pattern recognizes every password, so the filter works the other way around. It keeps only the words that
occur in edgekube's own source code, the names of the cluster's objects, short numbers, times and private
addresses. The source code contains every message that edgekube logs, and enough English for most others.
"""

import builtins
import errno
import ipaddress
import os
import re
from collections.abc import Iterable
from pathlib import Path

import edgekube
from edgekube.api.edge.failure_causes import PROBE_FAILED

MASK = "***"
TOKEN = r"\w+(?:[.+-]+\w+)*"  # noqa: S105 - a pattern
"""A word, a number or a name. It is kept or removed as a whole."""
ADDRESS = r"(?<![\w.\]])(?:\d{1,3}(?:\.\d{1,3}){3}|(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]{0,4}(?!\.\d))(?!\w)"
TIME = r"\d{4}-\d\d-\d\d(?:T\d\d:\d\d:\d\d(?:\.\d{1,9})?(?:Z|[+-]\d\d:?\d\d)?)?(?!\w)"
NUMBER = r"v?\d{1,5}(?:\.\d{1,6}){0,2}(?:[kmgt]i?b?|[mun]?s|[hd])?"
"""A port, an amount or a version. A longer number could be a PIN or a Wi-Fi key."""
KERNEL_WORDS = "under-voltage undervoltage normalised over-current ext4-fs oom-kill brcmfmac"
"""The words of important kernel messages. Listing them here adds them to the source code."""
PRIVATE_PARTS = (
    # The user, the password, the path and the query of a URL. Each word is searched once, in linear time.
    r"(?<!\S)(?P<kept>(?>\S*?://))\S+(?=@)",
    r"(?P<kept>://[^\s/?#]+[/?#])[^\s\"']+",
    # A user and a password without a scheme. In an image's name, `@` can also start a digest.
    r"(?<!\S)(?!\S*://)[^\s:]*+:\S+(?=@(?!sha\d+:))",
    # The rest of a line that announces a credential or the output of an app.
    r"(?P<kept>(?:pass(?:word|wd|phrase)?|pwd|psk|secret|token|key|auth(?:orization)?)[\"']?\s*[=:]\s*).+",
    r"(?P<kept>--(?:password|token|secret) |bearer ).+",
    rf"(?P<kept>{PROBE_FAILED}|probe warning|(?:poststart|prestop) ?hook).+",
)
"""These are removed even if they consist of known words."""


def read_vocabulary() -> frozenset[str]:
    """Return the words of edgekube's source code and of the system's error messages, in lowercase."""
    package = Path(edgekube.__file__).parent
    words = {*dir(builtins), *errno.errorcode.values(), *map(os.strerror, errno.errorcode)}
    for file in package.rglob("*.py"):
        module = ".".join(file.relative_to(package.parent).with_suffix("").parts)
        words.update(file.read_text(encoding="utf-8").split(), (file.name, module))
    tokens = set(re.findall(TOKEN, " ".join(words).lower()))
    return frozenset(tokens.union(".".join(tokens).split(".")))


def without_public_addresses(text: str) -> str:
    """Mask the IP addresses that would identify the owner's Internet connection."""
    return re.sub(ADDRESS, lambda match: MASK if _is_public(match[0]) else match[0], text)


class TextFilter:
    """Masks everything in a text that is not among the `known` words and names."""

    def __init__(self, known: Iterable[str]) -> None:
        self._known = frozenset(each.lower() for each in known)
        self._pieces = re.compile(rf"(?P<time>{TIME})|(?P<address>{ADDRESS})|{TOKEN}")

    def apply(self, text: str) -> str:
        """Return the text without its possible secrets."""
        for pattern in PRIVATE_PARTS:
            text = re.sub(
                pattern, lambda match: match.groupdict().get("kept", "") + MASK, text, flags=re.IGNORECASE
            )
        return re.sub(r"\S+", lambda match: self._known_prefix(match[0]), text)

    def _known_prefix(self, word: str) -> str:
        """Cut a word at its first unknown token, because a password can contain punctuation."""
        for match in self._pieces.finditer(word):
            token = match[0].lower()
            is_address = match["address"] and _is_private(token)
            if not (is_address or match["time"] or token in self._known or re.fullmatch(NUMBER, token)):
                return word[: match.start()] + MASK
        return word


def _is_public(text: str) -> bool:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    return address.is_global and not address.is_multicast


def _is_private(text: str) -> bool:
    """Return whether a match of ADDRESS is harmless. It can also be a time of day or a MAC address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return bool(re.fullmatch(r"\d\d:\d\d:\d\d", text))
    return not _is_public(text)
