# Programs that Debian 12 lacks, or has too old. They come from conda-forge into the folder $programs, and onto the PATH.

from_conda_forge() {
    if [ ! -d "$programs/${1%=*}/bin" ]; then
        command -v micromamba >/dev/null || { echo "install $1, or micromamba to get it" >&2; return 1; }
        micromamba create -q -y -p "$programs/${1%=*}" --override-channels -c conda-forge "$1"
    fi
    PATH="$programs/${1%=*}/bin:$PATH"
}

# Puts `pythonVERSION` on the PATH, with its headers. The other programs of that package must not hide the machine's.
need_python() {
    ! "python$1" -c 'import ensurepip, os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null || return 0
    (programs=$programs/$1 && from_conda_forge "python=$1")
    mkdir -p "$programs/$1/bin"
    ln -sf "$programs/$1/python/bin/python$1" "$programs/$1/bin/"
    PATH=$programs/$1/bin:$PATH
}

need_helm() {
    command -v helm >/dev/null || from_conda_forge kubernetes-helm=4
}

need_node() {
    command -v npm >/dev/null && node -e 'process.exit(+(parseInt(process.versions.node) < 26))' ||
        from_conda_forge nodejs=26
}

# For the examples in other languages. Their test turns the toolchains' telemetry and downloads off.
need_toolchains() {
    local path="$PATH" formatter="$programs/google-java-format" package
    for package in go-nocgo=1.26 dotnet-sdk=10 google-java-format=1.35; do
        from_conda_forge "$package"
    done
    # The formatter comes with a Python and a JDK, which must not hide Debian's.
    mkdir -p "$formatter/alone"
    printf '#!/bin/sh\nCONDA_PREFIX="%s" JAVA_HOME="%s" exec "%s/bin/google-java-format" "$@"\n' \
        "$formatter" "$formatter" "$formatter" >"$formatter/alone/google-java-format"
    chmod +x "$formatter/alone/google-java-format"
    PATH="$programs/go-nocgo/bin:$programs/dotnet-sdk/lib/dotnet:$formatter/alone:$path"
}
