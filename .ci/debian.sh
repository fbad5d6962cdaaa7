# What the tests need of Debian: the program to look for, and the package that has it.

install_packages() {
    (($#)) || return 0
    apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
}

need_packages_for_quick_tier() {
    local missing=()
    command -v gcc >/dev/null || missing+=(gcc libc6-dev)
    command -v git >/dev/null || missing+=(git) # for the source of the last release
    command -v nsenter >/dev/null && command -v setpriv >/dev/null || missing+=(util-linux)
    install_packages "${missing[@]}"
}

need_packages_for_other_tiers() {
    local missing=()
    # Networks, disks, clocks and syncs that go wrong on purpose.
    command -v ip >/dev/null || missing+=(iproute2)
    command -v nft >/dev/null || missing+=(nftables)
    command -v mount >/dev/null || missing+=(mount)
    command -v mkfs.ext4 >/dev/null || missing+=(e2fsprogs)
    command -v mkfs.btrfs >/dev/null || missing+=(btrfs-progs)
    command -v mkfs.xfs >/dev/null || missing+=(xfsprogs)
    command -v strace >/dev/null || missing+=(strace)
    # The gateway's proxy, and its callers in other languages.
    test -x /usr/sbin/nginx || command -v nginx >/dev/null || missing+=(nginx-light)
    command -v curl >/dev/null || missing+=(curl)
    command -v jq >/dev/null || missing+=(jq)
    command -v javac >/dev/null || missing+=(default-jdk-headless)
    test -e /usr/share/java/jackson-databind.jar || missing+=(libjackson2-databind-java)
    command -v chromium >/dev/null || missing+=(chromium) # for the dashboard
    # The database of projections. The tests start a server of their own.
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || missing+=(postgresql)
    test -x /usr/sbin/pgbouncer || command -v pgbouncer >/dev/null || missing+=(pgbouncer) # an import must not harm its pool
    # The files of deploy/: their checkers, and fresh machines to follow them on.
    command -v systemd-analyze >/dev/null || missing+=(systemd)
    command -v buildah >/dev/null || missing+=(buildah)
    command -v mmdebstrap >/dev/null || missing+=(mmdebstrap)
    command -v bwrap >/dev/null || missing+=(bubblewrap)
    install_packages "${missing[@]}"
}

# For the tests on a Python for Windows, which micromamba gets. binutils links a library that Wine lacks.
need_wine() {
    local missing=()
    command -v micromamba >/dev/null || { echo "install micromamba, to get a Python for Windows" >&2; return 1; }
    command -v wine >/dev/null && command -v wineserver >/dev/null || missing+=(wine wine64)
    command -v ld >/dev/null || missing+=(binutils)
    install_packages "${missing[@]}"
}

# It is unpacked into the folder $programs. Installing its package would start a server, and add 200 MB of JavaScript.
need_promtool() {
    ! command -v promtool >/dev/null || return 0
    (cd "$programs" && apt-get update -q && apt-get download -q -o APT::Sandbox::User=root prometheus)
    dpkg-deb --extract "$programs"/prometheus_*.deb "$programs/prometheus"
    PATH="$programs/prometheus/usr/bin:$PATH"
}
