"""Generate the tables of annotations, labels, taints and other names."""

import ast
import re

from edgekube.api.edge import devices
from edgekube.server.controllers.nodes.health import CONDITION_TAINTS
from edgekube.server.ingress import annotations as ingress
from tools.generate.reference.pages import code, read_catalog, require_descriptions, table
from tools.generate.reference.source import Source

CATALOG = "annotations.toml"
OWN_NAME = re.compile(r"(\w+\.)?edgekube\.io/(\w[\w*.-]*)?")
"""A key in edgekube's domain, or the prefix of such keys. API paths do not match."""
FEATURE_LABEL = re.compile(r'labels\["([\w-]+)"\] =|f"([\w-]+-)\{')
"""An assignment in `feature_labels`, which gives the name of a label or the start of its name."""


def own_names(source: Source) -> dict[str, str]:
    """Return each name in the domain edgekube.io, with a module that contains it."""
    found = {}
    for path, text in source.texts.items():
        if re.search(r"edgekube\.io/\S*[\"']", text):
            nodes = list(ast.walk(source.tree(path)))
            parts = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
            for node in nodes:
                if isinstance(node, ast.Constant | ast.JoinedStr) and node not in parts:
                    found |= dict.fromkeys(filter(OWN_NAME.fullmatch, source.strings(path, node) or ()), path)
    return found


def _hardware_labels(source: Source) -> dict[str, str]:
    path = "host/board/peripherals.py"
    function = source.texts[path].partition("def feature_labels(")[2].partition("\ndef ")[0]
    names = [name or f"{start}*" for name, start in FEATURE_LABEL.findall(function)]
    return {devices.resource_name(name): path for name in (*devices.KINDS, *names)}


def _ingress_names() -> dict[str, str]:
    """Return the supported Ingress annotations, by expanding the patterns that match them."""
    pending = [*(pattern for *_, pattern in ingress.SETTINGS), ingress.OTHER_KNOWN_ANNOTATIONS]
    names = []
    for pattern in pending:
        if group := re.search(r"\(([^()]*)\)(\??)", pattern):
            choices = [*group[1].split("|"), *([""] if group[2] else [])]
            pending += [pattern[: group.start()] + each + pattern[group.end() :] for each in choices]
        else:
            names += pattern.replace("\\", "").split("|")
    return dict.fromkeys(names, "server/ingress/annotations.py")


def blocks(source: Source) -> dict[str, str]:
    """Return a table for each group of names."""
    groups = read_catalog(CATALOG)
    described = [
        (name, row[-1])
        for group in groups.values()
        for names, row in group["rows"].items()
        for name in names.split()
    ]
    everything = "\n".join(source.texts.values())
    found = {
        # The catalog selects which of Kubernetes' own keys are listed, but the code must still use them.
        **{name: "" for name, _ in described if "kubernetes.io/" in name and f'"{name}"' in everything},
        **dict.fromkeys(CONDITION_TAINTS.values(), "server/controllers/nodes/health.py"),
        **own_names(source),
        **_hardware_labels(source),
        **_ingress_names(),
    }
    require_descriptions(found, described, catalog=CATALOG)
    tables = {
        title: table(group["header"], ((code(*names.split()), *row) for names, row in group["rows"].items()))
        for title, group in groups.items()
    }
    return tables | {"ingress domains": "\n".join(f"- `{domain}/`" for domain in sorted(ingress.DOMAINS))}
