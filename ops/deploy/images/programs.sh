#!/bin/sh
# Builds and strips the binaries, and stages them with libtorch for the Dockerfile:
# programs.sh release|dev
#
# Release binaries contain no paths of the build machine. They load libtorch from the `torch` package
# installed next to the wheel, or from the system library path.
set -eu
cd "$(dirname "$0")/../../.."
make --no-print-directory setup
if [ "$1" = release ]; then
    here=$(pwd)
    crates=${CARGO_HOME:-$HOME/.cargo}
    libtorch=$(readlink -f .libtorch)
    # From evoring/programs to torch/lib, both in site-packages.
    export EVORING_RPATH='$ORIGIN/../../torch/lib'
    export RUSTFLAGS="--remap-path-prefix=$here=/evoring --remap-path-prefix=$crates=/cargo"
    export CXXFLAGS="-ffile-prefix-map=$here=/evoring -ffile-prefix-map=$crates=/cargo -ffile-prefix-map=$libtorch=/libtorch"
    export CFLAGS="$CXXFLAGS"
    export CARGO_TARGET_DIR=target/programs
    cargo build --locked -p evoring -p evoring-coordinator -p evoring-worker -p evoring-executor -p evoring-executor-torch --bins --release
else
    # Build the whole workspace, as the tests do: a subset would resolve different features and rebuild.
    cargo build --locked --workspace --bins
fi
case $1 in dev) built=${CARGO_TARGET_DIR:-target}/debug ;; *) built=$CARGO_TARGET_DIR/release ;; esac
rm -rf target/image
# put IMAGE PROGRAM…
put() {
    folder=target/image/$1/usr/local/bin
    shift
    mkdir -p "$folder"
    # CA certificates for object stores; Debian's slim images have none.
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$folder/../../../etc/ssl/certs/ca-certificates.crt"
    # The build ID hashes the debug info, which contains local paths.
    for program; do strip --remove-section .note.gnu.build-id -o "$folder/$program" "$built/$program"; done
}
put coordinator evoring evoring-coordinator
put worker evoring evoring-worker evoring-executor evoring-executor-torch
mkdir target/image/lib
# Copy only the libtorch libraries that the executor loads.
LD_LIBRARY_PATH=$(readlink -f .libtorch)/lib ldd "$built/evoring-executor-torch" | sed -n 's/.* => \(.*libtorch.*\/lib\/[^ ]*\) .*/\1/p' | xargs -I{} cp -L {} target/image/lib/
test -f target/image/lib/libtorch_cpu.so
