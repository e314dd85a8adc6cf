"""Tests the settings of the podman service that runs a pull."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.host.runtime.base import ImagePullError
from edgekube.host.runtime.podman.images import worker
from edgekube.lib.process.children import Program


@pytest.mark.parametrize(("memory_mib", "expected_mib"), [(421, 24), (900, 128)])
async def test_pull_returns_memory_early_on_a_small_node(tmp_path, monkeypatch, memory_mib, expected_mib):
    monkeypatch.setattr(worker, "machine_memory_bytes", lambda: memory_mib << 20)
    monkeypatch.setattr(worker, "listen", MagicMock())
    monkeypatch.setattr(worker, "running", start := Mock(side_effect=OSError))
    service = Mock(paths=Mock(run=tmp_path, temporary=tmp_path), ready=AsyncMock())
    service.program.return_value = Program(("podman",), env={})
    with pytest.raises(ImagePullError):
        await worker.run_in_worker(service, AsyncMock())
    assert start.call_args.args[0].env["GOMEMLIMIT"] == str(expected_mib << 20)
