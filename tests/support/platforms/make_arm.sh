#!/usr/bin/env bash
# `make_arm.sh FOLDER` installs a Python for 64-bit Arm there, and this checkout with its native module.
# FOLDER/python then runs it under qemu.
# It needs Debian 12's qemu-user-static, gcc-aarch64-linux-gnu and libc6-dev-arm64-cross, and micromamba, uv and Cython.
set -euo pipefail
readonly checkout="$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)" folder="$1"
readonly root="$folder/root" packages="$folder/packages" fast="$folder/packages/rewind_cluster/fast"
readonly version="$(<"$checkout/.python-version")"

CONDA_OVERRIDE_GLIBC=2.36 micromamba create -q -y --no-pyc -r "$folder/mamba" -p "$root" --platform linux-aarch64 \
    --override-channels -c conda-forge "python=$version" libstdcxx

CC=none uv build -q --wheel --out-dir "$folder" "$checkout"
uv pip install -q --target "$packages" --python-platform aarch64-manylinux_2_36 --python-version "$version" \
    --only-binary :all: --constraint "$checkout/constraints.txt" "$(echo "$folder"/*-py3-none-any.whl)[backup,node]"

# The flags are those of cluster/build_fast.py.
checksum="$(python -c 'import runpy, sys; print(runpy.run_path(sys.argv[1])["sources_checksum"]())' "$fast/__init__.py")"
python -m cython "$fast/_fast.pyx" -o "$folder/_fast.c"
aarch64-linux-gnu-gcc -shared -O2 -g0 -fPIC -fwrapv -DNDEBUG -DSOURCES_CHECKSUM="${checksum}u" \
    -I"$root/include/python$version" "$folder/_fast.c" \
    -o "$fast/_fast.cpython-${version/./}-aarch64-linux-gnu.so"

# With -0, `sys.executable` is this script, so child processes are emulated too.
cat >"$folder/python" <<SCRIPT
#!/bin/sh
export PYTHONHOME="$root" PYTHONPATH="$packages"
exec qemu-aarch64-static -L /usr/aarch64-linux-gnu -E LD_LIBRARY_PATH="$root/lib" \\
    -0 "$folder/python" "$root/bin/python$version" "\$@"
SCRIPT
chmod +x "$folder/python"
# Bytecode does not depend on the processor, and compiling it under emulation is slow.
python -m compileall -qq "$root/lib/python$version" "$packages" || true
