#!/usr/bin/env bash
# `make_arm.sh FOLDER` installs Debian's Python for 64-bit Arm there, and this checkout with its native module.
# FOLDER/python then runs it under qemu. The machine's own package lists and architectures stay as they are.
# It needs Debian 12's qemu-user-static, gcc-aarch64-linux-gnu and libc6-dev-arm64-cross, and uv and Cython.
set -euo pipefail
readonly checkout="$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)" folder="$1"
readonly root="$folder/root" packages="$folder/packages" fast="$folder/packages/rewind_cluster/fast"

mkdir -p "$folder"/apt/{lists,archives}/partial "$root"
touch "$folder/apt/status"
apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::State::lists="$folder/apt/lists"
    -o Dir::State::status="$folder/apt/status" -o Dir::Cache="$folder/apt" -o Debug::NoLocking=1)
"${apt[@]}" update
"${apt[@]}" install -y --download-only --no-install-recommends python3.11 libpython3.11-dev libstdc++6
for package in "$folder"/apt/archives/*.deb; do dpkg -x "$package" "$root"; done

CC=none uv build -q --wheel --out-dir "$folder" "$checkout"
uv pip install -q --target "$packages" --python-platform aarch64-manylinux_2_36 --python-version 3.11 \
    --only-binary :all: --constraint "$checkout/constraints.txt" "$(echo "$folder"/*-py3-none-any.whl)[backup,node]"

# The flags are those of cluster/build_fast.py.
checksum="$(python -c 'import runpy, sys; print(runpy.run_path(sys.argv[1])["sources_checksum"]())' "$fast/__init__.py")"
python -m cython "$fast/_fast.pyx" -o "$folder/_fast.c"
aarch64-linux-gnu-gcc -shared -O2 -g0 -fPIC -fwrapv -DNDEBUG -DSOURCES_CHECKSUM="${checksum}u" \
    -I"$root/usr/include/python3.11" -idirafter "$root/usr/include" "$folder/_fast.c" \
    -o "$fast/_fast.cpython-311-aarch64-linux-gnu.so"

# With -0, `sys.executable` is this script, so child processes are emulated too.
cat >"$folder/python" <<SCRIPT
#!/bin/sh
export PYTHONHOME="$root/usr" PYTHONPATH="$packages"
exec qemu-aarch64-static -L "$root" -E LD_LIBRARY_PATH="$root/usr/lib/aarch64-linux-gnu:$root/lib/aarch64-linux-gnu" \\
    -0 "$folder/python" "$root/usr/bin/python3.11" "\$@"
SCRIPT
chmod +x "$folder/python"
# Bytecode does not depend on the processor, and compiling it under emulation is slow.
python -m compileall -qq "$root/usr/lib/python3.11" "$packages" || true
