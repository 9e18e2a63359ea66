//! Propagates trace context from publishers to consumers through record headers.

use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::TraceContextExt as _;
use opentelemetry::{Context, global};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use crate::message::{Headers, Message};

/// The maximum number of links per span, which matches OpenTelemetry's default limit.
const MAX_LINKS: usize = 128;

/// Makes a transaction's span a child of its message's trace. A batch keeps its own trace and links to each message's.
pub fn link_to_producers(span: &Span, messages: &[&Message]) {
    if span.is_disabled() {
        return;
    }
    span.record("otel.kind", "consumer");
    if let [message] = messages {
        let context = extract_context(&message.headers());
        if context.has_active_span() {
            // Ignore the error: without an OpenTelemetry layer there is no trace to continue.
            let _ = span.set_parent(context);
        }
        return;
    }
    for message in messages.iter().take(MAX_LINKS) {
        span.add_link(extract_context(&message.headers()).span().span_context().clone());
    }
}

/// Returns the headers that propagate the current trace context.
pub fn headers() -> Vec<(String, Vec<u8>)> {
    let context = Some(Span::current().context()).filter(Context::has_active_span);
    // The application may use OpenTelemetry directly, without `tracing`.
    let context = context.unwrap_or_else(Context::current);
    let mut carrier = HeaderInjector(Vec::new());
    global::get_text_map_propagator(|propagator| propagator.inject_context(&context, &mut carrier));
    carrier.0
}

/// Extracts the trace context from message headers.
fn extract_context(headers: &Headers) -> Context {
    global::get_text_map_propagator(|propagator| {
        propagator.extract_with_context(&Context::new(), &HeaderExtractor(headers))
    })
}

struct HeaderExtractor<'a>(&'a Headers);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let (_, value) = self.0.iter().find(|(name, _)| name.eq_ignore_ascii_case(key.as_bytes()))?;
        std::str::from_utf8(value?).ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().filter_map(|(name, _)| std::str::from_utf8(name).ok()).collect()
    }
}

struct HeaderInjector(Vec<(String, Vec<u8>)>);

impl Injector for HeaderInjector {
    fn set(&mut self, key: &str, value: String) {
        // The propagator sets an empty `tracestate` if the context has none.
        if !value.is_empty() {
            self.0.push((key.to_owned(), value.into_bytes()));
        }
    }
}
