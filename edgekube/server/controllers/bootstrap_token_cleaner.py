"""Deletes expired bootstrap tokens, like Kubernetes' pkg/controller/bootstrap/tokencleaner.go."""

from edgekube.api.edge.join_tokens import LABEL, RETENTION_SECONDS, TokenTerms
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

NAMESPACE = "kube-system"
TYPE = "bootstrap.kubernetes.io/token"


def expiration_time(secret: core_v1.Secret) -> float | None:
    """Return the Unix time at which a bootstrap token expires.

    Returns:
        None if the token never expires, or 0 if its expiration time is invalid.
    """
    return TokenTerms.parse(secret.data).end


class BootstrapTokenCleaner:
    """Deletes the Secrets of expired bootstrap tokens."""

    def __init__(self, context: ControllerContext) -> None:
        # Watch only token Secrets, because caching every Secret in the cluster would use too much memory.
        self.secrets = context.informers.of(core.SECRETS, fields=f"type={TYPE}")
        self._writer = ObjectWriter(context.client, self.secrets)
        self._clock = context.clock

    async def reconcile(self, key: Key) -> float | None:
        """Delete one bootstrap token if it has expired."""
        secret = self.secrets.get(key)
        due = None if secret is None or key.namespace != NAMESPACE else expiration_time(secret)
        if secret is None or due is None:
            return None
        if LABEL in secret.metadata.labels:
            due += RETENTION_SECONDS
        if due > self._clock():
            return due - self._clock()
        await self._writer.delete(secret)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that deletes expired bootstrap tokens."""
    reconciler = BootstrapTokenCleaner(context)
    controller = Controller("token-cleaner", reconciler)
    controller.watch(reconciler.secrets, lambda secret: [key_of(secret)])
    return controller
