"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "e34806343e017b4c7994b60b1dba97349bc18ad6"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
