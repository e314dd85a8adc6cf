#!/bin/sh
# Install edgekube from the bundle in this directory, without network access.
#   sh install.sh                            Install only the packages. The last line is "changed" or "unchanged".
#   sh install.sh server|agent|both [FLAG…]  Also run `edgekube install` with these arguments, and import the images.
#   sh install.sh --dependencies             Install the packages except edgekube, to prepare for `edgekube node upgrade`.
#   sh install.sh --verify DIRECTORY [NAME]  Check that EDGEKUBE_KEYRING has signed all files in a private directory.
#                                            Errors show NAME instead of the path of the key.
# If EDGEKUBE_KEYRING names a public key (the output of `gpg --export`), the bundle must be signed with that key.
# This script cannot verify itself. `edgekube upgrade` therefore runs the installed copy with --verify. Before the first
# installation, verify the script as docs/how-to/install.md describes.
set -eu
fail() { echo "error: $*" >&2; exit 1; }
installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

verify() {
    keyring=$(readlink -e "$EDGEKUBE_KEYRING") || fail "EDGEKUBE_KEYRING=$EDGEKUBE_KEYRING: no such file"
    [ -z "$(find "$1" ! -type d ! -type f)" ] || fail "the bundle contains special files; nothing was changed"
    # apt depends on gpgv on Debian 12 and on sqv on Debian 13, so one of them is installed.
    if command -v gpgv >/dev/null; then
        gpgv --keyring "$keyring" "$1/SHA256SUMS.sig" "$1/SHA256SUMS" >&2
    else
        sqv --keyring "$keyring" --signature-file "$1/SHA256SUMS.sig" "$1/SHA256SUMS" >&2
    fi || fail "SHA256SUMS is missing or has no valid signature from a key in ${2:-$keyring}; nothing was changed"
    # A name that contains a newline must not pass as two signed names.
    unsigned=$(find "$1" -type f -printf '%P\0' | tr -c '[:print:]\0' '?' | tr '\0' '\n' |
        grep -avxF -e SHA256SUMS -e SHA256SUMS.sig -e "$(cut -c 67- "$1/SHA256SUMS")" || true)
    [ -z "$unsigned" ] || fail "these files are not signed; nothing was changed: $unsigned"
    (cd "$1" && sha256sum --check --quiet --strict --ignore-missing SHA256SUMS >&2) ||
        fail "a file does not match its signed checksum; nothing was changed"
}

# Later upgrades require the same key, so that an attacker gains nothing by removing a signature.
remember_key() {
    kept=/var/lib/edgekube-upgrade/keyring.gpg
    install -D -m 644 "$keyring" $kept.new
    sync $kept.new
    mv $kept.new $kept
    sync "$(dirname $kept)"
}

[ "$(id -u)" = 0 ] || fail "this needs root: sudo sh $0 $*"
if [ "${1:-}" = --verify ]; then
    verify "$2" "${3:-}"
    exit 0
fi

bundle=$(dirname "$(readlink -f "$0")")
# A copy of the bundle may not fit into /tmp, which is stored in memory on Debian 13.
work=$(mktemp -d ${EDGEKUBE_KEYRING:+-p /var/tmp})
trap 'rm -rf "$work"' EXIT
if [ -n "${EDGEKUBE_KEYRING:-}" ]; then
    # The owner of the original files could change them after the check.
    cp -RL "$bundle/." "$work/copy"
    bundle=$work/copy
    verify "$bundle"
elif [ -e "$bundle/SHA256SUMS.sig" ]; then
    fail "the bundle is signed. To verify it, run: sudo EDGEKUBE_KEYRING=PUBLIC_KEY_FILE sh $0 $*"
fi
(cd "$bundle" && sha256sum --check --quiet --strict SHA256SUMS >&2) || fail "the bundle is damaged; nothing was changed"
architecture=$(dpkg --print-architecture)
release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
package=$(grep -o "edgekube_.*_$architecture\.deb$" "$bundle/SHA256SUMS") ||
    fail "the bundle has no package for $architecture. To add one, run: edgekube admin bundle --package FILE"

[ -z "${EDGEKUBE_KEYRING:-}" ] || remember_key
# apt does not accept spaces in the path of a source.
ln -s "$bundle" "$work/bundle"
repository=$work/bundle/debs/$release-$architecture
export DEBIAN_FRONTEND=noninteractive EDGEKUBE_SKIP_INSTALL=1
apt="apt-get -qq -oDPkg::Lock::Timeout=300 -oAPT::Sandbox::User=root -oDpkg::Use-Pty=0"

wanted=
for name in $(cat "$repository/included" 2>/dev/null); do installed "$name" || wanted="$wanted $name"; done
result=unchanged
if [ -n "$wanted" ] || ! installed edgekube ||
    [ "$(dpkg-query -W -f '${Version}' edgekube)" != "$(dpkg-deb --field "$bundle/$package" Version)" ]; then
    if [ -d "$repository" ]; then
        mkdir -p "$work/lists/partial"
        echo "deb [trusted=yes] file:$repository ./" > "$work/sources.list"
        apt="$apt -oDir::Etc::sourcelist=$work/sources.list -oDir::Etc::sourceparts=- -oDir::State::lists=$work/lists"
        apt="$apt -oDir::Cache::pkgcache= -oDir::Cache::srcpkgcache="
    else
        echo "note: the bundle has no packages for $release on $architecture; using this machine's apt sources" >&2
    fi
    # A power cut may have interrupted the last attempt.
    dpkg --configure --pending || true
    $apt update || [ ! -d "$repository" ]
    broken=$(dpkg-query -W -f '${db:Status-Eflag} ${Package}\n' | sed -n '/ edgekube$/d; s/^reinstreq //p')
    before=$(dpkg-query --list)
    apt="$apt --no-remove --no-install-recommends"
    # The package's systemd preset keeps Debian's services for mosquitto, haproxy, etcd and podman disabled.
    if [ "${1:-}" = --dependencies ]; then
        $apt install --fix-broken --reinstall $wanted $broken
        $apt satisfy "$(dpkg-deb --field "$bundle/$package" Depends)"
    else
        $apt install --fix-broken --reinstall --allow-downgrades "$work/bundle/$package" $wanted $broken
    fi
    case "$wanted " in *" haproxy "*) apt-mark -qq auto haproxy ;; esac
    # A plain `sync` would also wait for the volumes of pods, such as an NFS share that is unreachable.
    sync --file-system /etc /usr /var/lib/dpkg
    [ "$before" = "$(dpkg-query --list)" ] || result=changed
fi

[ $# -gt 0 ] && [ "$1" != --dependencies ] || { echo $result; exit 0; }
edgekube install "$@"
[ "$1" = server ] || for image in "$bundle"/images/*; do
    [ -e "$image" ] || continue
    # The agent loads the archives in this folder. It ignores the suffix .part, so it never reads a partial copy.
    folder=$(edgekube config get data-dir)/agent/images
    (umask 077 && mkdir -p "$folder")
    cp "$image" "$folder/.part"
    sync "$folder/.part"
    mv "$folder/.part" "$folder/edgekube-bundle-$(basename "$image" .tar).tar"
    sync "$folder"
done
