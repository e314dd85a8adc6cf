#!/bin/sh
# Set up a board on its first boot from an SD card that `edgekube node prepare` wrote.
# The settings are in first-boot.env, next to this script.
#   first-boot.sh        Enable a service that runs the setup. cloud-init or systemd.run= calls this.
#   first-boot.sh run    Run the setup. The service retries until it succeeds, even after a power cut.
set -eu
here=$(dirname "$(readlink -f "$0")")
boot=$(dirname "$here")
unit=edgekube-first-boot.service

enable() {
    cat > /etc/systemd/system/$unit <<UNIT
[Unit]
Description=Set up edgekube from the boot partition
RequiresMountsFor=$boot
ConditionPathExists=$here/first-boot.env
After=cloud-config.service
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart=/bin/sh $here/first-boot.sh run
Restart=on-failure
RestartSec=60
UNIT
    mkdir -p /etc/systemd/system/multi-user.target.wants
    ln -sf ../$unit /etc/systemd/system/multi-user.target.wants/
    set_wifi_defaults
    if ! grep -q systemd.unit=kernel-command-line.target /proc/cmdline; then
        systemctl start --no-block $unit
        return
    fi
    # This boot ends with a reboot. The network comes up on the next boot.
    set_name
    [ ! -e "$here/wifi.nmconnection" ] || set_wifi
    sync
    for file in $CMDLINE_FILES; do
        sed -i 's| systemd.run=[^ ]*/edgekube/first-boot.sh systemd.run_success_action=reboot systemd.unit=kernel-command-line.target||' "$boot/$file"
    done
    sync
}

set_name() {
    [ -n "$NAME" ] || return 0
    echo "$NAME" > /etc/hostname
    hostname "$NAME"
    sed -i -e "\$a 127.0.1.1 $NAME" -e '/^127\.0\.1\.1[[:space:]]/d' /etc/hosts
}

set_wifi_defaults() {
    [ -e "$here/wifi-defaults.conf" ] && [ -d /etc/NetworkManager ] || return 0
    install -D -m 644 "$here/wifi-defaults.conf" /etc/NetworkManager/conf.d/zz-edgekube-wifi.conf
}

set_wifi() (
    umask 077
    if [ -d /etc/NetworkManager ]; then
        mkdir -p /etc/NetworkManager/system-connections
        cp "$here/wifi.nmconnection" /etc/NetworkManager/system-connections/edgekube.nmconnection
        chmod 600 /etc/NetworkManager/system-connections/edgekube.nmconnection
    else
        mkdir -p /etc/wpa_supplicant /etc/network/interfaces.d
        cp "$here/wpa_supplicant.conf" /etc/wpa_supplicant/edgekube.conf
        printf 'allow-hotplug wlan0\niface wlan0 inet dhcp\n    wpa-conf /etc/wpa_supplicant/edgekube.conf\n' \
            > /etc/network/interfaces.d/wlan0
    fi
)

# Raspberry Pi OS keeps Wi-Fi disabled until the country is set.
unblock_wifi() {
    ! command -v raspi-config > /dev/null || raspi-config nonint do_wifi_country "$WIFI_COUNTRY" || true
    ! command -v nmcli > /dev/null || { nmcli general reload conf; nmcli radio wifi on; } || true
}

# Add the SSH keys for the first user, or for root if there is no user who can log in.
add_ssh_keys() (
    umask 077
    account=$(getent passwd 1000 | grep 'sh$' || getent passwd 0)
    user=${account%%:*} folder=$(echo "$account" | cut -d: -f6)/.ssh
    mkdir -p "$folder"
    printf '%s\n' "$SSH_KEYS" | while IFS= read -r key; do
        grep -qsxF "$key" "$folder/authorized_keys" || printf '\n%s\n' "$key" >> "$folder/authorized_keys"
    done
    chown -h "$user:" "$folder" "$folder/authorized_keys"
    systemctl --quiet enable --no-reload ssh.service && systemctl start --no-block ssh.service || true
    echo "ssh keys are added for $user"
)

# A board without a clock battery boots with the date of its OS image, so move the clock forward.
advance_clock() {
    prepared=$(cat "$here/prepared-at" 2>/dev/null || echo 0)
    [ "$(date +%s)" -ge "$prepared" ] || systemd-detect-virt --quiet --container || date --set "@$prepared"
}

