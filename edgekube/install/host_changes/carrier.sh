#!/bin/sh
# The program of the pods of the DaemonSet host-changes. The container has the machine's /usr and its process IDs.
#
# It brings the machine to the state in $REQUEST, and then creates the file that the pod's startup probe checks. If that
# fails, it exits with the reason as its termination message. It waits in the shell, because dpkg may be replacing
# Python, and because an idle pod must need almost no memory.
set -u
HOST=/proc/1/root
STATUS=$HOST/var/lib/edgekube-upgrade/status
UNCONFIRMED=$HOST/var/lib/edgekube-upgrade/work/unconfirmed
READY=/dev/shm/ready
IN_PROGRESS=3
POSTPONED=75

fail() { echo "$*" | tee /dev/termination-log; exit 1; }
pause() { sleep "$1" & wait $!; }
state() { sed -n 's/^state=//p' $STATUS 2>/dev/null; }

# systemd runs the step, so that stopping this container cannot interrupt it.
step() {
    printf %s "$REQUEST" | nsenter --target 1 --mount systemd-run --quiet --collect --wait --pipe \
        flock /run/edgekube-host-change.lock \
        /usr/lib/edgekube/bin/python3 -I -m edgekube.cli.machine.host_change "$POD_UID" /proc/$$/root
}

trap 'exit 0' TERM
rm -f $READY
[ "$(cat /proc/1/comm)" = systemd ] || fail "This node does not run as a service of the Debian package."
while :; do
    seen=$(state)
    case $seen in
    "" | succeeded | rolled-back | failed) ;;
    *)
        # If this step fails, the machine rolls back by itself.
        [ ! -e $UNCONFIRMED ] || step
        pause 3
        continue
        ;;
    esac
    output=$(step)
    case $? in
    0)
        echo "$output"
        : > $READY
        # The machine can still roll the change back, at its next boot.
        while [ "$(state)" = "$seen" ]; do pause 10; done
        ;;
    "$IN_PROGRESS") echo "$output"; pause 3 ;;
    "$POSTPONED") echo "$output" | tee /dev/termination-log; exit $POSTPONED ;;
    *)
        # Without a reason, the step did not run, as during a shutdown. That is no verdict on the change.
        [ -n "$output" ] || exit 2
        fail "$output"
        ;;
    esac
done
