"""Creates the `default` ServiceAccount and the kube-root-ca.crt ConfigMap in every namespace."""

import msgspec

from edgekube.api.errors import AlreadyExists
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

DEFAULT = "default"
ROOT_CA = "kube-root-ca.crt"
_DESCRIPTION = (
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal "
    "endpoints such as the internal service IP or kubernetes.default.svc. No other usage is "
    "guaranteed across distributions of Kubernetes clusters."
)


def is_active(namespace: core_v1.Namespace | None) -> bool:
    """Return whether a namespace exists and is not being deleted."""
    return namespace is not None and not namespace.metadata.deletion_timestamp


class DefaultServiceAccountReconciler:
    """Creates the `default` ServiceAccount in each namespace."""

    def __init__(self, context: ControllerContext) -> None:
        self.namespaces = context.informers.of(core.NAMESPACES)
        self.accounts = context.informers.of(core.SERVICE_ACCOUNTS)
        self._writer = ObjectWriter(context.client, self.accounts)

    async def reconcile(self, key: Key) -> float | None:
        """Create the `default` ServiceAccount in one namespace if it is missing."""
        if not is_active(self.namespaces.get(key)) or self.accounts.get(Key(key.name, DEFAULT)) is not None:
            return None
        try:
            meta = meta_v1.ObjectMeta(name=DEFAULT, namespace=key.name)
            await self._writer.create(core_v1.ServiceAccount(metadata=meta))
        except AlreadyExists:
            await self._writer.get_live(Key(key.name, DEFAULT))
        return None


class RootCaPublisher:
    """Publishes the API server's CA certificate as a ConfigMap in each namespace."""

    def __init__(self, context: ControllerContext) -> None:
        self.namespaces = context.informers.of(core.NAMESPACES)
        # Watch only these ConfigMaps, because caching all ConfigMaps would use too much memory.
        self.maps = context.informers.of(core.CONFIG_MAPS, fields=f"metadata.name={ROOT_CA}")
        self._writer = ObjectWriter(context.client, self.maps)
        self._data = {"ca.crt": context.options.root_ca}

    async def reconcile(self, key: Key) -> float | None:
        """Create the kube-root-ca.crt ConfigMap in one namespace, or restore its content."""
        if not self._data["ca.crt"] or not is_active(self.namespaces.get(key)):
            return None
        existing = self.maps.get(Key(key.name, ROOT_CA))
        if existing is None:
            annotations = {"kubernetes.io/description": _DESCRIPTION}
            meta = meta_v1.ObjectMeta(name=ROOT_CA, namespace=key.name, annotations=annotations)
            try:
                await self._writer.create(core_v1.ConfigMap(metadata=meta, data=self._data))
            except AlreadyExists:
                await self._writer.get_live(Key(key.name, ROOT_CA))
        elif existing.data != self._data:
            await self._writer.update(msgspec.structs.replace(existing, data=self._data))
        return None


def build_service_accounts(context: ControllerContext) -> Controller[Key]:
    """Create the controller that adds the `default` ServiceAccount to each namespace."""
    reconciler = DefaultServiceAccountReconciler(context)
    controller = Controller("serviceaccount", reconciler)
    controller.watch(reconciler.namespaces, lambda namespace: [key_of(namespace)])
    controller.watch(
        reconciler.accounts, lambda a: [Key("", a.metadata.namespace)] if a.metadata.name == DEFAULT else []
    )
    return controller


def build_root_ca(context: ControllerContext) -> Controller[Key]:
    """Create the controller that adds the kube-root-ca.crt ConfigMap to each namespace."""
    reconciler = RootCaPublisher(context)
    controller = Controller("root-ca", reconciler)
    controller.watch(reconciler.namespaces, lambda namespace: [key_of(namespace)])
    controller.watch(reconciler.maps, lambda found: [Key("", found.metadata.namespace)])
    return controller
