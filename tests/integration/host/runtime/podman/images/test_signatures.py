"""Tests with real podman that a signed image needs a valid signature, and is validated like any other."""

import base64
import json
import subprocess
import tempfile

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from edgekube.host.runtime.base import ImagePullError
from edgekube.lib.architecture import goarch
from edgekube.lib.oci.manifests import CONFIG_TYPE, INDEX_TYPE
from tests.support.layered_images import digest, tar
from tests.support.runtime.hostile_registry import Registry, path_of, run_with_registries

pytestmark = pytest.mark.root
BASE = tar({"base": b"public"})
OTHER = tar({"other": b"hostile"})
INTERNAL = "http://127.0.0.1:5000/internal"
ACCEPT = {"type": "insecureAcceptAnything"}


@pytest.fixture
def run(machine, tmp_path, monkeypatch):
    """Yield a function that runs a test under a policy with these scopes, which rejects all other images."""
    (tmp_path / "registries.d").mkdir()
    (tmp_path / "registries.d/test.yaml").write_text(
        f"default-docker: {{sigstore: 'file://{tmp_path}', use-sigstore-attachments: true}}\n"
        "docker: {'127.0.0.1:5000/web': {lookaside: 'http://127.0.0.1:5001/store'}}\n"
    )
    # With these entries, podman could reach both registries directly.
    (tmp_path / "registries.conf").write_text(
        "".join(f'[[registry]]\nlocation = "127.0.0.1:{port}"\ninsecure = true\n' for port in (5000, 5001))
    )
    monkeypatch.setattr("edgekube.host.runtime.podman.images.pull.POLICY_FILE", tmp_path / "policy.json")

    def run(test, scopes):
        policy = {"default": [{"type": "reject"}], "transports": {"docker": scopes}}
        (tmp_path / "policy.json").write_text(json.dumps(policy))
        run_with_registries(machine, test)

    subprocess.run([*machine.enter, "mount", "--bind", tmp_path, "/etc/containers"], check=True)
    yield run
    subprocess.run([*machine.enter, "umount", "/etc/containers"], check=True)


def claim(kind, name, manifest):
    """Return the text that a signer signs. See containers-signature(5)."""
    image = {"docker-manifest-digest": digest(manifest)}
    critical = {"type": kind, "image": image, "identity": {"docker-reference": name}}
    return json.dumps({"critical": critical, "optional": {}}).encode()


def manifest_of(registry, repository):
    return registry.documents[f"/v2/{repository}/manifests/1"]


class Gpg:
    """Signs images with a new GPG key, and writes the signatures to a lookaside directory."""

    def __init__(self, home, lookaside):
        self._command = ("gpg", "--homedir", home, "--batch", "--passphrase=")
        self._lookaside = lookaside
        self._run("--quick-generate-key", "trusted", "ed25519")
        key = base64.b64encode(self._run("--export")).decode()
        self.rule = {"type": "signedBy", "keyType": "GPGKeys", "keyData": key}
        self._run("--quick-generate-key", "other", "ed25519")

    def _run(self, *arguments, data=b""):
        return subprocess.run(
            [*self._command, *arguments], input=data, check=True, capture_output=True
        ).stdout

    def signature(self, name, manifest, *, key="trusted"):
        return self._run(
            "--local-user", key, "--sign", data=claim("atomic container signature", name, manifest)
        )

    def sign(self, registry, repository, *, key="trusted", name="", manifest=b""):
        """Replace an image's signature. `name` and `manifest` replace the signed values."""
        own = manifest_of(registry, repository)
        name = name or f"127.0.0.1:{registry.port}/{repository}:1"
        folder = self._lookaside / f"{repository}@sha256={digest(own)[7:]}"
        folder.mkdir(exist_ok=True)
        (folder / "signature-1").write_bytes(self.signature(name, manifest or own, key=key))


class Cosign:
    """Attaches sigstore signatures to images. Each one claims to be stored on the node."""

    def __init__(self):
        self._keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("trusted", "other")}
        key = self._keys["trusted"].public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        self.rule = {"type": "sigstoreSigned", "keyData": base64.b64encode(key).decode()}

    def sign(self, registry, repository, *, key="trusted", name="", manifest=b""):
        own = manifest_of(registry, repository)
        name = name or f"127.0.0.1:{registry.port}/{repository}:1"
        payload = claim("cosign container image signature", name, manifest or own)
        signature = base64.b64encode(self._keys[key].sign(payload, ec.ECDSA(hashes.SHA256()))).decode()
        layer = {
            "mediaType": "application/vnd.dev.cosign.simplesigning.v1+json",
            "digest": digest(payload),
            "size": len(payload),
            "annotations": {"dev.cosignproject.cosign/signature": signature},
            "urls": [INTERNAL],
        }
        config = {"mediaType": CONFIG_TYPE, "digest": digest(b"{}"), "size": 2}
        attachment = json.dumps({"schemaVersion": 2, "config": config, "layers": [layer]}).encode()
        registry.documents[f"/v2/{repository}/blobs/{digest(payload)}"] = payload
        registry.documents[f"/v2/{repository}/manifests/sha256-{digest(own)[7:]}.sig"] = attachment


@pytest.fixture
def gpg(tmp_path):
    # pytest's directory is too long for the socket of gpg-agent.
    with tempfile.TemporaryDirectory() as home:
        yield Gpg(home, tmp_path)
        subprocess.run(["gpgconf", "--homedir", home, "--kill", "all"], check=True)


