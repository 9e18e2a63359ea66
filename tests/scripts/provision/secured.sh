# TLS, logins and ACLs for `tests/services --secured`. The credentials are for loopback test servers only.
# shellcheck shell=bash

TLS_DIR=$STATE/tls
# Tests search all output for "canary".
SECURED_PASSWORD=canary-password

# Creates two CAs. `ca` signs the certificates of the servers (`admin`) and of a client (`app`); `other-ca` signs nothing.
secured_certificates() {
    [[ ! -f $TLS_DIR/complete ]] || return 0
    command -v openssl >/dev/null || die "the servers' certificates need the openssl command; install the openssl package"
    mkdir -p "$TLS_DIR"
    local name signed=(-CA "$TLS_DIR/ca.pem" -CAkey "$TLS_DIR/ca.key"
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1)
    for name in ca other-ca; do secured_certificate "$name"; done
    for name in admin app; do secured_certificate "$name" "${signed[@]}"; done
    cat "$TLS_DIR/admin.key" "$TLS_DIR/admin.pem" >"$TLS_DIR/keystore.pem"
    cat "$TLS_DIR/other-ca.pem" "$TLS_DIR/ca.pem" >"$TLS_DIR/bundle.pem"
    touch "$TLS_DIR/complete"
}

secured_certificate() {
    openssl req -x509 -newkey rsa:2048 -noenc -days 3650 -subj "/CN=$1" -keyout "$TLS_DIR/$1.key" -out "$TLS_DIR/$1.pem" \
        "${@:2}" 2>"$TLS_DIR/log" || die_with "$TLS_DIR/log" "cannot create certificate $1; OpenSSL 3 is required"
}

# Makes the stopped server in data directory $1 accept only TLS connections with a password. $2 has its programs.
secured_postgres() {
    local data=$1 bin=$2
    ! grep -q '^hostssl' "$data/pg_hba.conf" || return 0
    secured_certificates
    as_owner "$bin/postgres" --single -D "$data" postgres <<<"ALTER ROLE postgres PASSWORD '$SECURED_PASSWORD'" \
        >"$TLS_DIR/log" 2>&1 || die_with "$TLS_DIR/log" "cannot set PostgreSQL's password"
    install -m 600 -o "$POSTGRES_USER" "$TLS_DIR/admin.pem" "$data/server.crt"
    install -m 600 -o "$POSTGRES_USER" "$TLS_DIR/admin.key" "$data/server.key"
    echo "ssl = on" >>"$data/postgresql.conf"
    echo "hostssl all all 127.0.0.1/32 scram-sha-256" >"$data/pg_hba.conf"
}

secured_mutual_tls_address() { echo "127.0.0.1:$(($(port kafka) + 1000))"; }

secured_kafka_properties() {
    local port
    port=$(port kafka)
    secured_certificates
    sed "s/@PASSWORD@/$SECURED_PASSWORD/" "$KAFKA_FILES/secured.properties"
    cat <<PROPERTIES
listeners=SASL_SSL://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1)),SSL://$(secured_mutual_tls_address)
ssl.keystore.location=$TLS_DIR/keystore.pem
ssl.truststore.location=$TLS_DIR/ca.pem
PROPERTIES
}

# Runs the commands on standard input as Kafka's superuser. KafkaAdmin.java lists them.
secured_kafka_admin() {
    java "${KAFKA_JVM[@]}" "-Dlog4j2.configurationFile=file:$KAFKA_FILES/log4j2.properties" -Dlog4j2.disableJmx=true \
        -cp "$KAFKA_JARS/*:$KAFKA_DIR/admin" KafkaAdmin "$(secured_mutual_tls_address)" "$TLS_DIR"
}

# Creates the user `app` and its ACLs.
secured_kafka_user() {
    command -v javac >/dev/null || die "--secured needs javac; install a JDK, such as default-jdk-headless"
    javac -proc:none -cp "$KAFKA_JARS/*" -d "$KAFKA_DIR/admin" "$KAFKA_FILES/KafkaAdmin.java"
    secured_kafka_admin <<COMMANDS
user app $SECURED_PASSWORD
grant app READ TOPIC wallet.deposits
grant app READ GROUP wallet-credits
grant app READ TOPIC input_*
grant app READ GROUP group_*
grant app WRITE TOPIC output_*
COMMANDS
}

# Prints the variables that a client of service $1 needs besides its address.
secured_env() {
    case $1 in
        postgres) set -- PGPASSWORD "$SECURED_PASSWORD" PGSSLMODE verify-full PGSSLROOTCERT "$TLS_DIR/ca.pem" ;;
        kafka)
            set -- KAFKA_SECURITY_PROTOCOL SASL_SSL KAFKA_SASL_MECHANISM SCRAM-SHA-512 KAFKA_SASL_USERNAME app \
                KAFKA_SASL_PASSWORD "$SECURED_PASSWORD" KAFKA_SSL_CA_LOCATION "$TLS_DIR/ca.pem" \
                SECURED_TLS_DIR "$TLS_DIR" SECURED_MUTUAL_TLS_BROKERS "$(secured_mutual_tls_address)"
            ;;
    esac
    printf 'export %s=%q\n' "$@"
}
