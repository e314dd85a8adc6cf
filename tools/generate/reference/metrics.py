"""Generate the tables of Prometheus metrics.

Most metrics are read from the calls of `MetricFamily` in the code. A module that computes the names of its
metrics is run with minimal input instead.
"""

import ast
import importlib
from collections.abc import Collection, Iterable, Iterator
from unittest.mock import Mock

from edgekube.api.edge.problems import ProblemList
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.flowcontrol import dispatcher
from edgekube.apiserver.kubelet.metrics import PAGES
from edgekube.client.control import queue_metrics
from edgekube.lib.metrics import MetricFamily
from edgekube.server.health import metrics as board_metrics
from tools.generate.reference.pages import FOLDER, code, table
from tools.generate.reference.source import Call, IncompleteReference, Source

KUBELET_MODULES = ("apiserver/kubelet/metrics.py", "agent/app/kubelet_api/server.py")
CONTAINER_LABELS = ("container", "id", "image", "name", "namespace", "pod")
"""The labels that all container metrics of cAdvisor share. The page lists them once, above the table."""
_USAGE = {"cpu": {"time": "2026-01-01T00:00:00Z"}}
REPORT = {
    "node": {"nodeName": "node", "kubelet": {"version": "v1.0.0", "metrics": {}}, **_USAGE},
    "pods": [
        {
            "podRef": {"namespace": "default", "name": "pod", "uid": "1"},
            "volume": [{"pvcRef": {"name": "claim"}}],
            "network": _USAGE["cpu"],
            "probes": [{"container": "main", "type": "Readiness", "result": "successful"}],
            "containers": [{"name": "main", "disks": [{"device": "/dev/sda"}], **_USAGE}],
            **_USAGE,
        }
    ],
}
"""A node's report with one item of each kind, so that every metric of the kubelet has its labels."""


def _admission_metrics() -> Iterator[MetricFamily]:
    metrics = AdmissionMetrics()
    metrics.controller(object(), "create", "admit", rejected=False).observe(0)
    metrics.step("create", "admit", rejected=False).observe(0)
    metrics.webhook("hook", "CREATE", "admit", 0, code=200, rejected=False)
    metrics.refused("hook", "CREATE", "admit", error="no_error", code=400)
    metrics.failed_open("hook", "admit")
    return metrics.collect()


def _literal(call: Call) -> MetricFamily | None:
    """Return the metric that a call creates, or None if it depends on a local variable."""
    arguments = ", ".join(map(ast.unparse, call.node.args[:4] if call.node else ()))
    module = importlib.import_module(f"edgekube.{call.path.removesuffix('.py').replace('/', '.')}")
    try:
        name, kind, text, labels = eval(arguments, dict(vars(module)))
    except NameError:
        return None
    return MetricFamily(name, kind, text, labels, ())


def server_metrics(source: Source) -> list[MetricFamily]:
    """Return the metrics of the server, without samples.

    Raises:
        IncompleteReference: A module computes the name of a metric, and is not known to this function.
    """
    computed: dict[str, Iterable[MetricFamily]] = {
        "apiserver/base/admission_metrics.py": _admission_metrics(),
        "apiserver/flowcontrol/dispatcher.py": dispatcher.FlowDispatcher(Mock()).collect(),
        "client/control/queue_metrics.py": queue_metrics.collect_metrics((), 0),
        "server/health/metrics.py": (
            *board_metrics.collect_metrics((), {}),
            *board_metrics.collect_problem_metrics(ProblemList()),
            *board_metrics.collect_volume_metrics((), now=0),
        ),
    }
    found = [family for families in computed.values() for family in families]
    for call in source.calls("MetricFamily"):
        if call.path not in {*computed, *KUBELET_MODULES}:
            if (family := _literal(call)) is None:
                raise IncompleteReference(
                    f"{call.location} computes a metric. Add its collector to {FOLDER}/metrics.py."
                )
            found.append(family)
    return found


def metric_table(families: Iterable[MetricFamily], *, shared_labels: Collection[str] = ()) -> str:
    """Return the table of some metrics, without the `shared_labels` that the page lists elsewhere.

    Raises:
        IncompleteReference: A metric has no help text.
    """
    rows = [
        (
            code(each.name),
            each.type,
            code(*(label for label in each.labels if label not in shared_labels)) or "None",
            each.help,
        )
        for each in sorted(families, key=lambda each: each.name)
    ]
    if missing := [name for name, *_, text in rows if not text.strip()]:
        raise IncompleteReference(f"These metrics have no help text: {', '.join(missing)}")
    return table(("Metric", "Type", "Additional labels" if shared_labels else "Labels", "Description"), rows)


def blocks(source: Source) -> dict[str, str]:
    """Return the tables of the server's metrics, and one table for each page of a node."""
    groups: dict[str, list[MetricFamily]] = {
        f"node {page}": list(read(REPORT)) for page, read in PAGES.items()
    }
    prefixes = {"edgekube_": "boards", "scheduler_": "controllers", "workqueue_": "controllers"}
    for family in server_metrics(source):
        group = next(
            (name for start, name in prefixes.items() if family.name.startswith(start)), "API server"
        )
        groups.setdefault(group, []).append(family)
    shared = {"node metrics/cadvisor": CONTAINER_LABELS}
    return {
        title: metric_table(families, shared_labels=shared.get(title, ()))
        for title, families in groups.items()
    }
