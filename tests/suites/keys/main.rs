//! Keys that the attribute defines, read from messages.

#[cfg(feature = "full")]
mod encodings;
#[cfg(feature = "full")]
mod gzip;
mod stored;
mod webhooks;
