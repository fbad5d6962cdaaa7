#!/usr/bin/env bash
# `make_windows.sh FOLDER` makes a Wine prefix there, with a Python for Windows and the pure wheel of this checkout.
# It needs Debian's wine, wine64 and binutils, and micromamba and uv. All workarounds for Wine are here.
set -euo pipefail
readonly root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)" work="$(mktemp -d)"
readonly version="$(<"$root/.python-version")"
export WINEPREFIX="$1" WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe="
readonly python="$WINEPREFIX/drive_c/Python" extras=backup,bench,gateway,node,sql
trap 'wineserver --kill || true; rm -rf "$work"' EXIT

CONDA_OVERRIDE_WIN=10 micromamba create -q -y -r "$work/mamba" -p "$work/conda" --platform win-64 \
    --override-channels -c conda-forge "python=$version" pip
wine wineboot --init
wine winecfg -v win10
mkdir -p "$python"
cp -r "$work"/conda/{DLLs,Lib,Library,python*.exe,python*.dll,vc*.dll,msvcp*.dll,zlib.dll} "$python"
cp "$python"/Library/bin/*.dll "$python/DLLs" # No activation puts them on the path.
rm "$python/DLLs/_wmi.pyd" # It calls a function that Wine 8 lacks, and `platform` works without it.
# Wheels that are written in Rust need a function that Wine 8 lacks. This library passes it on to its older twin.
printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$work/random.def"
ld -m i386pep --shared -e 0 -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" "$work/random.def"

# The dependencies are installed from outside, which is faster. Windows' own pip checks them, and makes the launchers.
CC=none uv build -q --wheel --out-dir "$work" "$root"
readonly wheel="$(echo "$work"/*-py3-none-any.whl)"
uv pip install -q --target "$python/Lib/site-packages" --link-mode copy --python-platform x86_64-pc-windows-msvc \
    --python-version "$version" --only-binary :all: --constraint "$root/constraints.txt" \
    "$wheel[$extras]" fastapi pip pytest pytest-asyncio
uv pip uninstall -q --target "$python/Lib/site-packages" rewind-eventstore
env -u PIP_CONSTRAINT -u PIP_FIND_LINKS wine "$python/python.exe" -m pip --isolated install -q --no-index --no-compile \
    --no-warn-script-location "Z:$wheel[$extras]" </dev/null | cat
wineserver --wait # It writes the registry when it ends.
