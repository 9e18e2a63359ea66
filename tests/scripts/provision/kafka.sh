# One node of Apache Kafka from Maven's jars, controller included. Sourced by tests/services.
# shellcheck shell=bash

KAFKA_VERSION=${SERVICES_KAFKA:-4.4.0}
KAFKA_JARS=$CACHE/kafka-$KAFKA_VERSION
KAFKA_FILES=$ROOT/tests/scripts/provision/kafka
KAFKA_DIR=$STATE/kafka
# Small, and quick to start rather than quick to run.
KAFKA_JVM=(-Xms128m -Xmx384m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xss512k -XX:-UsePerfData)

kafka_java() {
    local version
    version=$(java -version 2>&1 | sed -n 's/.*version "\([0-9]*\).*/\1/p;T;q') || version=
    [[ -n $version ]] && ((version >= 25)) ||
        die "the test broker needs Java 25 or newer (found: ${version:-none}); install it, or start Docker, or set KAFKA_BROKERS"
}

kafka_fetch() { [[ -d $KAFKA_JARS/formatted ]] || with_cache kafka_download; }

kafka_download() {
    [[ ! -d $KAFKA_JARS/formatted ]] || return 0
    command -v mvn >/dev/null || die "Kafka: install Maven (mvn), or start Docker, or set KAFKA_BROKERS"
    echo "kafka: downloading $KAFKA_VERSION, once" >&2
    mvn --quiet --batch-mode -Dstyle.color=never --file "$KAFKA_FILES/pom.xml" "-Dkafka.version=$KAFKA_VERSION" \
        validate dependency:copy-dependencies \
        -DincludeScope=runtime "-DoutputDirectory=$work/jars" >"$work/log" 2>&1 ||
        die_with "$work/log" "Kafka: Maven cannot download $KAFKA_VERSION; set KAFKA_BROKERS to use another broker"
    # Formatted once for all controllers: without the checkpoint that this writes, the feature levels stay 0 and the new
    # group protocol is refused, and StorageTool costs a second of JVM each time.
    kafka_properties "$work/data" 1 >"$work/format.properties"
    java "${KAFKA_JVM[@]}" -cp "$work/jars/*" kafka.tools.StorageTool format \
        --cluster-id "$(kafka_random_id)" --config "$work/format.properties" >"$work/log" 2>&1 ||
        die_with "$work/log" "Kafka: cannot format its storage"
    rm "$work/data/meta.properties"
    # Kafka lets only the owner read the checkpoint.
    chmod -R a+rX "$work/data"
    mv "$work/data" "$work/jars/formatted"
    rm -rf "$KAFKA_JARS"
    mv "$work/jars" "$KAFKA_JARS"
}

# 16 random bytes as Kafka writes ids.
kafka_random_id() { head -c 16 /dev/urandom | base64 | tr '+/' 'Aa' | cut -c 1-22; }

# The whole configuration, for data in $1 and port $2.
kafka_properties() {
    cat "$KAFKA_FILES/broker.properties"
    tr ';' '\n' <<<"${KAFKA_PROPERTIES-}"
    cat <<PROPERTIES
controller.quorum.voters=1@127.0.0.1:$(($2 + 1))
listeners=PLAINTEXT://127.0.0.1:$2,CONTROLLER://127.0.0.1:$(($2 + 1))
log.dirs=$1
PROPERTIES
}

# Overrides that turn the single node on port $1 into a node of a cluster. The last value of a property wins.
kafka_cluster_properties() {
    cat "$KAFKA_FILES/cluster.properties"
    echo "node.id=${KAFKA_NODE_ID:?}"
    if [[ $KAFKA_NODE_ID == 0 ]]; then
        printf '%s\n' process.roles=controller "listeners=CONTROLLER://127.0.0.1:$1" "controller.quorum.voters=0@127.0.0.1:$1"
    else
        printf '%s\n' process.roles=broker "listeners=PLAINTEXT://127.0.0.1:$1" "controller.quorum.voters=0@${KAFKA_CONTROLLER:?}"
    fi
    # A client learns the brokers' addresses for the listener that it connected to, so it stays behind the proxies.
    if [[ -n ${KAFKA_PROXY_PORT-} ]]; then
        printf '%s\n' listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PROXIED:PLAINTEXT \
            "listeners=PLAINTEXT://127.0.0.1:$1,PROXIED://127.0.0.1:$(($1 + 1))" \
            "advertised.listeners=PLAINTEXT://127.0.0.1:$1,PROXIED://127.0.0.1:$KAFKA_PROXY_PORT"
    fi
}

