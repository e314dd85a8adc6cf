"""Takes the files of a server through the phases of a CA rotation."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.server.security import ca_rotation, credentials

OPTIONS = ServerOptions(advertise="10.0.0.1", is_replicated=True)


@pytest.fixture
def paths(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    credentials.prepare(OPTIONS, paths)
    return paths


def new_rotation(paths):
    return ca_rotation.new_rotation(paths.root, overlap_seconds=0, now=datetime.now(UTC))


def enter(paths, rotation, phase):
    ca_rotation.save(paths.root, replace(rotation, phase=phase))
    return credentials.prepare(OPTIONS, paths)
