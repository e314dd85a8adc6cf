#!/bin/sh
# Add edgekube's signed apt repository to this machine and install the package. No service is started.
#
#   sudo sh install-edgekube.sh [LOCATION]
#
# LOCATION is the URL or the directory of a release. The default is the directory of this script.
#
# apt verifies the repository with /etc/apt/keyrings/edgekube.gpg. If that file does not exist, this script
# creates it from the key below. You therefore have to trust this script, but not LOCATION.
set -eu

FINGERPRINT=@FINGERPRINT@
PUBLIC_KEY=@PUBLIC_KEY@
KEYRING=/etc/apt/keyrings/edgekube.gpg
SOURCE=/etc/apt/sources.list.d/edgekube.list

fail() { echo "error: $*" >&2; exit 1; }

command -v apt-get >/dev/null || fail "this script needs apt. Run it on Debian or Raspberry Pi OS."
[ "$(id -u)" = 0 ] || fail "this script needs root. Run: sudo sh $0 $*"
location=${1:-$(dirname "$0")}
case $location in
    *://*) ;;
    *)
        [ -d "$location" ] || fail "LOCATION must be the URL or the directory of a release, got $location"
        location=file:$(readlink -f "$location" | sed 's/%/%25/g; s/ /%20/g; s/#/%23/g')
        ;;
esac

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
mkdir -p "$work/lists/partial" "$work/download"
if [ -e $KEYRING ]; then
    echo "Verifying the release with the key in $KEYRING."
    cp $KEYRING "$work/key.gpg"
else
    echo "Verifying the release with the key $FINGERPRINT."
    echo "$PUBLIC_KEY" | base64 -d > "$work/key.gpg"
fi

# Verify the index and the package in a temporary directory, so that a failure changes nothing on this machine.
echo "deb [signed-by=$work/key.gpg] $location ./" > "$work/sources.list"
release_apt() {
    apt-get -qq -oDir::Etc::sourcelist="$work/sources.list" -oDir::Etc::sourceparts=- \
        -oDir::State::lists="$work/lists" -oDir::State::status=/dev/null \
        -oDir::Cache::pkgcache= -oDir::Cache::srcpkgcache= "$@"
}
chown _apt "$work/download"
release_apt update --error-on=any ||
    fail "the index at $location is unreachable or does not have a valid signature. Nothing was changed."
(cd "$work/download" && release_apt download edgekube) ||
    fail "the package at $location is missing or does not match the signed index. Nothing was changed."

install -D -m 644 "$work/key.gpg" $KEYRING
echo "deb [signed-by=$KEYRING] $location ./" > $SOURCE
apt-get -qq update || echo "warning: some of this machine's apt sources could not be updated" >&2
# Of the recommended packages, every machine needs only haproxy, which serves Ingresses.
command -v haproxy >/dev/null && haproxy= || haproxy=haproxy
DEBIAN_FRONTEND=noninteractive apt-get -qq -oDPkg::Lock::Timeout=300 install --no-install-recommends \
    "$work"/download/edgekube_*.deb $haproxy </dev/null
[ -z "$haproxy" ] || apt-mark -qq auto haproxy
