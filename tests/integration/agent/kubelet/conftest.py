"""Fixtures that provide a node built from the in-memory fakes and running in virtual time."""

from tests.support.kubelet.fixtures import harness, pod_factory

__all__ = ["harness", "pod_factory"]
