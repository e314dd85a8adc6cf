"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "7ce430f33e358ba4af739148d524e2215ab4cebc"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
