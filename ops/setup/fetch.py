#!/usr/bin/env python3
"""Fetches libtorch and the Fashion-MNIST files into the cache and links them into the checkout.

Called by setup.sh, which holds the cache lock and has checked the required tools.
Files are downloaded to `<cache>/tmp`, verified against SHA256SUMS, unpacked
there and renamed into place, so an interruption leaves either the old state
or the new one. Uses only the standard library.
"""

import argparse
import gzip
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path

TORCH_VERSION = "2.13.0"  # required by torch-sys 0.26
# The wheel's libtorch_cpu links against these two, even without a GPU.
CUDA_WHEELS = {
    "nvidia-cuda-runtime": "13.0.96",
    "nvidia-cuda-cupti": "13.0.85",
}
# Additional dependencies of the CUDA libraries, from the wheel's metadata.
GPU_WHEELS = {
    "nvidia-cublas": "13.1.1.3",
    "nvidia-cuda-nvrtc": "13.0.88",
    "nvidia-cudnn-cu13": "9.20.0.48",
    "nvidia-cufft": "12.0.0.61",
    "nvidia-cufile": "1.15.1.6",
    "nvidia-curand": "10.4.0.35",
    "nvidia-cusolver": "12.0.4.66",
    "nvidia-cusparse": "12.6.3.3",
    "nvidia-cusparselt-cu13": "0.8.1",
    "nvidia-nccl-cu13": "2.29.7",
    "nvidia-nvjitlink": "13.5.79",
    "nvidia-nvshmem-cu13": "3.4.5",
}
# Space for the wheels, the unpacked copy and a margin.
FREE_BYTES = {"cpu": 1_300_000_000, "cuda": 9_000_000_000}
DOWNLOAD = {"cpu": "530 MB", "cuda": "3 GB"}
# glibc 2.28 and newer can also load wheels built for older versions.
PLATFORMS = [f"manylinux_2_{minor}_x86_64" for minor in range(28, 4, -1)] + ["manylinux2014_x86_64"]
LIBRARIES = ["libtorch_cpu.so", "libc10.so", "libgomp.so.1"]
CUDA_LIBRARIES = ["libcudart.so.13", "libcupti.so.13"]
# Additional libraries for CUDA; the rest of the wheel is only needed by Python.
GPU_LIBRARIES = ["libtorch.so", "libtorch_cuda.so", "libtorch_cuda_linalg.so", "libtorch_nvshmem.so", "libc10_cuda.so", "libcaffe2_nvrtc.so"]
FASHION_PACKAGE = "dataset-fashion-mnist"
FASHION_FILES = [
    "train-images-idx3-ubyte.gz",
    "train-labels-idx1-ubyte.gz",
    "t10k-images-idx3-ubyte.gz",
    "t10k-labels-idx1-ubyte.gz",
]
MANIFEST = "evoring-manifest"


class SetupError(Exception):
    """A setup failure. The arguments are output lines: the error, then how to fix it."""


def say(text):
    print(f"setup: {text}", flush=True)


def read_pins(path):
    pins = {}
    for line in path.read_text().splitlines():
        if line and not line.startswith("#"):
            digest, name = line.split(maxsplit=1)
            pins[name] = digest
    return pins


def sha256(stream):
    state = hashlib.sha256()
    while True:
        block = stream.read(1 << 20)
        if not block:
            return state.hexdigest()
        state.update(block)


def check_digest(path, pins):
    with open(path, "rb") as file:
        got = sha256(file)
    expected = pins.get(path.name)
    if expected != got:
        raise SetupError(
            f"checksum mismatch for {path.name}",
            f"sha256 expected {expected or '(not listed in ops/setup/SHA256SUMS)'}",
            f"sha256 got      {got}",
            "The download is corrupt or the package index serves a different file. Run `make setup` again;",
            "if the error persists, contact the administrator of your package index.",
        )


def run(command, what, hints, cwd=None):
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        tail = [line for line in done.stdout.splitlines() if line.strip()][-4:]
        raise SetupError(f"{what} failed (exit status {done.returncode}); last output:", *tail, *hints)


