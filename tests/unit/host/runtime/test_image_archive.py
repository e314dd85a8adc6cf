"""Test the writing of image archives and the reading of image names from them."""

import hashlib
import io
import json
import tarfile
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib.oci.saved_images import read_image_names

BUSYBOX = Path("/bin/busybox")


def test_image_archive_output_is_reproducible(tmp_path):
    arguments = {"binary": BUSYBOX, "applets": ("sh", "ls"), "env": {"B": "2", "A": "1"}}
    first = write_archive(tmp_path / "1.tar", "localhost/x:1", **arguments)
    second = write_archive(tmp_path / "2.tar", "localhost/x:1", **arguments)
    assert first == second
    assert (tmp_path / "1.tar").read_bytes() == (tmp_path / "2.tar").read_bytes()
    other = write_archive(tmp_path / "3.tar", "localhost/x:1", **arguments, user="1")
    assert other != first


def test_image_archive_contains_given_config_and_files(tmp_path):
    path = tmp_path / "image.tar"
    image_id = write_archive(
        path,
        "localhost/x:1",
        binary=BUSYBOX,
        applets=("sh",),
        files={
            "etc/motd": b"hello",
            "run.sh": ArchiveEntry(b"#!", 0o755),
            "data": ArchiveEntry(mode=0o700),
            "l": ArchiveEntry(link="data"),
        },
        command=("a",),
        entrypoint=("/run.sh",),
        env={"K": "v"},
        user="7:8",
        stop_signal="SIGINT",
        architecture="arm64",
    )
    assert read_image_names(path) == ("localhost/x:1",)
    with tarfile.open(path) as tar:
        [manifest] = json.load(tar.extractfile("manifest.json"))
        config = json.load(tar.extractfile(manifest["Config"]))
        layer = tar.extractfile(manifest["Layers"][0]).read()
    assert manifest["Config"] == f"{image_id}.json"
    assert config["architecture"] == "arm64"
    assert config["config"] == {
        "Cmd": ["a"],
        "Entrypoint": ["/run.sh"],
        "Env": ["K=v", "PATH=/bin"],
        "User": "7:8",
        "StopSignal": "SIGINT",
    }
    with tarfile.open(fileobj=io.BytesIO(layer)) as tar:
        assert tar.extractfile("etc/motd").read() == b"hello"
        assert tar.getmember("run.sh").mode == 0o755
        assert tar.getmember("data").isdir()
        assert tar.getmember("l").linkname == "data"
        assert tar.getmember("bin/sh").linkname == "busybox"
        assert tar.getmember("tmp").mode == 0o1777
        assert tar.extractfile("bin/busybox").read() == BUSYBOX.read_bytes()


@pytest.mark.parametrize("content", [b"", b"not a tar"])
def test_read_image_names_rejects_non_archive_files(tmp_path, content):
    (tmp_path / "x").write_bytes(content)
    with pytest.raises(ValueError, match="not an image archive"):
        read_image_names(tmp_path / "x")


def repacked(path, target, keep=lambda _member: True):
    with tarfile.open(path) as old, tarfile.open(target, "w") as new:
        for member in filter(keep, old.getmembers()):
            new.addfile(member, old.extractfile(member))
    return target


def test_incomplete_image_archive_is_rejected(tmp_path):
    write_archive(tmp_path / "x.tar", "localhost/x:1", files={"a": b"b"})
    whole = (tmp_path / "x.tar").read_bytes()
    (tmp_path / "half.tar").write_bytes(whole[: len(whole) // 2])
    repacked(tmp_path / "x.tar", tmp_path / "config.tar", lambda member: len(member.name) != 68)
    for name in ("half.tar", "config.tar"):
        with pytest.raises(ValueError, match="not an image archive"):
            read_image_names(tmp_path / name)


def test_image_names_are_read_from_an_oci_archive_only_if_all_its_blobs_are_present(tmp_path):
    def blob(value):
        data = json.dumps(value).encode()
        digest = hashlib.sha256(data).hexdigest()
        files[f"blobs/sha256/{digest}"] = data
        return {"digest": f"sha256:{digest}"}

    files = {}
    manifest = blob({"config": blob({}), "layers": [blob([1])]})
    named = manifest | {"annotations": {"org.opencontainers.image.ref.name": "localhost/x:2"}}
    files["index.json"] = json.dumps({"manifests": [named]}).encode()
    for left_out in (None, blob([1])["digest"].replace(":", "/")):
        with tarfile.open(tmp_path / "x.tar", "w") as tar:
            for name, data in files.items():
                if left_out is None or left_out not in name:
                    info = tarfile.TarInfo(name)
                    info.size = len(data)
                    tar.addfile(info, io.BytesIO(data))
        if left_out is None:
            assert read_image_names(tmp_path / "x.tar") == ("localhost/x:2",)
        else:
            with pytest.raises(ValueError, match="is missing"):
                read_image_names(tmp_path / "x.tar")
