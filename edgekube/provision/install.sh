#!/bin/sh
# Installs edgekube from this folder, without a network.
#   sh install.sh                            the packages only; the last line is "changed" or "unchanged"
#   sh install.sh server|agent|both [FLAG…]  and then `edgekube install` with these arguments, and the images
set -eu
fail() { echo "error: $*" >&2; exit 1; }
installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

bundle=$(dirname "$(readlink -f "$0")")
[ "$(id -u)" = 0 ] || fail "this needs root: sudo sh $0 $*"
(cd "$bundle" && sha256sum --check --quiet --strict SHA256SUMS >&2) || fail "the bundle is damaged; nothing was changed"
architecture=$(dpkg --print-architecture)
release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
package=$(grep -o "edgekube_.*_$architecture\.deb$" "$bundle/SHA256SUMS") ||
    fail "the bundle has no package for $architecture; add one: edgekube bundle --package FILE"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# apt takes no blanks in the name of a source.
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
    # The package's systemd preset keeps Debian's services for mosquitto, haproxy, etcd and podman disabled.
    $apt install --fix-broken --reinstall --no-remove --no-install-recommends --allow-downgrades \
        "$work/bundle/$package" $wanted $broken
    case "$wanted " in *" haproxy "*) apt-mark -qq auto haproxy ;; esac
    sync
    result=changed
fi

[ $# -gt 0 ] || { echo $result; exit 0; }
edgekube install "$@"
[ "$1" = server ] || for image in "$bundle"/images/*; do
    [ ! -e "$image" ] || edgekube image import "$image" >&2
done
