# Keeps a test run's servers and temporary files in memory. Sourced from the repository's root.
# shellcheck shell=bash

# Each test drops a database, which forces a checkpoint that syncs every file of the other tests' new databases. On a
# disk, all commits queue behind that. `fsync = off` is no alternative, because workers and `doctor` report it.
# Sets an EXIT trap, so the caller must not `exec`.
use_memory() {
    # PostgreSQL's log alone grows to 1 GiB.
    local needed_kib=$((4 << 20))
    [[ -z ${SERVICES_DIR-} && ${KEEP_SERVICES-} != 1 && -w /dev/shm ]] || return 0
    (($(df -Pk /dev/shm | awk 'END { print $4 }') >= needed_kib)) || return 0
    # Installers run programs from TMPDIR.
    ! grep -q ' /dev/shm .*noexec' /proc/mounts || return 0
    memory=$(mktemp -d /dev/shm/handstamp.XXXXXX)
    export SERVICES_DIR=$memory/services TMPDIR=$memory
    trap 'tests/services purge || true; rm -rf "$memory"' EXIT
    # Under root, the servers run as another user.
    chmod 755 "$memory"
}
