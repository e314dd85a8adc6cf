"""Test that the Docker backend removes an image whose pull a power cut has interrupted."""

import asyncio
import errno
import shutil
from urllib.parse import unquote

import pytest

from edgekube.host.runtime.base import ImageNotFound, ImagePullError, RegistryUnavailable
from edgekube.host.runtime.docker import images as docker_images
from edgekube.host.runtime.docker.images import DockerImages
from edgekube.host.runtime.engine.connection import EngineApiError

NAME = "docker.io/library/app:1"


class Daemon:
    """Answers image requests like dockerd. At the end of a pull, it copies `state` to `at_power_cut`."""

    def __init__(self, state, at_power_cut):
        self.images = {}
        self._state = state
        self._at_power_cut = at_power_cut

    async def settings(self):
        return {"DockerRootDir": str(self._state)}

    async def request(self, method, path, **_):
        name = unquote(path.split("/")[2])
        if name not in self.images:
            raise EngineApiError(404, "no such image", "")
        if method == "DELETE":
            return [{"Deleted": self.images.pop(name)}]
        return {"Id": self.images[name], "RepoTags": [name], "Size": 1}

    async def stream(self, _method, _path, *, params, **_):
        self.images[params["fromImage"]] = "sha256:" + "a" * 64
        shutil.copytree(self._state, self._at_power_cut, dirs_exist_ok=True)
        yield b"{}\n"


@pytest.mark.parametrize("had_image", [False, True])
async def test_next_agent_removes_a_new_image_whose_pull_was_not_synced(tmp_path, had_image):
    state = tmp_path / "state"
    state.mkdir()
    daemon = Daemon(state, tmp_path / "cut")
    if had_image:
        daemon.images[NAME] = "sha256:" + "a" * 64
    await DockerImages(daemon, state / "images").pull(NAME)
    assert await DockerImages(daemon, state / "images").inspect(NAME)
    after_power_cut = DockerImages(daemon, tmp_path / "cut/images")
    if had_image:
        assert await after_power_cut.inspect(NAME)
    else:
        with pytest.raises(ImageNotFound):
            await after_power_cut.inspect(NAME)


async def test_next_agent_keeps_an_image_that_was_synced_after_a_failed_attempt(tmp_path, monkeypatch):
    def fail(_path):
        raise OSError(errno.ENOSPC, "No space left on device")

    state = tmp_path / "state"
    daemon = Daemon(state, tmp_path / "cut")
    images = DockerImages(daemon, state / "images")
    with monkeypatch.context() as patch:
        patch.setattr(docker_images, "sync_file_system", fail)
        with pytest.raises(ImagePullError, match="No space left"):
            await images.pull(NAME)
    await images.pull(NAME)
    assert await DockerImages(daemon, state / "images").inspect(NAME)


async def test_stalled_pull_is_reported_as_an_unavailable_registry(tmp_path, monkeypatch):
    class StalledDaemon(Daemon):
        async def stream(self, *_args, **_kwargs):
            await asyncio.Event().wait()
            yield b""

    monkeypatch.setattr(docker_images, "STALL_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(docker_images, "sync_file_system", lambda _path: None)
    with pytest.raises(RegistryUnavailable, match="made no progress"):
        await DockerImages(StalledDaemon(tmp_path, tmp_path / "cut"), tmp_path / "images").pull(NAME)
