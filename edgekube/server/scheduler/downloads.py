"""Remember which nodes have downloaded the images for pods that an update is about to create.

The old pod may provide the DNS or the connection that a pull needs. Its replacement therefore goes to the
node that already has the images.
"""

from collections.abc import Mapping

from edgekube.api.edge.pod_rollouts import labeled_revision, update_condition, update_of
from edgekube.api.types import core_v1

MAX_REVISIONS = 256
"""The number of revisions that are remembered. A deleted workload leaves its entry behind."""


class Downloads:
    """The finished downloads that no new pod has used yet."""

    def __init__(self) -> None:
        self._nodes: dict[tuple[str, str], dict[str, str]] = {}

    def observe(self, pod: core_v1.Pod) -> None:
        """Record the download that the node of a pod reports, if there is one."""
        update = update_of(pod)
        if update is None or not update.keeps_node or pod.metadata.deletion_timestamp:
            return
        condition = update_condition(pod)
        if condition is None or condition.status != "True":
            return
        key = (pod.metadata.namespace, update.revision)
        self._nodes.setdefault(key, {})[pod.metadata.uid] = pod.spec.node_name
        if len(self._nodes) > MAX_REVISIONS:
            del self._nodes[next(iter(self._nodes))]

    def nodes_for(self, pod: core_v1.Pod) -> Mapping[str, str]:
        """Return the nodes that have the images of a new pod, by the UID of the old pod on each."""
        return self._nodes.get(_key(pod), {})

    def use(self, pod: core_v1.Pod, node: str) -> None:
        """Record that a new pod was placed on a node, so that further replicas go elsewhere."""
        nodes = self._nodes.get(_key(pod), {})
        if uid := next((uid for uid, name in nodes.items() if name == node), ""):
            del nodes[uid]


def _key(pod: core_v1.Pod) -> tuple[str, str]:
    return pod.metadata.namespace, labeled_revision(pod)
