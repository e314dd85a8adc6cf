"""Raises the limit on open files: every connection is one."""

import resource

OPEN_FILES = 65_536
"""Enough for a fleet; more would slow down programs that walk through all possible descriptors."""


def raise_limit() -> None:
    """Raise the soft limit of this process and its children, 1,024 by default, as far as the hard one lets."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