# --- libtorch -----------------------------------------------------------------


def pip_command():
    """Returns the command that runs pip, as a module or as an executable."""
    for command in ([sys.executable, "-m", "pip"], ["pip3"], ["pip"]):
        try:
            if subprocess.run([*command, "--version"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode == 0:
                return command
        except FileNotFoundError:
            pass
    raise SetupError("pip is missing", "Install it; on Debian or Ubuntu: sudo apt-get install python3-pip")


def pip_download(pip, requirements, folder):
    platforms = [word for platform in PLATFORMS for word in ("--platform", platform)]
    command = [*pip, "download", "--quiet", "--no-deps", "--no-cache-dir", "--only-binary=:all:"]
    command += ["--python-version", "3.11", *platforms, "--dest", str(folder), *requirements]
    run(
        command,
        f"pip download {' '.join(requirements)}",
        [
            "pip 20.3 or newer is needed (python3 -m pip install --upgrade pip), and access to a package index.",
            "To install offline, put the wheels listed in ops/setup/SHA256SUMS in a directory and set PIP_FIND_LINKS to it.",
        ],
    )


def unpack_member(archive, member, target):
    target.parent.mkdir(parents=True, exist_ok=True)
    with archive.open(member) as source, open(target, "wb") as file:
        shutil.copyfileobj(source, file, 1 << 20)


def unpack_torch(wheel, layout, libraries):
    """Extracts `libraries` and the headers, skipping the Python modules."""
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if name.startswith("torch/include/") and not name.endswith("/"):
                unpack_member(archive, name, layout / name[len("torch/") :])
            elif name.startswith("torch/lib/") and name[len("torch/lib/") :] in libraries:
                unpack_member(archive, name, layout / name[len("torch/") :])
            elif name.endswith(".dist-info/licenses/LICENSE") or name.endswith(".dist-info/LICENSE"):
                unpack_member(archive, name, layout / "licenses" / "torch")


def unpack_cuda(wheel, layout, is_wanted):
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            base = name.rsplit("/", 1)[-1]
            if is_wanted(base):
                unpack_member(archive, name, layout / "lib" / base)
            elif ".dist-info/" in name and base.lower().startswith("license"):
                unpack_member(archive, name, layout / "licenses" / wheel.name.split("-")[0])


def link_stand_ins(layout):
    """Links an empty libtorch.so, because the real one depends on CUDA."""
    compiler = os.environ.get("CXX") or next(c for c in ("c++", "g++") if shutil.which(c))
    target = layout / "lib" / "libtorch.so"
    command = [compiler, "-shared", "-nostdlib", "-Wl,-soname,libtorch.so", "-x", "c++", os.devnull, "-o", str(target)]
    run(command, "linking an empty libtorch.so", ["Check that the C++ toolchain is complete (headers and linker)."])


def write_manifest(layout):
    files = sorted(p for p in layout.rglob("*") if p.is_file() and p.name != MANIFEST)
    lines = [f"{p.stat().st_size} {p.relative_to(layout)}\n" for p in files]
    (layout / MANIFEST).write_text("".join(lines))


def layout_is_whole(layout):
    try:
        lines = (layout / MANIFEST).read_text().splitlines()
        sizes = [line.split(" ", 1) for line in lines]
        return bool(sizes) and all(os.stat(layout / name).st_size == int(size) for size, name in sizes)
    except (OSError, ValueError):
        return False


def replace_folder(new, target, scratch):
    if os.path.lexists(target):
        os.rename(target, scratch / "replaced")
    os.rename(new, target)


def fetch_libtorch(cache, scratch, pins, variant):
    """Returns the libtorch directory of a variant (cpu or cuda) and whether it had to be downloaded."""
    target = cache / f"libtorch-{TORCH_VERSION}-{variant}"
    if layout_is_whole(target):
        return target, False
    pip = pip_command()
    free = shutil.disk_usage(cache).free
    needed = FREE_BYTES[variant]
    if free < needed:
        raise SetupError(
            f"{cache} has {free // 1_000_000} MB free; libtorch needs {needed // 1_000_000} MB while it is unpacked",
            "Free some space, or set EVORING_CACHE to a directory on a larger disk.",
        )
    began = time.monotonic()
    say(f"downloading libtorch {TORCH_VERSION} for {variant} ({DOWNLOAD[variant]}, from the Python package index)")
    wheels = scratch / "wheels"
    pip_download(pip, [f"torch=={TORCH_VERSION}"], wheels)
    others = CUDA_WHEELS if variant == "cpu" else {**CUDA_WHEELS, **GPU_WHEELS}
    pip_download(pip, [f"{name}=={version}" for name, version in others.items()], wheels)
    say(f"verifying and unpacking libtorch (download took {time.monotonic() - began:.0f} s)")
    began = time.monotonic()
    layout = scratch / "libtorch"
    libraries = LIBRARIES + (GPU_LIBRARIES if variant == "cuda" else [])
    is_wanted = CUDA_LIBRARIES.__contains__ if variant == "cpu" else lambda name: ".so" in name
    for wheel in sorted(wheels.iterdir()):
        check_digest(wheel, pins)
        if wheel.name.startswith("torch-"):
            unpack_torch(wheel, layout, libraries)
        else:
            unpack_cuda(wheel, layout, is_wanted)
        wheel.unlink()
    absent = [name for name in libraries + CUDA_LIBRARIES if not (layout / "lib" / name).exists()]
    if absent:
        raise SetupError(f"the wheels do not contain {', '.join(absent)}", "This is a bug in ops/setup/fetch.py.")
    if variant == "cpu":
        link_stand_ins(layout)
    else:
        # The executor loads NCCL under this name.
        os.symlink("libnccl.so.2", layout / "lib" / "libnccl.so")
    os.symlink("libgomp.so.1", layout / "lib" / "libgomp.so")
    (layout / "build-version").write_text(f"{TORCH_VERSION}+{variant}\n")
    write_manifest(layout)
    replace_folder(layout, target, scratch)
    say(f"libtorch installed ({time.monotonic() - began:.0f} s)")
    return target, True


# --- Fashion-MNIST ------------------------------------------------------------


def image_file_is_right(path, pins):
    """Returns whether the file matches the Debian package, either as is or after decompression."""
    try:
        with open(path, "rb") as file:
            if sha256(file) == pins[path.name]:
                return True
        with gzip.open(path, "rb") as file:
            return sha256(file) == pins[path.name[: -len(".gz")]]
    except (OSError, EOFError, gzip.zlib.error):
        return False


def wrong_files(folder, pins):
    return [name for name in FASHION_FILES if not image_file_is_right(folder / name, pins)]


def by_hand(target, pins):
    """Returns manual installation instructions for when apt is not usable."""
    return [
        f"Put these four files into {target} and run `make setup` again:",
        *(f"  {pins[name[: -len('.gz')]]}  {name} (sha256 after decompression)" for name in FASHION_FILES),
        f"They are in the Debian package {FASHION_PACKAGE} and in the data/fashion directory of the",
        "zalandoresearch/fashion-mnist repository on GitHub.",
    ]


def apt_download(scratch, target, pins):
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        raise SetupError("Fashion-MNIST is missing and apt-get is not available to download it", *by_hand(target, pins))
    folder = scratch / "deb"
    folder.mkdir()
    command = ["apt-get", "-q", "download", FASHION_PACKAGE]
    root = os.geteuid() == 0
    done = subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    if done.returncode != 0 and root and os.environ.get("EVORING_APT_FRESH") != "yes":
        say("updating the Debian package lists (apt-get update)")
        run(["apt-get", "-q", "update"], "apt-get update", by_hand(target, pins))
    if done.returncode != 0:
        hint = [] if root else ["The package lists may be missing or outdated: sudo apt-get update"]
        run(command, " ".join(command), hint + by_hand(target, pins), cwd=folder)
    packages = list(folder.glob("*.deb"))
    if len(packages) != 1:
        raise SetupError(f"apt-get download produced {len(packages)} packages instead of one", *by_hand(target, pins))
    # Other Debian releases may ship a different build; then only the four files are verified.
    if packages[0].name in pins:
        check_digest(packages[0], pins)
    run(["dpkg-deb", "-x", str(packages[0]), str(folder)], "dpkg-deb -x", by_hand(target, pins))
    return folder / "usr" / "share"


def fetch_fashion(cache, scratch, pins):
    target = cache / "data" / "fashion-mnist"
    if not wrong_files(target, pins):
        return False
    began = time.monotonic()
    say("downloading Fashion-MNIST (31 MB, from the Debian archive)")
    share = apt_download(scratch, target, pins)
    source = share / "datasets" / "fashion-mnist"
    wrong = wrong_files(source, pins)
    if wrong:
        raise SetupError(f"package {FASHION_PACKAGE} has a checksum mismatch for {', '.join(wrong)}", *by_hand(target, pins))
    shutil.copy(share / "doc" / FASHION_PACKAGE / "copyright", source / "copyright")
    target.parent.mkdir(parents=True, exist_ok=True)
    replace_folder(source, target, scratch)
    say(f"Fashion-MNIST installed ({time.monotonic() - began:.0f} s)")
    return True


# --- links --------------------------------------------------------------------


def link(root, name, target):
    """Symlinks `<root>/<name>` to `target`, unless a regular file or directory is already there."""
    path = root / name
    if path.is_symlink():
        if os.readlink(path) == str(target):
            return False
    elif path.exists():
        say(f"{name} is not a symlink; leaving it unchanged")
        return False
    fresh = root / f"{name}.{os.getpid()}"
    os.symlink(target, fresh)
    os.replace(fresh, path)
    return True


def chosen_variant(root):
    """Returns the variant selected by CUDA=1 or CUDA=0, defaulting to the one already linked."""
    asked = os.environ.get("CUDA")
    if asked not in (None, "", "0", "1"):
        raise SetupError(f"CUDA={asked}: expected 1 (libtorch with CUDA) or 0 (CPU only)")
    linked = os.path.basename(os.readlink(root / ".libtorch")) if (root / ".libtorch").is_symlink() else ""
    return "cuda" if asked == "1" or (not asked and linked.endswith("-cuda")) else "cpu"


def sync_from(arguments):
    cache, root = Path(arguments.cache), Path(arguments.root)
    pins = read_pins(root / "ops" / "setup" / "SHA256SUMS")
    tmp = cache / "tmp"
    # We hold the lock, so any files here are left over from an interrupted setup.
    shutil.rmtree(tmp, ignore_errors=True)
    tmp.mkdir(parents=True)
    scratch = Path(tempfile.mkdtemp(dir=tmp))
    os.chmod(scratch, 0o755)  # apt downloads as its own user
    try:
        libtorch, changed = fetch_libtorch(cache, scratch, pins, chosen_variant(root))
        # Link before downloading the dataset, which the build does not need.
        changed |= link(root, ".libtorch", libtorch)
        (cache / "data").mkdir(exist_ok=True)
        changed |= link(root, ".evoring-data", cache / "data")
        changed |= fetch_fashion(cache, scratch, pins)
    finally:
        shutil.rmtree(tmp, ignore_errors=True)
    if changed:
        say("done")
    else:
        say(f"nothing to do; libtorch {TORCH_VERSION} and Fashion-MNIST are in {cache}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--root", required=True, help="root of the checkout")
    parser.add_argument("--cache", required=True, help="absolute path of the cache directory")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        sync_from(arguments)
    except SetupError as error:
        first, *rest = error.args
        print(f"setup: error: {first}", file=sys.stderr)
        for line in rest:
            print(f"setup:        {line}", file=sys.stderr)
        return 1
    except OSError as error:
        print(f"setup: error: {error}", file=sys.stderr)
        print("setup:        Check free space and permissions of the cache directory, or set EVORING_CACHE.", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("setup: interrupted; run it again to continue", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
