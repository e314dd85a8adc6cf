"""An in-memory container runtime that behaves like a real one, for tests and for running without podman.

Read `machine` first. It holds the containers and images and lets tests inject failures. `runtime` implements
the runtime interface on top of it. Each container runs a `process`, whose command line is interpreted by
`shell`.
"""

from edgekube.testing.runtime.machine import FakeMachine
from edgekube.testing.runtime.process import FakeProcess
from edgekube.testing.runtime.runtime import FakeRuntime

__all__ = ["FakeMachine", "FakeProcess", "FakeRuntime"]
