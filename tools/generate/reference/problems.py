"""Generate the tables of problems from their catalog, and check that the code agrees with the catalog."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from edgekube.api.edge.problems import LABELS
from edgekube.lib.problems.catalog import AREAS, CATALOG, FOLDER
from edgekube.lib.problems.entry import PLACEHOLDER, Entry
from tools.generate.reference.pages import code, table
from tools.generate.reference.source import Argument, Call, IncompleteReference, Source

PROVIDED = frozenset({"kind", "namespace", "name", "target", "log_command"})
"""The placeholders for which the code that raises a problem passes no value."""


def headings(page: str) -> dict[str, str]:
    """Return the headings of a Markdown page by their anchors, which follow the rules of GitHub."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", page)
    titles = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-"): title for title in titles}


def link(section: str, folder: Path) -> str:
    """Return the Markdown link to a troubleshooting section, or raise IncompleteReference."""
    page, _, anchor = section.partition("#")
    titles = headings((folder / page).read_text()) if (folder / page).exists() else {}
    title = titles.get(anchor) if anchor else next(iter(titles.values()), None)
    if title is None:
        raise IncompleteReference(f"A problem points to {FOLDER}{section}, which does not exist.")
    return f"[{title}](../troubleshooting/{section})"


def mistakes(source: Source) -> Iterator[str]:
    """Describe each call of `Problem` with an unknown reason, an unknown variant or a missing value.

    Only constant arguments are checked.
    """
    for call in source.calls("Problem"):
        values = call.argument(Argument("values")) or ast.Dict([], [])
        for reason in _constants(source, call, keyword="reason"):
            if reason not in CATALOG:
                yield f"{call.location} raises {reason}, which is not in the catalog."
                continue
            for variant in _constants(source, call, keyword="variant"):
                if variant and variant not in CATALOG[reason].variants:
                    yield f"{call.location} selects {variant}, which is not a variant of {reason}."
                elif isinstance(values, ast.Dict) and all(values.keys):
                    needed = set(PLACEHOLDER.findall(" ".join(CATALOG[reason].fix(variant)))) - PROVIDED
                    for name in sorted(needed - {getattr(key, "value", "") for key in values.keys}):
                        yield f"{call.location} raises {reason} without a value for {name}."


def _constants(source: Source, call: Call, *, keyword: str) -> list[str]:
    found = source.strings(call.path, call.argument(Argument(keyword)) or ast.Constant(""))
    return [each for each in found or () if "*" not in each]


def _advice(entry: Entry) -> str:
    """Return the remedy and its command as Markdown, with placeholders in uppercase."""
    remedy, command = entry.fix("").filled({"rating": ""})
    return f"{remedy} {code(command)}" if command else remedy


def blocks(source: Source, repository: Path) -> dict[str, str]:
    """Return one block with a section for each area of the catalog."""
    counts = Counter(reason for area in AREAS for reason in area.ENTRIES)
    errors = [
        f"{reason} is in several areas of the catalog." for reason, count in counts.items() if count > 1
    ]
    errors += mistakes(source)
    if errors:
        raise IncompleteReference("\n".join(errors))
    links = {docs: link(docs, repository / FOLDER) for docs in {each.docs for each in CATALOG.values()}}
    parts = []
    for area in AREAS:
        rows = (
            (
                code(reason),
                code(LABELS[each.severity]) + (" (external)" if each.is_external else ""),
                f"It {each.summary}.",
                _advice(each),
                links[each.docs],
            )
            for reason, each in sorted(area.ENTRIES.items())
        )
        parts += [
            f"## {area.__name__.rpartition('.')[2].replace('_', ' ').capitalize()}",
            (area.__doc__ or "").partition("\n")[0].replace("The problems", "These are the problems"),
            table(("Reason", "Severity", "Meaning", "Usual remedy", "Troubleshooting"), rows),
        ]
    return {"problems": "\n\n".join(parts)}
