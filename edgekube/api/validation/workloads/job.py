"""Validates Jobs and CronJobs (pkg/apis/batch/validation)."""

from edgekube.api import cron, names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.validation.common.label_selector import label_selector, matches
from edgekube.api.validation.workloads import job_policies, workload
from edgekube.lib.json_types import JsonObject

INDEXED = "Indexed"
MAX_INDEXED_PARALLELISM = 100_000
CRON_NAME_LENGTH = 52
_EXPLICIT_ZONE = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
MANY_COMPLETIONS = 100_000
"""Above this number of completions, a Job with backoffLimitPerIndex has stricter limits."""
LARGE_JOB_MAX_PARALLELISM = 10_000
LARGE_JOB_MAX_FAILED_INDEXES = 10_000
_NUMBERS = (
    "parallelism",
    "completions",
    "activeDeadlineSeconds",
    "backoffLimit",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
    "ttlSecondsAfterFinished",
)
_IMMUTABLE_FIELDS = (
    "completionMode",
    "podFailurePolicy",
    "backoffLimitPerIndex",
    "managedBy",
    "successPolicy",
    "selector",
)
_RESTARTS = ("Never", "OnFailure")
_UID = "controller-uid"
_NAME = "job-name"
_PREFIX = "batch.kubernetes.io/"
_WHILE_SUSPENDED = ("nodeSelector", "tolerations", "schedulingGates")


