# Programs that Debian 12 lacks, or has too old. They come from conda-forge into the folder $programs, and onto the PATH.

from_conda_forge() {
    if [ ! -d "$programs/${1%=*}/bin" ]; then
        command -v micromamba >/dev/null || { echo "install $1, or micromamba to get it" >&2; return 1; }
        micromamba create -q -y -p "$programs/${1%=*}" --override-channels -c conda-forge "$1"
    fi
    PATH="$programs/${1%=*}/bin:$PATH"
}

need_helm() {
    command -v helm >/dev/null || from_conda_forge kubernetes-helm=4
}

need_node() {
    command -v npm >/dev/null && node -e 'process.exit(+(parseInt(process.versions.node) < 20))' ||
        from_conda_forge nodejs=20
}
