"""Generate the tables of conditions and problems, each with a link to its troubleshooting section."""

import re
from collections.abc import Mapping
from pathlib import Path

from edgekube.agent.kubelet.status import health_conditions, node_status, preflight_conditions
from edgekube.lib.troubleshooting import FOLDER, SECTIONS, VOLUME_SECTIONS, WORKLOAD_SECTIONS
from edgekube.server.health import remedies
from edgekube.server.health.volume_plan import VOLUMES
from edgekube.server.health.workload_remedies import WORKLOADS
from tools.generate.reference.pages import code, read_catalog, require_descriptions, table
from tools.generate.reference.source import Argument, IncompleteReference, Source, passed_names

CATALOG = "conditions.toml"
OTHER_CATALOG = "object_conditions.toml"
OTHER_SEVERITIES = {"NoNodes": "`WARN`"}
"""The severities of the states that belong to no single node."""
PROBLEMS = {
    "Problem": Argument("reason"),
    "PreflightFailure": Argument("reason"),
    "ServerProblem": Argument("type"),
    "disk_remedy": Argument("reason", 0),
    "restore_problem": Argument("reason"),
    "cli/status/fail": Argument("reason", 0),
}
"""The functions and classes that create a problem, and the argument that is its reason."""


def headings(page: str) -> dict[str, str]:
    """Return the headings of a Markdown page by their anchors, which follow the rules of GitHub."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", page)
    titles = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-"): title for title in titles}


def links(sections: Mapping[str, tuple[str, ...]], folder: Path) -> dict[str, str]:
    """Return the Markdown link to the troubleshooting section of each reason.

    Raises:
        IncompleteReference: The pages in `folder` lack one of the sections.
    """
    found = {}
    for section, reasons in sections.items():
        page, _, anchor = section.partition("#")
        title = headings((folder / page).read_text()).get(anchor) if (folder / page).exists() else None
        if title is None:
            raise IncompleteReference(f"{reasons[0]} points to {FOLDER}{section}, which does not exist.")
        found |= dict.fromkeys(reasons, f"[{title}](../troubleshooting/{section})")
    return found


def require_sections(reasons: set[str], linked: Mapping[str, str]) -> None:
    """Raise IncompleteReference unless `linked` has a section for exactly these reasons."""
    errors = [f"{each} has no troubleshooting section. Add it to" for each in sorted(reasons - linked.keys())]
    errors += [f"{each} is no longer in the code. Remove it from" for each in sorted(linked.keys() - reasons)]
    if errors:
        raise IncompleteReference("\n".join(f"{each} edgekube/lib/troubleshooting.py." for each in errors))


def _severity(name: str) -> str:
    """Return the word with which `edgekube status` marks a condition or a state of a node."""
    remedy = {**remedies.STATES, **remedies.CONDITIONS}.get(name)
    if remedy is None or not remedy.remedy:
        return OTHER_SEVERITIES.get(name, "None")
    return code("WARN" if remedy.severity == "Warning" else "FAIL")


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


def _volumes(repository: Path) -> str:
    """Return the table of the problems that volumes can have."""
    linked = links(VOLUME_SECTIONS, repository / FOLDER)
    require_sections(set(VOLUMES), linked)
    rows = (
        (
            code(name),
            code("WARN" if text.severity == "Warning" else "FAIL"),
            f"The volume {text.summary}.",
            linked[name],
        )
        for name, text in VOLUMES.items()
    )
    return table(("Name", "Severity", "Meaning", "Troubleshooting"), rows)


def blocks(source: Source, repository: Path) -> dict[str, str]:
    """Return a table for each group of conditions and problems."""
    groups = read_catalog(CATALOG)
    problems = passed_names(source, PROBLEMS, indirect=groups.pop("indirect"), catalog=CATALOG)
    node_conditions = (
        "Ready",
        *node_status.PRESSURES,
        *health_conditions.CHECKS,
        *preflight_conditions.HEALTHY,
    )
    problems |= dict.fromkeys(node_conditions, "agent/kubelet/status")
    problems |= dict.fromkeys((*remedies.STATES, *remedies.CONDITIONS), "server/health/remedies.py")
    described = [pair for group in groups.values() for pair in group.items()]
    require_descriptions(problems, described, catalog=CATALOG)
    linked = links(SECTIONS, repository / FOLDER)
    require_sections(set(problems), linked)
    tables = {
        title: table(
            ("Name", "Meaning", "Troubleshooting"),
            ((code(name), text, linked[name]) for name, text in sorted(group.items())),
        )
        for title, group in groups.items()
    }
    for title in ("node conditions", "hardware conditions", "node states"):
        tables[title] = table(
            ("Name", "Severity", "Meaning", "Troubleshooting"),
            (
                (code(name), _severity(name), text, linked[name])
                for name, text in sorted(groups[title].items())
            ),
        )
    linked = links(WORKLOAD_SECTIONS, repository / FOLDER)
    require_sections(set(WORKLOADS), linked)
    rows = ((linked[reasons[0]], code(*sorted(reasons))) for reasons in WORKLOAD_SECTIONS.values())
    return tables | {
        "workloads": table(("Troubleshooting", "Problems"), rows),
        "volumes": _volumes(repository),
        "other kinds": _other_kinds(source),
    }
