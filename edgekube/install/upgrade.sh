#!/bin/sh
# Install another version of edgekube, and return to the installed version unless the new one becomes healthy.
#
#   sh upgrade.sh start SOURCE SECONDS [--offline]
#
# SOURCE is a package file or the directory of a bundle. SECONDS is the time that the new version gets to start, and
# then again to become healthy.
#
# The key in EDGEKUBE_KEYRING, or else the last key that this machine has used, must have signed SOURCE. A caller that
# has verified SOURCE itself can set EDGEKUBE_SKIP_SIGNATURE=1 instead.
#
# If EDGEKUBE_REQUIRE_LOGIN is not empty, a healthy version is kept only if the caller then logs in again within SECONDS
# and deletes the file $AWAITING_LOGIN. That proves that SSH through the new agent works.
#
# The command returns as soon as systemd runs the upgrade, so the upgrade survives the end of an SSH session.
#
# edgekube-upgrade.service runs `attempt`. edgekube-rollback.service runs `finish` when that unit ends for any reason, and
# at the next boot after a power cut. `finish` rolls back unless `attempt` has recorded a success. It needs neither Python
# nor a network, and it can be repeated.
#
# Other versions of edgekube and the Ansible collection run this script and read its status file. Before you change
# either, read docs/development/compatibility.md.
set -eu
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive EDGEKUBE_SKIP_INSTALL=1
umask 022

FOLDER=/var/lib/edgekube-upgrade
WORK=$FOLDER/work
PREVIOUS=$FOLDER/previous.deb
AWAITING_LOGIN=$WORK/awaiting-login
PREFIX=/usr/lib/edgekube
PACKAGED_SCRIPT=$PREFIX/lib/site-packages/edgekube/install/upgrade.sh
UNITS=/etc/systemd/system
UPGRADE=edgekube-upgrade.service
ROLLBACK=edgekube-rollback.service
# This link exists from the start of an upgrade until its end.
ROLLBACK_LINK=$UNITS/multi-user.target.wants/$ROLLBACK
# The time limit for saving the installed package and installing the new one. It allows for a slow SD card and a slow mirror.
INSTALL_SECONDS=3600
# The time after the deadline of the health check in which its last round may end.
GRACE_SECONDS=40

fail() { echo "error: $*" >&2; exit 1; }
field() { sed -n "s/^$1=//p" $FOLDER/status 2>/dev/null || true; }
boot_id() { cat /proc/sys/kernel/random/boot_id; }
# A plain `sync` would also wait for the volumes of pods, such as an NFS share that is unreachable.
sync_system() { sync --file-system /etc /usr /var/lib/dpkg $FOLDER; }

# Replace the status file atomically and durably. The arguments are the state and the reason.
record() {
    reason=$(printf %s "$2" | tr -cs '[:graph:]' ' ' | tr -cd ' -~' | cut -c 1-900)
    printf 'state=%s\nfrom=%s\nto=%s\nboot=%s\nreason=%s\n' "$1" "$from" "$to" "$(boot_id)" "$reason" > $FOLDER/status.new &&
        sync $FOLDER/status.new && mv $FOLDER/status.new $FOLDER/status && sync $FOLDER
}

# Run a command. If it fails, record the first argument and the end of the command's output as the reason, and exit.
step() {
    summary=$1
    shift
    code=0
    "$@" > $WORK/output 2>&1 || code=$?
    cat $WORK/output
    [ $code != 0 ] || return 0
    rm -f $WORK/reserve
    [ $code != 124 ] && [ $code != 137 ] || echo "The time limit has expired." >> $WORK/output
    record "$(field state)" "$summary: $(tail -n 6 $WORK/output | tail -c 800)"
    exit 1
}

