"""
ServiceAddressAnnouncer: which node answers for a load balancer's addresses is the service controller's decision.

Nodes believe the annotation: by it a user could have a node answer ARP for the addresses of all others.
"""

from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.user import MASTERS


class ServiceAddressAnnouncer:
    """Keeps the annotation as it was when anybody but the cluster itself or an administrator writes a Service."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"services"})

    async def admit(self, attributes: Attributes) -> None:
        """Restore the annotation, with a warning if another value was asked for."""
        if MASTERS in attributes.user.groups:
            return
        metadata = attributes.obj["metadata"]
        before = ((attributes.old or {}).get("metadata", {}).get("annotations") or {}).get(
            ANNOUNCED_BY_ANNOTATION
        )
        annotations = dict(metadata.get("annotations") or {})
        asked = annotations.pop(ANNOUNCED_BY_ANNOTATION, None)
        if asked == before:
            return
        if before is not None:
            annotations[ANNOUNCED_BY_ANNOTATION] = before
        metadata["annotations"] = annotations
        if asked is not None:
            attributes.warnings.append(
                f"metadata.annotations[{ANNOUNCED_BY_ANNOTATION}]: set by the cluster; ignored"
            )

    async def readmit(self, attributes: Attributes) -> None:
        """Do it again, after webhooks and policies."""
        await self.admit(attributes)
