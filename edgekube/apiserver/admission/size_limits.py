"""Refuses oversized fields before other plug-ins and validation work on them."""

from edgekube.api.validation.common.size_limits import oversized
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.registry import errors


class SizeLimits:
    """Checks the built-in kinds that users of one namespace write."""

    verbs = frozenset({"create", "update"})
    resources: frozenset[str] = frozenset()

    async def admit(self, attributes: Attributes) -> None:
        """Raise Invalid."""
        row = attributes.target.row
        if (
            row.namespaced
            and row.custom is None
            and (
                cause := await attributes.offload.run(oversized, row.kind, attributes.obj, old=attributes.old)
            )
        ):
            raise errors.invalid(row.kind, row.group, attributes.name, [cause])
