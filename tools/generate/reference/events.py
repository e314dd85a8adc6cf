"""Generate the tables of event reasons."""

from tools.generate.reference.pages import code, read_catalog, require_descriptions, table
from tools.generate.reference.source import Argument, Source, passed_names

CATALOG = "events.toml"
RECORDERS = {
    "normal": Argument("reason", 1),
    "warning": Argument("reason", 1),
    "node_event": Argument("reason", 0),
    "pod_event": Argument("reason", 1),
    "repaired": Argument("reason", 0),
    "node_warning": Argument("reason", 1),
    "Event": Argument("reason"),
    "EventOnce": Argument("reason", 1),
    "EventReport": Argument("reason", 6),
    "EventToRecord": Argument("reason", 1),
    "NodeEvent": Argument("reason", 4),
    "server/ingress/_add_problem": Argument("reason", 1),
    "agent/kubelet/admission/rejection": Argument("reason", 0),
    "agent/kubelet/images/report_event": Argument("reason", 0),
}
"""The functions and classes that create an event, and the argument that is its reason."""


def blocks(source: Source) -> dict[str, str]:
    """Return a table for each group of events."""
    groups = read_catalog(CATALOG)
    found = passed_names(source, RECORDERS, indirect=groups.pop("indirect"), catalog=CATALOG)
    for name in groups.pop("not_events"):
        found.pop(name, None)
    rows = {
        title: sorted((reason, kind, text) for kind, texts in group.items() for reason, text in texts.items())
        for title, group in groups.items()
    }
    described = [(reason, text) for group in rows.values() for reason, _, text in group]
    require_descriptions(found, described, catalog=CATALOG)
    return {
        title: table(("Reason", "Type", "Meaning"), ((code(reason), *rest) for reason, *rest in group))
        for title, group in rows.items()
    }
