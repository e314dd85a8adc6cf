"""Choose the package's version so that dpkg orders builds correctly. See deb-version(7).

0.2.0~20270105093000.812-151234    a commit before the tag v0.2.0
0.2.0-151234                       the tag v0.2.0
0.2.0-152001                       the same tag, built after Debian updated its Python
0.2.0+20270301120000.840-152001    a later commit, such as one that updates the lock file
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from edgekube.install.steps import output_of

PACKAGED = ("edgekube", "firmware_config", "requirements", "tools/deb", "pyproject.toml")
"""The parts of a checkout that determine the package's contents."""
REVISION_EPOCH = int(datetime(2023, 1, 1, tzinfo=UTC).timestamp())


@dataclass(frozen=True, kw_only=True)
class Checkout:
    """The state of the source code.

    Attributes:
        changed: The time of the last commit or of a later uncommitted change, in seconds since 1970.
        commits: The number of commits. It orders the commits that a rebase created in the same second.
        after_tag: Whether the history contains the tag of the project's version.
        on_tag: Whether the source code is exactly that tag.
    """

    changed: int
    commits: int = 0
    after_tag: bool = False
    on_tag: bool = False


def inspect_checkout(source: Path, version: str) -> Checkout:
    """Describe a Git clone or an unpacked source archive. `version` is the project's version."""
    if not (source / ".git").exists():
        files = (path for name in PACKAGED for path in (source / name, *(source / name).rglob("*")))
        return Checkout(changed=_newest(path for path in files if path.is_file() and path.suffix != ".pyc"))

    def git(*arguments: str) -> str:
        return output_of(("git", "-C", source, *arguments)).strip()

    edited = git("diff", "--name-only", "HEAD", "--", *PACKAGED).splitlines()
    edited += git("ls-files", "--others", "--exclude-standard", "--", *PACKAGED).splitlines()
    # Deleting a file changes the time of its directory.
    existing = (
        next(path for path in (source / name, *(source / name).parents) if path.exists()) for name in edited
    )
    return Checkout(
        changed=max(int(git("log", "-1", "--format=%ct")) + bool(edited), _newest(existing)),
        commits=int(git("rev-list", "--count", "HEAD")),
        after_tag=bool(git("tag", "--merged", "HEAD", f"v{version}")),
        on_tag=bool(git("tag", "--points-at", "HEAD", f"v{version}")) and not edited,
    )


def package_version(version: str, checkout: Checkout, *, bundled_dates: Iterable[int]) -> str:
    """Return the Debian version of a build.

    Args:
        version: The project's version (PEP 440).
        checkout: The state of the source code, which includes the lock files.
        bundled_dates: The release date of each bundled Debian package, in seconds since 1970. Each date is
            converted to hours since 2023, and the sum becomes the Debian revision. A sum is used because it
            grows whenever any of the packages is updated.
    """
    upstream = re.sub(r"\.?(a|b|rc|dev)", r"~\1", version)
    if not checkout.on_tag:
        separator = "+" if checkout.after_tag else "~"
        changed = datetime.fromtimestamp(checkout.changed, UTC)
        upstream += f"{separator}{changed:%Y%m%d%H%M%S}.{checkout.commits}"
    revision = sum(max(date - REVISION_EPOCH, 0) // 3600 for date in bundled_dates)
    return f"{upstream}-{revision}"


def _newest(paths: Iterable[Path]) -> int:
    return max((int(path.stat().st_mtime) for path in paths), default=0)
