"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "771d9d409b9a2aa022ffbb74c683fafced2ccb8e"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