def job(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a Job."""
    spec = tree.get("spec", {})
    _generated(tree, errors)
    job_spec(spec, "spec", errors)
    selector = spec.get("selector")
    template = spec.get("template", {}).get("metadata", {}).get("labels", {})
    if selector is None:
        errors.required("spec.selector")
    else:
        label_selector(selector, "spec.selector", errors)
        if not matches(selector, template):
            errors.invalid(
                "spec.template.metadata.labels", template, "`selector` does not match template `labels`"
            )
    last = (spec.get("completions") or 0) - 1
    if spec.get("completionMode") == INDEXED and last >= 0:
        host = f"{tree.get('metadata', {}).get('name', '')}-{last}"
        for message in names.label(host):
            errors.invalid(
                "metadata.name",
                host,
                f"will not able to create pod with invalid DNS label: {host}: {message}",
            )


def job_spec(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the JobSpec of a Job or of a CronJob's template, except for its selector.

    Args:
        path: The field path of the JobSpec, for error messages.
    """
    for number in _NUMBERS:
        errors.at_least(spec, number, path)
    mode = spec.get("completionMode")
    if mode is not None:
        errors.one_of(spec, "completionMode", path, supported=(INDEXED, "NonIndexed"))
    _indexes(spec, path, errors)
    if "managedBy" in spec:
        manager = spec["managedBy"]
        errors.each(f"{path}.managedBy", manager, names.domain_prefixed_path(manager))
        if len(manager) > 63:
            errors.too_long(f"{path}.managedBy", 63)
    job_policies.failure_policy(spec, path, errors)
    job_policies.success_policy(spec, path, errors)
    if spec.get("podReplacementPolicy") is not None:
        allowed = ("Failed",) if "podFailurePolicy" in spec else ("Failed", "TerminatingOrFailed")
        errors.one_of(spec, "podReplacementPolicy", path, supported=allowed)
    _template(spec, path, errors)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the immutable fields of a Job.

    A suspended Job without active pods may change the node selection and the resources in its template
    (KEP-5440).

    Args:
        tree: The updated Job.
        old: The stored Job.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    for field in _IMMUTABLE_FIELDS:
        errors.unchanged(spec, before, field, "spec")
    _completions(spec, before, errors)
    template = spec.get("template", {})
    previous = before.get("template", {})
    status = old.get("status", {})
    is_suspended = is_condition_true(old, "Suspended")
    if before.get("suspend") and not status.get("active") and (is_suspended or not status.get("startTime")):
        template = _without_mutable_fields(template)
        previous = _without_mutable_fields(previous)
    if template != previous:
        errors.invalid("spec.template", spec.get("template"), "field is immutable")


def _completions(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    """Allow `completions` to change only in an Indexed Job, and only if it equals `parallelism`."""
    desired = spec.get("completions")
    previous = before.get("completions")
    if desired == previous:
        return
    if spec.get("completionMode") != INDEXED or desired is None or previous is None:
        errors.unchanged(spec, before, "completions", "spec")
    elif desired != spec.get("parallelism"):
        errors.invalid(
            "spec.completions",
            desired,
            f"can only be modified in tandem with spec.parallelism: {desired} != {spec.get('parallelism')}",
        )


def _without_mutable_fields(template: JsonObject) -> JsonObject:
    """Return a copy of a pod template without the fields that a suspended Job may change."""
    meta = dict(template.get("metadata", {}))
    spec = dict(template.get("spec", {}))
    for field in ("labels", "annotations"):
        meta.pop(field, None)
    for field in _WHILE_SUSPENDED:
        spec.pop(field, None)
    affinity = {key: value for key, value in spec.pop("affinity", {}).items() if key != "nodeAffinity"}
    for field in ("containers", "initContainers"):
        if field in spec:
            spec[field] = [{k: v for k, v in entry.items() if k != "resources"} for entry in spec[field]]
    return {**template, "metadata": meta, "spec": spec | ({"affinity": affinity} if affinity else {})}


def _generated(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the pod template labels and the selector that the API server generated for a Job."""
    spec = tree.get("spec", {})
    meta = tree.get("metadata", {})
    if spec.get("manualSelector") or spec.get("selector") is None:
        return
    labels = spec.get("template", {}).get("metadata", {}).get("labels", {})
    values = {_UID: meta.get("uid", ""), _NAME: meta.get("name", "")}
    expected = {f"{prefix}{name}": value for prefix in ("", _PREFIX) for name, value in values.items()}
    for key, value in expected.items():
        path = f"spec.template.metadata.labels[{key}]"
        if key not in labels:
            errors.required(path, f"must be '{value}'")
        elif labels[key] != value:
            errors.invalid(path, labels[key], f"must be '{value}'")
    if not matches(spec["selector"], expected):
        errors.invalid("spec.selector", spec["selector"], "`selector` not auto-generated")


def _indexes(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    completions = spec.get("completions")
    parallelism = spec.get("parallelism") or 0
    if spec.get("completionMode") == INDEXED:
        if completions is None:
            errors.required(f"{path}.completions", "when completion mode is Indexed")
        if parallelism > MAX_INDEXED_PARALLELISM:
            errors.invalid(
                f"{path}.parallelism",
                parallelism,
                f"must be less than or equal to {MAX_INDEXED_PARALLELISM} when completion mode is Indexed",
            )
        _failed_indexes(spec, path, errors)
    elif spec.get("backoffLimitPerIndex") is not None:
        errors.invalid(
            f"{path}.backoffLimitPerIndex", spec["backoffLimitPerIndex"], "requires indexed completion mode"
        )
    if spec.get("maxFailedIndexes") is not None and spec.get("backoffLimitPerIndex") is None:
        errors.required(f"{path}.backoffLimitPerIndex", "when maxFailedIndexes is specified")


def _failed_indexes(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    completions = spec.get("completions")
    max_failed = spec.get("maxFailedIndexes")
    if max_failed is not None and completions is not None and max_failed > completions:
        errors.invalid(f"{path}.maxFailedIndexes", max_failed, "must be less than or equal to completions")
    if spec.get("backoffLimitPerIndex") is None or (completions or 0) <= MANY_COMPLETIONS:
        return
    when = f"when completions are above {MANY_COMPLETIONS} and used with backoff limit per index"
    parallelism = spec.get("parallelism") or 0
    if parallelism > LARGE_JOB_MAX_PARALLELISM:
        errors.invalid(
            f"{path}.parallelism",
            parallelism,
            f"must be less than or equal to {LARGE_JOB_MAX_PARALLELISM} {when}",
        )
    if max_failed is None:
        errors.required(f"{path}.maxFailedIndexes", f"must be specified {when}")
    elif max_failed > LARGE_JOB_MAX_FAILED_INDEXES:
        errors.invalid(
            f"{path}.maxFailedIndexes",
            max_failed,
            f"must be less than or equal to {LARGE_JOB_MAX_FAILED_INDEXES} {when}",
        )


def _template(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    template = spec.get("template", {})
    workload.pod_template(template, f"{path}.template", errors)
    policy = template.get("spec", {}).get("restartPolicy")
    field_path = f"{path}.template.spec.restartPolicy"
    if policy not in _RESTARTS:
        if not policy or policy == "Always":
            errors.required(field_path, 'valid values: "OnFailure", "Never"')
        else:
            errors.unsupported(field_path, policy, ("OnFailure", "Never"))
    elif "podFailurePolicy" in spec and policy != "Never":
        errors.invalid(field_path, policy, 'only "Never" is supported when podFailurePolicy is specified')


def cron_job(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a CronJob.

    The name of each Job is the CronJob's name plus an 11-character suffix for the scheduled time. The
    CronJob's name must be short enough to allow for this suffix.
    """
    spec = tree.get("spec", {})
    name = tree.get("metadata", {}).get("name", "")
    if len(name) > CRON_NAME_LENGTH:
        errors.invalid("metadata.name", name, f"must be no more than {CRON_NAME_LENGTH} characters")
    _schedule(spec, errors)
    for number in ("startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"):
        errors.at_least(spec, number, "spec")
    errors.one_of(spec, "concurrencyPolicy", "spec", supported=("Allow", "Forbid", "Replace"))
    inner = spec.get("jobTemplate", {}).get("spec", {})
    path = "spec.jobTemplate.spec"
    if inner.get("manualSelector"):
        errors.unsupported(f"{path}.manualSelector", inner["manualSelector"], ("nil", "false"))
    if "selector" in inner:
        errors.invalid(f"{path}.selector", inner["selector"], "`selector` will be auto-generated")
    job_spec(inner, path, errors)


def _schedule(spec: JsonObject, errors: FieldErrors) -> None:
    text = spec.get("schedule", "")
    zone = spec.get("timeZone")
    if not text:
        errors.required("spec.schedule")
    elif "TZ" in text:
        errors.invalid(
            "spec.schedule", text, "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"
        )
    else:
        _cron("spec.schedule", text, "", errors=errors)
    if zone == "":
        errors.invalid("spec.timeZone", zone, "timeZone must be nil or non-empty string")
    elif zone is not None and zone.lower() == "local":
        errors.invalid("spec.timeZone", zone, _EXPLICIT_ZONE)
    elif zone is not None:
        _cron("spec.timeZone", "@daily", zone, errors=errors)


def _cron(path: str, text: str, zone: str, *, errors: FieldErrors) -> None:
    try:
        cron.parse(text, zone)
    except cron.CronError as error:
        errors.invalid(path, zone or text, str(error))
