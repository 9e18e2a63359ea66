# Checks for the OpenSSL headers that the `tls` feature builds against.
# shellcheck shell=bash

require_openssl() {
    # On other systems, and with these variables, the build finds OpenSSL without pkg-config.
    [[ $OSTYPE == linux* && -z ${OPENSSL_DIR-}${OPENSSL_LIB_DIR-} ]] || return 0
    pkg-config --exists openssl 2>/dev/null && return
    echo "OpenSSL's headers or pkg-config are missing. Install them with" \
        "'apt-get install libssl-dev pkg-config' or 'dnf install openssl-devel pkgconf'." >&2
    return 1
}
