# Programs out of Debian's packages, unpacked and not installed. Sourced after state.sh.
# shellcheck shell=bash

DEBIAN_KEYS=/usr/share/keyrings/debian-archive-keyring.gpg

has_debian() {
    command -v apt-get >/dev/null && command -v dpkg-deb >/dev/null && [[ -f $DEBIAN_KEYS && -n $(debian_mirror) ]]
}

# The one among the machine's own sources, in either of apt's two forms; apt itself knows it only after an update.
debian_mirror() {
    sed 's/#.*//' /etc/apt/sources.list /etc/apt/sources.list.d/* 2>/dev/null |
        grep -m 1 -oE 'https?://[^ ]+/debian/?( |$)' | tr -d ' ' || true
}

# The file $3 of package $2 of Debian's release $1, downloaded once with the libraries it needs.
debian_file() {
    local tree=$CACHE/debian-$1-$2
    [[ -f $tree/complete ]] || with_cache debian_download "$1" "$2" "$tree" || return
    echo "$tree/$3"
}

debian_libraries() {
    local tree=$CACHE/debian-$1-$2
    find "$tree"/usr/lib/ "$tree"/lib/ -maxdepth 2 -name '*.so*' -printf '%h\n' 2>/dev/null | sort -u | paste -sd :
}

debian_download() {
    local release=$1 package=$2 tree=$3
    [[ ! -f $tree/complete ]] || return 0
    echo "debian: downloading $package of $release, once" >&2
    debian_unpack "$release" "$package" >"$work/log" 2>&1 ||
        die_with "$work/log" "apt cannot download the package $package of Debian's $release"
    rm -rf "$tree"
    chmod -R a+rX "$work/content"
    mv "$work/content" "$tree"
    touch "$tree/complete"
}

# apt with a state of its own: the machine's lists, sources and installed packages are left as they are. Each step says
# for itself that it failed, since `set -e` does not hold in here.
debian_unpack() {
    local release=$1 wanted=$2 next
    mkdir -p "$work"/apt/{lists,archives}/partial "$work/content" && : >"$work/apt/status" &&
        debian_sources "$release" >"$work/apt/sources.list" || return
    cat >"$work/apt/apt.conf" <<CONF || return
Dir::Etc::sourcelist "$work/apt/sources.list";
Dir::Etc::sourceparts "-";
Dir::State "$work/apt";
Dir::State::status "$work/apt/status";
Dir::Cache "$work/apt";
APT::Sandbox::User "";
APT::Update::Error-Mode "any";
Acquire::Languages "none";
CONF
    export APT_CONFIG=$work/apt/apt.conf
    apt-get update -qq || return
    # What packages need beside libraries is there already, or only needed to install them.
    next=$(debian_with_libraries "$wanted") || return
    while [[ $next != "$wanted" ]]; do
        wanted=$next
        next=$(debian_with_libraries "$wanted") || return
    done
    # shellcheck disable=SC2086
    (cd "$work/apt" && apt-get download -qq $wanted) || return
    for next in "$work"/apt/*.deb; do
        dpkg-deb --extract "$next" "$work/content" || return
    done
}

debian_with_libraries() {
    local depends
    # shellcheck disable=SC2086
    depends=$(apt-cache depends --important $1) || return
    {
        tr ' ' '\n' <<<"$1"
        sed -n 's/^ *|\{0,1\}\(Pre\)\{0,1\}Depends: \(lib[^ ]*\)$/\2/p' <<<"$depends"
    } | sort -u | paste -sd ' '
}

# Signed by Debian's keys that the machine trusts.
debian_sources() { echo "deb [signed-by=$DEBIAN_KEYS] $(debian_mirror) $1 main"; }
