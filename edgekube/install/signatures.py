"""Create and verify detached OpenPGP signatures with GnuPG's programs."""

import os
import shutil
import tempfile
from pathlib import Path

from edgekube.install.steps import ProvisionError, output_of


def signature_of(file: Path) -> Path:
    """Return the path of the detached signature that belongs to `file`."""
    return file.with_name(f"{file.name}.sig")


def sign(file: Path, key: str) -> None:
    """Write the signature of `file`.

    Args:
        file: The file to sign.
        key: The fingerprint or user ID of a secret key in the user's GnuPG keyring.

    Raises:
        ProvisionError: gpg is missing or cannot use the key.
    """
    output_of(
        ("gpg", "--batch", "--yes", "--local-user", key, "-o", signature_of(file), "--detach-sign", file)
    )


def default_keyring() -> Path | None:
    """Return the file with trusted public keys that the environment names, if any."""
    return Path(name) if (name := os.environ.get("EDGEKUBE_KEYRING")) else None


def read_signed(file: Path, keyring: Path) -> bytes:
    """Return the content of `file` if a key in `keyring`, a file written by `gpg --export`, has signed it.

    Raises:
        ProvisionError: The signature is missing or invalid, or gpgv is not installed.
    """
    if not keyring.is_file():
        raise ProvisionError(f"--keyring {keyring}: no such file. Create it with `gpg --export KEY`.")
    if not signature_of(file).is_file():
        raise ProvisionError(f"{file.parent} is not signed: {signature_of(file).name} is missing")
    if shutil.which("gpgv") is None:
        raise ProvisionError("--keyring needs the program gpgv. Install the package gpgv or GnuPG.")
    content = file.read_bytes() if file.is_file() else b""
    try:
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, file.name)
            copy.write_bytes(content)
            output_of(("gpgv", "--keyring", keyring.absolute(), signature_of(file).absolute(), copy))
    except ProvisionError as error:
        raise ProvisionError(
            f"{file} has no valid signature from a key in {keyring}. Do not use these files. {error}"
        ) from error
    return content
