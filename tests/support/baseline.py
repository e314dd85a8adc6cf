"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "22cb96633ce1846af2a5c7fce6a913c90d8e96f9"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
