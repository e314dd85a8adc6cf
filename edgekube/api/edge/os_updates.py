"""The Node annotation in which an agent reports pending security updates and the need for a reboot.

The agent reports what it has observed. The server decides whether that is recent enough to show.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_json

OS_UPDATES_ANNOTATION = "edgekube.io/os-updates"
"""The Node annotation with an `OsUpdates` object as JSON."""
MAX_LISTS_AGE_SECONDS = 7 * 86400
"""The age at which package lists prove nothing. Debian signs its security lists for the same period."""


class OsUpdates(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """The state of a node's operating system. None means unknown."""

    count: Annotated[int, msgspec.Meta(ge=0, le=99_999)] | None = None
    """The number of installed packages that have a newer version in the node's security lists."""
    manual: Annotated[int, msgspec.Meta(ge=0, le=99_999)] = 0
    """The number of those packages that `edgekube node upgrade --security` leaves to the owner."""
    lists_time: Annotated[int, msgspec.Meta(ge=0, le=1 << 33)] = 0
    """The Unix time at which the archive published those lists, or 0 if the node has none."""
    reboot_required: bool | None = None

    def current_count(self, now: float) -> int | None:
        """Return the count, or None if the date of the lists is too far from the Unix time `now`."""
        return self.count if abs(now - self.lists_time) < MAX_LISTS_AGE_SECONDS else None


def read_os_updates(annotations: Mapping[str, str]) -> OsUpdates:
    """Return the report in a Node's annotations. If it is missing or invalid, everything is unknown."""
    try:
        return decode_json(annotations.get(OS_UPDATES_ANNOTATION, "{}").encode(), OsUpdates)
    except MalformedData:
        return OsUpdates()
