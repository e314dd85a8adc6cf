"""Builds pods for tests. `pod_manifest` returns the JSON form, and `build_pod` returns an object."""

import msgspec

from edgekube.api.types import core_v1, meta_v1


def pod_manifest(name, spec=None, *, container=None, status=None, with_kind=True, **metadata):
    """
    Return the JSON form of a pod. Values are not validated, so a test can build an invalid pod.

    Args:
        name: The name of the pod.
        spec: Fields of the spec. If it has no `containers`, the pod gets one container named "main".
        container: Fields of that one container.
        status: The status. None omits it.
        with_kind: Whether to include `kind` and `apiVersion`.
        **metadata: Other fields of the metadata, such as `namespace` and `labels`.

    """
    manifest = {"kind": "Pod", "apiVersion": "v1"} if with_kind else {}
    manifest["metadata"] = {"name": name, **metadata}
    manifest["spec"] = {"containers": [{"name": "main", **dict(container or {})}], **(spec or {})}
    if status is not None:
        manifest["status"] = status
    return manifest


def build_pod(name, spec=None, *, container=None, status=None, **metadata):
    """
    Return a `core_v1.Pod`. The arguments are those of `pod_manifest`.

    Fields of the spec, the container and the metadata may also have their Python names, such as `node_name`.
    Their values and the status may be API objects.
    """
    manifest = pod_manifest(
        name,
        _with_json_names(core_v1.PodSpec, spec),
        container=_with_json_names(core_v1.Container, container),
        status=status,
        with_kind=False,
        **_with_json_names(meta_v1.ObjectMeta, metadata),
    )
    return msgspec.convert(manifest, core_v1.Pod)


def _with_json_names(struct, fields):
    names = dict(zip(struct.__struct_fields__, struct.__struct_encode_fields__, strict=True))
    return {names.get(name, name): value for name, value in (fields or {}).items()}
