"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "2511cf6489bd7cd972dc11b15e3b47733bcd4303"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