@pytest.fixture(params=["gpg", "cosign"])
def signer(request, machine):
    if request.param == "gpg":
        return request.getfixturevalue("gpg")
    if "version 4." in machine.podman("--version"):
        pytest.skip("Debian 12 builds podman without sigstore")
    return Cosign()


def test_image_needs_a_trusted_signature_of_its_name_and_manifest(run, signer):
    async def test(images, honest, _hostile):
        name = honest.add("app", [BASE])
        with pytest.raises(ImagePullError, match="no signature exists"):
            await images.pull(name)
        for forgery, reason in (
            ({"key": "other"}, "Invalid GPG signature|signature verification failed"),
            ({"name": "127.0.0.1:5000/other:1"}, "is not accepted"),
            ({"manifest": b"other"}, "does not match"),
        ):
            signer.sign(honest, "app", **forgery)
            with pytest.raises(ImagePullError, match=reason):
                await images.pull(name)
        assert path_of("app", BASE) not in honest.downloads
        assert not await images.list()
        signer.sign(honest, "app")
        assert await images.pull(name) == await images.pull(name) == (await images.inspect(name)).id
        signer.sign(honest, "app", manifest=b"other")
        with pytest.raises(ImagePullError, match="does not match"):
            await images.pull(name)

    run(test, {"127.0.0.1:5000": [signer.rule]})


@pytest.mark.attack("user", "signs an image that disables or reads the image of another namespace")
def test_signed_image_is_validated_before_it_is_stored(run, gpg):
    async def test(images, honest, hostile):
        twin = hostile.add("twin", [OTHER], claimed=[BASE])
        gpg.sign(hostile, "twin")
        with pytest.raises(ImagePullError, match="not match"):
            await images.pull(twin)
        assert await images.pull(honest.add("private", [BASE]))
        thief = hostile.add("thief", [BASE, OTHER])
        gpg.sign(hostile, "thief")
        layer = hostile.documents.pop(path_of("thief", BASE))
        with pytest.raises(ImagePullError, match="HTTP 404"):
            await images.pull(thief)
        hostile.documents[path_of("thief", BASE)] = layer
        assert await images.pull(thief)

    run(test, {"127.0.0.1:5000": [ACCEPT], "127.0.0.1:5001": [gpg.rule]})


@pytest.mark.attack("user", "makes podman send a request to the node through a signature or a signed image")
def test_podman_follows_no_url_of_a_signed_image(run, signer):
    async def test(images, honest, hostile):
        name = hostile.add("app", [BASE])
        signer.sign(hostile, "app")
        assert await images.pull(name)
        for fields in ({"layer_fields": {"URLs": [INTERNAL]}}, {"signatures": [{}]}):
            hostile.add("app", [OTHER], **fields)
            signer.sign(hostile, "app")
            with pytest.raises(ImagePullError, match="must not have the field"):
                await images.pull(name)
        assert not honest.downloads

    run(test, {"127.0.0.1:5001": [signer.rule]})


def test_image_cannot_be_its_own_signature_attachment(run, gpg):
    async def test(images, _honest, hostile):
        name = hostile.add("app", [BASE])
        gpg.sign(hostile, "app")
        assert await images.pull(name)
        manifest = manifest_of(hostile, "app")
        tag = f"{digest(manifest).replace(':', '-')}.sig"
        hostile.documents[f"/v2/app/manifests/{tag}"] = manifest
        with pytest.raises(ImagePullError, match="reserved for signatures"):
            await images.pull(f"127.0.0.1:5001/app:{tag}")

    run(test, {"127.0.0.1:5001": [gpg.rule]})


def test_scope_with_the_digest_of_an_index_applies_to_its_docker_manifest(run, gpg):
    kind = "application/vnd.docker.distribution.manifest.v2+json"
    layer_fields = {"mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip"}
    registry = Registry(5000)
    registry.add("app", [BASE], mediaType=kind, layer_fields=layer_fields)
    manifest = manifest_of(registry, "app")
    entry = {"mediaType": kind, "digest": digest(manifest), "size": len(manifest)}
    entry["platform"] = {"os": "linux", "architecture": goarch()}
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": [entry]}).encode()
    name = f"127.0.0.1:5000/app@{digest(index)}"

    async def test(images, honest, _hostile):
        honest.documents = registry.documents
        honest.documents |= {f"/v2/app/manifests/{digest(each)}": each for each in (index, manifest)}
        with pytest.raises(ImagePullError, match="no signature exists"):
            await images.pull(name)
        gpg.sign(honest, "app")
        assert await images.pull(name) == (await images.inspect(name)).id

    run(test, {"127.0.0.1:5000": [ACCEPT], name: [gpg.rule]})


def test_signatures_are_read_from_a_web_server(run, gpg):
    async def test(images, honest, storage):
        name = honest.add("web", [BASE])
        with pytest.raises(ImagePullError, match="no signature exists"):
            await images.pull(name)
        manifest = manifest_of(honest, "web")
        path = f"/store/web@sha256={digest(manifest)[7:]}/signature-"
        storage.documents[f"{path}1"] = gpg.signature(name, manifest, key="other")
        storage.documents[f"{path}2"] = gpg.signature(name, manifest)
        assert await images.pull(name)
        storage.documents |= {f"{path}{number}": bytes(3 << 20) for number in (3, 4)}
        with pytest.raises(ImagePullError, match="too large"):
            await images.pull(name)

    run(test, {"127.0.0.1:5000": [gpg.rule]})
