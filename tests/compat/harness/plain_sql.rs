//! Calls of the SQL functions, with every payload type and argument. A release ran them for its fixture.

pub const JOBS: &str = r#"
    SELECT handstamp.submit('notes', '{}', id => 'sql-1', key => 'a', headers => '{"tenant":"north"}');
    SELECT handstamp.submit('notes', '{"n":2}'::json, 'sql-2', 'a');
    SELECT handstamp.submit('notes', '{"n":3}'::jsonb, 'sql-3', 'a');
    SELECT handstamp.submit(consumer => 'notes', payload => 'bytes'::bytea, id => 'sql-4', key => 'a')"#;

pub const TIMER: &str = r#"
    SELECT handstamp.submit('notes', '{}', 'sql-later', 'a', '{"tenant":"south"}', run_at => now() + '1 day')"#;

/// The payloads of [`EVENTS`] for Kafka, in order.
pub const PAYLOADS: [Option<&str>; 5] =
    [Some("text"), Some(r#"{"n":2}"#), Some(r#"{"n": 3}"#), Some("bytes"), None];

pub const EVENTS: &str = r#"
    SELECT handstamp.publish('notes', 'text', id => 'sql-1', key => 'a', headers => '{"kind":"note"}');
    SELECT handstamp.publish('notes', '{"n":2}'::json, 'sql-2', 'a');
    SELECT handstamp.publish('notes', '{"n":3}'::jsonb, 'sql-3', 'a');
    SELECT handstamp.publish(topic => 'notes', payload => 'bytes'::bytea, id => 'sql-4', key => 'a');
    SELECT handstamp.publish('notes', NULL, 'sql-5', 'a');
    SELECT handstamp.publish('notes', 'text', 'sql-6', 'a', '{"kind":"note"}', via => 'archive')"#;
