"""The annotation that makes a pod read copies of its ConfigMaps and Secrets instead of the originals.

The spec of such a pod still names the originals, so admission and all messages use the owner's names. A
*source* is the kind and the name of an original, such as `ConfigMap/settings`. The package
`edgekube.server.controllers.rollouts.contents` creates the copies. The functions in this module do no I/O.
"""

from collections.abc import Sequence
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.image_pins import IMAGES_ANNOTATION
from edgekube.api.names import with_suffix
from edgekube.api.types import core_v1
from edgekube.lib.text_cache import cache_short_texts

CONFIG_ANNOTATION = "edgekube.io/config"
"""The annotation of a pod that holds a `PodConfig` as JSON."""
SERVER_ONLY = (CONFIG_ANNOTATION, IMAGES_ANNOTATION)
"""The annotations that the controllers add to new pods. A pod template must not have them."""

ConfigObject = core_v1.ConfigMap | core_v1.Secret
C = TypeVar("C", bound=ConfigObject)


class PodConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The configuration of one pod."""

    copies: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """The IDs of the copies of each source. The keys of a later copy override those of an earlier one.

    A source without any ID does not exist for this pod. For an unlisted source, the pod reads the original.
    """
    id: str = ""
    """The pod's resourceVersion when it last got other values.

    A counter would repeat after a rollback or a restore, and a node that missed the return would not restart.
    """
    rotation: int = 0
    """A number that increases when a Secret is rotated that the containers read only at their start."""

    @property
    def version(self) -> str:
        """A value whose change restarts the whole pod, including its init containers."""
        return f"{self.id}.{self.rotation}" if self.id or self.rotation else ""

    def names(self, source: str) -> list[str]:
        """Return the names of the objects that the pod reads for a source."""
        if source not in self.copies:
            return [source.partition("/")[2]]
        return [copy_name(source, copy_id) for copy_id in self.copies[source]]

    def encode(self) -> str:
        """Return the text of the annotation."""
        return msgspec.json.encode(self, order="deterministic").decode()


def config_of(pod: core_v1.Pod) -> PodConfig:
    """Return the configuration of a pod. It lists no copies if the annotation is absent or malformed."""
    return _decode(pod.metadata.annotations.get(CONFIG_ANNOTATION, "{}"))


def with_config(pod: core_v1.Pod, config: PodConfig) -> core_v1.Pod:
    """Return a pod with another configuration."""
    if config == config_of(pod):
        return pod
    annotations = {**pod.metadata.annotations, CONFIG_ANNOTATION: config.encode()}
    return replace(pod, metadata=replace(pod.metadata, annotations=annotations))


def copy_name(source: str, copy_id: str) -> str:
    """Return the name of a copy, such as `settings.rev-1f0c93a27b`."""
    return with_suffix(source.partition("/")[2], f".rev-{copy_id}")


def merged(layers: Sequence[C]) -> C | None:
    """Return one object with the keys of several, of which the last one wins. Return None for no objects."""
    if len(layers) <= 1:
        return next(iter(layers), None)
    data: dict[str, str] = {}
    binary: dict[str, str] = {}
    for layer in layers:
        added = layer.binary_data if isinstance(layer, core_v1.ConfigMap) else {}
        data = {key: value for key, value in data.items() if key not in added} | dict(layer.data)
        binary = {key: value for key, value in binary.items() if key not in layer.data} | dict(added)
    result = replace(layers[0], data=data)
    return replace(result, binary_data=binary) if isinstance(result, core_v1.ConfigMap) else result


@cache_short_texts(128, max_length=8192)
def _decode(text: str) -> PodConfig:
    try:
        return msgspec.json.decode(text, type=PodConfig)
    except (msgspec.DecodeError, RecursionError):
        return PodConfig()
