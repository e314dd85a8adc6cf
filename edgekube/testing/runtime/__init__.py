"""An in-memory container runtime with the behaviour of a real one, for tests and trials without podman."""

from edgekube.testing.runtime.machine import FakeMachine
from edgekube.testing.runtime.process import FakeProcess
from edgekube.testing.runtime.runtime import FakeRuntime, open_runtime

__all__ = ["FakeMachine", "FakeProcess", "FakeRuntime", "open_runtime"]
