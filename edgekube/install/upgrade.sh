#!/bin/sh
# Change this machine on trial, and undo the change unless the machine then passes the health gate.
#
#   sh upgrade.sh start SOURCE SECONDS [--offline]         Install a package file, or the directory of a bundle.
#   sh upgrade.sh start-settings FILE SECONDS [--offline]  Replace config.yaml with a file that the caller has validated.
#   sh upgrade.sh start-network FILE SECONDS               Add or replace the NetworkManager keyfile with this base name.
#   sh upgrade.sh start-updates SECONDS                    Install the security updates, which cannot be undone.
#   sh upgrade.sh start-reboot SECONDS                     Reboot at once to finish those updates. No other command reboots.
#   sh upgrade.sh start-undo ID SECONDS                    Try the reverse of the last package or profile, if it has this ID.
#
# SECONDS is the time that the services get to start, and then again to become healthy. EDGEKUBE_CHANGE_ID is recorded
# as the ID of the change. An undo is a change like any other, with its own ID, and it ends with the state `succeeded`.
#
# The key in EDGEKUBE_KEYRING, or else the key that this machine trusts, must have signed SOURCE. A new key replaces the
# trusted one when the upgrade succeeds. A later rollback or undo keeps it, because the old key may have been stolen.
# EDGEKUBE_REQUIRE_SIGNATURE=1 overrides that variable, and accepts only the key that this machine already trusts.
#
# With EDGEKUBE_REQUIRE_CONFIRMATION=1, a healthy change is kept only if the caller then deletes the file $UNCONFIRMED
# within SECONDS. That proves that the caller still works, so that it can undo this change or make the next one.
#
# The command returns as soon as systemd runs the change, so the change survives the end of an SSH session.
#
# edgekube-upgrade.service runs `attempt`. edgekube-rollback.service runs `finish` when that unit ends for any reason, and
# at the next boot after a power cut. `finish` rolls back unless `attempt` has recorded a success. It needs neither Python
# nor a network, and it can be repeated.
#
# The state before a change is saved in a directory, its restore point. After a new package or new settings,
# edgekube-boot-check.service runs `check_boot` at the next boot, next to the services. If the gate fails, the machine
# returns to $LAST. If it still fails and there were several changes since the last good boot, it returns to $OLDEST.
# After a new package, the check also runs at each start of the agent until that boot.
#
# Other versions of edgekube and the Ansible collection rely on this script and on its status file. Before you change
# either, read docs/development/compatibility.md.
set -eu
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive EDGEKUBE_SKIP_INSTALL=1
umask 022

FOLDER=/var/lib/edgekube-upgrade
WORK=$FOLDER/work
PREVIOUS=$FOLDER/previous.deb
# These are the restore points of the running change, of the last and the oldest change that have not survived a boot,
# and of the last package and the last profile, which start-undo reverses. They share their files through hard links.
BEFORE=$WORK/before
LAST=$FOLDER/last
OLDEST=$FOLDER/oldest
UNDO=$FOLDER/undo
UNCONFIRMED=$WORK/unconfirmed
KEYRING=$FOLDER/keyring.gpg
# This file exists while an upgrade is on trial whose key this machine does not trust yet.
NEW_KEYRING=$WORK/keyring.gpg
# The installer of a release saves its key here.
APT_KEYRING=/etc/apt/keyrings/edgekube.gpg
CONFIG=/etc/edgekube/config.yaml
PROFILES=/etc/NetworkManager/system-connections
TEMPORARY_PROFILES=/run/NetworkManager/system-connections
TRIAL_PROFILE=$TEMPORARY_PROFILES/edgekube-trial.nmconnection
APT="apt-get -qq -oDPkg::Lock::Timeout=300 -oDpkg::Use-Pty=0"
OS_UPDATES="/usr/lib/edgekube/bin/python3 -I -m edgekube.cli.machine.os_updates"
PREFIX=/usr/lib/edgekube
PACKAGED_SCRIPT=$PREFIX/lib/site-packages/edgekube/install/upgrade.sh
UNITS=/etc/systemd/system
UPGRADE=edgekube-upgrade.service
ROLLBACK=edgekube-rollback.service
BOOT_CHECK=edgekube-boot-check.service
SERVICES="edgekube-server.service edgekube-agent.service edgekube-sandbox.service"
# This link exists from the start of a change until its end.
ROLLBACK_LINK=$UNITS/multi-user.target.wants/$ROLLBACK
# The time limit for saving the installed package and installing the new one. It allows for a slow SD card and a slow mirror.
INSTALL_SECONDS=3600
# The time after the deadline of the health check in which its last round may end.
GRACE_SECONDS=90
# The exit code of the gate if an outage of the network or of other machines explains the failure.
INCONCLUSIVE=4

