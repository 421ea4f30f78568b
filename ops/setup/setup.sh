#!/bin/sh
# Prepares a checkout for building: checks the tools, fetches libtorch and the
# Fashion-MNIST files into a cache outside the checkout, and links them in.
#
#   ops/setup/setup.sh              same as `make setup`
#   ops/setup/setup.sh --deny       also install cargo-deny (for `make verify`)
#   ops/setup/setup.sh --pytorch    also install PyTorch, if Debian packages it (for `make verify`)
#   ops/setup/setup.sh --python     also create a virtual environment with the Python package and its test
#                                   dependencies (for `make verify`)
#   ops/setup/setup.sh --deploy     also install the tools for the docker-compose.yml test, on Debian (for `make verify`)
#
# The script is idempotent, safe to run concurrently (one instance waits) and safe to interrupt
# (files are staged, verified and then renamed into place).
#
# EVORING_CACHE   cache directory; default ${XDG_CACHE_HOME:-~/.cache}/evoring
# PIP_FIND_LINKS  directory with the wheels listed in SHA256SUMS, for offline installation
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/../.." && pwd)
cache=${EVORING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/evoring}
case $cache in
/*) ;;
*) cache=$(pwd)/$cache ;;
esac
# This version is also available from conda-forge.
deny_version=0.19.0

say() { printf 'setup: %s\n' "$*"; }
fail() {
    printf 'setup: error: %s\n' "$1" >&2
    shift
    for line in "$@"; do printf 'setup:        %s\n' "$line" >&2; done
    exit 1
}
have() { command -v "$1" >/dev/null 2>&1; }
seconds() { echo $(($(date +%s) - $1)); }

want_deny=no
want_pytorch=no
want_python=no
want_deploy=no
for argument in "$@"; do
    case $argument in
    --deny) want_deny=yes ;;
    --pytorch) want_pytorch=yes ;;
    --python) want_python=yes ;;
    --deploy) want_deploy=yes ;;
    *) fail "unknown argument '$argument' (expected --deny, --pytorch, --python or --deploy)" ;;
    esac
done

# --- the machine --------------------------------------------------------------

[ "$(uname -s)/$(uname -m)" = Linux/x86_64 ] || fail \
    "this machine is $(uname -s)/$(uname -m); Evoring builds on Linux/x86_64 only" \
    "libtorch is fetched as a Linux x86-64 library. Use a container or a virtual machine."
glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null | awk '{ print $2 }')
[ -n "$glibc" ] || fail \
    "the system C library is not glibc; libtorch needs glibc 2.28 or newer" \
    "Use Debian 10, Ubuntu 20.04, Fedora 29, RHEL 8, or anything newer (not Alpine)."
echo "$glibc" | awk -F. '{ exit !($1 > 2 || ($1 == 2 && $2 >= 28)) }' || fail \
    "glibc is $glibc; libtorch needs 2.28 or newer" \
    "Use Debian 10, Ubuntu 20.04, Fedora 29, RHEL 8, or anything newer."

# --- the tools ----------------------------------------------------------------

can_install() { [ "$(id -u)" = 0 ] && have apt-get; }

# Prints a "description|Debian package" line for each missing tool.
missing_tools() {
    have c++ || have g++ || echo "a C++ compiler (c++)|g++"
    have make || echo "make|make"
    have readelf || echo "readelf|binutils"
    # Optional: the tests that need it report that they were skipped.
    have ip || ! can_install || echo "ip (for network partition tests)|iproute2"
    # Needed to sandbox user programs, and to test the sandbox.
    have bwrap || ! can_install || echo "bwrap (sandbox for user programs)|bubblewrap"
    have protoc || echo "protoc, the Protocol Buffers compiler (the raft crate needs it)|protobuf-compiler"
    if ! have python3; then
        echo "python3 (3.8 or newer)|python3"
        echo "pip (for python3)|python3-pip"
    elif ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 8))' 2>/dev/null; then
        echo "python3 3.8 or newer ($(command -v python3) is $(python3 -V 2>&1))|python3"
    elif pip_needed && ! have_pip; then
        echo "pip for $(command -v python3) (python3 -m ensurepip may install it)|python3-pip"
    fi
}

# pip is only needed to download libtorch, and probing for it takes longer than the rest of the script.
pip_needed() { ! ls "$cache"/libtorch-*/evoring-manifest >/dev/null 2>&1; }
have_pip() {
    python3 -m pip --version >/dev/null 2>&1 || pip3 --version >/dev/null 2>&1 || pip --version >/dev/null 2>&1
}

