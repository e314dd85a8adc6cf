"""One write to the registry, and its result."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec

from edgekube.api.errors import Cause
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.lib.json_types import JsonObject


class WriteRequest(msgspec.Struct, kw_only=True):
    """One write: target, user, dry run, field validation and field manager."""

    target: RequestTarget
    user: User
    dry_run: bool = False
    validation: str = ""
    manager: str = "kube-apiserver"
    """Who owns what this write changes (fieldManager)."""
    version: str = ""
    """The apiVersion of the request, when it is not the storage version."""
    view: ServedVersion | None = None
    """That version of a custom resource: its schema decides what is valid."""
    applied: bool = False
    """Whether the new object has its managed fields already (server-side apply)."""
    reviewed: bool = False
    """Whether webhooks and policies have seen it in another form already."""
    warns: bool = True
    """Whether to compute warnings: in-process clients do not read them."""
    warnings: list[str] = msgspec.field(default_factory=list)
    audit_annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """Annotations of the request's audit event."""
    offload: Offload = msgspec.field(default_factory=Offload)

    def validate(
        self, rules: Callable[..., Sequence[Cause]], *trees: JsonObject
    ) -> Awaitable[Sequence[Cause]]:
        """Return what `rules` find wrong with the new object, which the old one may follow."""
        if self.view:
            return self.view.validate(partial(self.offload.validate, rules), *trees)
        return self.offload.validate(rules, self.target.row, *trees)


class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The stored object after a write."""

    body: bytes
    created: bool = False
    gone: bool = False
