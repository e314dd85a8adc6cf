"""Create and verify detached OpenPGP signatures with GnuPG's programs."""

import shutil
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


def verify(file: Path, keyring: Path) -> None:
    """Check that a key in `keyring`, a file written by `gpg --export`, signed `file`.

    Raises:
        ProvisionError: The signature is missing or invalid, or gpgv is not installed.
    """
    if not keyring.is_file():
        raise ProvisionError(f"--keyring {keyring}: no such file. Create it with `gpg --export KEY`.")
    if not signature_of(file).is_file():
        raise ProvisionError(f"{file.parent} is not signed: {signature_of(file).name} is missing")
    if shutil.which("gpgv") is None:
        raise ProvisionError("--keyring needs the program gpgv. Install the package gpgv or GnuPG.")
    try:
        output_of(("gpgv", "--keyring", keyring.absolute(), signature_of(file), file))
    except ProvisionError as error:
        raise ProvisionError(
            f"{file} has no valid signature from a key in {keyring}. Do not use these files. {error}"
        ) from error
