"""Validate image references against the grammar of the CNCF Distribution (registry) project."""

import re

_DOMAIN = (
    r"(?:[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?(?:\.[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?)*"
    r"|\[[a-fA-F0-9:]+\])(?::[0-9]+)?"
)
_PART = r"[a-z0-9]+(?:(?:[._]|__|[-]+)[a-z0-9]+)*"
_NAME = rf"(?:{_DOMAIN}/)?{_PART}(?:/{_PART})*"
_REFERENCE = re.compile(
    rf"({_NAME})(?::\w[\w.-]{{0,127}})?(?:@[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{{32,}})?"
)
MAX_NAME_LENGTH = 255
MAX_REFERENCE_LENGTH = 1024
"""Longer text is not matched, because the pattern needs memory for each part of a name."""


def invalid_reference_reason(image: str) -> str:
    """Return the reason why an image reference is invalid, or "" if it is valid."""
    if len(image) > MAX_REFERENCE_LENGTH:
        return f"invalid reference format: longer than {MAX_REFERENCE_LENGTH} characters"
    found = _REFERENCE.fullmatch(image)
    if found is not None:
        return (
            "" if len(found[1]) <= MAX_NAME_LENGTH else "repository name must not be more than 255 characters"
        )
    if _REFERENCE.fullmatch(image.lower()):
        return f"invalid reference format: repository name ({image}) must be lowercase"
    return "invalid reference format"
