-- The current SQLite schema, for reading. To create it, run `handstamp migrate`.
--
-- The definitions are generated from a migrated database. Edit only this header and the comments above objects and
-- columns, which are kept when you regenerate the file:
--
--     UPDATE_EXPECT=1 tests/run --workspace --test transaction schema_file
--
-- Tables are in alphabetical order, each with its indexes. The view follows. Comments omit the prefix `handstamp_`.
--
--     Deduplication                 consumers, inbox, results, versions, key_history, record_types
--     Sources                       progress, queues, crashes, predecessors, predecessor_gaps
--     Dead letters, jobs, timers    dead_letters, blocked, timers, failure_handlers, job_options
--     Outbox                        outbox, sink_outbox, relay_leases
--     External calls                leases, rate_limits
--     Retention                     sweeps, caught_up
--     Operations                    activity, audit, heartbeats, migrations
--
-- The optional layouts, daily tables and Citus, need PostgreSQL.
--
-- Times are Unix seconds unless noted. "Inbox time" is seconds since 2020-01-01 00:00 UTC, by the database's clock. An
-- index's comment names the Rust functions that need it.

-- Message counts in ten-second buckets, for the console. Processing never reads them.
CREATE TABLE handstamp_activity (
    consumer INTEGER NOT NULL,
    -- The bucket, in Unix seconds.
    at INTEGER NOT NULL,
    applied INTEGER NOT NULL,
    duplicates INTEGER NOT NULL,
    -- Failed attempts.
    failed INTEGER NOT NULL DEFAULT 0,
    parked INTEGER NOT NULL DEFAULT 0,
    -- Messages that `when` excluded.
    filtered INTEGER NOT NULL DEFAULT 0,
    -- Tombstones that the handler skipped.
    tombstones INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (consumer, at)
) STRICT, WITHOUT ROWID;

-- One row for each change that an operator made. No decision reads it, so its owner may trim it.
CREATE TABLE handstamp_audit (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    at INTEGER NOT NULL DEFAULT (unixepoch()),
    -- Who ran the command: user@host.
    operator TEXT NOT NULL,
    action TEXT NOT NULL,
    consumer TEXT,
    -- A JSON object.
    details TEXT NOT NULL
) STRICT;

-- Keeps the facts that outlive an entry in `key_history`.
CREATE TRIGGER handstamp_audit_key_history AFTER INSERT ON handstamp_audit
BEGIN
    INSERT INTO handstamp_key_history (consumer, event)
    SELECT id, event FROM handstamp_consumers, (SELECT CASE NEW.action
        WHEN 'upsert' THEN 'upsert'
        WHEN 'consumers accept-key' THEN 'key_changed'
        WHEN 'forget' THEN 'forgotten'
        WHEN 'progress drop' THEN 'progress_dropped'
        WHEN 'gap' THEN 'out_of_range'
        WHEN 'log truncation' THEN 'truncated'
        WHEN 'progress reset' THEN CASE WHEN NEW.details NOT LIKE '%"next":0%' THEN 'offsets_set' END
    END AS event)
    WHERE name = NEW.consumer AND event IS NOT NULL ON CONFLICT DO NOTHING;
END;

-- The order keys that have an open dead letter. Later messages with such a key wait behind it.
CREATE TABLE handstamp_blocked (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    order_key BLOB NOT NULL,
    blocked_at INTEGER NOT NULL DEFAULT (unixepoch()),
    PRIMARY KEY (consumer, order_key)
) STRICT;

-- How far in time each consumer has read each partition. This bounds the retention cutoff.
CREATE TABLE handstamp_caught_up (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    topic TEXT NOT NULL,
    partition INTEGER NOT NULL,
    cluster TEXT NOT NULL,
    topic_id BLOB NOT NULL,
    -- Every record published before this inbox time has been processed.
    caught_up_at INTEGER,
    -- The inbox time at which the log ended at offset mark_end. It becomes caught_up_at once progress gets there.
    mark_at INTEGER,
    mark_end INTEGER,
    PRIMARY KEY (consumer, topic, partition)
) STRICT;

