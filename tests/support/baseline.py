"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "2d6e9cfc2f75894660aaeee8406b2df409c0f011"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
