"""Maps the reason of each problem to its severity, summary, remedy and troubleshooting section.

Each module holds the entries of one area, and docs/reference/problems.md is generated from them. A reason
stands for one cause, and is unique across all areas. A running agent does not import this package.
"""

from edgekube.lib.problems.catalog import (
    agents,
    connection,
    images,
    machine,
    nodes,
    objects,
    pods,
    processes,
    references,
    scheduling,
    servers,
    volumes,
)
from edgekube.lib.problems.entry import Entry

AREAS = (
    nodes,
    scheduling,
    images,
    pods,
    volumes,
    objects,
    references,
    servers,
    agents,
    processes,
    machine,
    connection,
)
CATALOG: dict[str, Entry] = {reason: entry for area in AREAS for reason, entry in area.ENTRIES.items()}
AGENT_REASONS = frozenset({*agents.ENTRIES, *processes.ENTRIES, *machine.ENTRIES})
"""The reasons that the server accepts from a node."""
UNKNOWN = Entry(summary="has a problem", remedy="Fix the cause that the message names.", docs="README.md")
"""The entry for any other reason, which a process of another version may report."""
FOLDER = "docs/troubleshooting/"
INDEX = FOLDER + UNKNOWN.docs


def section_of(reason: str) -> str:
    """Return the path of a reason's troubleshooting section, or INDEX if it has none.

    The documentation has no public URL. The Debian package installs these paths in /usr/share/doc/edgekube.
    """
    return FOLDER + CATALOG.get(reason, UNKNOWN).docs
