"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "2969cf463e2a937dcb9d7f11962731b645b01de3"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
