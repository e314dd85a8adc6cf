"""Generate the tables of the conditions of nodes, pods and workloads."""

from edgekube.agent.kubelet.status import health_conditions, node_status, preflight_conditions
from tools.generate.reference.pages import code, read_catalog, require_descriptions, table
from tools.generate.reference.source import Source

CATALOG = "conditions.toml"
OTHER_CATALOG = "object_conditions.toml"


def _other_kinds(source: Source) -> str:
    """Return the table of the conditions that pods and workloads can have."""
    kinds = read_catalog(OTHER_CATALOG)
    in_code = {
        name: ""
        for kind in kinds.values()
        for name in kind
        if any(f'"{name}"' in text for text in source.texts.values())
    }
    rows = [(kind, name, text) for kind, texts in kinds.items() for name, text in texts.items()]
    require_descriptions(in_code, [row[1:] for row in rows], catalog=OTHER_CATALOG)
    return table(("Kind", "Condition", "True when"), ((kind, code(name), text) for kind, name, text in rows))


def blocks(source: Source) -> dict[str, str]:
    """Return a table for each group of conditions."""
    groups = read_catalog(CATALOG)
    names = (
        "Ready",
        "NetworkUnavailable",
        "OverBudget",
        *node_status.PRESSURES,
        *health_conditions.CHECKS,
        *preflight_conditions.HEALTHY,
    )
    described = [pair for group in groups.values() for pair in group.items()]
    require_descriptions(dict.fromkeys(names, "agent/kubelet/status"), described, catalog=CATALOG)
    tables = {
        title: table(("Name", "True when"), ((code(name), text) for name, text in sorted(group.items())))
        for title, group in groups.items()
    }
    return tables | {"other kinds": _other_kinds(source)}
