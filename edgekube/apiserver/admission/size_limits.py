"""Rejects oversized fields before other admission plugins and validation process them."""

from edgekube.api.validation.common.size_limits import oversized
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.registry import errors


class SizeLimits:
    """Enforces field size limits on built-in namespaced kinds, which ordinary users can write."""

    verbs = frozenset({"create", "update"})
    resources: frozenset[str] = frozenset()

    async def admit(self, attributes: Attributes) -> None:
        """Raise Invalid if a field of the object exceeds its size limit."""
        row = attributes.target.resource
        if (
            row.namespaced
            and row.custom is None
            and (
                cause := await attributes.offload.run(oversized, row.kind, attributes.obj, old=attributes.old)
            )
        ):
            raise errors.invalid(row.kind, row.group, attributes.name, [cause])

    readmit = admit
