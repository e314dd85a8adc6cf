"""Tests that no two real pod interfaces share an address after an agent crash."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from edgekube.host.network import netns
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.pods import ipam
from edgekube.host.network.pods.linux import LinuxPodNetwork
from tests.support.kubelet.crash import sampled_crash_points


class Killed(BaseException):
    """Simulates the death of the process. The code under test must not catch it."""


# --- The real pod network ---

ADDRESSING = NodeNetworkConfig(
    pod_cidr="10.244.1.0/29", cluster_cidr="10.244.0.0/16", service_cidr="10.96.0.0/16"
)


@dataclass
class CrashInjector:
    """Simulates a crash at boundary `number`.

    There is a boundary before and after each change to the kernel or the address file.
    """

    number: int
    seen: int = 0

    def boundary(self) -> None:
        self.seen += 1
        if self.seen == self.number:
            raise Killed

    def around_request(self, real: Callable[..., Any]) -> Callable[..., Any]:
        async def call(connection: Rtnetlink, what: str, *arguments: Any, **more: Any) -> Any:
            if what.startswith("get "):
                return await real(connection, what, *arguments, **more)
            self.boundary()
            answer = await real(connection, what, *arguments, **more)
            self.boundary()
            return answer

        return call

    def around(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **more: Any) -> Any:
            self.boundary()
            answer = real(*arguments, **more)
            self.boundary()
            return answer

        return call


def killed_in(work: Callable[[], Any], number: int) -> bool:
    """Run `work` with a crash at the given boundary. Return False if it finished before that."""
    injector = CrashInjector(number)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ipam, "write_unsynced", injector.around(ipam.write_unsynced))
        patch.setattr(Rtnetlink, "request", injector.around_request(Rtnetlink.request))
        for name in ("create", "remove"):
            patch.setattr(netns, name, injector.around(getattr(netns, name)))
        try:
            asyncio.run(work())
        except Killed:
            return True
    return False


@pytest.mark.root
@pytest.mark.fuzz
@pytest.mark.timeout(120)
def test_pod_network_recovers_from_crash_at_every_step_of_attach_and_detach(namespace, tmp_path):
    def opened() -> "closing[LinuxPodNetwork]":
        return closing(LinuxPodNetwork(ADDRESSING, tmp_path, prefix=f"{namespace.name}-"))

    async def first() -> str:
        with opened() as network:
            await network.prepare()
            return (await network.attach("kept", "kept", sysctls={})).address

    kept = asyncio.run(first())

    async def attach_and_detach() -> None:
        with opened() as network:
            await network.prepare()
            await network.attach("brief", "brief", sysctls={})
            await network.detach("brief")

    async def check_recovery() -> None:
        with opened() as network:
            await network.prepare()
            # A kubelet would finish the interrupted pod, but another pod may be attached first.
            pods = [await network.attach(uid, uid, sysctls={}) for uid in ("other", "brief", "kept")]
            assert len({pod.address for pod in pods}) == 3
            assert pods[2].address == kept
            for uid in ("other", "brief"):
                await network.detach(uid)
            assert [pod.uid for pod in await network.list()] == ["kept"]

    for number in sampled_crash_points(2):
        if not killed_in(attach_and_detach, number):
            assert number > 30
            break
        asyncio.run(check_recovery())

    async def end() -> None:
        with opened() as network:
            await network.prepare()
            await network.clear()

    asyncio.run(end())