apt_lists_updated=no
apt_update() {
    [ "$apt_lists_updated" = no ] || return 0
    say "updating the Debian package lists (apt-get update)"
    apt-get -q update >"$cache/apt.log" 2>&1 || fail \
        "apt-get update failed; last output:" "$(tail -n 3 "$cache/apt.log")"
    apt_lists_updated=yes
}

# Installs the given packages. The caller must check can_install first.
install() {
    say "installing Debian packages: $*"
    began=$(date +%s)
    apt_update
    DEBIAN_FRONTEND=noninteractive apt-get -q -y install --no-install-recommends "$@" \
        >"$cache/apt.log" 2>&1 || fail \
        "apt-get install $* failed; last output:" "$(tail -n 5 "$cache/apt.log")"
    say "installed in $(seconds "$began") s"
}

check_rust() {
    wanted=$(sed -n 's/^rust-version *= *"\([0-9.]*\)".*/\1/p' "$root/Cargo.toml" | head -n 1)
    for tool in rustc cargo; do
        have "$tool" || fail "$tool is missing; Evoring needs Rust $wanted or newer" \
            "Install it with rustup (https://rustup.rs) and open a new shell."
        found=$("$tool" --version 2>/dev/null | awk '{ print $2 }')
        printf '%s %s\n' "$found" "$wanted" | awk '{
            split($1, a, /[.-]/); split($2, b, ".");
            exit !(a[1] > b[1] || (a[1] == b[1] && a[2] + 0 >= b[2] + 0)) }' || fail \
            "$tool is ${found:-not working}; Evoring needs $wanted or newer" \
            "With rustup: rustup update stable"
    done
}

mkdir -p "$cache" 2>/dev/null || fail "cannot create the cache directory $cache" \
    "Set EVORING_CACHE to a writable directory."
[ -w "$cache" ] || fail "cannot write to the cache directory $cache" \
    "Set EVORING_CACHE to a writable directory."

# One setup at a time per cache. The lock is released when the process exits.
exec 9>"$cache/lock"
if have flock && ! flock -n 9; then
    say "waiting for another setup that is using $cache"
    flock 9
fi

check_rust
missing=$(missing_tools)
if [ -n "$missing" ] && can_install; then
    packages=$(echo "$missing" | cut -d'|' -f2 | sort -u | tr '\n' ' ')
    # shellcheck disable=SC2086  # a list of package names
    install $packages
    missing=$(missing_tools)
fi
if [ -n "$missing" ]; then
    echo "$missing" | while IFS='|' read -r what package; do
        printf 'setup: error: missing: %s\n' "$what" >&2
        printf 'setup:        install it; on Debian or Ubuntu: sudo apt-get install %s\n' "$package" >&2
    done
    exit 1
fi

# --- libtorch, data, links ----------------------------------------------------

EVORING_APT_FRESH=$apt_lists_updated \
    python3 "$root/ops/setup/fetch.py" --root "$root" --cache "$cache" || exit 1

# --- PyTorch, for the test of examples/load_model.py ----------------------------

has_pytorch() { "$1" -c 'import torch' >/dev/null 2>&1; }

