"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "57f9872afb44a47b8d9d86c6f8dbb45fc11a53b8"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
