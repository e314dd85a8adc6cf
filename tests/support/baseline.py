"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "46e95ab2955416c9554c8d19d6a2de60b3e6271a"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
