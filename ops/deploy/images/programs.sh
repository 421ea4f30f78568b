#!/bin/sh
# Builds the programs and puts them, without debugging information, and libtorch where the Dockerfile takes them:
# programs.sh release|dev
#
# Those for others (release) name no folder of the machine that they are built on, and find libtorch in the package `torch` beside the wheel's, or where the system's linker looks.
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
    # As the tests do: fewer packages have fewer features, and would be built anew.
    cargo build --locked --workspace --bins
fi
case $1 in dev) built=${CARGO_TARGET_DIR:-target}/debug ;; *) built=$CARGO_TARGET_DIR/release ;; esac
rm -rf target/image
# put IMAGE PROGRAM…
put() {
    folder=target/image/$1/usr/local/bin
    shift
    mkdir -p "$folder"
    # For object stores; Debian's slim images have none.
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$folder/../../../etc/ssl/certs/ca-certificates.crt"
    # The build's number is that of the debugging information, which names folders.
    for program; do strip --remove-section .note.gnu.build-id -o "$folder/$program" "$built/$program"; done
}
put coordinator evoring evoring-coordinator
put worker evoring evoring-worker evoring-executor evoring-executor-torch
mkdir target/image/lib
# What the executor loads of it.
LD_LIBRARY_PATH=$(readlink -f .libtorch)/lib ldd "$built/evoring-executor-torch" | sed -n 's/.* => \(.*libtorch.*\/lib\/[^ ]*\) .*/\1/p' | xargs -I{} cp -L {} target/image/lib/
test -f target/image/lib/libtorch_cpu.so
