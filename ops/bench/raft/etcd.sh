#!/bin/sh
# Prints the path of an etcd server. On first use, the Debian package is downloaded and
# unpacked into the cache; nothing is installed and root is not needed.
#
#   ops/bench/raft/etcd.sh
#
# EVORING_ETCD   use this binary instead
set -eu

package=etcd-server
cache=${EVORING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/evoring}/bench
program=$cache/$package/usr/bin/etcd

say() { printf 'etcd: %s\n' "$*" >&2; }
runs() { "$1" --version >/dev/null 2>&1; }

if [ -n "${EVORING_ETCD:-}" ]; then
    runs "$EVORING_ETCD" || { say "error: $EVORING_ETCD (EVORING_ETCD) does not run"; exit 1; }
    echo "$EVORING_ETCD"
    exit 0
fi
if runs "$program"; then
    echo "$program"
    exit 0
fi

# Unpacks the Debian package in a temporary directory and renames it into place.
fetch() {
    command -v apt-get >/dev/null && command -v dpkg-deb >/dev/null || return 1
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/$package.XXXXXX")
    # Hide the harmless warning that apt-get's sandbox user cannot write to this directory.
    if (cd "$work" && apt-get -q download "$package" && dpkg-deb -x "$package"_*.deb unpacked) >"$work/log" 2>&1 &&
        runs "$work/unpacked/usr/bin/etcd"; then
        rm -rf "${cache:?}/$package"
        mv "$work/unpacked" "$cache/$package"
        rm -rf "$work"
        return 0
    fi
    say "the Debian package $package could not be fetched (apt-get update may help):"
    tail -n 3 "$work/log" >&2
    rm -rf "$work"
    return 1
}

if fetch; then
    echo "$program"
elif found=$(command -v etcd) && runs "$found"; then
    say "using $found"
    echo "$found"
else
    say "error: etcd not found: the Debian package is unavailable and etcd is not on PATH"
    say "       install it (Debian: apt-get install $package), or set EVORING_ETCD=FILE"
    exit 1
fi
