"""Turn a directory of Debian packages into a signed apt repository.

An installer script and checksums are added too. The repository is flat (see sources.list(5)), so any web
server or download page can host it.
"""

import base64
import os
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import formatdate
from pathlib import Path

from edgekube.install import bundle, signatures
from edgekube.install.steps import ProvisionError, output_of

INSTALLER = "install-edgekube.sh"
PUBLIC_KEY = "edgekube.gpg"
LOCAL_KEY_NAME = "edgekube local build"


def fingerprint_of(key: str) -> str:
    """Return the fingerprint of a secret key in the GnuPG keyring.

    Raises:
        ProvisionError: `key` does not name exactly one secret key.
    """
    try:
        rows = output_of(("gpg", "--batch", "--with-colons", "--list-secret-keys", key)).splitlines()
    except ProvisionError:
        rows = []
    # The row after a primary key has its fingerprint in the tenth field.
    found = [rows[number + 1].split(":")[9] for number, row in enumerate(rows) if row.startswith("sec:")]
    if len(found) != 1:
        raise ProvisionError(
            f"SIGNING_KEY={key} must name one secret key, but it matches {len(found)}. "
            "Use a fingerprint from `gpg --list-secret-keys`."
        )
    return found[0]


@contextmanager
def local_key(home: Path) -> Iterator[str]:
    """Make gpg use the keyring in `home`, and yield the fingerprint of its signing key.

    This key signs local builds, and is created on first use.
    """
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    previous = os.environ.get("GNUPGHOME")
    os.environ["GNUPGHOME"] = str(home)
    try:
        if not output_of(("gpg", "--batch", "--list-secret-keys")):
            generate = ("--quick-generate-key", LOCAL_KEY_NAME, "ed25519", "sign", "never")
            output_of(("gpg", "--batch", "--passphrase=", *generate))
        yield fingerprint_of(LOCAL_KEY_NAME)
    finally:
        output_of(("gpgconf", "--homedir", home, "--kill", "gpg-agent"))
        del os.environ["GNUPGHOME"]
        if previous is not None:
            os.environ["GNUPGHOME"] = previous


def publish(folder: Path, fingerprint: str) -> None:
    """Turn `folder` into a signed apt repository.

    This adds the package index, the public key, the installer script and checksums. The index and the
    checksums are signed with the GnuPG key `fingerprint`.
    """
    bundle.write_index(folder)
    index = folder / "Packages"
    (folder / "Release").write_text(
        f"Origin: edgekube\nLabel: edgekube\nDate: {formatdate(usegmt=True)}\n"
        f"SHA256:\n {bundle.digest_of(index)} {index.stat().st_size} {index.name}\n"
    )
    gpg = ("gpg", "--batch", "--yes", "--local-user", fingerprint)
    output_of((*gpg, "--digest-algo=SHA512", "-o", folder / "InRelease", "--clearsign", folder / "Release"))
    (folder / "Release").unlink()
    output_of((*gpg, "--export-options=export-minimal", "-o", folder / PUBLIC_KEY, "--export", fingerprint))
    installer = Path(__file__).with_name(INSTALLER).read_text().replace("@FINGERPRINT@", fingerprint)
    public_key = base64.b64encode((folder / PUBLIC_KEY).read_bytes()).decode()
    (folder / INSTALLER).write_text(installer.replace("@PUBLIC_KEY@", public_key))
    bundle.write_checksums(folder)
    signatures.sign(folder / bundle.CHECKSUMS, fingerprint)
