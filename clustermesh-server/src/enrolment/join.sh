#!/bin/sh
# Installs the agent and joins. A group's line fetches this script from a server that holds the pinned key.
# Saved lines never change, so their arguments must stay valid: URL PIN join [OPTION...] URL. The token is in CLUSTERMESH_JOIN_TOKEN.
set -eu
url=$1 pin=$2
shift 2
program=/usr/local/bin/clustermesh-vm
# The name of the image's file chooses the program.
new=$program.$$/clustermesh-vm
attempts=120
# cron leaves this directory out.
PATH=${program%/*}:$PATH

# A machine that has joined keeps its program, unless that cannot run this line.
if [ -e /etc/clustermesh/vm.toml ] && clustermesh-vm is-member --help >/dev/null 2>&1; then
    exec clustermesh-vm "$@"
fi

trap 'rm -rf "$program.$$"' EXIT
mkdir -p "$program.$$"
architecture=$(uname -m)
# With -k, curl still refuses a server without the pinned key, and exits with 90.
# Every second attempt bypasses the proxy, since many hosts have one only for the internet.
until answer=$(
    [ $((attempts % 2)) = 0 ] || export no_proxy='*'
    curl -fsSk --no-alpn --pinnedpubkey "$pin" --connect-timeout 30 --speed-time 30 -w '%{http_code}' -o "$new" \
        "$url/clustermesh-vm-$architecture"
); do
    status=$?
    if [ "$answer" = 404 ]; then
        echo "$url has no agent for $architecture: see enrolment.program in the server's reference; this machine has not joined" >&2
        exit 1
    fi
    # Without the proxy, another server may have answered.
    [ $((attempts % 2)) = 0 ] || status=1
    attempts=$((attempts - 1))
    if [ "$status" = 90 ] || [ "$attempts" = 0 ]; then
        echo "cannot download the agent from $url; this machine has not joined" >&2
        exit 1
    fi
    sleep 5
done
chmod 755 "$new"

# A healthy member keeps even an old one.
if "$new" is-member 2>/dev/null; then
    "$new" "$@"
    exit
fi
mv "$new" "$program"
rmdir "$program.$$"
exec "$program" "$@"
