"""The wildcard rules that RBAC, audit policies, FlowSchemas and admission rules have in common."""

from collections.abc import Collection

WILDCARD = "*"


def matches_value(patterns: Collection[str], value: str) -> bool:
    """Return whether a list of verbs, API groups or similar names contains the value or "*"."""
    return WILDCARD in patterns or value in patterns


def matches_url(pattern: str, path: str) -> bool:
    """Return whether a `nonResourceURLs` entry matches a path. A trailing "*" matches any suffix."""
    return pattern == path or (pattern.endswith(WILDCARD) and path.startswith(pattern.removesuffix(WILDCARD)))
