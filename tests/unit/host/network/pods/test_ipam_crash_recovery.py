"""Tests that no two pod interfaces share an address after an agent crash, a reboot or file damage.

The first test runs the allocator against a dictionary that stands in for the kernel, with events in any
order. The second uses the real pod network and crashes at each step of attaching and detaching a pod.
"""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network import netns
from edgekube.host.network.base import AddressesExhausted
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.pods import ipam
from edgekube.host.network.pods.ipam import PodAddressAllocator
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.lib.filesystem.mirrored import copy_of, remove_mirrored

UIDS = st.sampled_from("abcdefg")
EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("attach"), UIDS, st.integers(0, 6)),
        st.tuples(st.just("detach"), UIDS, st.integers(0, 6)),
        st.tuples(st.sampled_from(["restart", "reboot", "damage"]), st.just(""), st.just(9)),
    ),
    max_size=25,
)


class Killed(BaseException):
    """Simulates the death of the process. The code under test must not catch it."""


@dataclass
class Agent:
    """Attaches and detaches pods as the pod network does, with a dictionary in place of the kernel."""

    path: Path
    kernel: dict[str, str] = field(default_factory=dict)
    confirmed: dict[str, str] = field(default_factory=dict)
    """The addresses that `attach` has confirmed and that have not been detached since, by pod UID."""
    steps_left: int = 9
    """The number of steps left before the process is killed."""

    def __post_init__(self) -> None:
        self.start()

    def start(self) -> None:
        self.steps_left = 9
        self.store = PodAddressAllocator("10.244.1.0/29", self.path, reserved=frozenset({"10.244.1.1"}))
        self.store.adopt(self.kernel)
        for uid in [uid for uid in self.store.all() if uid not in self.kernel]:
            self.store.release(uid)

    def step(self) -> None:
        self.steps_left -= 1
        if self.steps_left < 0:
            raise Killed

    def write(self, path: Path, data: bytes) -> None:
        self.step()
        temporary = path.with_name(f".{path.name}.half")
        temporary.write_bytes(data[: len(data) // 2])
        self.step()
        temporary.write_bytes(data)
        temporary.rename(path)
        self.step()

    def attach(self, uid: str) -> None:
        address = self.store.allocate(uid)
        self.step()
        assert self.kernel.get(uid, address) == address
        self.kernel[uid] = address
        self.step()
        self.confirmed[uid] = address

    def detach(self, uid: str) -> None:
        self.confirmed.pop(uid, None)
        self.step()
        self.kernel.pop(uid, None)
        self.step()
        self.store.release(uid)

    def check(self) -> None:
        assert len(set(self.kernel.values())) == len(self.kernel)
        assert self.confirmed.items() <= self.kernel.items()
        assert not {"10.244.1.0", "10.244.1.1", "10.244.1.7"} & set(self.kernel.values())


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("addresses")


@given(events=EVENTS)
def test_no_two_pod_interfaces_share_an_address_after_crashes(folder, events):
    path = folder / "addresses.json"
    remove_mirrored(path)
    agent = Agent(path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ipam, "write_unsynced", agent.write)
        for event, uid, steps_left in events:
            agent.steps_left = steps_left
            try:
                if event == "attach":
                    agent.attach(uid)
                elif event == "detach":
                    agent.detach(uid)
                else:
                    if event == "reboot":
                        agent.kernel = {}
                        agent.confirmed = {}
                    if event == "damage":
                        path.write_bytes(b'{"pods":{"a":"10.2')
                        copy_of(path).unlink(missing_ok=True)
                    agent.start()
            except AddressesExhausted:
                assert len(agent.store.all()) == 5
            except Killed:
                agent.start()
            agent.check()
            # The allocator always records at least the addresses that the kernel has.
            assert agent.kernel.items() <= agent.store.all().items()
    assert [item.name for item in folder.iterdir() if item.name.endswith(".half")] == []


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

    for number in itertools.count(1):
        if not killed_in(attach_and_detach, number):
            assert number > 30
            break
        asyncio.run(check_recovery())

    async def end() -> None:
        with opened() as network:
            await network.prepare()
            await network.clear()

    asyncio.run(end())
