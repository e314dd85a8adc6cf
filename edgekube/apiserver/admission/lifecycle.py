"""NamespaceLifecycle: no new objects in namespaces that do not exist or are terminating."""

from edgekube.api.errors import Cause, Forbidden, NotFound
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.resource import Key
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.registry.strategy import strategy_of

DELETE = frozenset({"delete"})


class NamespaceLifecycle:
    """Rejects creates in missing and terminating namespaces."""

    verbs = frozenset({"create"})
    resources: frozenset[str] = frozenset()

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def admit(self, attributes: Attributes) -> None:
        """Look the namespace up."""
        target = attributes.target
        if not target.row.namespaced:
            return
        namespace = await self._storage.find_shared(NAMESPACES, Key("", target.namespace))
        if namespace is None:
            raise NotFound(
                f'namespaces "{target.namespace}" not found', kind="namespaces", name=target.namespace
            )
        if "deletionTimestamp" in namespace["metadata"]:
            raise _terminating(attributes)


PROTECTED_REASONS = {
    "namespaces": "this namespace may not be deleted",
    "priorityclasses": "this is a system priority class and cannot be deleted",
}


class ProtectedNames:
    """Rejects the deletion of objects that the cluster needs, such as the `default` namespace."""

    verbs = DELETE
    resources = frozenset({"namespaces", "priorityclasses.scheduling.k8s.io"})

    async def admit(self, attributes: Attributes) -> None:
        """Compare with the strategy's list."""
        if attributes.obj["metadata"]["name"] in strategy_of(attributes.target.row).protected:
            raise attributes.forbid(PROTECTED_REASONS[attributes.target.row.plural])


def _terminating(attributes: Attributes) -> Forbidden:
    namespace = attributes.target.namespace
    error = attributes.forbid(
        f"unable to create new content in namespace {namespace} because it is being terminated"
    )
    cause = Cause("NamespaceTerminating", f"namespace {namespace} is being terminated", "metadata.namespace")
    return Forbidden(error.message, group=error.group, kind=error.kind, name=error.name, causes=[cause])
