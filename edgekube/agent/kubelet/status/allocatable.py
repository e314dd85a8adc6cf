"""Computes the node's allocatable resources: capacity minus reservations and eviction thresholds."""

from collections.abc import Iterable, Mapping

from edgekube.api import quantity
from edgekube.config.eviction_settings import Threshold
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import Board, BoardFacts, BoardStats

RESOURCE_OF_SIGNAL: Mapping[str, str] = {
    "memory.available": "memory",
    "nodefs.available": "ephemeral-storage",
}
"""The eviction signals whose hard thresholds reduce an allocatable resource, and that resource."""


def allocatable_resources(
    capacity: Mapping[str, str], reserved: Iterable[Mapping[str, str]], thresholds: Iterable[Threshold] = ()
) -> dict[str, str]:
    """Return the allocatable resources as quantities (kubelet's cm/node_container_manager).

    Args:
        capacity: The node's capacity, as quantities by resource name.
        reserved: The reservations to subtract, such as kubeReserved and systemReserved.
        thresholds: The eviction thresholds. Only hard thresholds are subtracted.
    """
    deductions: dict[str, int] = {}
    for amounts in reserved:
        for name, amount in amounts.items():
            deductions[name] = deductions.get(name, 0) + quantity.milli(amount)
    for threshold in thresholds:
        name = RESOURCE_OF_SIGNAL.get(threshold.signal, "")
        if name in capacity and threshold.grace is None:
            deductions[name] = deductions.get(name, 0) + 1000 * threshold.amount.of(
                quantity.value(capacity[name])
            )
    found = dict(capacity)
    for name, deduction in deductions.items():
        if name in found:
            remaining = max(quantity.milli(found[name]) - deduction, 0)
            text = f"{remaining}m" if name == "cpu" or remaining % 1000 else f"{remaining // 1000}"
            binary = name in ("memory", "ephemeral-storage")
            found[name] = quantity.canonical(f"{remaining // 1024_000}Ki" if binary else text)
    return found


def capacity_of(facts: BoardFacts, usage: BoardStats, config: KubeletConfig) -> dict[str, str]:
    """Return the node's CPU, memory, ephemeral storage and pod capacity as quantities.

    They are in the canonical form that the API server stores. Otherwise, the hub would find a difference and
    patch the Node each time it compares the two.

    Args:
        facts: The hardware description, which provides the CPU count and the memory size in bytes.
        usage: The board's current metrics. Only the disk capacity is used.
    """
    return {
        "cpu": str(facts.cpus),
        "memory": quantity.canonical(f"{facts.memory // 1024}Ki"),
        "ephemeral-storage": quantity.canonical(f"{usage.disk_capacity // 1024}Ki"),
        "pods": str(config.max_pods),
    }


class NodeResources:
    """The node's capacity and allocatable resources, excluding devices."""

    def __init__(self, *, config: KubeletConfig, board: Board, facts: BoardFacts) -> None:
        self._config = config
        self._board = board
        self._facts = facts
        self._allocatable: dict[str, str] = {}

    def measure_capacity(self) -> dict[str, str]:
        """Return the current capacity as quantities, and update the allocatable resources to match it."""
        config = self._config
        capacity = capacity_of(self._facts, self._board.stats(sensors=False), config)
        reserved = (config.kube_reserved, config.system_reserved)
        self._allocatable = allocatable_resources(capacity, reserved, config.eviction.thresholds())
        return capacity

    def allocatable(self) -> dict[str, str]:
        """Return the allocatable resources as quantities, as of the last measurement."""
        if not self._allocatable:
            self.measure_capacity()
        return self._allocatable