-- The registered consumers. Other tables refer to them by id.
CREATE TABLE handstamp_consumers (
    id INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    -- How idempotency keys are derived. A change would make every message new, so it is refused at startup.
    key_definition TEXT NOT NULL,
    -- The handler's Rust path, which detects an accidental rename of the consumer.
    handler TEXT NOT NULL,
    -- The Kafka consumer group.
    "group" TEXT,
    -- A JSON array.
    topics TEXT NOT NULL DEFAULT '[]',
    registered_at INTEGER NOT NULL DEFAULT (unixepoch()),
    updated_at INTEGER NOT NULL DEFAULT (unixepoch()),
    -- Why workers do not run this consumer, or null if they do.
    paused TEXT,
    -- Seconds for which a closed dead letter keeps its contents, or null for no limit.
    erase_after INTEGER,
    -- The most recent other path, or empty. It identifies the handler while a deploy moves it.
    former_handler TEXT NOT NULL DEFAULT '',
    -- Whether a new job's key becomes its order key. Otherwise it sets `dead_letters.turn`.
    orders_jobs INTEGER NOT NULL DEFAULT 1,
    -- Unused. Programs of 0.2 read and write it.
    sole_group TEXT,
    -- Whether its next registration in a group may have another handler and another group.
    is_renamed INTEGER NOT NULL DEFAULT 0,
    -- The build whose workers have slowed it, until a success or `consumers resume`.
    slowed_build INTEGER,
    -- Whether a new job's header `tenant` sets `dead_letters.tenant` and `dead_letters.turn`.
    has_tenants INTEGER NOT NULL DEFAULT 0
) STRICT;

-- How often a queue's message crashed a worker. Kafka's counts are in `progress`.
CREATE TABLE handstamp_crashes (
    consumer INTEGER NOT NULL,
    -- A hash that identifies the message across deliveries, or with a count of 0 a build that crashed. See `crash_id` and `BuildMarker`.
    message INTEGER NOT NULL,
    -- A running attempt counts until it returns.
    crashes INTEGER NOT NULL,
    -- When the count was written. Rows are pruned after 30 days.
    marked_at INTEGER NOT NULL,
    PRIMARY KEY (consumer, message)
) STRICT, WITHOUT ROWID;

-- Dead letters and all waiting messages: jobs, stored messages, retries, and messages that wait for a predecessor. A
-- Kafka record is copied here in the transaction that advances progress past it. A row is open until closed_at is set.
-- A job or stored message is deleted once it is applied.
CREATE TABLE handstamp_dead_letters (
    -- Also orders the rows of an order key.
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    -- A `Reason`. 'stored' is a job or stored message, 'blocked' waits for its order key, and 'early' waits for an
    -- earlier version. The others are failures.
    reason TEXT NOT NULL,
    error TEXT NOT NULL,
    -- Failed attempts before it was parked, or so far if it is 'stored'.
    attempts INTEGER NOT NULL,
    -- This column and the next four are a Kafka record's position. They are null for other messages.
    cluster TEXT,
    topic TEXT,
    topic_id BLOB,
    partition INTEGER,
    "offset" INTEGER,
    -- For a message without a position: its queue, or 'apply' for a job or direct call.
    source TEXT,
    -- Identifies a message without a position, and a dropped one after its erasure. See `park::digest`.
    payload_digest BLOB,
    -- The idempotency key, encoded as `inbox.key`.
    event_key BLOB,
    -- The broker's message key, or a job's key.
    message_key BLOB,
    -- Null for a tombstone, or once erased.
    payload BLOB,
    -- For each header: name length, name, value length, value. Lengths are 4 bytes, big endian; 0xffffffff means null.
    headers BLOB NOT NULL,
    -- The message's own time, in Unix milliseconds.
    timestamp_ms INTEGER,
    parked_at INTEGER NOT NULL DEFAULT (unixepoch()),
    closed_at INTEGER,
    -- How it was closed: 'replayed', 'applied_elsewhere', 'stale', 'dropped', or 'duplicate' for a copy of a final answer.
    outcome TEXT,
    -- When it was copied to a Kafka dead-letter topic.
    relayed_at INTEGER,
    -- Derived from its message key or ordering unit. Open rows that share it run one at a time.
    order_key BLOB,
    -- When it is due, or null if it is not scheduled. A lease moves it to the lease's expiry.
    replay_at INTEGER,
    -- The number of failed retries and replays.
    replays INTEGER NOT NULL DEFAULT 0,
    -- Why the last one failed. 'stopped by an operator' keeps a blocked row from following its predecessor.
    replay_error TEXT,
    -- When a copy that Kafka refused is retried. relay_error is the reason.
    relay_at INTEGER,
    relay_error TEXT,
    -- With version, its place in a sequence. See `versions`.
    entity BLOB,
    version INTEGER,
    -- When an operator allowed its external call to be repeated, in Unix milliseconds. It covers only earlier calls.
    asked_at INTEGER,
    -- How many workers in a row leased it and reported no outcome. At least 1 while it is leased.
    taken INTEGER NOT NULL DEFAULT 0,
    -- The id that a queue broker gave the message.
    message_id BLOB,
    -- When its automatic retries began. They have ended if replay_at is null.
    retrying_since INTEGER,
    -- A hash of its ordering unit at a queue broker, -1 if it has none, or null if unknown.
    unit INTEGER,
    -- Positive if later messages may have passed it. It then holds its order key only while it is scheduled.
    overtaken INTEGER NOT NULL DEFAULT 0,
    -- When its contents were erased. Only closed rows are erased.
    erased_at INTEGER,
    -- Whether a redelivery set order_key after the row was inserted.
    gained_order_key INTEGER NOT NULL DEFAULT 0,
    -- Until when the automatic retries of its ordering unit back off, even if they are due.
    unit_rests_until INTEGER,
    -- The hash of a key that imposes no order, or below -1, of its tenant. Each hash gets a round-robin share.
    turn INTEGER,
    -- Whether it was a job or stored message before it was parked.
    was_stored INTEGER NOT NULL DEFAULT 0,
    -- The id of the job that `on_dead` submitted for it. Only a replay by id runs it again.
    failure_job TEXT,
    -- The name of the timer that submitted it.
    timer_name TEXT,
    -- The build that could not read it, or that parked it as `crashed`, if another build is to try it.
    failed_build INTEGER,
    -- Its tenant, if its handler has the option.
    tenant BLOB
) STRICT;

