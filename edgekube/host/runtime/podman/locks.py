"""Limits how many of podman's locks one pod or one namespace can take.

Each container takes a lock, and so does each volume that its image declares. Without a free lock, podman
cannot create any container.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from edgekube.host.runtime.base import POD_NAMESPACE_LABEL, POD_UID_LABEL, InvalidContainerSpec
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.json_types import JsonObject

TOTAL_LOCKS = 2048
MAX_POD_LOCKS = 384
MAX_NAMESPACE_LOCKS = 896
"""Even two namespaces leave some locks for the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Claim:
    namespace: str
    pod: str
    locks: int


def _claim(labels: Mapping[str, str], volumes: int) -> _Claim:
    return _Claim(
        namespace=labels.get(POD_NAMESPACE_LABEL, ""), pod=labels.get(POD_UID_LABEL, ""), locks=1 + volumes
    )


def _plan_refusal(new: _Claim, claims: Collection[_Claim]) -> str:
    """Return why a container must not be created, or "". `claims` includes the new one."""
    for scope, limit, count in (
        ("pod", MAX_POD_LOCKS, sum(each.locks for each in claims if each.pod == new.pod)),
        (
            "namespace",
            MAX_NAMESPACE_LOCKS,
            sum(each.locks for each in claims if each.namespace == new.namespace),
        ),
        ("node", TOTAL_LOCKS, sum(each.locks for each in claims)),
    ):
        if count > limit:
            return (
                f"the {scope} would have {count} containers and volumes declared by images, "
                f"but a node allows at most {limit}"
            )
    return ""


class LockShares:
    """Counts the locks of each container, by name.

    Listing containers is slow, so removed ones stay in the count until a limit seems to be reached.
    """

    def __init__(
        self,
        list_containers: Callable[[], Awaitable[Sequence[JsonObject]]],
        count_volumes: Callable[[str], Awaitable[int]],
    ) -> None:
        self._list_containers = list_containers
        self._count_volumes = count_volumes
        self._claims: dict[str, _Claim] = {}
        self._creating: dict[str, _Claim] = {}
        self._counting = asyncio.Lock()

    @asynccontextmanager
    async def reserve(self, spec: ContainerSpec) -> AsyncIterator[None]:
        """Count a container that is created inside the `with` block, or raise InvalidContainerSpec."""
        claim = _claim(spec.labels, await self._count_volumes(spec.image_id or spec.image))
        new = {spec.name: claim}
        async with self._counting:
            if not self._claims or _plan_refusal(claim, (self._claims | new).values()):
                await self._recount()
                if refusal := _plan_refusal(claim, (self._claims | new).values()):
                    raise InvalidContainerSpec(refusal)
            self._claims |= new
            self._creating |= new
        try:
            yield
        finally:
            self._creating.pop(spec.name, None)

    async def _recount(self) -> None:
        creating = dict(self._creating)
        items = await self._list_containers()
        volumes = {image: await self._count_volumes(image) for image in {item["ImageID"] for item in items}}
        listed = {item["Names"][0]: _claim(item["Labels"], volumes[item["ImageID"]]) for item in items}
        self._claims = listed | creating
