//! Finds the events in a verified request.
//!
//! A body is unwrapped or split only if the handler cannot use it whole, so a handler that takes the raw form or the
//! whole array keeps its payloads and keys.

use axum::body::Bytes;

use crate::body::{array_elements, form_payload};
use crate::headers::MessageHeaders;
use crate::target::Target;
use handstamp_core::message::Message;

const FORM: &str = "application/x-www-form-urlencoded";
const CLOUDEVENTS_BATCH: &str = "application/cloudevents-batch+json";

pub(crate) enum Events {
    One(Message),
    /// The elements of an array. Each message copies the headers, so the endpoint builds one at a time.
    Many(MessageHeaders, Vec<Bytes>),
    /// A request without a usable event, and the text of its 400 response.
    Unreadable(Message, String),
}

impl Events {
    pub(crate) fn read(
        target: &dyn Target,
        mut headers: MessageHeaders,
        body: &Bytes,
        body_limit: usize,
    ) -> Self {
        let whole = headers.message(body);
        // The limit also bounds the number of events, so a body that expands beyond it is never split.
        let body = &match whole.decompressed() {
            Some(content) if content.len() <= body_limit => content,
            Some(_) if !target.has_key(&whole) => {
                let error = format!("the decompressed body is too large; `body_limit` is {body_limit} bytes");
                return Self::Unreadable(whole, error);
            }
            _ => body.clone(),
        };
        let mut error = target.unreadable(&whole);
        let media_type = headers.media_type();

        if let Some(elements) = array_elements(body)
            && !target.has_key(&whole)
        {
            let is_batch = media_type.as_deref() == Some(CLOUDEVENTS_BATCH);
            if is_batch {
                headers.replace_media_type("application/cloudevents+json");
            }
            let messages = || elements.iter().map(|element| headers.message(element));
            let is_empty_batch = elements.is_empty() && (is_batch || target.spec().key.needs_payload());
            if is_empty_batch || messages().any(|message| target.has_key(&message)) {
                return Self::Many(headers, elements.iter().map(|element| body.slice_ref(element)).collect());
            }
            // `when` can match an element without matching the array. Do not acknowledge that event as filtered.
            error = messages().find_map(|message| target.unreadable(&message)).or(error);
        }

        let is_form = media_type.as_deref() == Some(FORM);
        let Some(error) = error else {
            // A `when` function that expects JSON rejects the raw form without an error.
            return match is_form.then(|| form_payload(body)).flatten() {
                Some(payload) if !target.is_usable(&whole) => {
                    Self::read_field(target, headers, payload, body_limit)
                }
                _ => Self::One(whole),
            };
        };
        if !is_form {
            return Self::Unreadable(whole, error);
        }
        let Some(payload) = form_payload(body) else {
            let error =
                format!("{error}; the content type is {FORM}, so send JSON in exactly one `payload` field");
            return Self::Unreadable(whole, error);
        };
        Self::read_field(target, headers, payload, body_limit)
    }

    /// Reads a form's decoded `payload` field as the body.
    fn read_field(
        target: &dyn Target,
        mut headers: MessageHeaders,
        payload: Vec<u8>,
        body_limit: usize,
    ) -> Self {
        headers.replace_media_type("application/json");
        match Self::read(target, headers, &payload.into(), body_limit) {
            Self::Unreadable(field, error) => {
                Self::Unreadable(field, format!("{error} (after decoding the `payload` field of {FORM})"))
            }
            events => events,
        }
    }
}
