//! Recovers clients that have lost their broker list.

use std::ffi::CString;

use rdkafka::ClientContext;
use rdkafka::client::Client;
use rdkafka_sys as sys;

/// Re-adds a client's bootstrap servers. A broker that resumes after a freeze briefly advertises no brokers, and
/// librdkafka then forgets all of them permanently.
pub fn introduce<C: ClientContext>(client: &Client<C>, brokers: &str) {
    let brokers = CString::new(brokers).expect("addresses have no NUL");
    // SAFETY: the client is alive, and the list is copied.
    unsafe { sys::rd_kafka_brokers_add(client.native_ptr(), brokers.as_ptr()) };
}
