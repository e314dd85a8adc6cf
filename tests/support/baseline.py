"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "b7115ab9bc6b39ad8fd1e60928523d00606c0b15"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
