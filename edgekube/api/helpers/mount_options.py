"""Interprets the mount options of a PersistentVolume, for the API server's warnings and for the agent."""

from collections.abc import Iterable, Mapping

from edgekube.api.helpers.annotations import MOUNT_OPTIONS_ANNOTATION

RESTRICTIONS = {
    **{name: (name,) for name in ("ro", "noexec", "nosuid", "nodev", "nosymfollow")},
    **dict.fromkeys(("user", "users"), ("noexec", "nosuid", "nodev")),
    **dict.fromkeys(("owner", "group"), ("nosuid", "nodev")),
}
"""The options that restrict access to a bind mount, each with the flags that it sets (mount(8))."""
DEFAULTS = frozenset({"defaults", "bind", "rbind", "rw", "exec", "suid", "dev"})
"""The options that request what a bind mount does anyway."""


def effective_options(annotations: Mapping[str, str], spec_options: Iterable[str]) -> tuple[str, ...]:
    """Return a PersistentVolume's mount options. The annotation replaces the field (MountOptionFromSpec)."""
    if MOUNT_OPTIONS_ANNOTATION in annotations:
        return split_options([annotations[MOUNT_OPTIONS_ANNOTATION]])
    return tuple(spec_options)


def split_options(options: Iterable[str]) -> tuple[str, ...]:
    """Split entries such as "ro,noexec" into single options."""
    return tuple(name for entry in options for part in entry.split(",") if (name := part.strip()))


def restrictions(options: Iterable[str]) -> frozenset[str]:
    """Return the restricting flags that options set. A restriction wins over its opposite, such as `rw`."""
    return frozenset(flag for name in split_options(options) for flag in RESTRICTIONS.get(name, ()))