-- `search::scan` and `poll::run` find due retries.
CREATE INDEX handstamp_dead_letters_due ON handstamp_dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (attempts > 0 OR replays > 0);

-- `is_crowded`, `require_no_early` and `backlog::sample` find events that wait for an earlier version.
CREATE INDEX handstamp_dead_letters_early ON handstamp_dead_letters (consumer)
    WHERE reason = 'early' AND closed_at IS NULL;

-- `transitions::hold_retries` finds the retries that hold no order key.
CREATE INDEX handstamp_dead_letters_failed ON handstamp_dead_letters
    (consumer, coalesce(message_key, x''), overtaken, coalesce(topic, source),
     (CASE WHEN message_key IS NULL THEN coalesce(partition, unit, -2) ELSE -3 END), id)
    WHERE reason = 'failed' AND order_key IS NULL AND closed_at IS NULL AND (overtaken = 0 OR replay_at IS NOT NULL);

-- Each claim finds the rejected and dropped messages with its event keys, and `final_answers::of_key` reads them.
CREATE INDEX handstamp_dead_letters_final ON handstamp_dead_letters (consumer, event_key)
    WHERE event_key IS NOT NULL AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent'));

-- `JobKeys::find`, `close_job` and `comparison::find` find a job by its id. The condition on the length keeps other
-- statements from using this index.
CREATE INDEX handstamp_dead_letters_job ON handstamp_dead_letters (consumer, event_key)
    WHERE source = 'apply' AND length(event_key) > 0;

-- `sweep` retains the inbox keys of open dead letters. `request_applied` finds dead letters whose event has since been
-- applied.
CREATE INDEX handstamp_dead_letters_key ON handstamp_dead_letters (consumer, event_key)
    WHERE closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL;

-- `search::scan` and `poll::run` find the keys that have due, untried rows.
CREATE INDEX handstamp_dead_letters_keyed ON handstamp_dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND attempts = 0 AND replays = 0
      AND (order_key IS NOT NULL OR turn IS NOT NULL);

-- `search::ordered`, `lease` and `order_keys::head` find an order key's first open row. `successors::read` reads the
-- following rows.
CREATE INDEX handstamp_dead_letters_order ON handstamp_dead_letters (consumer, order_key)
    WHERE order_key IS NOT NULL AND closed_at IS NULL;

-- Makes `arrival::insert` skip a redelivered Kafka record. `open_id` finds its row.
CREATE UNIQUE INDEX handstamp_dead_letters_position ON handstamp_dead_letters
    (consumer, cluster, topic_id, topic, partition, "offset") WHERE "offset" IS NOT NULL;

