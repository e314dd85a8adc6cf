"""Find out which build of edgekube is running."""

import sys
from pathlib import Path


def package_version() -> str:
    """Return the version of this program's Debian package, or "" if it is not from a package."""
    try:
        return (Path(sys.executable).parent.parent / "BUILD").read_text(errors="replace").strip()
    except OSError:
        return ""