# Rebuild the installed package from its files and dpkg's database. dpkg-repack does the same, but it needs Perl, which a
# machine without a mirror cannot install. Files that dpkg's path-exclude option has left out are skipped.
repack() {
    mkdir -p $WORK/root/DEBIAN
    dpkg-query --listfiles edgekube > $WORK/listed
    while IFS= read -r path; do
        if [ -e "$path" ] || [ -L "$path" ]; then printf '.%s\n' "$path"; fi
    done < $WORK/listed > $WORK/present
    tar -C / -c --no-recursion -T $WORK/present | tar -C $WORK/root -xp
    # The pipeline does not report a failure of its first command.
    (cd $WORK/root && xargs -d '\n' ls -d < $WORK/present > /dev/null)
    dpkg-query --status edgekube | sed '/^Status:/d; /^Config-Version:/d' > $WORK/root/DEBIAN/control
    for name in $(dpkg-query --control-list edgekube); do
        dpkg-query --control-show edgekube "$name" > "$WORK/root/DEBIAN/$name"
        [ "$name" = md5sums ] || chmod 755 "$WORK/root/DEBIAN/$name"
    done
    dpkg-deb -Zgzip -z1 --build $WORK/root $WORK/previous.deb
    rm -r $WORK/root
    sync $WORK/previous.deb
    mv $WORK/previous.deb $PREVIOUS
}

prepare() {
    repack
    # The list includes libraries that the owner has added, which dpkg does not know.
    find $PREFIX > $WORK/old-files
    # These are the files that `edgekube install` writes.
    tar -cPf $WORK/settings.tar $(ls /etc/edgekube/config.yaml /etc/edgekube/fixed-settings.json \
        $UNITS/edgekube.slice $UNITS/edgekube-*.service | grep -v $ROLLBACK)
    # dpkg unpacks a package next to the installed files, so a rollback needs space even if the new version fills the disk.
    fallocate --length "$(dpkg-query -W -f '${Installed-Size}' edgekube)KiB" $WORK/reserve
    sync_system
}

