//! Keys that the attribute defines, read from messages.

mod encodings;
mod stored;
mod webhooks;
