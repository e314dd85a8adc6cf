"""Prevents ordinary users from changing the `edgekube.io/announced-by` annotation of a Service.

The annotation names the node that answers ARP requests for the Service's load balancer addresses. The service
controller chooses that node, and agents trust the annotation. Without this protection, a user could make one
node answer ARP requests for the addresses of all other nodes.
"""

from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.user import MASTERS


class ServiceAddressAnnouncer:
    """Protects the `edgekube.io/announced-by` annotation of Services.

    The annotation names the node that announces the Service's load balancer address on the LAN. Only cluster
    components and administrators can change it.
    """

    verbs = frozenset({"create", "update"})
    resources = frozenset({"services"})

    async def admit(self, attributes: Attributes) -> None:
        """Undo a user's change to the Service's `edgekube.io/announced-by` annotation.

        If the request set a different value, the client gets a warning.
        """
        if MASTERS in attributes.user.groups:
            return
        metadata = attributes.obj["metadata"]
        previous = ((attributes.old or {}).get("metadata", {}).get("annotations") or {}).get(
            ANNOUNCED_BY_ANNOTATION
        )
        annotations = dict(metadata.get("annotations") or {})
        requested = annotations.pop(ANNOUNCED_BY_ANNOTATION, None)
        if requested == previous:
            return
        if previous is not None:
            annotations[ANNOUNCED_BY_ANNOTATION] = previous
        metadata["annotations"] = annotations
        if requested is not None:
            attributes.warnings.append(
                f"metadata.annotations[{ANNOUNCED_BY_ANNOTATION}]: ignored because only the "
                "cluster can set it"
            )

    async def readmit(self, attributes: Attributes) -> None:
        """Restore the Service's `edgekube.io/announced-by` annotation a second time.

        A webhook or policy may have changed the annotation after `admit` restored it.
        """
        await self.admit(attributes)
