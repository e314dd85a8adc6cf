"""Defines the parameters and the result of an API request that writes an object."""

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from edgekube.api.errors import Cause
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.lib.json_types import JsonObject


class WriteRequest(msgspec.Struct, kw_only=True):
    """The target object, user and options of one API write request."""

    target: RequestTarget
    user: User
    dry_run: bool = False
    validation: str = ""
    manager: str = "kube-apiserver"
    """The fieldManager that becomes the owner of the changed fields."""
    version: str = ""
    """The apiVersion of the request, or "" if it is the storage version."""
    view: ServedVersion | None = None
    """Converts a custom resource with several versions between the target's version and the stored one."""
    requested: AnyResource | None = None
    """The version of the resource that the client used, or None if it is the storage version."""
    applied: bool = False
    """Whether server-side apply has already set the managed fields of the new object."""
    reviewed: bool = False
    """Whether webhooks and policies have already reviewed this write as an Eviction or a Scale."""
    warns: bool = True
    """Whether to compute warnings. In-process clients do not read them."""
    warnings: list[str] = msgspec.field(default_factory=list)
    audit_annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """The annotations to add to the audit event of the request."""
    offload: Offload = msgspec.field(default_factory=Offload)

    @property
    def is_trusted(self) -> bool:
        """Whether the user is a node, a component of the control plane or a cluster administrator."""
        return not {MASTERS, "system:nodes"}.isdisjoint(self.user.groups)

    @property
    def is_merged(self) -> bool:
        """Whether the server built the new object from an applied configuration or a Scale.

        Such a custom resource is validated as it is, and pruned only when it is converted or read.
        """
        return self.applied or self.target.subresource == "scale"

    def validate(
        self, rules: Callable[..., Sequence[Cause]], *trees: JsonObject
    ) -> Awaitable[Sequence[Cause]]:
        """Validate the object that is being written with `rules`, and return the field errors.

        Args:
            trees: The new object. For an update, the stored object is passed as well.
        """
        return self.offload.validate(rules, self.target.resource, *trees)


class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The object as JSON after a write, and whether the write created or removed it.

    The body is empty if a quarantined object was removed.
    """

    body: bytes
    created: bool = False
    gone: bool = False
