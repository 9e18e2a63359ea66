# Keeps a test run's servers and temporary files in memory. Sourced from the repository's root.
# shellcheck shell=bash

# Deletes a run's folder, after its servers: an interrupted run leaves brokers and private instances running.
free_memory() {
    local lock locks
    mapfile -t locks < <(find "$1/services" -name lock -type f 2>/dev/null)
    for lock in "${locks[@]}"; do
        SERVICES_DIR=${lock%/lock} tests/services --only all purge || true
    done
    rm -rf "$1"
}

# Each test drops a database, which forces a checkpoint that syncs every file of the other tests' new databases. On a
# disk, all commits queue behind that. `fsync = off` is no alternative, because workers and `doctor` report it.
# Sets an EXIT trap, so the caller must not `exec`.
use_memory() {
    # PostgreSQL's log alone grows to 1 GiB.
    local needed_kib=$((4 << 20)) owner namespace
    [[ -z ${SERVICES_DIR-} && ${KEEP_SERVICES-} != 1 && -w /dev/shm ]] || return 0
    # A killed run cannot clean up. Containers may share /dev/shm without seeing each other's processes.
    namespace=$(stat -Lc %i /proc/self/ns/pid) || return 0
    for owner in /dev/shm/handstamp.*/"owner-$namespace"; do
        if [[ -O ${owner%/*} && -s $owner && ! -d /proc/$(<"$owner") ]]; then free_memory "${owner%/*}"; fi
    done
    (($(df -Pk /dev/shm | awk 'END { print $4 }') >= needed_kib)) || return 0
    # Installers run programs from TMPDIR.
    ! grep -q ' /dev/shm .*noexec' /proc/mounts || return 0
    memory=$(mktemp -d /dev/shm/handstamp.XXXXXX)
    export SERVICES_DIR=$memory/services TMPDIR=$memory
    trap 'free_memory "$memory"' EXIT
    echo $$ >"$memory/owner-$namespace"
    # Under root, the servers run as another user.
    chmod 755 "$memory"
}
