"""Validation of containers: resize policies, block devices, profiles (pkg/apis/core/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.pods.pod_fields import apparmor
from edgekube.lib.json_types import JsonObject

MAX_RESTART_RULES = 20
MAX_EXIT_CODES = 255
_HUGE = "hugepages-"


_CLAIMED = frozenset({"persistentVolumeClaim", "ephemeral"})


def extras(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    """Check the small things of a container; `volumes` are those of its pod."""
    _resize_policies(tree.get("resizePolicy", ()), f"{path}.resizePolicy", errors)
    _devices(tree, path, errors, volumes=volumes)
    _restart_rules(tree, path, errors)
    _huge_pages(tree.get("resources", {}), f"{path}.resources", errors)
    for index, mount in enumerate(tree.get("volumeMounts", ())):
        _mount(mount, f"{path}.volumeMounts[{index}]", errors)
    for index, source in enumerate(tree.get("envFrom", ())):
        if prefix := source.get("prefix"):
            errors.each(f"{path}.envFrom[{index}].prefix", prefix, names.variable(prefix))
    context = tree.get("securityContext", {})
    here = f"{path}.securityContext"
    apparmor(context, here, errors)
    if context.get("procMount"):
        errors.one_of(context, "procMount", here, supported=("Default", "Unmasked"))
    added = (context.get("capabilities") or {}).get("add", ())
    if context.get("allowPrivilegeEscalation") is False and "CAP_SYS_ADMIN" in added:
        errors.invalid(
            here,
            context,
            "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN",
        )


def targets(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that ephemeral containers look at containers that exist and mount no part of a volume."""
    known = {one.get("name") for field in ("containers", "initContainers") for one in spec.get(field, ())}
    for index, one in enumerate(spec.get("ephemeralContainers", ())):
        here = f"{path}.ephemeralContainers[{index}]"
        target = one.get("targetContainerName")
        if target and target not in known:
            errors.not_found(f"{here}.targetContainerName", target)
        for number, mount in enumerate(one.get("volumeMounts", ())):
            for field in ("subPath", "subPathExpr"):
                if mount.get(field):
                    errors.forbidden(
                        f"{here}.volumeMounts[{number}].{field}", "cannot be set for an Ephemeral Container"
                    )


