"""Validates the volumes of pods."""

from collections.abc import Callable, Collection

from edgekube.api import names, quantity
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.certificates import pod_certificate, trust_bundle
from edgekube.api.validation.pods.references import field_reference, resource_reference
from edgekube.api.validation.storage import claims, network_volumes, vendor_volumes
from edgekube.lib.json_types import JsonObject

PERSISTENT_SOURCES = frozenset(
    {
        "awsElasticBlockStore",
        "azureDisk",
        "azureFile",
        "cephfs",
        "cinder",
        "csi",
        "fc",
        "flexVolume",
        "flocker",
        "gcePersistentDisk",
        "glusterfs",
        "hostPath",
        "iscsi",
        "local",
        "nfs",
        "photonPersistentDisk",
        "portworxVolume",
        "quobyte",
        "rbd",
        "scaleIO",
        "storageos",
        "vsphereVolume",
    }
)
SOURCES = (PERSISTENT_SOURCES - {"local"}) | {
    "configMap",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "gitRepo",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
}
_HOST_PATH_TYPES = (
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
)
_MODE = "must be a number between 0 and 0777 (octal), both inclusive"
_PROJECTIONS = (
    "clusterTrustBundle",
    "configMap",
    "downwardAPI",
    "podCertificate",
    "secret",
    "serviceAccountToken",
)
_CERTIFICATES = (
    ("clusterTrustBundle", trust_bundle.projection, ("path",)),
    ("podCertificate", pod_certificate.projection, pod_certificate.PATHS),
)
"""The certificate sources of projected volumes.

Each entry has the name of the source, its validation function and the fields that contain file paths.
"""


def volumes(spec: JsonObject, path: str, errors: FieldErrors) -> frozenset[str]:
    """Validate the volumes of a PodSpec and return their names.

    Args:
        path: The field path of the PodSpec, not of its `volumes` field, for error messages.
    """
    seen: set[str] = set()
    for index, volume in enumerate(spec.get("volumes", ())):
        item_path = f"{path}.volumes[{index}]"
        if errors.check_present(volume, "name", item_path):
            name = volume["name"]
            errors.each(f"{item_path}.name", name, names.label(name))
            errors.not_repeated(f"{item_path}.name", name, seen=seen)
        if source(volume, SOURCES, item_path, errors=errors) is None:
            errors.required(item_path, "must specify a volume type")
        network_volumes.iscsi_interface(volume, volume.get("name", ""), item_path, errors=errors)
    return frozenset(seen)


def source(volume: JsonObject, known: Collection[str], path: str, *, errors: FieldErrors) -> str | None:
    """Check that a volume has at most one source, and validate that source.

    Args:
        volume: A volume of a pod, or the spec of a PersistentVolume.
        known: The names of the fields that are volume sources.

    Returns:
        The name of the source, or None if the volume has none.
    """
    found = [name for name in volume if name in known]
    for name in found[1:]:
        errors.forbidden(f"{path}.{name}", "may not specify more than 1 volume type")
    if not found:
        return None
    check = _CHECKS.get(found[0])
    if check:
        check(volume[found[0]], f"{path}.{found[0]}", errors)
    return found[0]


def relative_path(text: str, path: str, errors: FieldErrors) -> None:
    """Check that the file path `text` is relative and does not contain `..`."""
    if text.startswith("/"):
        errors.invalid(path, text, "must be a relative path")
    if ".." in text.split("/"):
        errors.invalid(path, text, "must not contain '..'")


def _file_path(text: str, path: str, errors: FieldErrors) -> None:
    """Validate the path of a file in a volume. The prefix `..` is reserved for atomic updates."""
    relative_path(text, path, errors)
    if text.startswith("..") and text.partition("/")[0] != "..":
        errors.invalid(path, text, "must not start with '..'")


