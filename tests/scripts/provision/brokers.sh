# The servers of the queue sources: RabbitMQ, Redis, ElasticMQ, moto, pstest and a Service Bus fake.
# Sourced by tests/services.
# Each has NAME_install, which fills the folder $1, and NAME_serve, which runs that folder's server from its data folder.
# shellcheck shell=bash

BROKERS=(rabbitmq redis elasticmq moto pubsub nats servicebus)
# The fake's AMQP library, and the tools that check the fake.
SERVICE_BUS_NPM=(rhea@3.0.5 typescript@7.1.2 @types/node@26.6.13 oxlint@1.101.0)
SERVICE_BUS_SDK=azure-servicebus==7.15.0

is_broker() { [[ " ${BROKERS[*]} " == *" $1 "* ]]; }

broker_version() {
    case $1 in
        rabbitmq) echo "${SERVICES_RABBITMQ:-4.2.5}" ;;
        redis) echo "${SERVICES_REDIS:-8.8.0}" ;;
        elasticmq) echo 1.7.1 ;;
        moto) echo 5.2.7 ;;
        nats) echo "${SERVICES_NATS:-2.15.4}" ;;
        pubsub) cat "$ROOT"/tests/scripts/provision/pubsub/* | sha256sum | cut -c 1-12 ;;
        servicebus) sha256sum <<<"${SERVICE_BUS_NPM[*]} $SERVICE_BUS_SDK" | cut -c 1-12 ;;
    esac
}

broker_prefix() { echo "$CACHE/$1-$(broker_version "$1")"; }

broker_needs() { command -v "$2" >/dev/null || die "$1: install $2, or set $(variable "$1")"; }

rabbitmq_install() {
    broker_needs rabbitmq micromamba
    micromamba create --quiet --yes --prefix "$1" --channel conda-forge "rabbitmq-server=$(broker_version rabbitmq)"
}

rabbitmq_serve() {
    local port=$2 first=${RABBITMQ_JOIN_PORT:-$2} node=test
    cat >rabbitmq.conf <<CONF
listeners.tcp.1 = 127.0.0.1:$port
listeners.ssl.1 = 127.0.0.1:$((port + 1))
ssl_options.cacertfile = $TLS_DIR/ca.pem
ssl_options.certfile = $TLS_DIR/admin.pem
ssl_options.keyfile = $TLS_DIR/admin.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = true
distribution.listener.interface = 127.0.0.1
management.tcp.ip = 127.0.0.1
management.tcp.port = $((port + 1000))
log.console = true
log.file = false
CONF
    echo '[rabbitmq_management].' >plugins
    if ((port != first)); then
        node=test$port
        cp -f "$(cat "$CACHE/ports/$first")/.erlang.cookie" .
        cat >>rabbitmq.conf <<CONF
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = test@localhost
cluster_formation.classic_config.nodes.2 = $node@localhost
CONF
    fi
    export PATH=$1/bin:$PATH HOME=$PWD ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT=$((first + 500))
    export RABBITMQ_NODENAME=$node@localhost RABBITMQ_DIST_PORT=$((port + 501)) RABBITMQ_CONFIG_FILE=$PWD/rabbitmq.conf
    export RABBITMQ_ENABLED_PLUGINS_FILE=$PWD/plugins RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOG_BASE=$PWD/logs
    # By default, idle Erlang schedulers spin.
    export RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='+sbwt none +sbwtdcpu none +sbwtdio none'
    # Erlang would start epmd as a daemon, outside the process group.
    if ((port == first)); then epmd & fi
    until listening "$ERL_EPMD_PORT"; do sleep 0.05; done
    # With this variable, the script keeps Erlang in the process group too.
    RUNNING_UNDER_SYSTEMD=true "$1/lib/rabbitmq/sbin/rabbitmq-server"
}

redis_program() { if [[ $(broker_version redis) == valkey-* ]]; then echo valkey-server; else echo redis-server; fi; }

redis_install() {
    local version
    version=$(broker_version redis)
    broker_needs redis micromamba
    micromamba create --quiet --yes --prefix "$1" --channel conda-forge "$(redis_program)=${version#valkey-}"
}

# Redis listens while it loads its data, but refuses commands.
redis_loading() (
    exec 3<>"/dev/tcp/127.0.0.1/$(port redis)"
    printf 'DBSIZE\r\n' >&3
    read -r -t 10 reply <&3 && [[ $reply == -LOADING* ]]
)

redis_serve() {
    "$1/bin/$(redis_program)" --bind 127.0.0.1 --port "$2" --appendonly yes --save '' --tls-port "$(($2 + 1))" \
        --tls-cert-file "$TLS_DIR/admin.pem" --tls-key-file "$TLS_DIR/admin.key" --tls-ca-cert-file "$TLS_DIR/ca.pem"
}

elasticmq_install() {
    broker_needs elasticmq mvn
    mvn --quiet --batch-mode --file "$ROOT/tests/scripts/provision/elasticmq/pom.xml" "-Delasticmq.version=$(broker_version elasticmq)" \
        validate dependency:copy-dependencies -DincludeScope=runtime "-DoutputDirectory=$1"
}

elasticmq_serve() {
    java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData -Drest-stats.enabled=false \
        -Drest-sqs.bind-hostname=127.0.0.1 "-Drest-sqs.bind-port=$2" -Dnode-address.host=127.0.0.1 "-Dnode-address.port=$2" \
        -cp "$1/*" org.elasticmq.server.Main
}

moto_install() {
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --disable-pip-version-check --no-compile "moto[sns,sqs]==$(broker_version moto)" flask flask-cors
}

moto_serve() {
    AWS_EC2_METADATA_DISABLED=true "$1/bin/python" "$ROOT/tests/scripts/provision/moto_server.py" --host 127.0.0.1 --port "$2"
}

pubsub_install() {
    broker_needs pubsub go
    CGO_ENABLED=0 go build -C "$ROOT/tests/scripts/provision/pubsub" -buildvcs=false -o "$1/pstest"
}

pubsub_serve() { "$1/pstest" "127.0.0.1:$2" "127.0.0.1:$(($2 + 1))" "$TLS_DIR/admin.pem" "$TLS_DIR/admin.key"; }

servicebus_install() {
    broker_needs servicebus npm
    python3 -m venv "$1/sdk"
    "$1/sdk/bin/pip" install --quiet --disable-pip-version-check --no-compile "$SERVICE_BUS_SDK"
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$1" "${SERVICE_BUS_NPM[@]}"
}

servicebus_serve() {
    NODE_PATH=$1/node_modules node "$ROOT/tests/scripts/provision/servicebus/main.js" "$2" "$TLS_DIR/admin.pem" "$TLS_DIR/admin.key"
}

broker_fetch() {
    local prefix
    prefix=$(broker_prefix "$1")
    (
        flock 9
        [[ ! -f $prefix/complete ]] || exit 0
        echo "$1: installing into $prefix, once" >&2
        rm -rf "$prefix"
        "$1_install" "$prefix" >&2
        touch "$prefix/complete"
    ) 9>"$prefix.lock"
}

# Leads the server's process group. It outlives the server, so it stands for it in `broker_alive`.
broker_serve() {
    cd "$STATE/$1" || exit
    trap : TERM
    trap 'kill -KILL 0' EXIT
    "$1_serve" "$(broker_prefix "$1")" "$(port "$1")"
}

broker_pid() { cat "$STATE/$1/pid" 2>/dev/null || true; }

broker_alive() { runs "$(broker_pid "$1")" "serve $STATE/$1"; }

broker_dead() { ! broker_alive "$1"; }

broker_starting() {
    broker_alive "$1" || return 1
    listening "$(port "$1")" || return 0
    [[ $1 == redis ]] && redis_loading
}

broker_ready() {
    wait_until_not 180 broker_starting "$1" || die_with "$STATE/$1/log" "$1 is not up after 180 s"
    broker_alive "$1" || die_with "$STATE/$1/log" "$1 failed to start"
}

broker_start() {
    broker_fetch "$1"
    secured_certificates
    setsid "$ROOT/tests/services" --only "$1" serve "$STATE/$1" </dev/null >"$STATE/$1/log" 2>&1 8>&- &
    echo $! >"$STATE/$1/pid"
    disown
    wait_until_not 5 broker_dead "$1" || die_with "$STATE/$1/log" "$1 failed to start"
    broker_ready "$1"
}

broker_signal() { broker_dead "$1" || kill "-$2" -- "-$(broker_pid "$1")"; }

broker_stop() {
    broker_signal "$1" TERM
    wait_until_not 30 broker_alive "$1" || broker_kill "$1"
}

broker_down() { broker_stop "$1"; }

broker_kill() {
    broker_alive "$1" || return 0
    broker_signal "$1" KILL
    wait_until_not 10 listening "$(port "$1")" || die "$1 survived SIGKILL; its process group is $(broker_pid "$1")"
}

broker_pause() { broker_signal "$1" STOP; }

broker_resume() { broker_signal "$1" CONT; }

broker_purge() {
    broker_kill "$1"
    rm -rf "${STATE:?}/$1"
}

# Prints the variables that a client of broker $1 needs besides its address.
broker_env() {
    local port
    port=$(port "$1")
    case $1 in
        rabbitmq)
            set -- RABBITMQ_TLS_URL "amqps://guest:guest@127.0.0.1:$((port + 1))/%2f" \
                RABBITMQ_MANAGEMENT_URL "http://127.0.0.1:$((port + 1000))" BROKER_TLS_DIR "$TLS_DIR"
            ;;
        redis) set -- REDIS_TLS_URL "rediss://127.0.0.1:$((port + 1))" BROKER_TLS_DIR "$TLS_DIR" ;;
        nats) set -- BROKER_TLS_DIR "$TLS_DIR" ;;
        elasticmq | moto) set -- AWS_EC2_METADATA_DISABLED true ;;
        pubsub) set -- PUBSUB_TLS_URL "https://127.0.0.1:$((port + 1))" BROKER_TLS_DIR "$TLS_DIR" ;;
        servicebus)
            set -- SERVICE_BUS_MANAGEMENT_URL "http://127.0.0.1:$((port + 1000))" \
                SERVICE_BUS_TLS_ADDRESS "127.0.0.1:$((port + 1))" \
                SERVICE_BUS_TLS_MANAGEMENT_URL "https://127.0.0.1:$((port + 1001))" \
                SERVICE_BUS_SDK_PYTHON "$(broker_prefix servicebus)/sdk/bin/python" BROKER_TLS_DIR "$TLS_DIR"
            ;;
    esac
    printf 'export %s=%q\n' "$@"
}