def within_pod(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check what containers may have only in some pods."""
    grace = spec.get("terminationGracePeriodSeconds", 0)
    for field in ("initContainers", "containers"):
        for index, one in enumerate(spec.get(field, ())):
            here = f"{path}.{field}[{index}]"
            for hook in ("postStart", "preStop") if "lifecycle" in one else ():
                if (seconds := one["lifecycle"].get(hook, {}).get("sleep", {}).get("seconds", 0)) > max(
                    grace, 0
                ):
                    why = f"must be non-negative and less than terminationGracePeriodSeconds ({grace})"
                    errors.invalid(f"{here}.lifecycle.{hook}.sleep", seconds, why)
            for policy in one.get("resizePolicy", ()):
                if spec.get("restartPolicy") == "Never" and policy["restartPolicy"] != "NotRequired":
                    why = "must be 'NotRequired' when `restartPolicy` is 'Never'"
                    errors.invalid(f"{here}.resizePolicy", policy["restartPolicy"], why)
            if "volumeDevices" in one:
                _block_volumes(one, spec, here, errors)


def _block_volumes(container: JsonObject, spec: JsonObject, path: str, errors: FieldErrors) -> None:
    others = {one["name"] for one in spec.get("volumes", ()) if not one.keys() & _CLAIMED}
    for index, device in enumerate(container["volumeDevices"]):
        if device["name"] in others:
            why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode"
            errors.invalid(f"{path}.volumeDevices[{index}].name", device["name"], why)


def env_files(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that variables are read from files in emptyDir volumes of the pod (KEP-3721)."""
    volumes = {one.get("name"): one for one in spec.get("volumes", ())}
    for field in ("initContainers", "containers", "ephemeralContainers"):
        for index, one in enumerate(spec.get(field, ())):
            for number, variable in enumerate(one.get("env", ())):
                name = variable.get("valueFrom", {}).get("fileKeyRef", {}).get("volumeName")
                if not name or "emptyDir" in volumes.get(name, ()):
                    continue
                here = f"{path}.{field}[{index}].env[{number}].valueFrom.fileKeyRef.volumeName"
                if name in volumes:
                    errors.invalid(here, name, "referenced volume must be of type emptyDir")
                else:
                    errors.not_found(here, name)


def _restart_rules(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a container's own restart policy (KEP-5307, KEP-5532)."""
    rules = tree.get("restartPolicyRules", ())
    if "restartPolicy" in tree:
        errors.one_of(tree, "restartPolicy", path, supported=("Always", "Never", "OnFailure"))
    elif rules:
        errors.required(f"{path}.restartPolicy", "must specify restartPolicy when restart rules are used")
    if len(rules) > MAX_RESTART_RULES:
        errors.too_many(f"{path}.restartPolicyRules", len(rules), MAX_RESTART_RULES)
        return
    for index, rule in enumerate(rules):
        here = f"{path}.restartPolicyRules[{index}]"
        errors.one_of(rule, "action", here, supported=("Restart", "RestartAllContainers"))
        if "exitCodes" not in rule:
            errors.required(f"{here}.exitCodes", "must be specified")
            continue
        errors.one_of(rule["exitCodes"], "operator", f"{here}.exitCodes", supported=("In", "NotIn"))
        if (count := len(rule["exitCodes"].get("values", ()))) > MAX_EXIT_CODES:
            errors.too_many(f"{here}.exitCodes.values", count, MAX_EXIT_CODES)


def _resize_policies(policies: list[JsonObject], path: str, errors: FieldErrors) -> None:
    seen: set[str] = set()
    for index, policy in enumerate(policies):
        name = policy.get("resourceName", "")
        if name in seen:
            errors.duplicate(f"{path}[{index}]", name)
        seen.add(name)
        errors.one_of(policy, "resourceName", f"{path}[{index}]", supported=("cpu", "memory"))
        errors.one_of(
            policy, "restartPolicy", f"{path}[{index}]", supported=("NotRequired", "RestartContainer")
        )


def _devices(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    mounted = {mount.get("name") for mount in tree.get("volumeMounts", ())}
    seen: set[str] = set()
    for index, device in enumerate(tree.get("volumeDevices", ())):
        here = f"{path}.volumeDevices[{index}]"
        if errors.given(device, "name", here):
            name = device["name"]
            if name not in volumes:
                errors.not_found(f"{here}.name", name)
            if name in mounted:
                errors.invalid(f"{here}.name", name, "must not already exist in volumeMounts")
        if errors.given(device, "devicePath", here):
            where = device["devicePath"]
            if where in seen:
                errors.invalid(f"{here}.devicePath", where, "must be unique")
            if ".." in where.split("/"):
                errors.invalid(f"{here}.devicePath", where, "must not contain '..'")
            seen.add(where)


def _huge_pages(resources: JsonObject, path: str, errors: FieldErrors) -> None:
    asked = resources.get("limits", {}).keys() | resources.get("requests", {}).keys()
    if any(name.startswith(_HUGE) for name in asked) and not asked & {"cpu", "memory"}:
        errors.forbidden(path, "HugePages require cpu or memory")


def _mount(mount: JsonObject, path: str, errors: FieldErrors) -> None:
    recursive = mount.get("recursiveReadOnly")
    if recursive is None:
        return
    errors.one_of(mount, "recursiveReadOnly", path, supported=("Disabled", "Enabled", "IfPossible"))
    if recursive != "Disabled" and not mount.get("readOnly"):
        errors.forbidden(f"{path}.recursiveReadOnly", "may only be specified when readOnly is true")
    elif recursive != "Disabled" and mount.get("mountPropagation", "None") != "None":
        errors.forbidden(
            f"{path}.recursiveReadOnly",
            "may only be specified when mountPropagation is None or not specified",
        )
