"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "d93d3bddc4328e0c22066e2b99923f794b55eb73"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