install_edgekube() {
    [ ! -e "$here/keyring.gpg" ] || install -D -m 644 "$here/keyring.gpg" /var/lib/edgekube-upgrade/keyring.gpg
    if [ -s "$here/proxy" ]; then
        # apt uses both variables, and `edgekube install` saves the second one for the agent.
        http_proxy=$(cat "$here/proxy")
        export http_proxy https_proxy="$http_proxy"
    fi
    # A card without a role gets only the packages. It starts no service and joins no cluster.
    if [ -n "$ROLE" ]; then
        set -- "$ROLE" --no-start ${NAME:+--node-name "$NAME"} ${SERVER:+--server "$SERVER"}
        if [ -s "$here/token" ]; then
            set -- "$@" --token-file "$here/token"
        elif [ -n "$INSECURE_JOIN" ]; then
            set -- "$@" --insecure-join
        fi
    fi
    if [ -d "$here/bundle" ]; then
        sh "$here/bundle/install.sh" "$@"
    elif command -v edgekube > /dev/null; then
        [ -z "$ROLE" ] || edgekube install "$@"
    else
        echo "edgekube is not installed, and the card has no bundle"
        [ -z "$ROLE" ]  # With a role to install, fail now and retry until the package is installed.
        return
    fi
    # `node prepare` writes this file again, and its undo log then records that the file is not the system's own.
    [ ! -e "$here/wifi-defaults.conf" ] || rm -f /etc/NetworkManager/conf.d/zz-edgekube-wifi.conf
    # This reloads systemd, which does not reset the watchdog timer during a reload.
    # Services are therefore started afterward, even if this step fails.
    status=0
    edgekube node prepare ${SKIP:+--skip "$SKIP"} || { status=$?; set_wifi_defaults; }
    [ -z "$ROLE" ] || edgekube install
    return $status
}

# Replace the file $1 with the file $2, and then overwrite the old content.
# The file must exist at all times. Otherwise, cloud-init would configure the board as a new machine.
replace() {
    exec 4<> "$1"
    sync
    mv "$2" "$1"
    sync
    shred --iterations=1 - >&4
    exec 4>&-
}

# Erase the secrets, because every user on the board and every computer can read the boot partition.
# After a power cut, the marker makes the next boot repeat only this function.
finish() {
    sync
    : > "$here/installed"
    sync
    for file in "$here/token" "$here/proxy" "$here/wifi.nmconnection" "$here/wpa_supplicant.conf" \
        "$here/undo-first-boot.json" "$here"/.[!.]*; do
        [ ! -f "$file" ] || shred --iterations=1 --remove=unlink "$file"
    done
    [ ! -e "$here/user-data.erased" ] || replace "$boot/user-data" "$here/user-data.erased"
    # cloud-init has copied the network settings to the root file system. With this text, it leaves them alone.
    if grep -Eqs '^[^#]*(password|psk|key)' "$boot/network-config"; then
        printf '# edgekube erased the secrets in this file after the first boot.\nnetwork: {config: disabled}\n' \
            > "$here/network-config.erased"
        replace "$boot/network-config" "$here/network-config.erased"
    fi
    rm -f "$here/first-boot.env"
    sync
    rm -rf "$here/bundle" "$here/prepared-at" "$here/installed" "$here/wifi-defaults.conf" "$here/keyring.gpg" \
        /etc/systemd/system/$unit /etc/systemd/system/*.wants/$unit
    echo "done"
}

# Log to the journal and to the boot partition, where the user can read the log on a laptop.
# If the same failure repeats, do not write it to the SD card again.
keep_log() {
    cat /run/edgekube-first-boot.log >&3
    cmp -s /run/edgekube-first-boot.log "$boot/edgekube-first-boot.log" || cp /run/edgekube-first-boot.log "$boot"
    sync
}

[ -e "$here/first-boot.env" ] || exit 0
. "$here/first-boot.env"
if [ "${1:-}" = run ]; then
    exec 3>&1 > /run/edgekube-first-boot.log 2>&1
    trap keep_log EXIT
    if [ ! -e "$here/installed" ]; then
        advance_clock
        set_name
        [ -z "$WIFI_COUNTRY" ] || unblock_wifi
        [ -z "$SSH_KEYS" ] || add_ssh_keys
        # cloud-init does not sync the SSH host keys, and it does not create them again after a power cut.
        sync
        install_edgekube
    fi
    finish
else
    enable
fi
