//! Exiting while client threads still use OpenSSL.

use handstamp::{Kafka, Publisher};

extern "C" fn abort_if_openssl_was_freed() {
    // SAFETY: null selects the default settings. After OpenSSL's cleanup, the call only returns 0.
    if unsafe { openssl_sys::OPENSSL_init_ssl(0, std::ptr::null()) } == 0 {
        std::process::abort();
    }
}

/// Relies on nextest running each test in its own process.
#[test]
fn openssl_is_not_freed_at_exit() {
    // SAFETY: the handler does not unwind. It is registered first, so it runs after any handler of OpenSSL.
    assert_eq!(unsafe { libc::atexit(abort_if_openssl_was_freed) }, 0);
    let kafka = Kafka::from_env().unwrap().property("ssl.ca.location", crate::servers::tls_file("ca.pem"));
    std::mem::forget(Publisher::new(&kafka).unwrap());
}