kafka_pid() { cat "$KAFKA_DIR/pid" 2>/dev/null || true; }

kafka_alive() { runs "$(kafka_pid)" "$KAFKA_DIR/server.properties"; }

kafka_ready() {
    wait_until_not 240 kafka_starting || die_with "$KAFKA_DIR/broker.log" "Kafka is not up after 240 s; its log is $KAFKA_DIR/broker.log"
    kafka_alive || die_with "$KAFKA_DIR/broker.log" "Kafka does not start; its log is $KAFKA_DIR/broker.log"
}

kafka_starting() {
    kafka_alive && { ! grep -qs 'Kafka Server started' "$KAFKA_DIR/broker.log" || ! listening "$(port kafka)"; }
}

kafka_start() {
    local archive=$KAFKA_JARS/classes.jsa sharing
    kafka_java
    kafka_fetch
    kafka_properties "$KAFKA_DIR/data" "$(port kafka)" >"$KAFKA_DIR/server.properties"
    [[ -z ${KAFKA_CLUSTER_ID-} ]] || kafka_cluster_properties "$(port kafka)" >>"$KAFKA_DIR/server.properties"
    [[ -z ${secured-} ]] || secured_kafka_properties >>"$KAFKA_DIR/server.properties"
    if [[ ! -f $KAFKA_DIR/data/meta.properties ]]; then
        # A new single node has no former registration to outwait, so no stall needs to fence it.
        [[ -n ${KAFKA_CLUSTER_ID-} ]] || echo broker.session.timeout.ms=120000 >>"$KAFKA_DIR/server.properties"
        mkdir -p "$KAFKA_DIR/data"
        [[ ${KAFKA_NODE_ID:-0} != 0 ]] || cp -R "$KAFKA_JARS/formatted/." "$KAFKA_DIR/data/"
        printf 'version=1\ncluster.id=%s\nnode.id=%s\ndirectory.id=%s\n' "${KAFKA_CLUSTER_ID:-$(kafka_random_id)}" \
            "${KAFKA_NODE_ID:-1}" "$(kafka_random_id)" >"$KAFKA_DIR/data/meta.properties"
    fi
    # A class archive halves the start. The first broker that is stopped in good order writes it.
    if [[ -f $archive ]]; then
        sharing=(-Xshare:auto "-XX:SharedArchiveFile=$archive")
    else
        sharing=("-XX:ArchiveClassesAtExit=$KAFKA_DIR/classes.jsa")
    fi
    local flags
    read -ra flags <<<"${KAFKA_JVM_FLAGS:-}"
    setsid java "${KAFKA_JVM[@]}" "${flags[@]}" "${sharing[@]}" \
        "-Dlog4j2.configurationFile=file:$KAFKA_FILES/log4j2.properties" -Dlog4j2.disableJmx=true \
        -cp "$KAFKA_JARS/*" kafka.Kafka "$KAFKA_DIR/server.properties" \
        </dev/null >"$KAFKA_DIR/broker.log" 2>&1 8>&- &
    echo $! >"$KAFKA_DIR/pid"
    # Between fork and exec its command line is still this script's.
    wait_until_not 5 not_alive kafka || die_with "$KAFKA_DIR/broker.log" "Kafka's process ended at once"
    kafka_ready
    [[ -z ${secured-} ]] || secured_kafka_user
}

not_alive() { ! "$1_alive"; }

kafka_stop() {
    kafka_alive || return 0
    kill -TERM "$(kafka_pid)"
    wait_until_not 30 kafka_alive || kafka_kill
    if [[ -f $KAFKA_DIR/classes.jsa ]]; then
        # Renamed into place, so that no starting broker maps half of it.
        mv "$KAFKA_DIR/classes.jsa" "$KAFKA_JARS/classes.$$"
        mv "$KAFKA_JARS/classes.$$" "$KAFKA_JARS/classes.jsa"
    fi
}

kafka_down() { kafka_stop; }

kafka_kill() {
    kafka_alive || return 0
    signal_tree KILL "$(kafka_pid)"
    wait_until_not 10 kafka_alive || die "Kafka survived SIGKILL; its process is $(kafka_pid)"
}

kafka_pause() { ! kafka_alive || signal_tree STOP "$(kafka_pid)"; }

kafka_resume() { ! kafka_alive || signal_tree CONT "$(kafka_pid)"; }

kafka_purge() {
    kafka_kill
    rm -rf "$KAFKA_DIR"
}