fail() { echo "error: $*" >&2; exit 1; }
field() { sed -n "s/^$1=//p" "${2:-$FOLDER/status}" 2>/dev/null || true; }
boot_id() { cat /proc/sys/kernel/random/boot_id; }
# A plain `sync` would also wait for the volumes of pods, such as an NFS share that is unreachable.
sync_system() { sync --file-system /etc /usr /var/lib $FOLDER; }
installed_version() { dpkg-query -W -f '${Version}' edgekube 2>/dev/null || true; }
is_held() { [ "$(dpkg-query -W -f '${db:Status-Want}' edgekube 2>/dev/null)" = hold ]; }
key_checksum() { cat $KEYRING 2>/dev/null | sha256sum; }

# Print a variable of the services. xargs removes the quotes, and unlike the shell, it expands nothing.
service_variable() { sed -n "s/^\s*$1=//Ip" /etc/default/edgekube 2>/dev/null | tail -n 1 | xargs || true; }

# Give apt the proxy of the services. apt reads only names in lower case, and its own proxy settings take precedence.
export_proxy() {
    https_proxy=$(service_variable HTTPS_PROXY)
    http_proxy=$(service_variable HTTP_PROXY)
    # Debian's mirrors use plain HTTP, and a node needs only HTTPS_PROXY to join.
    http_proxy=${http_proxy:-$https_proxy}
    no_proxy=localhost,127.0.0.1,$(service_variable NO_PROXY)
    case $https_proxy in "" | *://*) ;; *) https_proxy=http://$https_proxy ;; esac
    case $http_proxy in "" | *://*) ;; *) http_proxy=http://$http_proxy ;; esac
    [ -z "$http_proxy" ] || export http_proxy https_proxy no_proxy="${no_proxy%,}"
}

# Read the description of a change from the status file, or from the given copy of it.
load_change() {
    id=$(field id "$@")
    kind=$(field kind "$@")
    from=$(field from "$@")
    to=$(field to "$@")
    seconds=$(field seconds "$@")
}

