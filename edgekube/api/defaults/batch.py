"""Sets the defaults of Jobs and CronJobs (pkg/apis/batch/v1)."""

from edgekube.api.defaults import pod
from edgekube.api.defaults.fill import fill, fill_empty, items
from edgekube.lib.json_types import JsonObject

_JOB = {"completionMode": "NonIndexed", "suspend": False, "manualSelector": False}
_CRON_JOB = {
    "concurrencyPolicy": "Allow",
    "suspend": False,
    "successfulJobsHistoryLimit": 3,
    "failedJobsHistoryLimit": 1,
}
_BACKOFF = 6
_NO_BACKOFF_LIMIT = 2**31 - 1


def job(tree: JsonObject) -> None:
    """Set the defaults of a Job. A Job without labels gets the labels of its pod template."""
    spec = tree.setdefault("spec", {})
    if "completions" not in spec and "parallelism" not in spec:
        spec["completions"] = 1
    fill(spec, {"parallelism": 1, **_JOB})
    # If each index has its own backoff limit, the Job as a whole has no limit by default.
    fill(spec, {"backoffLimit": _NO_BACKOFF_LIMIT if "backoffLimitPerIndex" in spec else _BACKOFF})
    _failure_policy(spec)
    template = spec.setdefault("template", {})
    pod.template(template)
    labels = template["metadata"].get("labels")
    if labels and not tree.setdefault("metadata", {}).get("labels"):
        tree["metadata"]["labels"] = dict(labels)


def cron_job(tree: JsonObject) -> None:
    """Set the defaults of a CronJob and of its pod template."""
    spec = tree.setdefault("spec", {})
    fill_empty(spec, {"concurrencyPolicy": _CRON_JOB["concurrencyPolicy"]})
    fill(spec, _CRON_JOB)
    job_template = spec.setdefault("jobTemplate", {})
    job_template.setdefault("metadata", {})
    pod.template(job_template.setdefault("spec", {}).setdefault("template", {}))
    _on_conditions(job_template["spec"])


def _failure_policy(spec: JsonObject) -> None:
    _on_conditions(spec)
    by_default = "Failed" if "podFailurePolicy" in spec else "TerminatingOrFailed"
    fill(spec, {"podReplacementPolicy": by_default})


def _on_conditions(spec: JsonObject) -> None:
    for rule in items(spec.get("podFailurePolicy", {}), "rules"):
        for pattern in items(rule, "onPodConditions"):
            fill_empty(pattern, {"status": "True"})
