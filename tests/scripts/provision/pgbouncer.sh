# PgBouncer in the two versions that matter: one that follows prepared statements and one that does not. Sourced after
# state.sh, debian.sh and postgres.sh.
# shellcheck shell=bash

pgbouncer_release() {
    case $1 in
        1.18) echo bookworm ;;
        1.24) echo trixie ;;
        *) die "PgBouncer is there in versions 1.18 and 1.24, not '$1'" ;;
    esac
}

# Whatever the machine's own C library is: a newer program cannot run with an older one.
pgbouncer_loader() {
    local loader
    for loader in "$1"/usr/lib/*/ld-linux*.so.* "$1"/lib/*/ld-linux*.so.*; do
        if [[ -x $loader ]]; then
            echo "$loader"
            return
        fi
    done
    die "there is no loader in $1"
}

# The command that runs version $1, one word a line. It refuses to run as root.
pgbouncer_program() {
    local release program tree
    release=$(pgbouncer_release "$1")
    program=$(debian_file "$release" pgbouncer usr/sbin/pgbouncer)
    tree=${program%/usr/sbin/pgbouncer}
    printf '%s\n' setpriv
    if [[ $(id -u) == 0 ]]; then
        printf '%s\n' --reuid "$POSTGRES_USER" --regid "$(id -g "$POSTGRES_USER")" --clear-groups
    fi
    # It does not outlive whoever started it, even one that is killed.
    printf '%s\n' --pdeathsig KILL -- "$(pgbouncer_loader "$tree")" --library-path "$(debian_libraries "$release" pgbouncer)" "$program"
}

# Runs a command behind version 1.24.
pgbouncer_run() {
    local server=${DATABASE_URL:?name the server, or use tests/run} address program
    address=${server#*@}
    address=${address%%/*}
    mapfile -t program < <(pgbouncer_program 1.24)
    ((${#program[@]})) || die "there is no PgBouncer"
    bouncer='' files=$(mktemp -d /tmp/handstamp-pgbouncer.XXXXXX)
    trap pgbouncer_end EXIT
    chmod 755 "$files"
    bouncer_port=${PGBOUNCER_PORT:-26432}
    while listening "$bouncer_port"; do
        bouncer_port=$((bouncer_port + 1))
    done
    echo '"postgres" ""' >"$files/users"
    pgbouncer_settings "${address%:*}" "${address##*:}" >"$files/pgbouncer.ini"
    "${program[@]}" "$files/pgbouncer.ini" </dev/null >"$files/log" 2>&1 &
    bouncer=$!
    wait_until_not 10 pgbouncer_starting || die_with "$files/log" "PgBouncer does not answer"
    kill -0 "$bouncer" 2>/dev/null || die_with "$files/log" "PgBouncer does not start"
    export DATABASE_DIRECT_URL=$server DATABASE_URL=postgres://postgres@127.0.0.1:$bouncer_port/postgres
    echo "pgbouncer: $DATABASE_URL in front of $DATABASE_DIRECT_URL" >&2
    "$@"
}

pgbouncer_end() {
    [[ -z $bouncer ]] || kill "$bouncer" 2>/dev/null || true
    rm -rf "$files"
}

pgbouncer_starting() { kill -0 "$bouncer" 2>/dev/null && ! listening "$bouncer_port"; }

# In transaction mode, in front of the server at host $1 and port $2. Other roles than postgres are looked up there.
pgbouncer_settings() {
    cat <<INI
[databases]
* = host=$1 port=$2
[pgbouncer]
pool_mode = transaction
listen_addr = 127.0.0.1
listen_port = $bouncer_port
unix_socket_dir =
auth_type = trust
auth_file = $files/users
auth_user = postgres
ignore_startup_parameters = extra_float_digits
max_client_conn = 2000
INI
}