-- `backlog::sample` and `is_crowded` read a consumer's scheduled rows in id order.
CREATE INDEX handstamp_dead_letters_replay ON handstamp_dead_letters (consumer, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL;

-- `search::shares` and `lease` skip the ordering units whose retries back off.
CREATE INDEX handstamp_dead_letters_resting ON handstamp_dead_letters (consumer, unit_rests_until)
    WHERE unit_rests_until IS NOT NULL;

-- `letters_in_sequence` and `successors::read` find an entity's next versions.
CREATE INDEX handstamp_dead_letters_sequence ON handstamp_dead_letters (consumer, entity, version)
    WHERE entity IS NOT NULL;

-- `schedules::fire` finds a schedule's unfinished run. A period's job has the headers `event_id` and `period_due` first,
-- and the ids of one schedule share their last 22 bytes.
CREATE INDEX handstamp_dead_letters_series ON handstamp_dead_letters (consumer, substr(headers, 31, 22))
    WHERE replay_at IS NOT NULL AND substr(headers, 53, 14) = x'0000000a706572696f645f647565';

-- Makes `arrival::insert` and `insert_job` skip a duplicate that has no position. `open_id` and `rereads::candidates`
-- find its row.
CREATE UNIQUE INDEX handstamp_dead_letters_source ON handstamp_dead_letters
    (consumer, source, payload_digest) WHERE "offset" IS NULL;

-- `search::ordered` and `lease` find an order key's running job, which stays first even if a lower id commits later.
CREATE INDEX handstamp_dead_letters_taken ON handstamp_dead_letters (consumer, order_key, (id + 0))
    WHERE taken > 0 AND source = 'apply' AND order_key IS NOT NULL AND closed_at IS NULL;

-- `named_jobs` finds the jobs that a named timer has become.
CREATE INDEX handstamp_dead_letters_timer ON handstamp_dead_letters (consumer, timer_name)
    WHERE timer_name IS NOT NULL AND closed_at IS NULL;

-- `search::unordered` and `poll::run` find due rows without an order key, by round-robin share. A retry without a key
-- hash uses its ordering unit's share.
CREATE INDEX handstamp_dead_letters_turns ON handstamp_dead_letters (
    consumer, (attempts > 0 OR replays > 0),
    (CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (order_key IS NULL OR turn < -1);

-- `expiry::sweep` finds closed rows whose contents have expired.
CREATE INDEX handstamp_dead_letters_unerased ON handstamp_dead_letters (consumer, closed_at)
    WHERE closed_at IS NOT NULL AND erased_at IS NULL;

-- `Uncopied::take` finds the dead letters to copy to Kafka.
CREATE INDEX handstamp_dead_letters_unrelayed ON handstamp_dead_letters (id)
    WHERE relayed_at IS NULL AND closed_at IS NULL AND reason <> 'stored' AND "offset" IS NOT NULL;

-- `unattended` finds the dead letters that need a deploy or an operator.
CREATE INDEX handstamp_dead_letters_unretried ON handstamp_dead_letters (consumer, parked_at)
    WHERE replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed' OR failed_build IS NOT NULL
        OR order_key IS NOT NULL AND (reason <> 'blocked' OR replay_error = 'stopped by an operator'));

-- Each consumer's `on_dead`: the consumer that gets its failure jobs.
CREATE TABLE handstamp_failure_handlers (
    consumer INTEGER PRIMARY KEY,
    handler INTEGER NOT NULL
) STRICT;

-- Each worker's latest report, for the console and diagnostics. Counts are totals since the worker started.
CREATE TABLE handstamp_heartbeats (
    consumer INTEGER NOT NULL,
    worker BLOB NOT NULL,
    -- Unix seconds.
    seen_at INTEGER NOT NULL,
    applied INTEGER NOT NULL,
    duplicates INTEGER NOT NULL,
    -- A JSON object with its host, partitions, problems and exit error.
    status TEXT NOT NULL,
    -- Failed attempts.
    failed INTEGER NOT NULL DEFAULT 0,
    parked INTEGER NOT NULL DEFAULT 0,
    -- Messages that `when` excluded.
    filtered INTEGER NOT NULL DEFAULT 0,
    -- Tombstones that the handler skipped.
    tombstones INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (consumer, worker)
) STRICT;

-- The idempotency keys that each consumer has applied. The claim inserts a key in the handler's transaction, and a
-- primary key conflict reveals a duplicate.
CREATE TABLE handstamp_inbox (
    -- When the key was claimed, in inbox time.
    at INTEGER NOT NULL,
    consumer INTEGER NOT NULL,
    -- The first byte is the kind: 1 UUID, 2 text, 3 bytes, 4 composite, 5 SHA-256 of a long key, 6 content hash.
    key BLOB NOT NULL,
    -- A hash of the raw payload, which detects a key that is reused for another event.
    fingerprint INTEGER,
    -- A hash of the payload's canonical form, so that another encoding is no collision. If null, fingerprint is used.
    canonical INTEGER,
    -- A hash of the message key, because one id with equal payloads can be several events. Null matches any message key.
    message_key INTEGER,
    PRIMARY KEY (consumer, key)
) STRICT;

-- The options of a consumer's handler that other programs need. With `has_sequence`, its jobs cannot be cancelled by id.
CREATE TABLE handstamp_job_options (
    consumer INTEGER PRIMARY KEY,
    has_sequence INTEGER NOT NULL,
    -- Whether its schedules run every period.
    takes_period INTEGER NOT NULL DEFAULT 0,
    -- What becomes of a submission that reuses an id with other contents: 'refuse', 'skip' or 'run'. Null until a worker
    -- has declared it.
    on_reuse TEXT,
    -- The handler's `volatile` pointers, as a JSON array.
    volatile TEXT NOT NULL DEFAULT '[]'
) STRICT;

-- What can have left a consumer's processed events without their keys. `progress apply-filtered` decides by it.
CREATE TABLE handstamp_key_history (
    consumer INTEGER NOT NULL,
    -- See `key_history::KeyEvent`. The trigger on `audit` writes most of them.
    event TEXT NOT NULL,
    PRIMARY KEY (consumer, event)
) STRICT, WITHOUT ROWID;

-- External calls (`effect = lease(…)`). A row commits before the call, and is deleted when its message is applied.
-- Times are Unix milliseconds.
CREATE TABLE handstamp_leases (
    -- The SHA-256 of idempotency_key, which can be long.
    effect BLOB PRIMARY KEY,
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    -- A fencing token. Each call increments it.
    token INTEGER NOT NULL DEFAULT 0,
    -- The number of calls that may have taken effect.
    open_calls INTEGER NOT NULL DEFAULT 0,
    -- Whether one of them is known to have taken effect.
    confirmed INTEGER NOT NULL DEFAULT 0,
    -- Whether an operator dropped the message's dead letter, which resolves its calls.
    dropped INTEGER NOT NULL DEFAULT 0,
    -- When the latest call began.
    called_at INTEGER,
    -- When the lease expires.
    locked_until INTEGER,
    -- The message's key, encoded as `inbox.key`.
    event_key BLOB NOT NULL,
    -- The key for the external provider.
    idempotency_key TEXT NOT NULL,
    -- When the oldest open call began, because providers expire their keys. If null, called_at is used.
    first_called_at INTEGER,
    -- Whether a call has succeeded, although its message was not applied.
    succeeded INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

-- The applied migrations.
CREATE TABLE handstamp_migrations (
    version INTEGER PRIMARY KEY,
    name TEXT NOT NULL,
    -- The file's SHA-256, or null if another tool applied it.
    checksum BLOB,
    applied_at INTEGER NOT NULL DEFAULT (unixepoch()),
    -- The oldest schema version whose programs still work after it. Null stands for `version`.
    oldest_program INTEGER
) STRICT;

-- Events for Kafka. The relay sends those of one topic and key in id order, and then deletes them.
CREATE TABLE handstamp_outbox (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    written_at INTEGER NOT NULL DEFAULT (unixepoch()),
    -- When an event that the broker refused is retried. It blocks later events with its topic and key.
    retry_at INTEGER,
    -- The consumer that published it, or 0 for application code.
    consumer INTEGER NOT NULL,
    event_id TEXT NOT NULL,
    topic TEXT NOT NULL,
    message_key BLOB,
    payload BLOB,
    -- Encoded as `dead_letters.headers`, without the event id.
    headers BLOB NOT NULL,
    -- Why the broker refused it.
    error TEXT,
    -- The writer's Kafka cluster id, or its bootstrap servers until they had answered. Null if unknown.
    cluster TEXT
) STRICT;

-- `read_outbox` steps from one topic or key to the next. The condition is always true, and keeps other statements
-- from using this index.
CREATE INDEX handstamp_outbox_keys ON handstamp_outbox
    (topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), (id + 0))
    WHERE length(topic) >= 0;

-- Where a consumer applies each record whose id its predecessor's table lacks, after a restore or an operator's reset.
CREATE TABLE handstamp_predecessor_gaps (
    consumer INTEGER NOT NULL,
    topic TEXT NOT NULL,
    partition INTEGER NOT NULL,
    -- The predecessor's committed offset at that time. From there on, a missing id halts the partition again.
    accepted_to INTEGER NOT NULL,
    PRIMARY KEY (consumer, topic, partition)
) STRICT;

-- The consumers that have taken over from one that ran without handstamp, or are doing so.
CREATE TABLE handstamp_predecessors (
    consumer INTEGER PRIMARY KEY,
    -- The predecessor's Kafka group. NULL if the consumer has only imported its ids.
    "group" TEXT,
    -- The statement that inserts an id into the predecessor's table.
    claim TEXT,
    -- Whether every process must run that statement, as it must until `consumers end-switch`.
    is_open INTEGER NOT NULL
) STRICT;

-- Each consumer's position in each Kafka partition. The guard advances it in the handler's transaction.
CREATE TABLE handstamp_progress (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    topic TEXT NOT NULL,
    partition INTEGER NOT NULL,
    cluster TEXT NOT NULL,
    -- All zeros if the broker has no topic ids.
    topic_id BLOB NOT NULL,
    -- A reset increments it, which fences older transactions.
    incarnation INTEGER NOT NULL DEFAULT 1,
    -- The watermark: every offset below it has been processed.
    next INTEGER NOT NULL,
    -- The highest value that next has reached.
    passed INTEGER NOT NULL DEFAULT 0,
    -- Where a reset told the consumer to resume. A lower offset committed in Kafka is ignored.
    floor INTEGER NOT NULL DEFAULT 0,
    updated_at INTEGER NOT NULL DEFAULT (unixepoch()),
    -- The value of next when a worker last began to read a backlog.
    started INTEGER,
    -- How many workers in a row began there. Repeated starts suggest that a message crashes the worker.
    starts INTEGER NOT NULL DEFAULT 0,
    -- The offset that last ran alone, to find that message.
    crashed INTEGER,
    -- How often it crashed a worker, not counting the one in handled_by.
    crashes INTEGER NOT NULL DEFAULT 0,
    -- The process that began to handle it and has not reported back.
    handled_by INTEGER,
    -- Offsets at or above next that were processed out of order, with the log's gaps before them. Text such as
    -- {[0,5),[7,9)}.
    ahead TEXT NOT NULL DEFAULT '{}',
    -- Offsets below passed that were never read, because the consumer started or was reset past them.
    skipped TEXT NOT NULL DEFAULT '{}',
    -- Where a truncated log ended, below next. The partition is halted until a reset.
    log_end INTEGER,
    -- The newest fetched record, which detects log truncation. Big endian: fetch position (8 bytes), offset (8), leader
    -- epoch (4), digest (8).
    anchor BLOB,
    PRIMARY KEY (consumer, topic, partition)
) STRICT;

-- The queues that each consumer reads, for retention, recovery and status. All times are inbox times.
CREATE TABLE handstamp_queues (
    consumer INTEGER NOT NULL,
    source TEXT NOT NULL,
    added_at INTEGER NOT NULL,
    -- When a worker last reported the queue.
    seen_at INTEGER NOT NULL,
    -- Every message sent before this time has been acknowledged.
    caught_up_at INTEGER,
    -- How long the broker retains a message.
    window_seconds INTEGER,
    -- A JSON array of strings.
    warnings TEXT NOT NULL,
    -- Distinguishes queues with the same name. Null if only an older release has read the queue.
    server TEXT,
    -- The consumer group, if the broker has groups.
    "group" TEXT,
    -- Where reading resumes if the broker loses the group.
    bookmark TEXT,
    -- The most ordered messages that a worker may have in flight, and so return to the broker.
    prefetch INTEGER,
    -- How many workers in a row began to receive and crashed before their first messages were safe.
    starts INTEGER NOT NULL DEFAULT 0,
    -- How many messages waited in the broker at probed_at.
    backlog INTEGER,
    probed_at INTEGER,
    -- When a worker last had a message in flight.
    active_at INTEGER,
    -- The run of the database server on which a worker last opened the group. See `ServerRun`. Null on SQLite.
    server_started_ms INTEGER,
    timeline TEXT,
    PRIMARY KEY (consumer, source)
) STRICT, WITHOUT ROWID;

-- Spaces out each consumer's external calls across processes.
CREATE TABLE handstamp_rate_limits (
    -- The time of the last permit, in Unix microseconds.
    last_micros INTEGER NOT NULL,
    consumer INTEGER PRIMARY KEY
) STRICT;

-- The first Avro record or Protobuf message that a handler took from a topic. Another one may have the same fields.
CREATE TABLE handstamp_record_types (
    consumer INTEGER NOT NULL,
    -- Empty for messages that are not from Kafka. With the suffix ' by name', the row has a Protobuf message's full name.
    -- With ' after ' and an Avro alias, it has the name that replaced the alias.
    topic TEXT NOT NULL,
    name TEXT NOT NULL,
    PRIMARY KEY (consumer, topic)
) STRICT, WITHOUT ROWID;

-- Each destination's route, and the lease that lets one relay at a time send to it.
CREATE TABLE handstamp_relay_leases (
    -- A sink's name, or 'kafka'.
    destination TEXT PRIMARY KEY,
    holder BLOB,
    expires_at INTEGER NOT NULL DEFAULT 0,
    -- Until when no relay may take the lease, because an operator's command is waiting for it.
    paused_until INTEGER NOT NULL DEFAULT 0,
    -- The cluster and partitioner that all of the destination's relays must use.
    route TEXT,
    -- Whether an operator or a publishing worker chose the route.
    is_claimed INTEGER NOT NULL DEFAULT 0,
    -- The route of a relay that disagrees, valid until other_until.
    other_route TEXT,
    other_until INTEGER,
    -- One line for each cluster that a relay found: its id, a space and its bootstrap servers.
    addresses TEXT NOT NULL DEFAULT ''
) STRICT, WITHOUT ROWID;

-- Handler results and replies, for callers that resubmit a message. They are pruned with their inbox keys.
CREATE TABLE handstamp_results (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    -- A copy of `inbox.at`. The result is valid only while the two match.
    at INTEGER NOT NULL,
    event_key BLOB NOT NULL,
    -- JSON.
    result TEXT NOT NULL,
    -- For the reply to a request, the first 16 bytes of the SHA-256 of the caller's id.
    caller BLOB,
    PRIMARY KEY (consumer, event_key)
) STRICT, WITHOUT ROWID;

-- `results::delete_batch` prunes the oldest results.
CREATE INDEX handstamp_results_at ON handstamp_results (consumer, at);

-- `result_erasure::erase` and `last_without_caller` find results by caller.
CREATE INDEX handstamp_results_caller ON handstamp_results (consumer, caller, at);

-- Events for destinations other than Kafka, with columns as in `outbox`.
CREATE TABLE handstamp_sink_outbox (
    -- Starts above the ids of `outbox`, so that an id identifies one event.
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    written_at INTEGER NOT NULL DEFAULT (unixepoch()),
    retry_at INTEGER,
    consumer INTEGER NOT NULL,
    -- The sink's name.
    destination TEXT NOT NULL,
    event_id TEXT NOT NULL,
    topic TEXT NOT NULL,
    message_key BLOB,
    payload BLOB,
    headers BLOB NOT NULL,
    error TEXT
) STRICT;

-- As `outbox_keys`.
CREATE INDEX handstamp_sink_outbox_keys ON handstamp_sink_outbox
    (destination, topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), (id + 0))
    WHERE length(topic) >= 0;

-- `read_outbox` reads a sink's events in order. `depths` and `poll::run` list the sinks that have events.
CREATE INDEX handstamp_sink_outbox_next ON handstamp_sink_outbox (destination, id);

-- Keeps these ids above those of the outbox table after a schema-only dump or a cleaner has emptied `sqlite_sequence`.
CREATE TRIGGER handstamp_sink_outbox_ids AFTER INSERT ON handstamp_sink_outbox WHEN NEW.id <= 1000000000000000
BEGIN
    UPDATE handstamp_sink_outbox SET id = id + 1000000000000000 WHERE id = NEW.id;
END;

-- Each consumer's retention state, and the lease for pruning its keys. All times are inbox times.
CREATE TABLE handstamp_sweeps (
    consumer INTEGER PRIMARY KEY REFERENCES handstamp_consumers (id),
    -- The minimum retention, set by the worker that started last. Null retains keys indefinitely.
    window_seconds INTEGER,
    -- The holder of the lease, which expires at held_until.
    sweeper TEXT,
    held_until INTEGER,
    -- When the next sweep is due. 0 means immediately.
    due INTEGER NOT NULL DEFAULT 0,
    -- The highest cutoff below which keys were pruned, or null if none were.
    forgotten_before INTEGER,
    -- The time of the oldest key left by the last complete sweep, which ended at swept_at.
    oldest INTEGER,
    swept_at INTEGER
) STRICT;

-- Delayed jobs and events, and schedules. Firing moves a timer to `dead_letters` or an outbox in one transaction. A
-- schedule stays, and submits a job for each period. Times are Unix milliseconds.
CREATE TABLE handstamp_timers (
    -- When it fires. A schedule has 253402300799000, in the year 9999, and fires at `next_ms`.
    due_ms INTEGER NOT NULL,
    -- The failed attempts of a postponed job.
    attempts INTEGER NOT NULL DEFAULT 0,
    -- A job's consumer, or 0 for an event.
    consumer INTEGER NOT NULL,
    -- The consumer that set it, or 0 for application code.
    publisher INTEGER NOT NULL,
    id TEXT NOT NULL PRIMARY KEY,
    -- Empty for a job, as is topic.
    destination TEXT NOT NULL,
    topic TEXT NOT NULL,
    -- The name by which it is replaced or cancelled, if any. Empty for a schedule that an attribute declares.
    name TEXT,
    -- The id of its next job or event.
    event_id TEXT NOT NULL,
    message_key BLOB,
    payload BLOB,
    headers BLOB NOT NULL,
    -- As `outbox.cluster`.
    cluster TEXT,
    -- A small hash of its tenant or its key, or 0. Each hash gets a round-robin share.
    turn INTEGER NOT NULL DEFAULT 0,
    -- How it repeats, or null if it fires once. The remaining columns apply only to schedules.
    schedule TEXT,
    -- When the next period is due.
    next_ms INTEGER NOT NULL DEFAULT 0,
    -- For a fixed time of day, that period on its time zone's clock.
    local_ms INTEGER NOT NULL DEFAULT 0,
    -- How far a test has moved the schedule's clock ahead of the database's.
    ahead_ms INTEGER NOT NULL DEFAULT 0,
    -- Unused. A statement of 0.2 names it on SQLite.
    missed INTEGER NOT NULL DEFAULT 0,
    -- Until when no other schedule may replace a declared one. The workers that declare it renew this.
    declared_until INTEGER NOT NULL DEFAULT 0
) STRICT;

-- `timers::fire` and `oldest_due` find due timers.
CREATE INDEX handstamp_timers_due ON handstamp_timers (due_ms, id);

-- `JobKeys::find` and `close_job` find a delayed job by its id.
CREATE INDEX handstamp_timers_job ON handstamp_timers (event_id) WHERE consumer <> 0 AND schedule IS NULL;

-- `timers::fire` checks that no earlier timer has the same key.
CREATE INDEX handstamp_timers_key ON handstamp_timers (substr(message_key, 1, 256), due_ms, id) WHERE message_key IS NOT NULL;

-- `timers::set` replaces a named timer, and `timers::cancel` looks it up.
CREATE UNIQUE INDEX handstamp_timers_name ON handstamp_timers (name, consumer, destination, topic) WHERE name IS NOT NULL;

-- `schedules::fire` and `overdue` find a consumer's due schedules.
CREATE INDEX handstamp_timers_repeating ON handstamp_timers (consumer, next_ms, id) WHERE due_ms = 253402300799000;

-- `timers::fire` shares a batch among recipients and key hashes. The condition is always true, and keeps the planner
-- from using this index for other statements.
CREATE INDEX handstamp_timers_turn ON handstamp_timers (consumer, destination, topic, turn, (due_ms + 0), id) WHERE turn >= 0;

-- The last applied version of each entity, for handlers with `newer` or `sequence`.
CREATE TABLE handstamp_versions (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    -- The entity's key, after one byte for the kind of version: 0 for a number, 1 for a time.
    entity BLOB NOT NULL,
    -- A number, or a time in Unix nanoseconds.
    version INTEGER,
    PRIMARY KEY (consumer, entity)
) STRICT, WITHOUT ROWID;

-- The inbox with readable names, keys and times, for ad hoc queries.
CREATE VIEW handstamp_processed_messages AS
SELECT c.name AS consumer,
       CASE substr(hex(i.key), 1, 2)
           WHEN '01' THEN lower(hex(substr(i.key, 2, 4)) || '-' || hex(substr(i.key, 6, 2)) || '-' ||
                hex(substr(i.key, 8, 2)) || '-' || hex(substr(i.key, 10, 2)) || '-' || hex(substr(i.key, 12)))
           WHEN '02' THEN CAST(substr(i.key, 2) AS TEXT)
           ELSE lower(hex(i.key))
       END AS message_id,
       datetime(i.at + 1577836800, 'unixepoch') AS processed_at
FROM handstamp_inbox i JOIN handstamp_consumers c ON c.id = i.consumer;
