"""`edgekube bundle`: everything that boards without a network need, in one folder."""

import argparse
import shlex
from pathlib import Path

from edgekube.cli.parsing import UsageError, dns_label
from edgekube.provision import bundle


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    for name, kind, metavar, text in (
        ("--package", Path, "DEB", "edgekube's package (make dist); default: those in ./dist"),
        (
            "--release",
            dns_label,
            "NAME",
            f"the boards' Debian release; default: {' and '.join(bundle.RELEASES)}",
        ),
        ("--image", Path, "ARCHIVE", "what `podman save` or `docker save` wrote"),
        ("--include", str, "PACKAGE", "another Debian package to install, e.g. etcd-server or nfs-common"),
    ):
        parser.add_argument(
            name, type=kind, action="append", default=[], metavar=metavar, help=f"{text}; may be repeated"
        )
    parser.add_argument("--mirror", default="", metavar="URL", help="of Debian; default: this machine's")
    parser.add_argument(
        "--output", type=Path, default=Path("dist/bundle"), metavar="DIR", help="default: dist/bundle"
    )
    parser.add_argument("--verify", type=Path, metavar="DIR", help="check a bundle instead of making one")
    parser.add_argument("--sign", default="", metavar="KEY", help="sign the bundle with this GnuPG key")
    parser.add_argument(
        "--keyring",
        type=Path,
        metavar="FILE",
        help="require a signature from this public key on each package's release, or on the directory of --verify",
    )


def run(options: argparse.Namespace) -> int:
    """Make a bundle, or check one."""
    if options.verify:
        bundle.verify(options.verify, options.keyring)
        signature = "is valid" if options.keyring else "was not checked (see --keyring)"
        print(f"{options.verify} is complete, and its signature {signature}")
        return 0
    packages = options.package or sorted(Path("dist").glob("edgekube_*.deb"))
    if not packages:
        raise UsageError("there is no package in ./dist: run `make dist`, or name one by --package")
    for file in (*packages, *options.image):
        if not file.is_file():
            raise UsageError(f"{file}: no such file")
    if options.keyring:
        for package in packages:
            bundle.verify_released_package(package, options.keyring)
    contents = bundle.BundleContents(
        packages=packages,
        releases=options.release or bundle.RELEASES,
        images=options.image,
        included=options.include,
        mirror=options.mirror,
        signing_key=options.sign,
    )
    bundle.build(contents, options.output, say=print)
    installer = shlex.quote(f"{options.output.name}/{bundle.INSTALLER}")
    print(
        f"bundle {options.output} created; copy it to a board and run: sudo sh {installer} server|agent|both"
    )
    return 0
