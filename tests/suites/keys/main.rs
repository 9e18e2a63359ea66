//! Keys as the attribute says them, read from messages.

mod encodings;
mod stored;
mod webhooks;
