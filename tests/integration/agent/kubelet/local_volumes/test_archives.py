"""Tests imports and exports with the real tar in its sandbox."""

import asyncio
import os
import tarfile
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.archives import export_archive, import_archive, offer_archive
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.protocol.base import STDERR, STDIN, STDOUT
from tests.support.tar_members import archive_of, escaping_archives, member, symlink

pytestmark = pytest.mark.root


async def import_into(folder, data, *, end=(STDIN, b""), groups=()):
    folder.mkdir()
    handle = Mock(**{"volume.spec.source.request": "mine", "fs_groups.return_value": groups})
    stream = AsyncMock(receive=AsyncMock(side_effect=[(STDIN, data), end]))
    importing = asyncio.create_task(import_archive(handle, folder))
    await asyncio.sleep(0)
    with pytest.raises(VolumeError, match="not ready"):
        await offer_archive(handle, stream, request="other")
    await offer_archive(handle, stream, request="mine")
    return await importing


def sent(stream, channel):
    return b"".join(each.args[1] for each in stream.send.call_args_list if each.args[0] == channel)


async def test_round_trip_keeps_owners_modes_and_links_but_no_devices(tmp_path):
    disk = member("disk", type=tarfile.BLKTYPE, devmajor=179)
    data = archive_of(member("db", uid=70, gid=71, mode=0o660, size=9), symlink("link", "/etc"), disk)
    first = await import_into(tmp_path / "first", data)
    os.setxattr(first / "db", "user.note", b"kept")
    await export_archive(AsyncMock(directory=first), stream := AsyncMock())
    assert sent(stream, STDERR) == b"ready"
    second = await import_into(tmp_path / "second", sent(stream, STDOUT))
    about = (second / "db").stat()
    assert (about.st_uid, about.st_gid, about.st_mode, about.st_size) == (70, 71, 0o100660, 9)
    assert os.getxattr(second / "db", "user.note") == b"kept"
    assert {each.name: each.is_symlink() for each in second.iterdir()} == {"db": False, "link": True}


async def test_imported_files_get_the_fs_group_of_the_stopped_pod(tmp_path):
    folder = await import_into(tmp_path / "new", archive_of(member("db", mode=0o600)), groups={70})
    about = (folder / "db").stat()
    assert (about.st_gid, about.st_mode) == (70, 0o100660)


async def test_import_fails_if_the_archive_escapes_or_the_client_does_not_end_it(tmp_path):
    (tmp_path / "secret").touch()
    for number, data in enumerate(escaping_archives(tmp_path)):
        with pytest.raises(VolumeError, match="tar: "):
            await import_into(tmp_path / str(number), data)
    assert not list(tmp_path.glob("ne*"))
    with pytest.raises(VolumeError, match="closed before the end"):
        await import_into(tmp_path / "cut", archive_of(member("file")), end=None)


async def test_export_reports_changes_and_withholds_its_end_after_a_failure(tmp_path):
    names = iter("ab")
    handle = Mock(
        directory=tmp_path, verify=AsyncMock(side_effect=lambda: (tmp_path / next(names)).write_text(""))
    )
    await export_archive(handle, stream := AsyncMock())
    assert sent(stream, STDERR) == b"readychanged"
    handle.verify.side_effect = [None, VolumeError("unmounted")]
    with pytest.raises(VolumeError, match="unmounted"):
        await export_archive(handle, stream := AsyncMock())
    assert not sent(stream, STDOUT)
