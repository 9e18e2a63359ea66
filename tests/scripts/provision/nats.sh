# The NATS server, alone or as a node of a cluster. Sourced by tests/services, and run through brokers.sh.
# shellcheck shell=bash

nats_install() {
    broker_needs nats go
    GOBIN=$1 CGO_ENABLED=0 go install "github.com/nats-io/nats-server/v2@v$(broker_version nats)"
}

# Clients use one port with and without TLS. The user `app` has the permissions that the manual lists.
nats_security() {
    cat <<CONF
allow_non_tls: true
tls { cert_file: "$TLS_DIR/admin.pem", key_file: "$TLS_DIR/admin.key", ca_file: "$TLS_DIR/ca.pem", verify: true }
no_auth_user: admin
CONF
    cat <<'CONF'
authorization {
    users: [
        { user: admin, password: admin }
        { user: nobody, password: nobody, permissions: { publish: { deny: ">" } } }
        { user: app, password: "p@ss", permissions: {
            subscribe: "_INBOX.>"
            publish: [
                "$JS.API.STREAM.INFO.*", "$JS.API.STREAM.MSG.GET.*", "$JS.API.CONSUMER.INFO.*.*", "$JS.API.CONSUMER.CREATE.*.*",
                "$JS.API.CONSUMER.MSG.NEXT.*.*", "$JS.API.CONSUMER.RESET.*.*", "$JS.API.CONSUMER.UNPIN.*.*", "$JS.ACK.>"
            ]
        } }
    ]
}
CONF
}

nats_serve() {
    local port=$2 seed=${NATS_JOIN_PORT-}
    cat >nats.conf <<CONF
server_name: node-$port
listen: "127.0.0.1:$port"
jetstream { store_dir: data, max_memory_store: 256MB, max_file_store: 8GB }
${NATS_SETTINGS:-$(nats_security)}
CONF
    if [[ -n $seed ]]; then
        # JetStream needs a route even on the first node, and ignores one to itself.
        [[ $seed != own ]] || seed=$port
        cat >>nats.conf <<CONF
cluster { name: test, listen: "127.0.0.1:$((port + 1))", routes: ["nats-route://127.0.0.1:$((seed + 1))"] }
CONF
    fi
    "$1/nats-server" --config nats.conf
}
