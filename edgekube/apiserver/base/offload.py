"""Where the pure stages of a request run: in the event loop, or in a thread if they may take more than some 3 ms."""

from collections.abc import Callable
from functools import partial
from typing import ParamSpec, TypeVar

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.codec import plain_json
from edgekube.apiserver.base.user import User
from edgekube.lib.workers import WorkerThreads

P = ParamSpec("P")
T = TypeVar("T")
LARGE_JSON_BYTES = 16 << 10
LARGE_PROTOBUF_BYTES = 8 << 10
LARGE_YAML_BYTES = 1 << 10
LARGE_STORED_BYTES = 32 << 10
"""Much of a stored object is its managed fields, which cost little."""
GROUPS_WITH_EXPRESSIONS = frozenset(
    {"admissionregistration.k8s.io", "apiextensions.k8s.io", "resource.k8s.io"}
)
"""Their validation compiles CEL."""


class Offload(msgspec.Struct, gc=False):
    """Runs the stages of one request; all in the event loop if there are no `workers`."""

    workers: WorkerThreads | None = None
    owner: str = ""
    is_large: bool = False

    def note_stored(self, stored: bytes) -> None:
        """Take the object that the request changes into account."""
        self.is_large = self.is_large or len(stored) > LARGE_STORED_BYTES

    async def run(self, stage: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a stage that costs by the size of the object."""
        if self.is_large and self.workers is not None:
            return await self.workers.run(self.owner, partial(stage, *args, **kwargs))
        return stage(*args, **kwargs)

    async def validate(self, rules: Callable[..., T], row: AnyResource, *trees: object) -> T:
        """Run `rules(row, *trees)`: what CEL costs does not go by the size of the object."""
        has_expressions = row.custom.rules is not None if row.custom else row.group in GROUPS_WITH_EXPRESSIONS
        if (has_expressions or self.is_large) and self.workers is not None:
            return await self.workers.run(self.owner, partial(rules, row, *trees))
        return rules(row, *trees)


def owner_of(user: User) -> str:
    """Return whose thread works for a user: whoever has a namespace can make any number of service accounts."""
    return user.name.rpartition(":")[0] if user.name.startswith("system:serviceaccount:") else user.name


def is_large(body: bytes, content_type: str) -> bool:
    """Whether a request's body may take long; YAML with aliases may at any length."""
    content_type = content_type.lower()
    if len(body) > (LARGE_PROTOBUF_BYTES if "protobuf" in content_type else LARGE_JSON_BYTES):
        return True
    return (
        "yaml" in content_type and (len(body) > LARGE_YAML_BYTES or b"*" in body) and plain_json(body) is None
    )
