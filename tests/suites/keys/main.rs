//! Keys that the attribute defines, read from messages.

mod encodings;
mod gzip;
mod stored;
mod webhooks;