if [ "$want_pytorch" = yes ]; then
    if has_pytorch python3 || has_pytorch /usr/bin/python3; then
        say "PyTorch is already installed"
    elif can_install && apt_update && apt-cache show python3-torch >/dev/null 2>&1; then
        install python3-torch
    else
        say "PyTorch not found; the test of examples/load_model.py will be skipped"
        say "to enable it: python3 -m pip install torch, or on Debian: sudo apt-get install python3-torch"
    fi
fi

# --- Python test environment: DEAP, pymoo, Nevergrad and an S3 mock server ---

if [ "$want_python" = yes ]; then
    environment=$cache/python
    libraries="deap==1.4.4 pymoo==0.6.2 nevergrad==1.0.12 moto[server]==5.2.7 grafana-foundation-sdk==1769699379!11.6.0 kubernetes-validate==1.37.0"
    if [ "$(cat "$environment/libraries" 2>/dev/null)" = "$libraries" ]; then
        say "the Python environment is already installed"
    else
        say "creating a Python environment with DEAP, pymoo, Nevergrad, Moto and the Grafana and Kubernetes schemas (once per machine, about a minute)"
        rm -rf "$environment"
        # shellcheck disable=SC2086
        if python3 -m venv "$environment" &&
            "$environment/bin/pip" install --quiet --disable-pip-version-check "$root/python" $libraries; then
            echo "$libraries" >"$environment/libraries"
        else
            say "cannot create the environment (see above); tests that need these libraries will be skipped"
        fi
    fi
fi

# --- Prometheus and container tools, for the docker-compose.yml test ---

if [ "$want_deploy" = yes ]; then
    if have apt-get && can_install; then
        needed=
        have debootstrap || needed="$needed debootstrap"
        have chromium || needed="$needed chromium fonts-dejavu-core"
        have kubectl || needed="$needed kubernetes-client"
        # For the clock skew test.
        have faketime || needed="$needed faketime"
        { have docker-compose || ! have docker || docker compose version >/dev/null 2>&1; } ||
            needed="$needed docker-compose"
        # shellcheck disable=SC2086
        [ -z "$needed" ] || install $needed
        if ! [ -x "$cache/prometheus/usr/bin/promtool" ]; then
            say "fetching Debian's Prometheus"
            # Unpack only: installing the package would start a service.
            apt_update
            rm -rf "$cache/tmp" && mkdir "$cache/tmp"
            (cd "$cache/tmp" && apt-get -q download prometheus >"$cache/apt.log" 2>&1 &&
                dpkg -x prometheus_*.deb "$cache/prometheus") || fail "fetching Prometheus failed; see $cache/apt.log"
            rm -rf "$cache/tmp"
        fi
    else
        say "apt-get and root are required; the docker-compose.yml test will be skipped"
    fi
fi

# --- cargo-deny, for `make verify` ---------------------------------------------

if [ "$want_deny" = yes ]; then
    deny=$cache/cargo-deny/bin/cargo-deny
    if [ "$("$deny" --version 2>/dev/null | awk '{ print $2 }')" = "$deny_version" ]; then
        say "cargo-deny $deny_version is already installed"
    elif have micromamba && rm -rf "$cache/cargo-deny" && micromamba create --quiet --yes --prefix "$cache/cargo-deny" \
        --override-channels --channel conda-forge "cargo-deny=$deny_version"; then
        say "cargo-deny $deny_version is installed from conda-forge"
    else
        say "building cargo-deny $deny_version (once per machine, a few minutes)"
        began=$(date +%s)
        # Build outside the checkout to avoid its .cargo/config.toml, and override cargo-deny's release
        # profile (fat LTO), which triples the build time of a tool that runs for a second.
        (cd "$cache" && CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off \
            CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_TARGET_DIR="$cache/tmp/cargo-deny" \
            cargo install cargo-deny --locked --version "$deny_version" \
            --root "$cache/cargo-deny" --force --quiet) || fail "building cargo-deny failed"
        rm -rf "$cache/tmp"
        say "built in $(seconds "$began") s"
    fi
fi