# Replace the status file atomically and durably. The arguments are the state and the reason.
record() {
    reason=$(printf %s "$2" | tr -cs '[:graph:]' ' ' | tr -cd ' -~' | cut -c 1-900)
    printf '%s\n' "state=$1" "id=$id" "kind=$kind" "from=$from" "to=$to" "seconds=$seconds" "boot=$(boot_id)" \
        "reason=$reason" > $FOLDER/status.new &&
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

# Save the files that `edgekube install` writes.
save_settings() {
    cp $CONFIG $BEFORE/config.yaml
    links=$(printf "$UNITS/multi-user.target.wants/%s\n" $SERVICES)
    tar -cPf $BEFORE/settings.tar $(ls $CONFIG /etc/edgekube/fixed-settings.json $links \
        $UNITS/edgekube.slice $UNITS/edgekube-*.service 2>/dev/null | grep -v -e $ROLLBACK -e $BOOT_CHECK)
}

# Restore the saved files, and remove the services that `edgekube install` has added since then.
restore_settings() {
    tar -xPf $BEFORE/settings.tar
    for file in $(grep -sl '^# Written by `edgekube install`' $UNITS/edgekube-*.service); do
        if ! tar -tPf $BEFORE/settings.tar "$file" > /dev/null 2>&1; then
            systemctl stop --no-block "${file##*/}" || true
            rm -f "$UNITS/multi-user.target.wants/${file##*/}" "$file"
        fi
    done
}

save_package() {
    repack
    mkdir $BEFORE/package
    ln $PREVIOUS $BEFORE/package/edgekube.deb
    # The list includes libraries that the owner has added, which dpkg does not know.
    find $PREFIX > $BEFORE/package/files
    key_checksum > $BEFORE/package/key-checksum
    ! is_held || touch $BEFORE/package/held
    save_settings
    # dpkg unpacks a package next to the installed files, so a rollback needs space even if the new version fills the disk.
    fallocate --length "$(dpkg-query -W -f '${Installed-Size}' edgekube)KiB" $WORK/reserve
}

# Replace a file atomically with a copy that only root can read. If the source is empty, remove the file.
replace_file() {
    if [ -s "$1" ]; then
        # NetworkManager ignores a name that ends with a tilde.
        install -D -m 600 "$1" "$2~"
        sync "$2~"
        mv "$2~" "$2"
    else
        rm -f "$2"
    fi
}

install_package() {
    if [ -e $WORK/new/install.sh ]; then
        EDGEKUBE_KEYRING= sh $WORK/new/install.sh
    else
        apt="$APT -oAPT::Sandbox::User=root"
        # Package lists are large, so they are downloaded only if the dependencies have changed.
        [ "$(dpkg-deb --field $WORK/new/*.deb Depends)" = "$(dpkg-query -W -f '${Depends}' edgekube)" ] || $apt update || true
        $apt install --reinstall --no-remove --no-install-recommends --allow-downgrades --allow-change-held-packages $WORK/new/*.deb
    fi
}

# Print the UUID of the profile that NetworkManager has loaded from a file.
uuid_of() {
    nmcli --escape no --get-values UUID,FILENAME connection show | while IFS=: read -r uuid file; do
        [ "$file" != "$1" ] || echo "$uuid"
    done
}

active_profiles() { nmcli --get-values UUID connection show --active; }
saved_profile() { printf '%s/%s' $PROFILES "$(ls "$1/profile")"; }

# Activate the new profile from /run, where it hides a saved profile with the same UUID until the next boot.
try_profile() {
    uuid=$(cat $WORK/uuid)
    if [ ! -s $WORK/profile ]; then
        ! active_profiles | grep -qxF "$uuid" || nmcli connection down uuid "$uuid"
        return
    fi
    replace_file $WORK/profile $TRIAL_PROFILE
    nmcli connection load $TRIAL_PROFILE
    [ "$(uuid_of $TRIAL_PROFILE)" = "$uuid" ] || fail "NetworkManager has rejected the file"
    [ "$(nmcli --get-values connection.autoconnect connection show uuid "$uuid")" = yes ] ||
        fail "the profile turns autoconnect off, so it would not be active after a boot"
    [ -z "$(nmcli --get-values connection.permissions connection show uuid "$uuid")" ] ||
        fail "the profile is restricted to a user, so it would not be active after a boot. Remove the key permissions"
    nmcli --wait "$(field seconds)" connection up uuid "$uuid"
    activate_as_at_boot
}

# Let NetworkManager choose the device's profile by itself. After a real boot, a fault would look like an outage.
activate_as_at_boot() {
    # Among profiles of equal priority, it prefers the one that was active last, and it counts whole seconds.
    sleep 2
    nmcli device disconnect $(nmcli --get-values GENERAL.DEVICES connection show uuid "$uuid")
    systemctl restart NetworkManager.service
    for _ in $(seq "$(field seconds)"); do
        ! active_profiles | grep -qxF "$uuid" || return 0
        sleep 1
    done
    fail "NetworkManager does not choose it, so it would not be active after a boot. Raise its autoconnect-priority"
}

keep_profile() {
    [ ! -s $WORK/profile ] || active_profiles | grep -qxFf $WORK/uuid ||
        fail "it is no longer active, so the server was reached through another profile"
    replace_file $WORK/profile "$(saved_profile $BEFORE)"
    rm -f $TRIAL_PROFILE
    nmcli connection reload
}

restore_profile() {
    rm -f $TRIAL_PROFILE
    cmp -s $BEFORE/profile/* "$(saved_profile $BEFORE)" || replace_file $BEFORE/profile/* "$(saved_profile $BEFORE)"
    # NetworkManager does not run early in a boot, or if the profile has crashed it. It starts with the saved profiles.
    if ! nmcli connection reload; then
        systemctl reset-failed NetworkManager.service || true
        systemctl start --no-block NetworkManager.service || true
        return 0
    fi
    grep -qxFf $WORK/uuid $WORK/active || nmcli connection down uuid "$(cat $WORK/uuid)" || true
    for uuid in $(cat $WORK/active); do
        if [ "$uuid" = "$(cat $WORK/uuid)" ] || ! active_profiles | grep -qxF "$uuid"; then
            nmcli connection up uuid "$uuid" || true
        fi
    done
}

# Succeed if all errors in a file with apt's output concern sources that are not part of the operating system.
concerns_other_sources() {
    apt-get indextargets --format '$(ORIGIN)=$(SITE)' | sed -n 's/^\(Debian\|Rasp[^=]*\)=//p' > $WORK/archives
    sed -n '/^E: Some index files/d; /^E\(rr\)\?:/p' "$1" > $WORK/errors
    [ -s $WORK/archives ] && [ -s $WORK/errors ] && ! grep -qv :/ $WORK/errors && ! grep -qFf $WORK/archives $WORK/errors
}

download_lists() {
    # By default, apt only warns of a mirror that it cannot reach. The agent takes the same lock to refresh the lists.
    if ! flock /var/lib/apt/lists $APT -oquiet=1 update --error-on=any > $WORK/download 2>&1; then
        cat $WORK/download
        concerns_other_sources $WORK/download
    fi
    $OS_UPDATES configure > $WORK/selection
}

install_updates() {
    repair_dpkg
    if ! command -v unattended-upgrade > /dev/null; then
        # Otherwise, apt's daily timer would install updates at any time and without the gate.
        echo "unattended-upgrades unattended-upgrades/enable_auto_updates boolean false" | debconf-set-selections
        sync_system
        $APT install --no-remove --no-install-recommends unattended-upgrades
        # This service would keep a Python process in memory only to wait for a shutdown.
        systemctl disable --now unattended-upgrades.service
    fi
    # apt reads APT_CONFIG first and its main file last, so only the main file can override the machine's settings.
    echo "Dir::Etc::main \"$WORK/apt-main.conf\";" > $WORK/apt.conf
    cat > $WORK/apt-main.conf <<END
$(cat /etc/apt/apt.conf 2>/dev/null)
#clear Unattended-Upgrade;
$(cat $WORK/selection)
Unattended-Upgrade {
    // A selected package may have a newer version or a dependency outside the security archive.
    Origins-Pattern { "n=\${distro_codename}"; "n=\${distro_codename}-security"; "n=\${distro_codename}-updates"; };
    // unattended-upgrades ignores a list that is not strict.
    Package-Whitelist-Strict "true";
    OnlyOnACPower "false";
    Skip-Updates-On-Metered-Connections "false";
};
DPkg::Options { "--force-confdef"; "--force-confold"; };
END
    APT_CONFIG=$WORK/apt.conf unattended-upgrade --verbose
    $OS_UPDATES verify
}

free_space() { df -k --output=avail $FOLDER | tail -n 1; }

require_space() {
    [ $free -ge $1 ] || fail "the upgrade needs $(($1 / 1024 + 1)) MiB of free space in $FOLDER. Delete files, and try again"
}

# Copy the source to $WORK/new, where only root can change it, and verify the copy with the installed version's script.
copy_verified() {
    keyring=${EDGEKUBE_KEYRING:-}
    trusted=$KEYRING
    [ -e $trusted ] || [ ! -e $APT_KEYRING ] || trusted=$APT_KEYRING
    [ -n "$keyring" ] || [ ! -e $trusted ] || keyring=$trusted
    mkdir $WORK/new
    if [ "$source" = $PREVIOUS ] || [ "$source" = $UNDO/package/package/edgekube.deb ]; then
        # This machine has built the package from its own files.
        cp "$source" $WORK/new
        return
    fi
    if [ -n "${EDGEKUBE_REQUIRE_SIGNATURE:-}" ]; then
        keyring=$trusted
        [ -e $keyring ] || fail "this machine trusts no signing key. Copy the public key to $keyring"
    fi
    if [ $format = bundle ]; then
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
        # The original may change or disappear before the upgrade ends.
        cat "$keyring" > $NEW_KEYRING || fail "cannot read the key $keyring"
        EDGEKUBE_KEYRING=$NEW_KEYRING sh "$(dirname $PACKAGED_SCRIPT)/install.sh" --verify $WORK/new "$keyring"
        # The key of apt must not be copied to $KEYRING, so that replacing it takes effect.
        ! cmp -s $NEW_KEYRING $trusted || rm $NEW_KEYRING
    else
        [ ! -e $WORK/new/SHA256SUMS.sig ] || fail "the bundle is signed. Set EDGEKUBE_KEYRING=PUBLIC_KEY_FILE after sudo"
        echo "warning: no signature was checked. To require one, set EDGEKUBE_KEYRING=PUBLIC_KEY_FILE after sudo" >&2
    fi
    rm -f $WORK/new/SHA256SUMS.sig
    [ $format = bundle ] || rm -f $WORK/new/SHA256SUMS
}

# Print a checksum of what start-undo would overwrite with the given restore point.
result() {
    case $(field kind "$1/status") in
    package) installed_version ;;
    network) cat "$(saved_profile "$1")" ;;
    esac 2>/dev/null | sha256sum
}

# Print a checksum of what a rollback at boot would overwrite.
fingerprint() {
    {
        installed_version
        cat $CONFIG $UNITS/edgekube.slice /opt/edgekube/venv/SOURCE_DIGEST || true
    } 2>/dev/null | sha256sum
}

# Succeed if a restore point exists, and the owner has not changed the machine in another way since then.
is_current() { [ "$(cat "$1/fingerprint" 2>/dev/null)" = "$(fingerprint)" ]; }

# Remove directories so that a power cut cannot leave a part of one.
discard() {
    for directory; do
        rm -rf $FOLDER/discarded
        [ ! -d "$directory" ] || mv "$directory" $FOLDER/discarded
    done
    rm -rf $FOLDER/discarded
}

remove_boot_check() {
    discard $OLDEST $LAST
    rm -f $UNITS/*.wants/$BOOT_CHECK $UNITS/$BOOT_CHECK
    rmdir $UNITS/edgekube-agent.service.wants 2>/dev/null || true
    sync_system
}

lock() {
    exec 9< $FOLDER
    flock --wait 60 9 && [ ! -L $ROLLBACK_LINK ] ||
        fail "another change is in progress. To see its state, run: edgekube upgrade --status"
}

# Take the lock and create $WORK. The argument is the time limit.
begin() {
    seconds=$1
    id=${EDGEKUBE_CHANGE_ID:-}
    [ "$(id -u)" = 0 ] || fail "a change to this machine needs root"
    [ "$seconds" -gt 0 ] || fail "the time limit must be a positive number of seconds"
    case $id in *[![:graph:]]*) fail "the ID of a change must not contain white space" ;; esac
    [ -e $UNITS/edgekube.slice ] || fail "this machine has no edgekube services. Install the package with apt"
    mkdir -p $FOLDER
    lock
    is_current $LAST || remove_boot_check
    rm -rf $WORK
    mkdir -m 700 $WORK $BEFORE
    trap 'rm -rf $WORK' EXIT
    from=$(installed_version)
    to=$from
}

stage_package() {
    kind=package
    source=$1
    [ "$(dpkg-query -W -f '${db:Status-Status}' edgekube 2>/dev/null)" = installed ] ||
        fail "the package edgekube is not completely installed, so there is no version to return to. Install it with apt"
    size=$(du -skL --apparent-size "$source" | cut -f 1)
    free=$(free_space)
    require_space "$size"
    [ -d "$source" ] && format=bundle || format=package
    copy_verified

    architecture=$(dpkg --print-architecture)
    if [ $format = bundle ]; then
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
    to=$(dpkg-deb --field "$package" Version)
    # This covers the copy of the source, the repacked package, the reserve and the new files.
    require_space $((size + 2 * $(dpkg-query -W -f '${Installed-Size}' edgekube) + $(dpkg-deb --field "$package" Installed-Size)))
}

stage_settings() {
    kind=settings
    cat "$1" > $WORK/config.yaml && [ -s $WORK/config.yaml ] || fail "$1 is missing or empty"
}

# An empty file stands for a profile that does not exist.
stage_network() {
    kind=network
    name=$(basename "$1")
    [ ! -e $UNITS/edgekube-server.service ] && [ -e $UNITS/edgekube-agent.service ] ||
        fail "a server reaches itself with any profile, so it cannot test one. Use nmcli on this machine"
    active_profiles > $WORK/active 2>/dev/null || fail "a network profile needs NetworkManager, which does not run on this machine"
    case $name in
    [!.]*.nmconnection) ;;
    *) fail "the name of a profile must have the form NAME.nmconnection" ;;
    esac
    [ ! -e "$TEMPORARY_PROFILES/$name" ] || fail "another program, such as netplan, generates $name. Choose another name"
    cat "$1" > $WORK/profile
    # NetworkManager would log a malformed line, which may contain a key.
    ! grep -qvE '^\s*(#.*|\[[^][]+\]\s*|[[:alnum:]_.:-]+\s*=.*|)$' $WORK/profile || fail "$name is not a NetworkManager keyfile"
    mkdir $BEFORE/profile
    if [ -e "$PROFILES/$name" ]; then cat "$PROFILES/$name"; fi > "$BEFORE/profile/$name"
    # The name identifies the profile, so a UUID in the file is replaced.
    uuid=$(uuid_of "$PROFILES/$name")
    echo "${uuid:-$(cat /proc/sys/kernel/random/uuid)}" > $WORK/uuid
    sed -i "/^\s*uuid\s*=/d; /^\s*\[connection\]/a uuid=$(cat $WORK/uuid)" $WORK/profile
}

stage_undo() {
    [ -n "$1" ] && point=$(grep -slxF "id=$1" $UNDO/*/status) ||
        fail "$1 is not the last successful change of its kind on this machine"
    point=$(dirname "$point")
    [ "$(cat "$point/result")" = "$(result "$point")" ] ||
        fail "this machine was changed after $1, so that change cannot be undone"
    case $(field kind "$point/status") in
    package) stage_package "$point/package/edgekube.deb" ;;
    network) stage_network "$point"/profile/* ;;
    esac
}

# Make sure that `finish` runs, even after a power cut.
enable_rollback() {
    cp "$0" $WORK/upgrade.sh
    case $kind in
    package | settings) delayed=$SERVICES ;;
    *) delayed= ;;
    esac
    cat > $UNITS/$ROLLBACK <<END
# Written by \`edgekube upgrade\`. This unit removes itself when the upgrade has ended.
[Unit]
Description=Roll back an edgekube upgrade unless it has succeeded
RequiresMountsFor=$FOLDER
# After a power cut, the files can be a mixture of two versions, which must not run.
Before=$delayed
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
}

# Run a function of this script in a unit, after which systemd runs `finish`.
run_in_unit() {
    # apt and dpkg are killed at once when the unit stops, because the rollback repairs whatever they leave behind.
    systemd-run --quiet --collect --unit=$UPGRADE --description="Try a change to this machine ($kind)" \
        --property=SyslogIdentifier=edgekube-upgrade --property=TimeoutStopSec=10 \
        --property=RuntimeMaxSec=$((INSTALL_SECONDS + 3 * (seconds + GRACE_SECONDS))) \
        --property="ExecStopPost=-/bin/systemctl start --no-block $ROLLBACK" \
        /bin/sh $WORK/upgrade.sh "$@"
}

# Start the staged change. The arguments are flags for its `attempt_` function.
launch() {
    trap - EXIT
    # A running boot check would attribute the effects of this change to the previous one.
    systemctl stop $BOOT_CHECK 2>/dev/null || true
    [ -z "${EDGEKUBE_REQUIRE_CONFIRMATION:-}" ] || touch $WORK/require-confirmation
    enable_rollback
    record preparing "" || { finish; fail "cannot write to $FOLDER. Check that the disk has free space"; }
    exec 9<&-
    run_in_unit attempt "$@" || { finish; fail "systemd could not start the change"; }
}

# The arguments are the time limit and further flags.
gate() {
    limit=$1
    shift
    timeout --kill-after=5 $((limit + GRACE_SECONDS)) edgekube upgrade --check-health --timeout "${limit}s" "$@"
}

begin_installing() {
    sync_system
    record installing ""
}

# An established connection can outlive a change that prevents new ones, so the gate always checks a new agent process.
restart_agent() {
    [ ! -e $UNITS/edgekube-agent.service ] ||
        step "The agent did not start" timeout "$seconds" systemctl restart edgekube-agent.service
}

# Each function of a step runs in a new shell, because `set -e` has no effect in a command whose result is tested.
attempt_package() {
    step "The installed version could not be saved" sh "$0" save_package
    begin_installing
    step "The package could not be installed" sh "$0" install_package
    record checking ""
    step "The new version did not start" timeout --kill-after=5 "$seconds" edgekube install
    step "The new version did not become healthy" gate "$seconds" "$@"
}

attempt_settings() {
    step "The present settings could not be saved" sh "$0" save_settings
    begin_installing
    step "The settings could not be written" sh "$0" replace_file $WORK/config.yaml $CONFIG
    record checking ""
    step "The services did not start" timeout --kill-after=5 "$seconds" edgekube install
    step "The machine did not become healthy" gate "$seconds" --previous-settings $BEFORE/config.yaml "$@"
}

attempt_network() {
    begin_installing
    step "The profile could not be activated" sh "$0" try_profile
    record checking ""
    restart_agent
    step "The machine did not become healthy" gate "$seconds"
    step "The profile was not saved" sh "$0" keep_profile
}

attempt_updates() {
    if [ "${1:-}" = --reboot ]; then
        record rebooting ""
        step "The updates are installed, but the machine did not reboot" systemctl reboot
        exec sleep $INSTALL_SECONDS
    elif [ "$(field state)" = preparing ]; then
        step "The package lists could not be downloaded" sh "$0" download_lists
        begin_installing
        step "Not all updates could be installed" sh "$0" install_updates
        sync_system
        restart_agent
    fi
    record checking ""
    step "The updates are installed, but the machine did not become healthy" gate $((2 * seconds))
}

await_confirmation() {
    touch $UNCONFIRMED
    timeout "$seconds" sh -c "while [ -e $UNCONFIRMED ]; do sleep 1; done"
}

attempt() {
    load_change
    "attempt_$kind" "$@"
    [ ! -e $WORK/require-confirmation ] ||
        step "The pod host-changes no longer works, so the cluster could not undo the change" await_confirmation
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

# If dpkg was interrupted while it unpacked a package, that package must be unpacked again.
unpack_interrupted() {
    for name in $(dpkg-query -W -f '${db:Status-Eflag} ${Package}\n' | sed -n '/ edgekube$/d; s/^reinstreq //p'); do
        release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
        file=$(ls -t "$WORK/new/debs/$release-$(dpkg --print-architecture)/$name"_*.deb \
            "/var/cache/apt/archives/$name"_*.deb 2>/dev/null | head -n 1)
        [ -z "$file" ] || locked_dpkg --unpack "$file" || true
    done
}

repair_dpkg() {
    unpack_interrupted
    # apt completes a set of packages that depend on each other's versions, of which dpkg has unpacked only some.
    locked_dpkg --force-confdef --force-confold --configure --pending ||
        $APT -oDPkg::Options::=--force-confold install --fix-broken --no-remove
}

restore_package() {
    unpack_interrupted
    # Each installation clears `apt-mark hold`. Without the hold, apt could install the faulty version again.
    ! is_held || touch $BEFORE/package/held || true
    locked_dpkg --force-depends --force-hold --install $BEFORE/package/edgekube.deb
    [ ! -e $BEFORE/package/held ] || echo edgekube hold | locked_dpkg --set-selections
    dpkg --configure --pending || true
    # After a power cut, dpkg may not know all files of the new version. Python could import them instead of the old ones.
    dpkg-query --listfiles edgekube > $WORK/listed
    find $PREFIX -depth | grep -vxF -f $BEFORE/package/files -f $WORK/listed | xargs -r -d '\n' rm -rf
}

roll_back() {
    [ -d $BEFORE ] || mv $LAST $BEFORE
    [ ! -d $BEFORE/package ] || restore_package
    if [ -d $BEFORE/profile ]; then restore_profile; else restore_settings; fi
    if [ -d $OLDEST ] && [ ! -d $LAST ]; then
        fingerprint > $OLDEST/fingerprint
        # A further rollback is reported under the same ID. The restored state has not been booted yet.
        sed -i '/^id=/d; /^boot=/d' $OLDEST/status
        grep -e ^id= -e ^boot= $FOLDER/status >> $OLDEST/status
        sync_system
        mv $OLDEST $LAST
    fi
    sync_system
    systemctl daemon-reload
    # systemd starts the services when this unit has ended, so waiting for them would be a deadlock.
    for unit in $SERVICES; do
        [ ! -e $UNITS/$unit ] || systemctl restart --no-block $unit
    done
}

# Keep the restore point of a successful change. This can be repeated after a power cut at any line.
keep_restore_point() {
    [ -d $BEFORE ] || return 0
    cp $FOLDER/status "$0" $BEFORE
    fingerprint > $BEFORE/fingerprint
    if [ "$kind" != settings ]; then
        result $BEFORE > $BEFORE/result
        discard "$UNDO/$kind"
        mkdir -p $UNDO
        cp -al $BEFORE "$UNDO/$kind"
    fi
    # At boot, a wrong profile cannot be distinguished from an outage, and the previous Wi-Fi key may no longer work.
    [ "$kind" != network ] || return 0
    cat > $UNITS/$BOOT_CHECK <<END
# Written by \`edgekube upgrade\`. This unit removes itself when the last change has survived a boot.
[Unit]
Description=Roll back the last change to edgekube if it fails after a boot
RequiresMountsFor=$FOLDER
After=$ROLLBACK
ConditionPathExists=$LAST
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh $LAST/upgrade.sh check_boot
SyslogIdentifier=edgekube-upgrade
END
    ln -sf $UNITS/$BOOT_CHECK $UNITS/multi-user.target.wants
    if [ "$kind" = package ]; then
        # An agent that begins to crash after its trial cannot receive an undo from the cluster.
        mkdir -p $UNITS/edgekube-agent.service.wants
        ln -sf $UNITS/$BOOT_CHECK $UNITS/edgekube-agent.service.wants
    fi
    [ ! -d $LAST ] || [ -d $OLDEST ] || mv $LAST $OLDEST
    [ ! -d $LAST/package ] || [ -d $OLDEST/package ] || mv $LAST/package $OLDEST
    discard $LAST
    sync_system
    mv $BEFORE $LAST
}

# Nothing is recorded before the gate has a result, so the next boot repeats a check that a power cut has interrupted.
check_boot() {
    # Security updates start this check when they have ended. A kernel on trial has its own gate and its own rollback.
    [ ! -L $ROLLBACK_LINK ] && [ ! -e /boot/firmware/tryboot.txt ] && [ ! -e /boot/tryboot.txt ] || return 0
    load_change $LAST/status
    code=0
    ! is_current $LAST || output=$(gate $((2 * seconds)) --offline 2>&1) || code=$?
    lock
    if ! is_current $LAST; then
        remove_boot_check
    elif [ $code = 0 ]; then
        [ "$(field boot $LAST/status)" = "$(boot_id)" ] || remove_boot_check
    elif [ $code = $INCONCLUSIVE ] || is_shutting_down; then
        echo "The next boot repeats this check, because the last change may not be the cause of its failure: $output"
    else
        to=$(installed_version)
        note=
        if [ -d $LAST/package ]; then
            kind=package
            key_checksum | cmp -s - $LAST/package/key-checksum || note=" The machine keeps the new signing key."
            free=$(free_space)
            require_space "$(dpkg-deb --field $LAST/package/edgekube.deb Installed-Size)"
        fi
        rm -rf $WORK
        mkdir -m 700 $WORK
        touch $WORK/has-booted
        enable_rollback
        [ "$(field boot $LAST/status)" = "$(boot_id)" ] && event=restart || event=boot
        record rolling-back "The machine did not become healthy after a $event: $(printf %s "$output" | tail -c 800)$note" || true
        systemctl start --no-block $ROLLBACK
    fi
}

is_shutting_down() { [ "$(systemctl is-system-running)" = stopping ]; }

finish() {
    exec 9< $FOLDER
    flock 9
    # Free the space first, because the disk may be full.
    rm -rf $WORK/reserve $WORK/root $WORK/new/*.deb
    state=$(field state)
    load_change
    reason=$(field reason)
    [ "$state" != rebooting ] || ! is_shutting_down || return 0
    [ "$(field boot)" = "$(boot_id)" ] || touch $WORK/has-booted || true
    if [ -z "$reason" ] && [ "$(field boot)" != "$(boot_id)" ]; then
        case $kind:$state in updates:rebooting | updates:checking)
            record checking ""
            run_in_unit attempt
            return
        esac
        reason="The machine lost power or rebooted during the step \"$state\"."
    fi
    reason=${reason:-"The change was stopped or exceeded its time limit during the step \"$state\"."}
    # apt has changed nothing without the lock, and a rollback would wait for the same lock.
    case $state:$reason in installing:*"Unable to acquire the dpkg frontend lock"*) state=preparing ;; esac
    [ -e $NEW_KEYRING ] && note=" The machine has not kept the new signing key." || note=
    case $kind:$state in
    *:preparing | updates:rebooting | updates:checking)
        record failed "$reason$note"
        ;;
    updates:installing)
        sh "$0" repair_dpkg || reason="$reason Some packages are not configured. Run: sudo apt --fix-broken install"
        sync_system
        record failed "$reason"
        ;;
    *:installing | *:checking | *:rolling-back)
        echo "Rolling back the change ($kind). $reason"
        record rolling-back "$reason"
        roll_back
        record rolled-back "$reason$note"
        ;;
    package:succeeded | settings:succeeded | network:succeeded)
        [ ! -s $NEW_KEYRING ] || replace_file $NEW_KEYRING $KEYRING
        keep_restore_point
        ;;
    esac
    # The next change or a rollback at boot replaces the status, which must not hide a failed update.
    case $kind:$state:$reason in
    "updates:preparing:The machine lost power"*) ;; # Nothing has changed, and the next window repeats the attempt.
    updates:*) ln -f $FOLDER/status $FOLDER/updates-status ;;
    esac
    [ -d $LAST ] || remove_boot_check
    sync_system
    rm -f $ROLLBACK_LINK $UNITS/$ROLLBACK
    sync $UNITS/multi-user.target.wants $UNITS
    systemctl daemon-reload
    [ ! -d $LAST ] || [ ! -e $WORK/has-booted ] || systemctl restart --no-block $BOOT_CHECK
    rm -rf $WORK
}

case ${1:-}:$# in
start:[34])
    begin "$3"
    stage_package "$2"
    launch ${4:-}
    ;;
start-settings:[34])
    begin "$3"
    stage_settings "$2"
    launch ${4:-}
    ;;
start-network:3)
    [ -s "$2" ] || fail "$2 is missing or empty"
    begin "$3"
    stage_network "$2"
    launch
    ;;
start-updates:2)
    begin "$2"
    kind=updates
    launch
    ;;
start-reboot:2)
    begin "$2"
    kind=updates
    launch --reboot
    ;;
start-undo:3)
    begin "$3"
    stage_undo "$2"
    launch
    ;;
attempt:* | finish:1 | check_boot:1 | save_package:1 | save_settings:1 | install_package:1 | replace_file:3 | \
    try_profile:1 | keep_profile:1 | download_lists:1 | install_updates:1 | repair_dpkg:1)
    export_proxy
    "$@"
    ;;
with_proxy:*)
    # The agent runs apt through this command.
    shift
    export_proxy
    exec "$@"
    ;;
*) fail "invalid arguments. For the usage, read the first lines of $0" ;;
esac
