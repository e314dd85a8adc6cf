"""Build a container's environment from envFrom, env, valueFrom and Service variables.

This follows the kubelet's makeEnvironmentVariables. The functions in this module do no I/O.
"""

import base64
import binascii
from collections import ChainMap
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from edgekube.agent.kubelet.env.downward import PodPlacement, field_value, resource_value
from edgekube.agent.kubelet.env.expand import MAX_TOTAL_BYTES, TooLong, expand
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError

ENTRY_BYTES = 64
"""The assumed overhead of a variable, in addition to its name and value."""


class ConfigError(EdgekubeError):
    """A container refers to something that is missing or invalid (CreateContainerConfigError)."""


@dataclass(frozen=True, slots=True)
class Sources:
    """The data sources from which a container's environment variables get their values."""

    config_map: Callable[[Key], core_v1.ConfigMap | None]
    secret: Callable[[Key], core_v1.Secret | None]
    services: Mapping[str, str]
    """The Service variables, as returned by `service_environment`."""
    placement: PodPlacement
    files: Mapping[tuple[str, str], Mapping[str, str]] = field(default_factory=dict)
    """The variables of each existing env file, keyed by volume name and path."""


def environment(pod: core_v1.Pod, container: core_v1.Container, sources: Sources) -> dict[str, str]:
    """Return the environment variables of a container.

    Args:
        sources: The data from which the variables get their values, such as ConfigMaps, Secrets and env
            files.

    Raises:
        ConfigError: A required ConfigMap, Secret, file or key does not exist.
        UnknownField: A downward API reference is not supported.
        TooLong: The environment exceeds the limits of Linux.
    """
    variables: dict[str, str] = {}
    in_scope = ChainMap(variables, dict(sources.services))
    size = 0
    for source in container.env_from:
        for key, text in _env_from(pod, source, sources).items():
            size = _add_size(size + ENTRY_BYTES, source.prefix, key, text)
            variables[source.prefix + key] = text
    for variable in container.env:
        if variable.value_from is None:
            value: str | None = expand(variable.value, in_scope)
        else:
            value = _value_from(pod, container, variable.value_from, sources)
        if value is not None:
            variables[variable.name] = value
            size = _add_size(size, value)
    return {**sources.services, **variables}


def _add_size(size: int, *values: str) -> int:
    """Return `size` plus the lengths of `values`.

    Raises:
        TooLong: The total exceeds the size limit for a container's environment.
    """
    size += sum(map(len, values))
    if size > MAX_TOTAL_BYTES:
        raise TooLong(f"the container's environment has more than {MAX_TOTAL_BYTES >> 20} MiB")
    return size


def config_map_data(config_map: core_v1.ConfigMap) -> dict[str, bytes]:
    """Return a ConfigMap's entries as bytes."""
    text = {key: value.encode() for key, value in config_map.data.items()}
    return text | {key: decode(value) for key, value in config_map.binary_data.items()}


def secret_data(secret: core_v1.Secret) -> dict[str, bytes]:
    """Return a Secret's entries as bytes."""
    return {key: decode(value) for key, value in secret.data.items()}


def decode(text: str) -> bytes:
    """Decode a base64 string. Return b"" if it is invalid."""
    try:
        return base64.b64decode(text)
    except binascii.Error:
        return b""


def _env_from(pod: core_v1.Pod, source: core_v1.EnvFromSource, sources: Sources) -> dict[str, str]:
    namespace = pod.metadata.namespace
    variables: dict[str, str] = {}
    if source.config_map_ref is not None:
        reference = source.config_map_ref
        config_map = sources.config_map(Key(namespace, reference.name))
        if config_map is not None:
            variables |= config_map.data
        elif not reference.optional:
            raise ConfigError(f'configmap "{reference.name}" not found', problem_reason="ConfigMapMissing")
    if source.secret_ref is not None:
        name = source.secret_ref.name
        optional = source.secret_ref.optional
        secret = sources.secret(Key(namespace, name))
        if secret is not None:
            variables |= {key: value.decode(errors="replace") for key, value in secret_data(secret).items()}
        elif not optional:
            raise ConfigError(f'secret "{name}" not found', problem_reason="SecretMissing")
    return {key: value for key, value in variables.items() if "=" not in key}


def _value_from(
    pod: core_v1.Pod, container: core_v1.Container, source: core_v1.EnvVarSource, sources: Sources
) -> str | None:
    if source.field_ref is not None:
        return field_value(pod, source.field_ref.field_path, sources.placement)
    if source.resource_field_ref is not None:
        return resource_value(pod, source.resource_field_ref, sources.placement, container=container.name)
    if source.config_map_key_ref is not None:
        return _data_key(pod, source.config_map_key_ref, kind="ConfigMap", find=sources.config_map)
    if source.secret_key_ref is not None:
        value = _data_key(pod, source.secret_key_ref, kind="Secret", find=sources.secret)
        return None if value is None else decode(value).decode(errors="replace")
    if source.file_key_ref is not None:
        return _file_key(source.file_key_ref, sources)
    raise ConfigError(
        "invalid valueFrom: it must set fieldRef, resourceFieldRef, configMapKeyRef, secretKeyRef "
        "or fileKeyRef"
    )


def _file_key(ref: core_v1.FileKeySelector, sources: Sources) -> str | None:
    variables = sources.files.get((ref.volume_name, ref.path))
    if variables is None:
        if ref.optional:
            return None
        raise ConfigError(f'couldn\'t find file "{ref.path}" in volume "{ref.volume_name}"')
    value = variables.get(ref.key)
    if value is None and not ref.optional:
        raise ConfigError(f'environment variable key "{ref.key}" not found in file "{ref.path}"')
    return value


def _data_key(
    pod: core_v1.Pod,
    ref: core_v1.ConfigMapKeySelector | core_v1.SecretKeySelector,
    *,
    kind: str,
    find: Callable[[Key], core_v1.ConfigMap | core_v1.Secret | None],
) -> str | None:
    found = find(Key(pod.metadata.namespace, ref.name))
    if found is None:
        if ref.optional:
            return None
        raise ConfigError(f'{kind.lower()} "{ref.name}" not found', problem_reason=f"{kind}Missing")
    value = found.data.get(ref.key)
    if value is None and not ref.optional:
        raise ConfigError(
            f"couldn't find key {ref.key} in {kind} {pod.metadata.namespace}/{ref.name}",
            problem_reason="KeyMissing",
        )
    return value
