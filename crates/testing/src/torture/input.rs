//! What `torture` delivers.

use handstamp_core::message::Message;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::request::Request;

/// An input for `torture`: a `Message`, or a `Request` for a handler with `key = idempotency_key`.
pub trait TortureInput {
    #[doc(hidden)]
    fn to_message(&self) -> Result<Message, Failure>;
}

impl TortureInput for Message {
    fn to_message(&self) -> Result<Message, Failure> {
        Ok(self.clone())
    }
}

impl TortureInput for Request {
    fn to_message(&self) -> Result<Message, Failure> {
        self.clone().into_message()
    }
}
