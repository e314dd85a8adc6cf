"""Validation of Jobs (pkg/apis/batch/validation)."""

from edgekube.api import cron, names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.label_selector import label_selector, matches
from edgekube.api.validation.workloads import job_policies as pod_failure
from edgekube.api.validation.workloads import workload
from edgekube.lib.json_types import JsonObject

INDEXED = "Indexed"
MOST_INDEXED = 100_000
CRON_NAME_LENGTH = 52
_EXPLICIT_ZONE = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
MANY_COMPLETIONS = 100_000
MOST_PARALLEL_THEN = 10_000
MOST_FAILED_THEN = 10_000
_NUMBERS = (
    "parallelism",
    "completions",
    "activeDeadlineSeconds",
    "backoffLimit",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
    "ttlSecondsAfterFinished",
)
_FROZEN = (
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
    """Check a Job."""
    spec = tree.get("spec", {})
    _generated(tree, errors)
    job_spec(spec, "spec", errors)
    chosen = spec.get("selector")
    template = spec.get("template", {}).get("metadata", {}).get("labels", {})
    if chosen is None:
        errors.required("spec.selector")
    else:
        label_selector(chosen, "spec.selector", errors)
        if not matches(chosen, template):
            errors.invalid(
                "spec.template.metadata.labels", template, "`selector` does not match template `labels`"
            )
    last = (spec.get("completions") or 0) - 1
    if spec.get("completionMode") == INDEXED and last >= 0:
        host = f"{tree.get('metadata', {}).get('name', '')}-{last}"
        for why in names.label(host):
            errors.invalid(
                "metadata.name", host, f"will not able to create pod with invalid DNS label: {host}: {why}"
            )


def job_spec(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a JobSpec, of a Job or of a CronJob's template; selectors are a Job's own affair."""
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
    pod_failure.failure_policy(spec, path, errors)
    pod_failure.success_policy(spec, path, errors)
    if spec.get("podReplacementPolicy") is not None:
        allowed = ("Failed",) if "podFailurePolicy" in spec else ("Failed", "TerminatingOrFailed")
        errors.one_of(spec, "podReplacementPolicy", path, supported=allowed)
    _template(spec, path, errors)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change; a suspended Job without pods may get other nodes and resources (KEP-5440)."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    for field in _FROZEN:
        errors.unchanged(spec, before, field, "spec")
    _completions(spec, before, errors)
    template = spec.get("template", {})
    had = before.get("template", {})
    status = old.get("status", {})
    noticed = any(
        (one["type"], one["status"]) == ("Suspended", "True") for one in status.get("conditions", ())
    )
    if before.get("suspend") and not status.get("active") and (noticed or not status.get("startTime")):
        template = _movable(template)
        had = _movable(had)
    if template != had:
        errors.invalid("spec.template", spec.get("template"), "field is immutable")


def _completions(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    """An Indexed Job may grow and shrink, as long as it runs all its indexes at once."""
    wanted = spec.get("completions")
    had = before.get("completions")
    if wanted == had:
        return
    if spec.get("completionMode") != INDEXED or wanted is None or had is None:
        errors.unchanged(spec, before, "completions", "spec")
    elif wanted != spec.get("parallelism"):
        errors.invalid(
            "spec.completions",
            wanted,
            f"can only be modified in tandem with spec.parallelism: {wanted} != {spec.get('parallelism')}",
        )


def _movable(template: JsonObject) -> JsonObject:
    """Return a template without node affinity, tolerations and resources, which may change."""
    meta = dict(template.get("metadata", {}))
    spec = dict(template.get("spec", {}))
    for field in ("labels", "annotations"):
        meta.pop(field, None)
    for field in _WHILE_SUSPENDED:
        spec.pop(field, None)
    affinity = {key: value for key, value in spec.pop("affinity", {}).items() if key != "nodeAffinity"}
    for field in ("containers", "initContainers"):
        if field in spec:
            spec[field] = [{k: v for k, v in one.items() if k != "resources"} for one in spec[field]]
    return {**template, "metadata": meta, "spec": spec | ({"affinity": affinity} if affinity else {})}


def _generated(tree: JsonObject, errors: FieldErrors) -> None:
    """Check the labels and selector that the server made."""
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
        if parallelism > MOST_INDEXED:
            errors.invalid(
                f"{path}.parallelism",
                parallelism,
                f"must be less than or equal to {MOST_INDEXED} when completion mode is Indexed",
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
    most = spec.get("maxFailedIndexes")
    if most is not None and completions is not None and most > completions:
        errors.invalid(f"{path}.maxFailedIndexes", most, "must be less than or equal to completions")
    if spec.get("backoffLimitPerIndex") is None or (completions or 0) <= MANY_COMPLETIONS:
        return
    when = f"when completions are above {MANY_COMPLETIONS} and used with backoff limit per index"
    parallelism = spec.get("parallelism") or 0
    if parallelism > MOST_PARALLEL_THEN:
        errors.invalid(
            f"{path}.parallelism", parallelism, f"must be less than or equal to {MOST_PARALLEL_THEN} {when}"
        )
    if most is None:
        errors.required(f"{path}.maxFailedIndexes", f"must be specified {when}")
    elif most > MOST_FAILED_THEN:
        errors.invalid(
            f"{path}.maxFailedIndexes", most, f"must be less than or equal to {MOST_FAILED_THEN} {when}"
        )


def _template(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    template = spec.get("template", {})
    workload.pod_template(template, f"{path}.template", errors)
    policy = template.get("spec", {}).get("restartPolicy")
    here = f"{path}.template.spec.restartPolicy"
    if policy not in _RESTARTS:
        if not policy or policy == "Always":
            errors.required(here, 'valid values: "OnFailure", "Never"')
        else:
            errors.unsupported(here, policy, ("OnFailure", "Never"))
    elif "podFailurePolicy" in spec and policy != "Never":
        errors.invalid(here, policy, 'only "Never" is supported when podFailurePolicy is specified')


def cron_job(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a CronJob; the Job's name needs room for the time of the run (eleven characters)."""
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
