# shellcheck shell=bash
# Shared setup for the checks of a release, which run as root from the repository root.
source .ci/lib.sh

[ $# -eq 1 ] || fail "usage: $0 BINARY"
[ "$EUID" -eq 0 ] || fail "this check needs root"

# Restarts the check as PID 1 of new namespaces. Its mounts and ports are then private, and the
# kernel kills its daemons when it exits.
if [ $$ -ne 1 ]; then
    use_default_server
    use_deb busybox-static
    use_deb cron
    exec timeout -s KILL 300 unshare --mount --net --pid --mount-proc --kill-child "$0" "$@"
fi

busybox=$(find "$target/ci/tools/busybox-static.deb" -type f -path '*/bin/busybox')
dir=$target/ci/release-check
mkdir -p "$dir"
mount -t tmpfs tmpfs "$dir"

# Usage: eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for: $*"
        sleep 0.1
    done
}

"$busybox" ip link set lo up
redis-server --bind 127.0.0.1 --dir "$dir" --save '' >"$dir/server.log" &
eventually grep -qs 'Ready to accept connections' "$dir/server.log"
export LEASEHOLD_URL=redis://127.0.0.1:6379/
