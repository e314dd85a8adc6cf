"""Implement `edgekube admin bundle`, which collects everything for an offline installation."""

import argparse
import hashlib
import shlex
from pathlib import Path

from edgekube.cli.parsing import UsageError, argument_type, describe
from edgekube.cli.progress import Progress
from edgekube.config.values import dns_label
from edgekube.install import bundle, signatures


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        A bundle is a directory with edgekube's packages, their Debian dependencies, container images and an
        installer script. Build it on a Debian computer that has Internet access. Then copy it to a board,
        or pass it to `edgekube node prepare --bundle`.
        """,
        examples="""
        # Build a bundle from the packages in ./dist
        edgekube admin bundle

        # Build one for Debian 13, with an image and the NFS client
        edgekube admin bundle --release trixie --image app.tar --include nfs-common

        # Check a bundle after you have copied it
        edgekube admin bundle --verify dist/bundle
        """,
    )
    for name, kind, metavar, text in (
        (
            "--package",
            Path,
            "DEB",
            "an edgekube Debian package, as built by `make dist` (default: the packages in ./dist)",
        ),
        (
            "--release",
            argument_type(dns_label),
            "NAME",
            f"the Debian release that the boards run (default: {' and '.join(bundle.RELEASES)})",
        ),
        (
            "--image",
            Path,
            "ARCHIVE",
            "an image archive written by `podman save` or `docker save` (default: none)",
        ),
        (
            "--include",
            str,
            "PACKAGE",
            "another Debian package to install, such as nfs-common (default: none)",
        ),
    ):
        parser.add_argument(name, type=kind, action="append", default=[], metavar=metavar, help=text)
    parser.add_argument(
        "--mirror",
        default="",
        metavar="URL",
        help="the Debian mirror to download from (default: this machine's mirror)",
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("dist/bundle"),
        metavar="DIR",
        help="the directory to write the bundle to (default: dist/bundle)",
    )
    parser.add_argument(
        "--verify",
        type=Path,
        metavar="DIR",
        help="verify the bundle in this directory instead of creating one (default: create a bundle)",
    )
    parser.add_argument(
        "--sign",
        default="",
        metavar="KEY",
        help="sign the bundle with this GnuPG key (default: no signature)",
    )
    parser.add_argument(
        "--keyring",
        type=Path,
        metavar="FILE",
        help=(
            "a file with trusted GnuPG public keys. One of them must have signed the checksum file next "
            "to each package or, with --verify, the bundle's checksum file (default: $EDGEKUBE_KEYRING, "
            "or else do not check signatures)"
        ),
    )


def run(options: argparse.Namespace) -> None:
    """Create a bundle of files for an offline installation, or verify an existing bundle."""
    keyring = options.keyring or signatures.default_keyring()
    if options.verify:
        with Progress("Verifying the bundle"):
            verified = bundle.verify(options.verify, keyring)
        signature = "is valid" if keyring else "was not checked (see --keyring)"
        print(f"{options.verify} is complete, and its signature {signature}")
        if keyring:
            print(f"The digest of {bundle.CHECKSUMS} is {hashlib.sha256(verified.checksums).hexdigest()}")
        return
    packages = options.package or sorted(Path("dist").glob("edgekube_*.deb"))
    if not packages:
        raise UsageError(
            "there is no package in ./dist. Run `make dist`, or specify a package with --package"
        )
    for file in (*packages, *options.image):
        if not file.is_file():
            raise UsageError(f"cannot create the bundle: {file}: no such file")
    contents = bundle.BundleContents(
        packages=packages,
        releases=options.release or bundle.RELEASES,
        images=options.image,
        included=options.include,
        mirror=options.mirror,
        signing_key=options.sign,
        keyring=keyring,
    )
    with Progress("Building the bundle") as progress:
        bundle.build(contents, options.output, say=progress.print)
    installer = shlex.quote(f"{options.output.name}/{bundle.INSTALLER}")
    print(
        f"bundle {options.output} created. Copy it to a board and run: sudo sh {installer} server|agent|both"
    )
