"""Names the earlier version of edgekube from which the tests upgrade."""

import os

BASELINE = "aec556b4f2d0f0f4ded8dbf11b8f921b58e4706e"
"""The last commit that users may have installed. docs/development/compatibility.md explains when it moves."""


def previous_commit() -> str:
    """Return the commit in $PREVIOUS, or the baseline if that variable is empty."""
    return os.environ.get("PREVIOUS") or BASELINE
