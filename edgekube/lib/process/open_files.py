"""Raises the limit on open files, because every network connection uses a file descriptor."""

import resource

OPEN_FILES = 65_536
"""The desired limit, which is enough for a fleet. More would slow programs that loop over all descriptors."""


def raise_limit() -> None:
    """Raise the soft limit on open files to OPEN_FILES, or to the hard limit if that is lower.

    The default is 1,024. Child processes inherit the new limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    desired = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < desired:
        resource.setrlimit(resource.RLIMIT_NOFILE, (desired, hard))
