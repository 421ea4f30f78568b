#!/bin/sh
# Builds target/wheel/evoring-*.whl with the Python package and all binaries, plus a CycloneDX SBOM
# for each binary and a checksum file.
set -eu
cd "$(dirname "$0")/../.."
cache=${EVORING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/evoring}
tools=$cache/tools/bin
"$tools/cargo-cyclonedx" --version >/dev/null 2>&1 ||
    (cd "$cache" && CARGO_TARGET_DIR="$cache/tmp/cyclonedx" cargo install cargo-cyclonedx --locked --version 0.5.10 --root tools --quiet)
rm -rf "$cache/tmp/cyclonedx"
ops/deploy/images/programs.sh release
wheel=target/wheel
rm -rf "$wheel"
mkdir -p "$wheel/package"
cp -r python/README.md python/pyproject.toml python/evoring "$wheel/package/"
programs=$wheel/package/evoring/programs
mkdir "$programs"
cp target/image/coordinator/usr/local/bin/* "$programs/"
cp target/image/worker/usr/local/bin/evoring-* "$programs/"
python3 -m venv "$wheel/tools"
"$wheel/tools/bin/pip" install --quiet --disable-pip-version-check build==1.3.0 wheel==0.45.1
cat >"$wheel/package/evoring/_programs.py" <<'PYTHON'
import os

FOLDER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "programs")
PYTHON
torch=$(basename "$(readlink .libtorch)")
torch=${torch#libtorch-}
torch=${torch%-*}
sed -i 's|^evoring = \["py.typed"\]|evoring = ["py.typed", "programs/*"]|' "$wheel/package/pyproject.toml"
cat >>"$wheel/package/pyproject.toml" <<TOML

[project.scripts]
evoring = "evoring._command:main"

[project.optional-dependencies]
worker = ["torch==$torch"]
TOML
# Use the commit time for reproducible archive timestamps.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
"$wheel/tools/bin/python" -m build --wheel --outdir "$wheel" "$wheel/package" >"$wheel/build.log"
# The minimum glibc version that the binaries require.
glibc=$(readelf -V "$programs"/* | grep -o 'GLIBC_2\.[0-9]*' | sort -V | tail -n 1 | sed 's/GLIBC_2\.//')
# cargo-cyclonedx writes next to each package's manifest.
"$tools/cargo-cyclonedx" cyclonedx --format json --describe binaries --quiet
find cli coordinator worker -name '*_bin.cdx.json' -exec mv {} "$wheel/" \;
find . -name '*.cdx.json' -not -path './target/*' -delete
sed -i "s|file://$(pwd)|file:///evoring|g" "$wheel"/*.cdx.json
cd "$wheel"
tools/bin/wheel tags --remove --platform-tag "manylinux_2_${glibc}_x86_64" evoring-*.whl >/dev/null
sha256sum evoring*.whl ./*.cdx.json | tee SHA256SUMS
