"""Generate the tables that state how each kind and each Warning event reaches the list of problems."""

import re

from edgekube.api.scheme import BUILT_IN
from edgekube.lib.problems import catalog
from tools.generate.reference import events
from tools.generate.reference.pages import code, read_catalog, require_descriptions, table
from tools.generate.reference.source import IncompleteReference

CATALOG = "coverage.toml"


def blocks() -> dict[str, str]:
    """Return both tables. Raise IncompleteReference if a decision is missing, or names an unknown problem."""
    groups = [each for each in read_catalog(events.CATALOG).values() if "Warning" in each]
    items = {
        "kinds": {each.kind: "api/kinds" for each in BUILT_IN},
        "events": {reason: events.CATALOG for each in groups for reason in each["Warning"]},
    }
    tables = {}
    for title, rows in read_catalog(CATALOG).items():
        described = [(name, text) for names, text in rows.items() for name in names.split()]
        require_descriptions(items[title], described, catalog=CATALOG)
        if unknown := set(re.findall(r"`([A-Z]\w+)`", " ".join(rows.values()))) - catalog.CATALOG.keys():
            raise IncompleteReference(f"{CATALOG} names unknown problems: {', '.join(sorted(unknown))}.")
        cells = ((code(*names.split()), text) for names, text in rows.items())
        tables[title] = table((title.capitalize(), "Problem"), cells)
    return tables
