"""Tests that the agent restores its damaged credential files, and reports those that are lost."""

import asyncio
import json

import pytest

from edgekube.agent.joining.credential_repair import CredentialRepair, repair_credentials
from edgekube.config.paths import AgentPaths
from edgekube.lib.filesystem.checked import remove_mirrored, write_checked_mirror
from edgekube.lib.problems import Problems
from tests.support.file_damage import DAMAGES
from tests.support.tasks import running
from tests.support.waiting import until


@pytest.fixture
def paths(tmp_path):
    paths = AgentPaths(tmp_path / "agent")
    for file in (paths.key, paths.key_serial, paths.membership):
        write_checked_mirror(file, file.name.encode())
    for file in (
        paths.api_authority,
        paths.broker_authority,
        paths.api_certificate,
        paths.broker_certificate,
    ):
        write_checked_mirror(file, file.name.encode(), mode=0o644)
    return paths


def contents_and_modes(paths):
    return {
        file: (file.read_bytes(), file.stat().st_mode) for file in paths.root.rglob("*") if file.is_file()
    }


@pytest.mark.parametrize("damage", DAMAGES)
def test_any_one_damaged_file_is_restored_with_its_permissions(paths, damage):
    intact = contents_and_modes(paths)
    assert repair_credentials(paths).restored == ()
    for file in intact:
        damage(file)
        result = repair_credentials(paths)
        assert (result.restored, result.lost) == ((file,), ())
        assert contents_and_modes(paths) == intact


@pytest.mark.looptime
async def test_lost_key_is_a_problem_that_names_the_approval_command_until_it_is_replaced(paths, tmp_path):
    approved = asyncio.Event()

    async def request():
        paths.join_status.write_text(json.dumps({"text": "waiting", "codes": ["ABCD-EFGH"]}))
        await approved.wait()
        write_checked_mirror(paths.key, b"new key")

    kubeconfig = tmp_path / "server/admin.kubeconfig"
    write_checked_mirror(kubeconfig, b"")
    remove_mirrored(paths.key)
    problems = Problems()
    async with running(CredentialRepair(paths, "shed", request=request, problems=problems).run()):
        await until(lambda: problems.current and problems.current[0].command)
        assert problems.current[0].command == (
            f"sudo edgekube --kubeconfig {kubeconfig} node approve shed --code ABCD-EFGH --replace"
        )
        approved.set()
        await until(lambda: not problems.current)
