"""Validates less common container fields, such as resize policies and block devices.

The rules follow pkg/apis/core/validation in Kubernetes.
"""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.containers import all_containers
from edgekube.api.validation.pods.pod_fields import apparmor
from edgekube.lib.json_types import JsonObject

MAX_RESTART_RULES = 20
MAX_EXIT_CODES = 255


_CLAIMED = frozenset({"persistentVolumeClaim", "ephemeral"})


def extras(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    """Validate the less common fields of a container, such as resize policies and restart rules.

    Args:
        path: The field path of the container, such as "spec.containers[0]".
        volumes: The names of the pod's volumes.
    """
    _resize_policies(tree.get("resizePolicy", ()), f"{path}.resizePolicy", errors)
    _devices(tree, path, errors, volumes=volumes)
    _restart_rules(tree, path, errors)
    for index, mount in enumerate(tree.get("volumeMounts", ())):
        _mount(mount, f"{path}.volumeMounts[{index}]", errors)
    for index, source in enumerate(tree.get("envFrom", ())):
        errors.well_formed(source, f"{path}.envFrom[{index}]", prefix=names.variable)
    context = tree.get("securityContext", {})
    item_path = f"{path}.securityContext"
    apparmor(context, item_path, errors)
    if "procMount" in context:
        errors.one_of(context, "procMount", item_path, supported=("Default", "Unmasked"))
    added = (context.get("capabilities") or {}).get("add", ())
    if context.get("allowPrivilegeEscalation") is False and "CAP_SYS_ADMIN" in added:
        errors.invalid(
            item_path,
            context,
            "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN",
        )


def targets(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that the ephemeral containers of a PodSpec target existing containers.

    They also must not mount a subpath of a volume.

    Args:
        path: The field path of the PodSpec in error messages.
    """
    known = {entry.get("name") for field in ("containers", "initContainers") for entry in spec.get(field, ())}
    for index, entry in enumerate(spec.get("ephemeralContainers", ())):
        item_path = f"{path}.ephemeralContainers[{index}]"
        target = entry.get("targetContainerName")
        if target and target not in known:
            errors.not_found(f"{item_path}.targetContainerName", target)
        for number, mount in enumerate(entry.get("volumeMounts", ())):
            for field in ("subPath", "subPathExpr"):
                if mount.get(field):
                    errors.forbidden(
                        f"{item_path}.volumeMounts[{number}].{field}",
                        "cannot be set for an Ephemeral Container",
                    )


def within_pod(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the container fields whose rules depend on other fields of the PodSpec.

    These container fields are the `sleep` lifecycle hooks, `resizePolicy` and `volumeDevices`.

    Args:
        path: The field path of the PodSpec, such as "spec.template.spec".
    """
    grace = spec.get("terminationGracePeriodSeconds", 0)
    for item_path, entry in all_containers(spec, path):
        for hook in ("postStart", "preStop") if "lifecycle" in entry else ():
            if (seconds := entry["lifecycle"].get(hook, {}).get("sleep", {}).get("seconds", 0)) > max(
                grace, 0
            ):
                message = f"must be non-negative and less than terminationGracePeriodSeconds ({grace})"
                errors.invalid(f"{item_path}.lifecycle.{hook}.sleep", seconds, message)
        for policy in entry.get("resizePolicy", ()):
            if spec.get("restartPolicy") == "Never" and policy["restartPolicy"] != "NotRequired":
                message = "must be 'NotRequired' when `restartPolicy` is 'Never'"
                errors.invalid(f"{item_path}.resizePolicy", policy["restartPolicy"], message)
        if "volumeDevices" in entry:
            _block_volumes(entry, spec, item_path, errors)


def _block_volumes(container: JsonObject, spec: JsonObject, path: str, errors: FieldErrors) -> None:
    non_claim_volumes = {entry["name"] for entry in spec.get("volumes", ()) if not entry.keys() & _CLAIMED}
    for index, device in enumerate(container["volumeDevices"]):
        if device["name"] in non_claim_volumes:
            message = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode"
            errors.invalid(f"{path}.volumeDevices[{index}].name", device["name"], message)
    if spec.get("hostUsers") is False:
        errors.forbidden(f"{path}.volumeDevices", "when `hostUsers` is false")


def env_files(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that each `fileKeyRef` variable refers to an emptyDir volume of the pod (KEP-3721).

    Args:
        path: The field path of the PodSpec, such as "spec.template.spec".
    """
    volumes = {entry.get("name"): entry for entry in spec.get("volumes", ())}
    for container_path, entry in all_containers(spec, path):
        for number, variable in enumerate(entry.get("env", ())):
            name = variable.get("valueFrom", {}).get("fileKeyRef", {}).get("volumeName")
            if not name or "emptyDir" in volumes.get(name, ()):
                continue
            item_path = f"{container_path}.env[{number}].valueFrom.fileKeyRef.volumeName"
            if name in volumes:
                errors.invalid(item_path, name, "referenced volume must be of type emptyDir")
            else:
                errors.not_found(item_path, name)


def _restart_rules(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the restart policy and restart rules of a container (KEP-5307, KEP-5532)."""
    rules = tree.get("restartPolicyRules", ())
    if "restartPolicy" in tree:
        errors.one_of(tree, "restartPolicy", path, supported=("Always", "Never", "OnFailure"))
    elif rules:
        errors.required(f"{path}.restartPolicy", "must specify restartPolicy when restart rules are used")
    if len(rules) > MAX_RESTART_RULES:
        errors.too_many(f"{path}.restartPolicyRules", len(rules), MAX_RESTART_RULES)
        return
    for index, rule in enumerate(rules):
        item_path = f"{path}.restartPolicyRules[{index}]"
        errors.one_of(rule, "action", item_path, supported=("Restart", "RestartAllContainers"))
        if "exitCodes" not in rule:
            errors.required(f"{item_path}.exitCodes", "must be specified")
            continue
        errors.one_of(rule["exitCodes"], "operator", f"{item_path}.exitCodes", supported=("In", "NotIn"))
        if (count := len(rule["exitCodes"].get("values", ()))) > MAX_EXIT_CODES:
            errors.too_many(f"{item_path}.exitCodes.values", count, MAX_EXIT_CODES)


def _resize_policies(policies: list[JsonObject], path: str, errors: FieldErrors) -> None:
    seen: set[str] = set()
    for index, policy in enumerate(policies):
        name = policy.get("resourceName", "")
        errors.not_repeated(f"{path}[{index}]", name, seen=seen)
        errors.one_of(policy, "resourceName", f"{path}[{index}]", supported=("cpu", "memory"))
        errors.one_of(
            policy, "restartPolicy", f"{path}[{index}]", supported=("NotRequired", "RestartContainer")
        )


def _devices(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    mounted = {mount.get("name") for mount in tree.get("volumeMounts", ())}
    mount_paths = {mount.get("mountPath") for mount in tree.get("volumeMounts", ())}
    errors.unique(f"{path}.volumeDevices", [device["name"] for device in tree.get("volumeDevices", ())])
    seen: set[str] = set()
    for index, device in enumerate(tree.get("volumeDevices", ())):
        item_path = f"{path}.volumeDevices[{index}]"
        if errors.check_present(device, "name", item_path):
            name = device["name"]
            if name not in volumes:
                errors.not_found(f"{item_path}.name", name)
            if name in mounted:
                errors.invalid(f"{item_path}.name", name, "must not already exist in volumeMounts")
        if errors.check_present(device, "devicePath", item_path):
            device_path = device["devicePath"]
            if device_path in seen:
                errors.invalid(f"{item_path}.devicePath", device_path, "must be unique")
            if device_path in mount_paths:
                errors.invalid(
                    f"{item_path}.devicePath", device_path, "must not already exist as a path in volumeMounts"
                )
            if ".." in device_path.split("/"):
                errors.invalid(f"{item_path}.devicePath", device_path, "must not contain '..'")
            seen.add(device_path)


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