install_package() {
    if [ -e $WORK/new/install.sh ]; then
        EDGEKUBE_KEYRING= sh $WORK/new/install.sh
    else
        apt="apt-get -qq -oDPkg::Lock::Timeout=300 -oAPT::Sandbox::User=root -oDpkg::Use-Pty=0"
        # Package lists are large, so they are downloaded only if the dependencies have changed.
        [ "$(dpkg-deb --field $WORK/new/*.deb Depends)" = "$(dpkg-query -W -f '${Depends}' edgekube)" ] || $apt update || true
        $apt install --reinstall --no-remove --no-install-recommends --allow-downgrades --allow-change-held-packages $WORK/new/*.deb
    fi
}

await_login() {
    touch $AWAITING_LOGIN
    while [ -e $AWAITING_LOGIN ]; do sleep 1; done
}

require_space() {
    [ $free -ge $1 ] || fail "the upgrade needs $(($1 / 1024 + 1)) MiB of free space in $FOLDER. Delete files, and try again"
}

# Copy the source to $WORK/new, where only root can change it, and verify the copy with the installed version's script.
copy_verified() {
    keyring=${EDGEKUBE_KEYRING:-}
    [ -n "$keyring${EDGEKUBE_SKIP_SIGNATURE:-}" ] || [ ! -e $FOLDER/keyring.gpg ] || keyring=$FOLDER/keyring.gpg
    mkdir $WORK/new
    if [ "$source" = $PREVIOUS ]; then
        # This machine has built the package from its own files.
        cp $PREVIOUS $WORK/new
        return
    elif [ $kind = bundle ]; then
        for resolve in "realpath -m" "realpath -ms"; do
            case $($resolve "${keyring:-/}") in "$($resolve "$source")"/*)
                fail "the key $keyring is part of the bundle, so it proves nothing. Use your own copy of the key"
            esac
        done
        cp -RL "$source/." $WORK/new
    else
        install -m 644 "$source" $WORK/new
        for file in ${keyring:+SHA256SUMS SHA256SUMS.sig}; do
            [ ! -f "$(dirname "$source")/$file" ] || cp "$(dirname "$source")/$file" $WORK/new
        done
    fi
    if [ -n "$keyring" ]; then
        EDGEKUBE_KEYRING=$keyring sh "$(dirname $PACKAGED_SCRIPT)/install.sh" --verify $WORK/new
    elif [ -z "${EDGEKUBE_SKIP_SIGNATURE:-}" ]; then
        [ ! -e $WORK/new/SHA256SUMS.sig ] || fail "the bundle is signed. Set EDGEKUBE_KEYRING=PUBLIC_KEY_FILE after sudo"
        echo "warning: no signature was checked. To require one, set EDGEKUBE_KEYRING=PUBLIC_KEY_FILE after sudo" >&2
    fi
    rm -f $WORK/new/SHA256SUMS.sig
    [ $kind = bundle ] || rm -f $WORK/new/SHA256SUMS
}

start() {
    source=$1
    seconds=$2
    shift 2
    [ "$(id -u)" = 0 ] || fail "an upgrade needs root"
    [ "$seconds" -gt 0 ] || fail "the time limit must be a positive number of seconds"
    [ "$(dpkg-query -W -f '${db:Status-Status}' edgekube 2>/dev/null)" = installed ] ||
        fail "the package edgekube is not completely installed, so there is no version to return to. Install it with apt"
    [ -e $UNITS/edgekube.slice ] || fail "this machine has no edgekube services. Install the package with apt"
    mkdir -p $FOLDER
    exec 9< $FOLDER
    flock --wait 60 9 && [ ! -L $ROLLBACK_LINK ] ||
        fail "another upgrade is in progress. To see its state, run: edgekube upgrade --status"

    rm -rf $WORK
    free=$(df -k --output=avail $FOLDER | tail -n 1)
    size=$(du -skL --apparent-size "$source" | cut -f 1)
    require_space "$size"
    mkdir -m 700 $WORK
    trap 'rm -rf $WORK' EXIT
    [ -d "$source" ] && kind=bundle || kind=package
    copy_verified

    architecture=$(dpkg --print-architecture)
    if [ $kind = bundle ]; then
        [ -e $WORK/new/install.sh ] || fail "$source is not a bundle. Pass a package file or the output of edgekube admin bundle"
        package=$WORK/new/$(grep -o "edgekube_.*_$architecture\.deb$" $WORK/new/SHA256SUMS) ||
            fail "the bundle has no package for $architecture"
    else
        package=$WORK/new/edgekube.deb
        [ -e $package ] || mv "$WORK/new/$(basename "$source")" $package
    fi
    [ "$(dpkg-deb --show --showformat '${Package} ${Architecture}' "$package")" = "edgekube $architecture" ] ||
        fail "$source is not a package of edgekube for $architecture"
    dpkg-deb --fsys-tarfile "$package" | tar -t .$PACKAGED_SCRIPT > /dev/null 2>&1 ||
        fail "$source is damaged"
    from=$(dpkg-query -W -f '${Version}' edgekube)
    to=$(dpkg-deb --field "$package" Version)
    # This covers the copy of the source, the repacked package, the reserve and the new files.
    require_space $((size + 2 * $(dpkg-query -W -f '${Installed-Size}' edgekube) + $(dpkg-deb --field "$package" Installed-Size)))
    trap - EXIT
    cp "$0" $WORK/upgrade.sh
    [ -z "${EDGEKUBE_REQUIRE_LOGIN:-}" ] || touch $WORK/require-login

    cat > $UNITS/$ROLLBACK <<END
# Written by \`edgekube upgrade\`. This unit removes itself when the upgrade has ended.
[Unit]
Description=Roll back an edgekube upgrade unless it has succeeded
RequiresMountsFor=$FOLDER
# After a power cut, the files can be a mixture of two versions, which must not run.
Before=edgekube-server.service edgekube-agent.service edgekube-sandbox.service
StartLimitIntervalSec=1d
StartLimitBurst=10

[Service]
Type=oneshot
ExecStart=/bin/sh $WORK/upgrade.sh finish
SyslogIdentifier=edgekube-upgrade
TimeoutStartSec=1800
Restart=on-failure
RestartSec=60
END
    systemctl daemon-reload
    mkdir -p $UNITS/multi-user.target.wants
    rm -f $FOLDER/status
    sync_system
    # If the script ended between here and systemd-run, the link would block all upgrades until the next boot.
    trap '' HUP INT
    ln -s $UNITS/$ROLLBACK $ROLLBACK_LINK
    sync $UNITS/multi-user.target.wants
    record preparing "" || { finish; fail "cannot write to $FOLDER. Check that the disk has free space"; }
    exec 9<&-
    # apt and dpkg are killed at once when the unit stops, because the rollback repairs whatever they leave behind.
    systemd-run --quiet --collect --unit=$UPGRADE --description="Upgrade edgekube to $to" \
        --property=SyslogIdentifier=edgekube-upgrade --property=TimeoutStopSec=10 \
        --property=RuntimeMaxSec=$((INSTALL_SECONDS + 3 * (seconds + GRACE_SECONDS))) \
        --property="ExecStopPost=-/bin/systemctl start --no-block $ROLLBACK" \
        /bin/sh $WORK/upgrade.sh attempt "$seconds" "$@" || { finish; fail "systemd could not start the upgrade"; }
}

attempt() {
    seconds=$1
    shift
    from=$(field from)
    to=$(field to)
    # Each function runs in a new shell, because `set -e` has no effect in a command whose result is tested.
    step "The installed version could not be saved" sh "$0" prepare
    record installing ""
    step "The package could not be installed" sh "$0" install_package
    record checking ""
    step "The new version did not start" timeout --kill-after=5 "$seconds" edgekube install
    step "The new version did not become healthy" timeout --kill-after=5 $((seconds + GRACE_SECONDS)) \
        edgekube upgrade --check-health --timeout "${seconds}s" "$@"
    [ ! -e $WORK/require-login ] ||
        step "Ansible could not log in through the new version" timeout "$seconds" sh "$0" await_login
    sync_system
    record succeeded ""
}

# Run dpkg. Unlike apt, it does not wait if another program holds its lock.
locked_dpkg() {
    for _ in $(seq 60); do
        dpkg "$@" 2> $WORK/output && return
        cat $WORK/output >&2
        grep -q 'lock.* locked by' $WORK/output || return 1
        sleep 10
    done
    return 1
}

roll_back() {
    # If dpkg was interrupted while it unpacked a dependency, that package must be unpacked again.
    for name in $(dpkg-query -W -f '${db:Status-Eflag} ${Package}\n' | sed -n '/ edgekube$/d; s/^reinstreq //p'); do
        release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
        file=$(ls -t "$WORK/new/debs/$release-$(dpkg --print-architecture)/$name"_*.deb \
            "/var/cache/apt/archives/$name"_*.deb 2>/dev/null | head -n 1)
        [ -z "$file" ] || locked_dpkg --unpack "$file" || true
    done
    locked_dpkg --force-depends --force-hold --install $PREVIOUS
    dpkg --configure --pending || true
    # After a power cut, dpkg may not know all files of the new version. Python could import them instead of the old ones.
    dpkg-query --listfiles edgekube > $WORK/listed
    find $PREFIX -depth | grep -vxF -f $WORK/old-files -f $WORK/listed | xargs -r -d '\n' rm -rf
    tar -xPf $WORK/settings.tar
    sync_system
}

finish() {
    exec 9< $FOLDER
    flock 9
    # Free the space first, because the disk may be full.
    rm -rf $WORK/reserve $WORK/root $WORK/new/*.deb
    state=$(field state)
    from=$(field from)
    to=$(field to)
    reason=$(field reason)
    if [ -z "$reason" ] && [ "$(field boot)" != "$(boot_id)" ]; then
        reason="The machine lost power or rebooted during the step \"$state\"."
    fi
    reason=${reason:-"The upgrade was stopped or exceeded its time limit during the step \"$state\"."}
    # apt has changed nothing without the lock, and a rollback would wait for the same lock.
    case $state:$reason in installing:*"Unable to acquire the dpkg frontend lock"*) state=preparing ;; esac
    case $state in
    preparing)
        record failed "$reason"
        ;;
    installing | checking | rolling-back)
        echo "Returning to edgekube $from. $reason"
        record rolling-back "$reason"
        roll_back
        systemctl daemon-reload
        # systemd starts the services when this unit has ended, so waiting for them would be a deadlock.
        for unit in edgekube-server.service edgekube-agent.service edgekube-sandbox.service; do
            [ ! -e $UNITS/$unit ] || systemctl restart --no-block $unit
        done
        record rolled-back "$reason"
        ;;
    esac
    rm -f $ROLLBACK_LINK $UNITS/$ROLLBACK
    sync $UNITS/multi-user.target.wants $UNITS
    rm -rf $WORK
    systemctl daemon-reload
}

case ${1:-} in
start | attempt | finish | prepare | install_package | await_login) "$@" ;;
*) fail "usage: sh $0 start SOURCE SECONDS [--offline]" ;;
esac
