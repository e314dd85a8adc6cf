"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "ffa3439f9a07a152305113a561d57bb94e2fd249"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
