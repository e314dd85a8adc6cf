"""Tests that a CA rotation starts only when it is safe, and that it ends all old credentials."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock, call

import pytest

from edgekube.api.errors import StatusError
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.config.paths import ServerPaths
from edgekube.server.security import ca_rotation
from edgekube.server.security.ca_rotation import Phase, Rotation
from edgekube.server.security.rotation_service import RotationService, ServerStatus, revoke_stored_credentials
from edgekube.server.security.server_files import write_file
from tests.support.join_objects import AUTHORITY

READY = ServerStatus(name="b", is_ready=True)
ROTATION = Rotation(
    id="r", phase=Phase.PREPARED, old={"tls/server-ca.crt": AUTHORITY.certificate}, new={"a": b""}
)


def service(root, other=READY, *, server=None):
    """Return the running service of server `a`. `other` is the status of server `b`, or an error."""
    write_file(root, "tls/server-ca.crt", AUTHORITY.certificate)
    write_file(root, "tls/server-ca.key", AUTHORITY.key)
    others = Mock(names=lambda: ["b"], call=AsyncMock(side_effect=[other]))
    service = RotationService("a", ServerPaths(root), server=server or Mock(), others=others, problems=Mock())
    service._is_running = True
    return service


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (OSError(), "must be ready"),
        (ServerStatus(name="b"), "must be ready"),
        (ServerStatus(name="b", is_ready=True, phase=Phase.OVERLAP), "already in progress"),
    ],
)
async def test_rotation_starts_only_while_all_servers_are_ready_and_idle(tmp_path, other, reason):
    request = Mock(body=b'{"overlapSeconds": 60}')
    with pytest.raises(StatusError, match=reason):
        await service(tmp_path, other)._handle_start(request)
    assert ca_rotation.load(tmp_path) is None
    await service(tmp_path)._handle_start(request)
    assert ca_rotation.load(tmp_path).phase is Phase.PREPARED


async def test_server_adopts_only_one_rotation_and_only_of_its_own_ca(tmp_path):
    _, offer = service(tmp_path).methods["offer-rotation"]
    for rotation in (replace(ROTATION, id="foreign", old={}), ROTATION, replace(ROTATION, id="second")):
        await offer(None, rotation)
    assert ca_rotation.load(tmp_path).id == "r"


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("overlap_seconds", "has_unswitched_nodes", "phase"),
    [(0, False, Phase.RETIRED), (0, True, Phase.OVERLAP), (1e10, False, Phase.OVERLAP)],
)
async def test_old_keys_are_retired_only_after_the_overlap_and_the_nodes(
    tmp_path, overlap_seconds, has_unswitched_nodes, phase
):
    ca_rotation.save(tmp_path, replace(ROTATION, phase=Phase.OVERLAP, overlap_seconds=overlap_seconds))
    other = ServerStatus(name="b", is_ready=True, rotation="r", phase=Phase.OVERLAP)
    own = service(tmp_path, other, server=Mock(has_unswitched_nodes=lambda: has_unswitched_nodes))
    await own._step()
    assert ca_rotation.load(tmp_path).phase is phase
    # The next server must wait until this one has restarted without the old keys.
    assert bool(own._status().is_ready) == (phase is Phase.OVERLAP)


async def test_completion_revokes_credentials_and_forgets_the_old_keys(tmp_path):
    ca_rotation.save(tmp_path, replace(ROTATION, phase=Phase.RETIRED))
    server = Mock(complete_rotation=AsyncMock())
    await service(
        tmp_path, ServerStatus(name="b", is_ready=True, rotation="r", phase=Phase.RETIRED), server=server
    )._step()
    server.complete_rotation.assert_awaited_once_with(is_first=True)
    assert ca_rotation.load(tmp_path) == Rotation(id="r", phase=Phase.COMPLETE)


@pytest.mark.parametrize(
    ("phase", "signing", "also_accepted"),
    [
        (Phase.PREPARED, ROTATION.old, {}),
        (Phase.TRUSTING, ROTATION.old, ROTATION.new),
        (Phase.OVERLAP, ROTATION.new, ROTATION.old),
        (Phase.RETIRED, ROTATION.new, {}),
    ],
)
def test_keys_of_each_phase(phase, signing, also_accepted):
    rotation = replace(ROTATION, phase=phase)
    assert (rotation.signing, rotation.also_accepted) == (signing, also_accepted)


async def test_join_tokens_certificate_requests_and_stored_account_tokens_are_revoked():
    client = AsyncMock()
    client.list.return_value = Mock(items=[Mock()])
    await revoke_stored_credentials(client)
    assert client.delete_collection.await_args_list == [
        call(SECRETS, namespace="kube-system", fields="type=bootstrap.kubernetes.io/token"),
        call(CERTIFICATE_SIGNING_REQUESTS),
    ]
    assert client.patch.await_args.args[2] == {"data": {"token": None}}
