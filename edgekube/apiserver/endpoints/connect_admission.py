"""Runs admission webhooks and policies for exec, attach, port-forward and proxy requests (CONNECT).

The object under review holds the options of the stream, such as core/v1 PodExecOptions. It is built from the
query string.
"""

from collections.abc import Iterable, Mapping

from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.request import truthy
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.lib.formats.integers import parse_unsigned
from edgekube.lib.json_types import JsonObject

OPTION_KINDS: Mapping[tuple[str, str], str] = {
    ("pods", "exec"): "PodExecOptions",
    ("pods", "attach"): "PodAttachOptions",
    ("pods", "portforward"): "PodPortForwardOptions",
    ("pods", "proxy"): "PodProxyOptions",
    ("services", "proxy"): "ServiceProxyOptions",
    ("nodes", "proxy"): "NodeProxyOptions",
    ("nodes", "ssh"): "NodeProxyOptions",
}
BOOLEAN_OPTIONS = ("stdin", "stdout", "stderr", "tty")
TEXT_OPTIONS = ("container", "path")


async def connect(context: RequestContext, query: Iterable[tuple[str, str]], *, path: str = "") -> None:
    """Run admission for a streaming request, and raise the error if it is rejected.

    Args:
        query: The query parameters, which may repeat. They must be the ones that the stream itself uses.
        path: The target path of a proxy request.
    """
    target = context.target
    kind = OPTION_KINDS.get((target.resource.plural, target.subresource))
    if kind is None or target.resource.group:
        return
    attributes = Attributes(
        verb="connect",
        target=target,
        obj=options_of(kind, [("path", path), *query]),
        user=context.request.user,
        kind=("v1", kind),
        warnings=context.warnings,
        audit_annotations=context.request.audit_annotations,
    )
    await context.services.registry.admission.review(attributes)


def options_of(kind: str, pairs: Iterable[tuple[str, str]]) -> JsonObject:
    """Build an options object, such as PodExecOptions, from the query of a CONNECT request.

    If an option with a single value is repeated, the first value counts, as it does for the stream.
    """
    tree: JsonObject = {"kind": kind, "apiVersion": "v1"}
    seen = set()
    for name, value in pairs:
        is_first = name not in seen
        seen.add(name)
        if name in BOOLEAN_OPTIONS and is_first and truthy(value):
            tree[name] = True
        elif name in TEXT_OPTIONS and is_first and value:
            tree[name] = value
        elif name == "command":
            tree.setdefault("command", []).append(value)
        elif name == "ports":
            tree.setdefault("ports", []).extend(filter(None, map(parse_unsigned, value.split(","))))
    return tree