def _git_repository(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.check_present(tree, "repository", path)
    relative_path(tree.get("directory", ""), f"{path}.directory", errors)


def _mode(tree: JsonObject, field: str, path: str, errors: FieldErrors) -> None:
    value = tree.get(field)
    if value is not None and not 0 <= value <= 0o777:
        errors.invalid(f"{path}.{field}", value, _MODE)


def _host_path(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    if errors.check_present(tree, "path", path) and ".." in tree["path"].split("/"):
        errors.invalid(f"{path}.path", tree["path"], "must not contain '..'")
    if tree.get("type", "") not in _HOST_PATH_TYPES:
        errors.unsupported(f"{path}.type", tree["type"], _HOST_PATH_TYPES)


def _empty_dir(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    size = tree.get("sizeLimit")
    if size is not None and quantity.parse(size) < 0:
        errors.forbidden(f"{path}.sizeLimit", "SizeLimit field must be a valid resource quantity")


def _keys_of(name: str) -> Callable[[JsonObject, str, FieldErrors], None]:
    """Return a validator for a Secret or ConfigMap volume source.

    Args:
        name: The required field that holds the name of the Secret or ConfigMap.
    """

    def check(tree: JsonObject, path: str, errors: FieldErrors) -> None:
        errors.check_present(tree, name, path)
        _mode(tree, "defaultMode", path, errors)
        _items(tree, path, errors)

    return check


def _items(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, item in enumerate(tree.get("items", ())):
        item_path = f"{path}.items[{index}]"
        errors.check_present(item, "key", item_path)
        if errors.check_present(item, "path", item_path):
            _file_path(item["path"], f"{item_path}.path", errors)
        _mode(item, "mode", item_path, errors)


def _downward(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    _mode(tree, "defaultMode", path, errors)
    for index, file in enumerate(tree.get("items", ())):
        item_path = f"{path}.items[{index}]"
        if errors.check_present(file, "path", item_path):
            _file_path(file["path"], f"{item_path}.path", errors)
        if "fieldRef" in file and "resourceFieldRef" in file:
            errors.invalid(
                path, "resource", "fieldRef and resourceFieldRef can not be specified simultaneously"
            )
        elif "fieldRef" in file:
            field_reference(file["fieldRef"], f"{item_path}.fieldRef", errors, in_volume=True)
        elif "resourceFieldRef" in file:
            errors.check_present(file["resourceFieldRef"], "containerName", f"{item_path}.resourceFieldRef")
            resource_reference(file["resourceFieldRef"], f"{item_path}.resourceFieldRef", errors)
        else:
            errors.required(item_path, "one of fieldRef and resourceFieldRef is required")
        _mode(file, "mode", item_path, errors)


def _files(projection: JsonObject) -> list[str]:
    """Return the file paths of one source of a projected volume.

    The paths of service account tokens are left out, because Kubernetes allows a token to have the same path
    as a file from another source.
    """
    listed = (projection.get(name, {}).get("items", ()) for name in ("secret", "configMap", "downwardAPI"))
    named = (projection.get(name, {}).get(field) for name, _, paths in _CERTIFICATES for field in paths)
    return [text for text in (*(item["path"] for items in listed for item in items), *named) if text]


def _distinct_files(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    files = [text for entry in tree.get("sources", ()) for text in _files(entry)]
    for index in sorted(repeated(files)):
        errors.invalid(path, files[index], "conflicting duplicate paths")


def _projected(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    _distinct_files(tree, path, errors)
    _mode(tree, "defaultMode", path, errors)
    for index, entry in enumerate(tree.get("sources", ())):
        item_path = f"{path}.sources[{index}]"
        found = [name for name in _PROJECTIONS if name in entry]
        if len(found) > 1:
            errors.forbidden(item_path, "may not specify more than 1 volume type per source")
        for name in ("secret", "configMap"):
            if name in entry:
                errors.check_present(entry[name], "name", f"{item_path}.{name}")
                _items(entry[name], f"{item_path}.{name}", errors)
        if "downwardAPI" in entry:
            _downward(entry["downwardAPI"], f"{item_path}.downwardAPI", errors)
        if "serviceAccountToken" in entry:
            _token(entry["serviceAccountToken"], f"{item_path}.serviceAccountToken", errors)
        for name, check, paths in _CERTIFICATES:
            if name in entry:
                check(entry[name], f"{item_path}.{name}", errors)
                for field in filter(entry[name].get, paths):
                    _file_path(entry[name][field], f"{item_path}.{name}.{field}", errors)


def _token(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    if tree.get("expirationSeconds", 600) < 600:
        errors.invalid(
            f"{path}.expirationSeconds",
            tree["expirationSeconds"],
            "may not specify a duration less than 10 minutes",
        )
    if tree.get("expirationSeconds", 0) > 2**32:
        message = "may not specify a duration larger than 2^32 seconds"
        errors.invalid(f"{path}.expirationSeconds", tree["expirationSeconds"], message)
    if errors.check_present(tree, "path", path):
        _file_path(tree["path"], f"{path}.path", errors)


def _image(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.one_of(tree, "pullPolicy", path, supported=("Always", "IfNotPresent", "Never"))


def _claim(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.check_present(tree, "claimName", path)


_CHECKS: dict[str, Callable[[JsonObject, str, FieldErrors], None]] = {
    "hostPath": _host_path,
    "emptyDir": _empty_dir,
    "secret": _keys_of("secretName"),
    "configMap": _keys_of("name"),
    "downwardAPI": _downward,
    "projected": _projected,
    "image": _image,
    "ephemeral": claims.ephemeral,
    "nfs": network_volumes.nfs,
    "local": _host_path,
    "persistentVolumeClaim": _claim,
    "csi": network_volumes.csi,
    "iscsi": network_volumes.iscsi,
    "gitRepo": _git_repository,
    **vendor_volumes.CHECKS,
}
