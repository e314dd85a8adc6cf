"""Tests the conversion of a ContainerSpec to Docker API requests."""

import pytest

from edgekube.host.runtime.base import InvalidContainerSpec
from edgekube.host.runtime.docker.translate import bind_mount
from edgekube.host.runtime.spec import Mount


def test_mount_with_restrictions_is_refused():
    assert bind_mount(Mount(source="/a", target="/b", read_only=True))["ReadOnly"]
    with pytest.raises(InvalidContainerSpec, match=r"noexec.*Docker"):
        bind_mount(Mount(source="/a", target="/b", restrictions=("noexec",)))
