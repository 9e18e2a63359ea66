//! What handstamp promises, from Kafka to the database: real servers, real processes, and an oracle that
//! counts effects over a connection of its own. The table of effects has no unique key, so that a message
//! applied twice is seen.

mod backlog;
mod batch_savepoint;
mod bulk;
mod contention;
mod crash_isolation;
mod crashes;
mod credit;
mod delivery;
mod downstream;
mod effects;
mod empty_metadata;
mod environment;
mod error_text;
mod filters;
mod fixture;
mod gate;
mod groups;
mod handlers;
mod idle;
mod installation;
mod isolation;
mod log_escaping;
mod logs;
mod no_progress;
mod offset_first;
mod order;
mod outages;
mod outbox;
mod patterns;
mod pauses;
mod permanent_failures;
mod poison;
mod postponing;
mod publishing;
mod refusals;
mod removed_options;
mod retention;
mod scheduled_retries;
mod sharing;
mod shutdown;
mod stored;
mod stored_duplicates;
mod transaction_state;
mod zombies;
