-- The current PostgreSQL schema, for reading. To create it, run `handstamp migrate`.
--
-- The definitions are generated from a migrated database. Edit only this header and the comments above objects and
-- columns, which are kept when you regenerate the file:
--
--     UPDATE_EXPECT=1 tests/run --workspace --test transaction schema_file
--
-- Tables are in alphabetical order, each with its indexes. The views and the routines follow. Privileges are omitted.
--
--     Deduplication                 consumers, inbox, inbox_by_day, results, versions, key_history, record_types
--     Sources                       progress, queues, crashes, predecessors, predecessor_gaps
--     Dead letters, jobs, timers    dead_letters, blocked, timers, failure_handlers, job_options
--     Outbox                        outbox, outbox_shards, sink_outbox, relay_leases
--     External calls                leases, rate_limits
--     Retention                     sweeps, caught_up
--     Operations                    activity, audit, heartbeats, migrations
--
-- Two optional layouts are not shown. With daily tables, workers create partitions of `inbox_by_day` at run time. On
-- Citus, `inbox` is a Citus local table or is distributed by `key`, and the other tables stay on the coordinator.
--
-- "Inbox time" is seconds since 2020-01-01 00:00 UTC, by the database's clock. An index's comment names the Rust
-- functions and SQL routines (`handstamp.…`) that need it.
--
-- Many routines disable sequential scans, because a plan cached while a table was empty would scan a whole backlog. An
-- expression such as `id + 0` lets a statement choose an index by ordering on it. The routines that change daily tables
-- are SECURITY DEFINER, so workers need no DDL privileges, and are not granted to PUBLIC. A routine that runs as the owner
-- qualifies the types of its variables, because a caller can have it compiled under another search path.

-- Message counts in ten-second buckets, for the console. Processing never reads them.
CREATE TABLE handstamp.activity (
    consumer smallint NOT NULL,
    -- The bucket, in Unix seconds.
    at bigint NOT NULL,
    applied bigint NOT NULL,
    duplicates bigint NOT NULL,
    -- Failed attempts.
    failed bigint NOT NULL DEFAULT 0,
    parked bigint NOT NULL DEFAULT 0,
    -- Messages that `when` excluded.
    filtered bigint NOT NULL DEFAULT 0,
    -- Tombstones that the handler skipped.
    tombstones bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (consumer, at)
);

-- One row for each change that an operator made. No decision reads it, so its owner may trim it.
CREATE TABLE handstamp.audit (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    at timestamptz NOT NULL DEFAULT now(),
    role text NOT NULL DEFAULT SESSION_USER,
    -- Who ran the command: user@host.
    operator text NOT NULL,
    action text NOT NULL,
    consumer text,
    -- A JSON object.
    details text NOT NULL,
    PRIMARY KEY (id)
);

-- Keeps the facts that outlive an entry in `key_history`.
CREATE TRIGGER audit_key_history AFTER INSERT ON handstamp.audit FOR EACH ROW EXECUTE FUNCTION handstamp.record_key_event();

-- The order keys that have an open dead letter. Later messages with such a key wait behind it. Updating a row
-- serializes parking behind its key with unblocking it.
CREATE TABLE handstamp.blocked (
    consumer smallint NOT NULL,
    order_key bytea NOT NULL,
    blocked_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, order_key),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
);

-- How far in time each consumer has read each partition. This bounds the retention cutoff.
CREATE TABLE handstamp.caught_up (
    consumer smallint NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    cluster text NOT NULL,
    topic_id uuid NOT NULL,
    -- Every record published before this inbox time has been processed.
    caught_up_at integer,
    -- The inbox time at which the log ended at offset mark_end. It becomes caught_up_at once progress gets there.
    mark_at integer,
    mark_end bigint,
    PRIMARY KEY (consumer, topic, partition),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
) WITH (fillfactor=50);

-- The registered consumers. Other tables refer to them by id.
CREATE TABLE handstamp.consumers (
    id smallint NOT NULL,
    name text NOT NULL,
    -- How idempotency keys are derived. A change would make every message new, so it is refused at startup.
    key_definition text NOT NULL,
    -- The handler's Rust path, which detects an accidental rename of the consumer.
    handler text NOT NULL,
    -- The Kafka consumer group.
    "group" text,
    topics text[] NOT NULL DEFAULT '{}'::text[],
    registered_at timestamptz NOT NULL DEFAULT now(),
    updated_at timestamptz NOT NULL DEFAULT now(),
    -- Why workers do not run this consumer, or null if they do.
    paused text,
    -- Seconds for which a closed dead letter keeps its contents, or null for no limit.
    erase_after integer,
    -- The most recent other path, or empty. It identifies the handler while a deploy moves it.
    former_handler text NOT NULL DEFAULT ''::text,
    -- Whether a new job's key becomes its order key. Otherwise it sets `dead_letters.turn`.
    orders_jobs boolean NOT NULL DEFAULT true,
    -- Unused. Programs of 0.2 read and write it.
    sole_group text,
    -- Whether its next registration in a group may have another handler and another group.
    is_renamed boolean NOT NULL DEFAULT false,
    -- Whether the idempotency keys of its external calls begin with `db=`. Providers may know an older consumer's keys.
    has_call_prefix boolean NOT NULL DEFAULT true,
    -- The build whose workers have slowed it, until a success or `consumers resume`.
    slowed_build bigint,
    -- Whether a new job's header `tenant` sets `dead_letters.tenant` and `dead_letters.turn`.
    has_tenants boolean NOT NULL DEFAULT false,
    PRIMARY KEY (id),
    UNIQUE (name)
);

-- How often a queue's message crashed a worker. Kafka's counts are in `progress`.
CREATE TABLE handstamp.crashes (
    consumer smallint NOT NULL,
    -- A hash that identifies the message across deliveries, or with a count of 0 a build that crashed. See `crash_id` and `BuildMarker`.
    message bigint NOT NULL,
    -- A running attempt counts until it returns.
    crashes integer NOT NULL,
    -- When the count was written. Rows are pruned after 30 days.
    marked_at timestamptz NOT NULL,
    PRIMARY KEY (consumer, message)
);

-- Dead letters and all waiting messages: jobs, stored messages, retries, and messages that wait for a predecessor. A
-- Kafka record is copied here in the transaction that advances progress past it. A row is open until closed_at is set.
-- A job or stored message is deleted once it is applied.
CREATE TABLE handstamp.dead_letters (
    -- Also orders the rows of an order key.
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    -- Has no foreign key, which would be checked for each job. No statement deletes a consumer.
    consumer smallint NOT NULL,
    -- A `Reason`. 'stored' is a job or stored message, 'blocked' waits for its order key, and 'early' waits for an
    -- earlier version. The others are failures.
    reason text NOT NULL,
    error text NOT NULL,
    -- Failed attempts before it was parked, or so far if it is 'stored'.
    attempts integer NOT NULL,
    -- This column and the next four are a Kafka record's position. They are null for other messages.
    cluster text,
    topic text,
    topic_id uuid,
    partition integer,
    "offset" bigint,
    -- For a message without a position: its queue, or 'apply' for a job or direct call.
    source text,
    -- Identifies a message without a position, and a dropped one after its erasure. See `park::digest`.
    payload_digest bytea,
    -- The idempotency key, encoded as `inbox.key`.
    event_key bytea,
    -- The broker's message key, or a job's key.
    message_key bytea,
    -- Null for a tombstone, or once erased.
    payload bytea,
    -- For each header: name length, name, value length, value. Lengths are 4 bytes, big endian; 0xffffffff means null.
    headers bytea NOT NULL,
    -- The message's own time, in Unix milliseconds.
    timestamp_ms bigint,
    parked_at timestamptz NOT NULL DEFAULT now(),
    closed_at timestamptz,
    -- How it was closed: 'replayed', 'applied_elsewhere', 'stale', 'dropped', or 'duplicate' for a copy of a final answer.
    outcome text,
    -- When it was copied to a Kafka dead-letter topic.
    relayed_at timestamptz,
    -- Derived from its message key or ordering unit. Open rows that share it run one at a time.
    order_key bytea,
    -- When it is due, or null if it is not scheduled. A lease moves it to the lease's expiry.
    replay_at timestamptz,
    -- The number of failed retries and replays.
    replays integer NOT NULL DEFAULT 0,
    -- Why the last one failed. 'stopped by an operator' keeps a blocked row from following its predecessor.
    replay_error text,
    -- When a copy that Kafka refused is retried. relay_error is the reason.
    relay_at timestamptz,
    relay_error text,
    -- With version, its place in a sequence. See `versions`.
    entity bytea,
    version bigint,
    -- When an operator allowed its external call to be repeated. It covers only earlier calls.
    asked_at timestamptz,
    -- How many workers in a row leased it and reported no outcome. At least 1 while it is leased.
    taken integer NOT NULL DEFAULT 0,
    -- The id that a queue broker gave the message.
    message_id bytea,
    -- When its automatic retries began. They have ended if replay_at is null.
    retrying_since timestamptz,
    -- A hash of its ordering unit at a queue broker, -1 if it has none, or null if unknown.
    unit integer,
    -- Positive if later messages may have passed it. It then holds its order key only while it is scheduled.
    overtaken integer NOT NULL DEFAULT 0,
    -- When its contents were erased. Only closed rows are erased.
    erased_at timestamptz,
    -- Whether a redelivery set order_key after the row was inserted.
    gained_order_key boolean NOT NULL DEFAULT false,
    -- Until when the automatic retries of its ordering unit back off, even if they are due.
    unit_rests_until timestamptz,
    -- The hash of a key that imposes no order, or below -1, of its tenant. Each hash gets a round-robin share.
    turn integer,
    -- Whether it was a job or stored message before it was parked.
    was_stored boolean NOT NULL DEFAULT false,
    -- The id of the job that `on_dead` submitted for it. Only a replay by id runs it again.
    failure_job text,
    -- The name of the timer that submitted it.
    timer_name text,
    -- The build that could not read it, or that parked it as `crashed`, if another build is to try it.
    failed_build bigint,
    -- Its tenant, if its handler has the option.
    tenant bytea,
    PRIMARY KEY (id)
);

-- `search::scan` and `handstamp.poll` find due retries.
CREATE INDEX dead_letters_due ON handstamp.dead_letters
    (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (attempts > 0 OR replays > 0);

-- `is_crowded`, `require_no_early`, `handstamp.poll` and `backlog::sample` find events that wait for an earlier
-- version.
CREATE INDEX dead_letters_early ON handstamp.dead_letters
    (consumer)
    WHERE reason = 'early'::text AND closed_at IS NULL;

-- `transitions::hold_retries` finds the retries that hold no order key.
CREATE INDEX dead_letters_failed ON handstamp.dead_letters
    (consumer, sha256(COALESCE(message_key, '\x'::bytea)), overtaken, COALESCE(topic, source),
     (CASE WHEN message_key IS NULL THEN COALESCE(partition, unit, '-2'::integer) ELSE '-3'::integer END), (id + 0))
    WHERE reason = 'failed'::text AND order_key IS NULL AND closed_at IS NULL AND (overtaken = 0 OR replay_at IS NOT NULL);

-- Each claim finds the rejected and dropped messages with its event keys, and `final_answers::of_key` reads them.
CREATE INDEX dead_letters_final ON handstamp.dead_letters
    (consumer, event_key)
    WHERE event_key IS NOT NULL AND (outcome = 'dropped'::text OR closed_at IS NULL AND (reason = ANY (ARRAY['rejected'::text, 'resent'::text])));

-- `search::scan`, `search::ordered` and `lease` look for an order key's first row above a cached lowest id. They lower
-- that bound to the oldest row that gained its order key later.
CREATE INDEX dead_letters_gained ON handstamp.dead_letters
    (consumer, (id + 0))
    WHERE gained_order_key AND order_key IS NOT NULL AND closed_at IS NULL;

-- `search::ordered`, `lease`, `handstamp.close_held` and `order_keys::head` find an order key's first open row.
-- `successors::read` reads the following rows.
CREATE INDEX dead_letters_head ON handstamp.dead_letters
    (consumer, order_key, id)
    WHERE order_key IS NOT NULL AND closed_at IS NULL;

-- `JobKeys::find`, `close_job` and `comparison::find` find a job by its id. The condition on the length keeps other
-- statements from using this index.
CREATE INDEX dead_letters_job ON handstamp.dead_letters
    (consumer, event_key)
    WHERE source = 'apply'::text AND length(event_key) > 0;

-- `sweep` and `close_day` retain the inbox keys of open dead letters. `request_applied` finds dead letters whose event
-- has since been applied.
CREATE INDEX dead_letters_key ON handstamp.dead_letters
    (consumer, event_key)
    WHERE closed_at IS NULL AND reason <> 'stored'::text AND event_key IS NOT NULL;

-- `search::scan` and `handstamp.poll` find the keys that have due, untried rows.
CREATE INDEX dead_letters_keyed ON handstamp.dead_letters
    (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND attempts = 0 AND replays = 0 AND (order_key IS NOT NULL OR turn IS NOT NULL);

-- Makes `arrival::insert` and `store_all` skip a redelivered Kafka record. `open_id` finds its row.
CREATE UNIQUE INDEX dead_letters_position ON handstamp.dead_letters
    (consumer, cluster, topic_id, topic, partition, "offset")
    WHERE "offset" IS NOT NULL;

-- `handstamp.poll`, `backlog::sample` and `is_crowded` read a consumer's scheduled rows in id order.
CREATE INDEX dead_letters_replay ON handstamp.dead_letters
    (consumer, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL;

-- `search::shares` and `lease` skip the ordering units whose retries back off.
CREATE INDEX dead_letters_resting ON handstamp.dead_letters
    (consumer, unit_rests_until)
    WHERE unit_rests_until IS NOT NULL;

-- `letters_in_sequence` and `successors::read` find an entity's next versions.
CREATE INDEX dead_letters_sequence ON handstamp.dead_letters
    (consumer, entity, version)
    WHERE entity IS NOT NULL;

-- `schedules::fire` finds a schedule's unfinished run. A period's job has the headers `event_id` and `period_due` first,
-- and the ids of one schedule share their last 22 bytes.
CREATE INDEX dead_letters_series ON handstamp.dead_letters
    (consumer, substr(headers, 31, 22))
    WHERE replay_at IS NOT NULL AND substr(headers, 53, 14) = decode('0000000a706572696f645f647565'::text, 'hex'::text);

-- Makes `arrival::insert` and `insert_job` skip a duplicate that has no position. `open_id`, `handstamp.find_open` and
-- `rereads::candidates` find its row.
CREATE UNIQUE INDEX dead_letters_source ON handstamp.dead_letters
    (consumer, source, payload_digest)
    WHERE "offset" IS NULL;

-- `search::ordered` and `lease` find an order key's running job, which stays first even if a lower id commits later.
CREATE INDEX dead_letters_taken ON handstamp.dead_letters
    (consumer, order_key, (id + 0))
    WHERE taken > 0 AND source = 'apply'::text AND order_key IS NOT NULL AND closed_at IS NULL;

-- `named_jobs` finds the jobs that a named timer has become.
CREATE INDEX dead_letters_timer ON handstamp.dead_letters
    (consumer, timer_name)
    WHERE timer_name IS NOT NULL AND closed_at IS NULL;

-- `search::unordered` and `handstamp.poll` find due rows without an order key, by round-robin share. A retry without a
-- key hash uses its ordering unit's share. `dispatch::tenants` reads a tenant's rows, with or without an order key.
CREATE INDEX dead_letters_turns ON handstamp.dead_letters
    (consumer, (attempts > 0 OR replays > 0),
     (CASE WHEN attempts > 0 OR replays > 0 THEN COALESCE(turn, partition, unit, '-1'::integer) ELSE COALESCE(turn, '-1'::integer) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (order_key IS NULL OR turn < '-1'::integer);

-- `expiry::sweep` finds closed rows whose contents have expired.
CREATE INDEX dead_letters_unerased ON handstamp.dead_letters
    (consumer, closed_at)
    WHERE closed_at IS NOT NULL AND erased_at IS NULL;

-- `Uncopied::take` finds the dead letters to copy to Kafka.
CREATE INDEX dead_letters_unrelayed ON handstamp.dead_letters
    (id)
    WHERE relayed_at IS NULL AND closed_at IS NULL AND reason <> 'stored'::text AND "offset" IS NOT NULL;

-- `unattended`, `resume_retries` and `handstamp.poll` find the dead letters that need a deploy or an operator.
CREATE INDEX dead_letters_unretried ON handstamp.dead_letters
    (consumer, parked_at)
    WHERE replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed'::text OR failed_build IS NOT NULL OR order_key IS NOT NULL AND (reason <> 'blocked'::text OR replay_error = 'stopped by an operator'::text));

-- Each consumer's `on_dead`: the consumer that gets its failure jobs.
CREATE TABLE handstamp.failure_handlers (
    consumer smallint NOT NULL,
    handler smallint NOT NULL,
    PRIMARY KEY (consumer)
);

-- Each worker's latest report, for the console and diagnostics. Counts are totals since the worker started.
CREATE TABLE handstamp.heartbeats (
    consumer smallint NOT NULL,
    worker uuid NOT NULL,
    -- Unix seconds.
    seen_at bigint NOT NULL,
    applied bigint NOT NULL,
    duplicates bigint NOT NULL,
    -- A JSON object with its host, partitions, problems and exit error.
    status text NOT NULL,
    -- Failed attempts.
    failed bigint NOT NULL DEFAULT 0,
    parked bigint NOT NULL DEFAULT 0,
    -- Messages that `when` excluded.
    filtered bigint NOT NULL DEFAULT 0,
    -- Tombstones that the handler skipped.
    tombstones bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (consumer, worker)
) WITH (fillfactor=50);

-- The idempotency keys that each consumer has applied. The claim inserts a key in the handler's transaction, and a
-- primary key conflict reveals a duplicate. The column order minimizes padding.
CREATE TABLE handstamp.inbox (
    -- When the key was claimed, in inbox time.
    at integer NOT NULL,
    consumer smallint NOT NULL,
    -- The first byte is the kind: 1 UUID, 2 text, 3 bytes, 4 composite, 5 SHA-256 of a long key, 6 content hash.
    key bytea NOT NULL,
    -- A hash of the raw payload, which detects a key that is reused for another event.
    fingerprint bigint,
    -- A hash of the payload's canonical form, so that another encoding is no collision. If null, fingerprint is used.
    canonical bigint,
    -- A hash of the message key, because one id with equal payloads can be several events. Null matches any message key.
    message_key integer,
    PRIMARY KEY (consumer, key)
);

-- Replaces `inbox` for consumers with `inbox = by_day`, whose keys are version 7 UUIDs. Each consumer's partition is
-- partitioned by key range into days, so a sweep prunes a whole table at once. There is no default partition.
CREATE TABLE handstamp.inbox_by_day (
    at integer NOT NULL,
    consumer smallint NOT NULL,
    key bytea NOT NULL,
    fingerprint bigint,
    canonical bigint,
    message_key integer,
    PRIMARY KEY (consumer, key)
) PARTITION BY LIST (consumer);

-- The options of a consumer's handler that other programs need. With `has_sequence`, its jobs cannot be cancelled by id.
CREATE TABLE handstamp.job_options (
    consumer smallint NOT NULL,
    has_sequence boolean NOT NULL,
    -- Whether its schedules run every period.
    takes_period boolean NOT NULL DEFAULT false,
    -- What becomes of a submission that reuses an id with other contents: 'refuse', 'skip' or 'run'. Null until a worker
    -- has declared it.
    on_reuse text,
    -- The handler's `volatile` pointers, as a JSON array.
    volatile text NOT NULL DEFAULT '[]'::text,
    PRIMARY KEY (consumer)
);

-- What can have left a consumer's processed events without their keys. `progress apply-filtered` decides by it.
CREATE TABLE handstamp.key_history (
    consumer smallint NOT NULL,
    -- See `key_history::KeyEvent`. The trigger on `audit` writes most of them.
    event text NOT NULL,
    PRIMARY KEY (consumer, event)
);

-- External calls (`effect = lease(…)`). A row commits before the call, and is deleted when its message is applied.
CREATE TABLE handstamp.leases (
    -- The SHA-256 of idempotency_key, which can be long.
    effect bytea NOT NULL,
    consumer smallint NOT NULL,
    -- A fencing token. Each call increments it.
    token bigint NOT NULL DEFAULT 0,
    -- The number of calls that may have taken effect.
    open_calls integer NOT NULL DEFAULT 0,
    -- Whether one of them is known to have taken effect.
    confirmed boolean NOT NULL DEFAULT false,
    -- Whether an operator dropped the message's dead letter, which resolves its calls.
    dropped boolean NOT NULL DEFAULT false,
    -- When the latest call began.
    called_at timestamptz,
    -- When the lease expires.
    locked_until timestamptz,
    -- The message's key, encoded as `inbox.key`.
    event_key bytea NOT NULL,
    -- The key for the external provider.
    idempotency_key text NOT NULL,
    -- When the oldest open call began, because providers expire their keys. If null, called_at is used.
    first_called_at timestamptz,
    -- One bit for each ordering unit lock that the call holds until locked_until.
    units bigint,
    -- Whether those locks are exclusive rather than shared.
    is_exclusive boolean,
    -- Until when live messages leave those units to this retry.
    reserved_until timestamptz,
    -- Whether a call has succeeded, although its message was not applied.
    succeeded boolean NOT NULL DEFAULT false,
    PRIMARY KEY (effect),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
) WITH (fillfactor=70);

-- The applied migrations.
CREATE TABLE handstamp.migrations (
    version integer NOT NULL,
    name text NOT NULL,
    -- The file's SHA-256, or null if another tool applied it.
    checksum bytea,
    applied_at timestamptz NOT NULL DEFAULT now(),
    -- The oldest schema version whose programs still work after it. Null stands for `version`.
    oldest_program integer,
    PRIMARY KEY (version)
);

-- Events for Kafka. The relay sends those of one topic and key in id order, and then deletes them.
CREATE TABLE handstamp.outbox (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    written_at timestamptz NOT NULL DEFAULT now(),
    -- When an event that the broker refused is retried. It blocks later events with its topic and key.
    retry_at timestamptz,
    -- Events with the same topic and key share a shard.
    shard smallint NOT NULL,
    -- The consumer that published it, or 0 for application code.
    consumer smallint NOT NULL,
    event_id text NOT NULL,
    topic text NOT NULL,
    message_key bytea,
    payload bytea,
    -- Encoded as `dead_letters.headers`, without the event id.
    headers bytea NOT NULL,
    -- Why the broker refused it.
    error text,
    -- The writer's Kafka cluster id, or its bootstrap servers until they had answered. Null if unknown.
    cluster text,
    PRIMARY KEY (shard, id)
);

-- `read_outbox` steps from one topic or key to the next. The condition is always true, and keeps other statements
-- from using this index.
CREATE INDEX outbox_keys ON handstamp.outbox
    (shard, hashtextextended(topic, 0::bigint),
     (CASE WHEN message_key IS NULL THEN '\x6e6f206b657920'::bytea || int8send(id) WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END), (id + 0))
    WHERE length(topic) >= 0;

-- `depth` counts refused events. It leaves out the topic and the key, which can exceed an index row.
CREATE INDEX outbox_refused ON handstamp.outbox
    (shard, id)
    WHERE retry_at IS NOT NULL;

-- The shards 0 to 63. A relay locks a shard's row while it sends that shard's events. See `outbox::lock`.
CREATE TABLE handstamp.outbox_shards (
    shard smallint NOT NULL,
    PRIMARY KEY (shard)
);

-- Where a consumer applies each record whose id its predecessor's table lacks, after a restore or an operator's reset.
CREATE TABLE handstamp.predecessor_gaps (
    consumer smallint NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    -- The predecessor's committed offset at that time. From there on, a missing id halts the partition again.
    accepted_to bigint NOT NULL,
    PRIMARY KEY (consumer, topic, partition)
);

-- The consumers that have taken over from one that ran without handstamp, or are doing so.
CREATE TABLE handstamp.predecessors (
    consumer smallint NOT NULL,
    -- The predecessor's Kafka group. NULL if the consumer has only imported its ids.
    "group" text,
    -- The statement that inserts an id into the predecessor's table.
    claim text,
    -- Whether every process must run that statement, as it must until `consumers end-switch`.
    is_open boolean NOT NULL,
    PRIMARY KEY (consumer)
);

-- Each consumer's position in each Kafka partition. The guard advances it in the handler's transaction.
CREATE TABLE handstamp.progress (
    consumer smallint NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    cluster text NOT NULL,
    -- All zeros if the broker has no topic ids.
    topic_id uuid NOT NULL,
    -- A reset increments it, which fences older transactions.
    incarnation integer NOT NULL DEFAULT 1,
    -- The watermark: every offset below it has been processed.
    next bigint NOT NULL,
    -- The highest value that next has reached.
    passed bigint NOT NULL DEFAULT 0,
    -- Where a reset told the consumer to resume. A lower offset committed in Kafka is ignored.
    floor bigint NOT NULL DEFAULT 0,
    updated_at timestamptz NOT NULL DEFAULT now(),
    -- Offsets at or above next that were processed out of order, with the log's gaps before them.
    ahead int8multirange NOT NULL DEFAULT '{}'::int8multirange,
    -- The value of next when a worker last began to read a backlog.
    started bigint,
    -- How many workers in a row began there. Repeated starts suggest that a message crashes the worker.
    starts integer NOT NULL DEFAULT 0,
    -- The offset that last ran alone, to find that message.
    crashed bigint,
    -- How often it crashed a worker, not counting the one in handled_by.
    crashes integer NOT NULL DEFAULT 0,
    -- The process that began to handle it and has not reported back.
    handled_by bigint,
    -- Offsets below passed that were never read, because the consumer started or was reset past them.
    skipped int8multirange NOT NULL DEFAULT '{}'::int8multirange,
    -- Where a truncated log ended, below next. The partition is halted until a reset.
    log_end bigint,
    -- The newest fetched record, which detects log truncation. Big endian: fetch position (8 bytes), offset (8), leader
    -- epoch (4), digest (8).
    anchor bytea,
    PRIMARY KEY (consumer, topic, partition),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
) WITH (fillfactor=50);

-- The queues that each consumer reads, for retention, recovery and status. All times are inbox times.
CREATE TABLE handstamp.queues (
    consumer smallint NOT NULL,
    source text NOT NULL,
    added_at integer NOT NULL,
    -- When a worker last reported the queue.
    seen_at integer NOT NULL,
    -- Every message sent before this time has been acknowledged.
    caught_up_at integer,
    -- How long the broker retains a message.
    window_seconds bigint,
    -- A JSON array of strings.
    warnings text NOT NULL,
    -- Distinguishes queues with the same name. Null if only an older release has read the queue.
    server text,
    -- The consumer group, if the broker has groups.
    "group" text,
    -- Where reading resumes if the broker loses the group.
    bookmark text,
    -- The most ordered messages that a worker may have in flight, and so return to the broker.
    prefetch integer,
    -- How many workers in a row began to receive and crashed before their first messages were safe.
    starts integer NOT NULL DEFAULT 0,
    -- How many messages waited in the broker at probed_at.
    backlog bigint,
    probed_at integer,
    -- When a worker last had a message in flight.
    active_at integer,
    -- The run of the database server on which a worker last opened the group. See `ServerRun`. Null on SQLite.
    server_started_ms bigint,
    timeline text,
    PRIMARY KEY (consumer, source)
);

-- Spaces out each consumer's external calls across processes.
CREATE TABLE handstamp.rate_limits (
    -- The time of the last permit, in Unix microseconds.
    last_micros bigint NOT NULL,
    consumer smallint NOT NULL,
    PRIMARY KEY (consumer)
);

-- The first Avro record or Protobuf message that a handler took from a topic. Another one may have the same fields.
CREATE TABLE handstamp.record_types (
    consumer smallint NOT NULL,
    -- Empty for messages that are not from Kafka. With the suffix ' by name', the row has a Protobuf message's full name.
    -- With ' after ' and an Avro alias, it has the name that replaced the alias.
    topic text NOT NULL,
    name text NOT NULL,
    PRIMARY KEY (consumer, topic)
);

-- Each destination's route, and the lease that lets one relay at a time send to it. Kafka's relays lock `outbox_shards`
-- instead of taking the lease.
CREATE TABLE handstamp.relay_leases (
    -- A sink's name, or 'kafka'.
    destination text NOT NULL,
    holder uuid,
    expires_at timestamptz NOT NULL DEFAULT '-infinity'::timestamp with time zone,
    -- Until when no relay may take the lease, because an operator's command is waiting for it.
    paused_until timestamptz NOT NULL DEFAULT '-infinity'::timestamp with time zone,
    -- The cluster and partitioner that all of the destination's relays must use.
    route text,
    -- Whether an operator or a publishing worker chose the route.
    is_claimed boolean NOT NULL DEFAULT false,
    -- The route of a relay that disagrees, valid until other_until.
    other_route text,
    other_until timestamptz,
    -- One line for each cluster that a relay found: its id, a space and its bootstrap servers.
    addresses text NOT NULL DEFAULT ''::text,
    PRIMARY KEY (destination)
);

-- Handler results and replies, for callers that resubmit a message. They are pruned with their inbox keys.
CREATE TABLE handstamp.results (
    consumer smallint NOT NULL,
    -- A copy of `inbox.at`. The result is valid only while the two match.
    at integer NOT NULL,
    event_key bytea NOT NULL,
    -- JSON.
    result text NOT NULL,
    -- For the reply to a request, the first 16 bytes of the SHA-256 of the caller's id.
    caller bytea,
    PRIMARY KEY (consumer, event_key),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
);

-- `results::delete_batch` prunes the oldest results.
CREATE INDEX results_at ON handstamp.results
    (consumer, at);

-- `result_erasure::erase` and `last_without_caller` find results by caller.
CREATE INDEX results_caller ON handstamp.results
    (consumer, caller, at);

-- Events for destinations other than Kafka, with columns as in `outbox`.
CREATE TABLE handstamp.sink_outbox (
    -- Starts above the ids of `outbox`, so that an id identifies one event.
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY (START WITH 1000000000000001),
    written_at timestamptz NOT NULL DEFAULT now(),
    retry_at timestamptz,
    consumer smallint NOT NULL,
    -- The sink's name.
    destination text NOT NULL,
    event_id text NOT NULL,
    topic text NOT NULL,
    message_key bytea,
    payload bytea,
    headers bytea NOT NULL,
    error text,
    PRIMARY KEY (id)
);

-- As `outbox_keys`.
CREATE INDEX sink_outbox_keys ON handstamp.sink_outbox
    (destination, hashtextextended(topic, 0::bigint),
     (CASE WHEN message_key IS NULL THEN '\x6e6f206b657920'::bytea || int8send(id) WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END), (id + 0))
    WHERE length(topic) >= 0;

-- `read_outbox` reads a sink's events in order. `depths` and `handstamp.poll` list the sinks that have events.
CREATE INDEX sink_outbox_next ON handstamp.sink_outbox
    (destination, id);

-- Each consumer's retention state, and the lease for pruning its keys. All times are inbox times.
CREATE TABLE handstamp.sweeps (
    consumer smallint NOT NULL,
    -- The minimum retention, set by the worker that started last. Null retains keys indefinitely.
    window_seconds bigint,
    -- The holder of the lease, which expires at held_until.
    sweeper text,
    held_until integer,
    -- When the next sweep is due. 0 means immediately.
    due integer NOT NULL DEFAULT 0,
    -- The highest cutoff below which keys were pruned, or null if none were.
    forgotten_before integer,
    -- The time of the oldest key left by the last complete sweep, which ended at swept_at.
    oldest integer,
    swept_at integer,
    PRIMARY KEY (consumer),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
) WITH (fillfactor=50);

-- Delayed jobs and events, and schedules. Firing moves a timer to `dead_letters` or an outbox in one transaction. A
-- schedule stays, and submits a job for each period. Times are Unix milliseconds.
CREATE TABLE handstamp.timers (
    -- When it fires. A schedule has 253402300799000, in the year 9999, and fires at `next_ms`.
    due_ms bigint NOT NULL,
    -- The failed attempts of a postponed job.
    attempts integer NOT NULL DEFAULT 0,
    -- A job's consumer, or 0 for an event.
    consumer smallint NOT NULL,
    -- The consumer that set it, or 0 for application code.
    publisher smallint NOT NULL,
    id text COLLATE "C" NOT NULL,
    -- Empty for a job, as is topic.
    destination text NOT NULL,
    topic text NOT NULL,
    -- The name by which it is replaced or cancelled, if any. Empty for a schedule that an attribute declares.
    name text,
    -- The id of its next job or event.
    event_id text NOT NULL,
    message_key bytea,
    payload bytea,
    headers bytea NOT NULL,
    -- As `outbox.cluster`.
    cluster text,
    -- A small hash of its tenant or its key, or 0. Each hash gets a round-robin share.
    turn integer NOT NULL DEFAULT 0,
    -- How it repeats, or null if it fires once. The remaining columns apply only to schedules.
    schedule text,
    -- When the next period is due.
    next_ms bigint NOT NULL DEFAULT 0,
    -- For a fixed time of day, that period on its time zone's clock.
    local_ms bigint NOT NULL DEFAULT 0,
    -- How far a test has moved the schedule's clock ahead of the database's.
    ahead_ms bigint NOT NULL DEFAULT 0,
    -- Unused. A statement of 0.2 names it on SQLite.
    missed bigint NOT NULL DEFAULT 0,
    -- Until when no other schedule may replace a declared one. The workers that declare it renew this.
    declared_until bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (id)
) WITH (autovacuum_vacuum_scale_factor=0.02, autovacuum_vacuum_threshold=1000);

-- `timers::fire`, `handstamp.poll_timers` and `oldest_due` find due timers.
CREATE INDEX timers_due ON handstamp.timers
    (due_ms, id);

-- `JobKeys::find` and `close_job` find a delayed job by its id.
CREATE INDEX timers_job ON handstamp.timers
    (substr(event_id, 1, 256) COLLATE "C")
    WHERE consumer <> 0 AND schedule IS NULL;

-- `timers::fire` checks that no earlier timer has the same key. A whole key might not fit in an index entry.
CREATE INDEX timers_key ON handstamp.timers
    (substr(message_key, 1, 256), due_ms, id)
    WHERE message_key IS NOT NULL;

-- `timers::set` replaces a named timer, and `handstamp.find_timer` and `handstamp.cancel_timer` look it up.
CREATE UNIQUE INDEX timers_name ON handstamp.timers
    (name, consumer, destination, topic)
    WHERE name IS NOT NULL;

-- `schedules::fire`, `handstamp.poll_schedules` and `overdue` find a consumer's due schedules.
CREATE INDEX timers_repeating ON handstamp.timers
    (consumer, next_ms, id)
    WHERE due_ms = '253402300799000'::bigint;

-- `timers::fire` shares a batch among recipients and key hashes. The condition is always true, and keeps the planner
-- from using this index for other statements.
CREATE INDEX timers_turn ON handstamp.timers
    (consumer, destination, topic, turn, (due_ms + 0), id)
    WHERE turn >= 0;

-- The last applied version of each entity, for handlers with `newer` or `sequence`, and the permits of tenants.
CREATE TABLE handstamp.versions (
    -- A number, or a time in Unix nanoseconds.
    version bigint,
    consumer smallint NOT NULL,
    -- The entity's key, after one byte for the kind of version: 0 for a number, 1 for a time.
    -- After 2 or 3, a tenant's hash: `version` is then its last taken or reserved permit, in Unix microseconds.
    entity bytea NOT NULL,
    PRIMARY KEY (consumer, entity),
    FOREIGN KEY (consumer) REFERENCES handstamp.consumers(id)
) WITH (fillfactor=70);

-- The inbox with readable names, keys and times, for ad hoc queries.
CREATE VIEW handstamp.processed_messages AS
 SELECT c.name AS consumer,
        CASE get_byte(i.key, 0)
            WHEN 1 THEN encode(substr(i.key, 2), 'hex'::text)::uuid::text
            WHEN 2 THEN convert_from(substr(i.key, 2), 'UTF8'::name)
            ELSE encode(i.key, 'hex'::text)
        END AS message_id,
    '2020-01-01 00:00:00+00'::timestamp with time zone + i.at::double precision * '00:00:01'::interval AS processed_at
   FROM ( SELECT inbox.at,
            inbox.consumer,
            inbox.key
           FROM handstamp.inbox
        UNION ALL
         SELECT inbox_by_day.at,
            inbox_by_day.consumer,
            inbox_by_day.key
           FROM handstamp.inbox_by_day) i
     JOIN handstamp.consumers c ON c.id = i.consumer;

-- Public: the unfinished jobs, including delayed and failed ones.
CREATE VIEW handstamp.unfinished_jobs AS
 SELECT c.name AS consumer,
    j.id,
    j.key,
    j.state,
    j.attempts,
    j.last_error,
    j.is_unknown OR ((c.id, j.event_key) IN ( SELECT leases.consumer,
            leases.event_key
           FROM handstamp.leases
          WHERE leases.open_calls > 0 OR leases.confirmed)) OR ((c.name || ':'::text) || j.id IN ( SELECT leases.idempotency_key
           FROM handstamp.leases
          WHERE leases.open_calls > 0 OR leases.confirmed)) AS may_have_acted,
    j.run_at,
    j.payload,
    j.failure_job,
    j.row_number
   FROM ( SELECT dead_letters.consumer,
            dead_letters.event_key,
            dead_letters.message_key AS key,
            dead_letters.attempts + dead_letters.replays AS attempts,
            dead_letters.payload,
            dead_letters.failure_job,
            dead_letters.id AS row_number,
                CASE
                    WHEN substr(dead_letters.headers, 1, 14) = decode('000000086576656e745f69640000'::text, 'hex'::text) AND dead_letters.source = 'apply'::text AND (dead_letters.reason = 'stored'::text OR dead_letters.was_stored) THEN convert_from(substr(dead_letters.headers, 17, get_byte(dead_letters.headers, 14) * 256 + get_byte(dead_letters.headers, 15)), 'UTF8'::name) COLLATE "default"
                    ELSE NULL::text
                END AS id,
                CASE
                    WHEN dead_letters.taken > 0 AND dead_letters.replay_at > statement_timestamp() THEN 'running'::text
                    WHEN dead_letters.replay_at IS NULL AND dead_letters.replay_error = 'stopped by an operator'::text THEN 'stopped'::text
                    WHEN dead_letters.failed_build IS NOT NULL AND dead_letters.failure_job IS NULL AND dead_letters.parked_at > (now() - '168:00:00'::interval) THEN 'retrying'::text
                    WHEN dead_letters.replay_at IS NULL AND (dead_letters.reason <> ALL (ARRAY['blocked'::text, 'early'::text])) THEN 'failed'::text
                    WHEN (dead_letters.attempts + dead_letters.replays) > 0 THEN 'retrying'::text
                    ELSE 'waiting'::text
                END AS state,
            NULLIF(COALESCE(NULLIF(dead_letters.replay_error, 'stopped by an operator'::text), dead_letters.error), ''::text) AS last_error,
            dead_letters.reason = ANY (ARRAY['unknown'::text, 'transaction_ended_by_handler'::text]) AS is_unknown,
                CASE
                    WHEN dead_letters.taken = 0 THEN dead_letters.replay_at
                    ELSE NULL::timestamp with time zone
                END AS run_at
           FROM handstamp.dead_letters
          WHERE dead_letters.closed_at IS NULL
        UNION ALL
         SELECT timers.consumer,
            '\x'::bytea,
            timers.message_key,
            timers.attempts,
            timers.payload,
            NULL::text,
            NULL::bigint,
            timers.event_id,
                CASE
                    WHEN timers.attempts > 0 THEN 'retrying'::text
                    ELSE 'waiting'::text
                END AS "case",
            NULL::text,
            false,
            to_timestamp((timers.due_ms::numeric / 1000.0)::double precision) AS to_timestamp
           FROM handstamp.timers
          WHERE timers.consumer <> 0 AND timers.schedule IS NULL) j
     JOIN handstamp.consumers c ON c.id = j.consumer
  WHERE j.id IS NOT NULL;

-- Locks a row, so that a commit that wrote nothing waits for a synchronous standby.
-- Called by `handstamp.is_new_job` and `jobs::comparison`.
CREATE OR REPLACE FUNCTION handstamp.await_standby(of_consumer text)
 RETURNS boolean
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
BEGIN
    IF current_setting('synchronous_standby_names') <> '' THEN
        PERFORM FROM handstamp.consumers WHERE name = of_consumer FOR KEY SHARE;
    END IF;
    RETURN true;
END $function$;

-- Deletes a named timer and returns its id. Called by `timers::cancel`.
CREATE OR REPLACE FUNCTION handstamp.cancel_timer(
    of_name text,
    of_consumer text,
    of_destination text,
    of_topic text
)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target int2 := CASE WHEN of_consumer IS NULL THEN 0 ELSE (SELECT id FROM handstamp.consumers WHERE name = of_consumer) END;
BEGIN
    RETURN QUERY DELETE FROM handstamp.timers
                 WHERE name = of_name AND consumer = target AND destination = of_destination AND topic = of_topic
                 RETURNING id;
END $function$;

-- As `canonical::write`. Called by `handstamp.payload_hash`.
CREATE OR REPLACE FUNCTION handstamp.canonical_json(document jsonb)
 RETURNS text
 LANGUAGE plpgsql
 IMMUTABLE STRICT
AS $function$
DECLARE
    plain pg_catalog.text;
    digits pg_catalog.text;
BEGIN
    CASE jsonb_typeof(document)
    WHEN 'object' THEN
        RETURN (SELECT concat('{', string_agg(to_jsonb(key)::text || ':' || handstamp.canonical_json(value), ',' ORDER BY key COLLATE "C"), '}')
                FROM jsonb_each(document));
    WHEN 'array' THEN
        RETURN (SELECT concat('[', string_agg(handstamp.canonical_json(value), ',' ORDER BY place), ']')
                FROM jsonb_array_elements(document) WITH ORDINALITY AS element (value, place));
    WHEN 'number' THEN
        plain := trim_scale(abs(document::numeric))::text;
        digits := btrim(replace(plain, '.', ''), '0');
        IF abs(document::numeric) >= 1e21 OR starts_with(plain, '0.000000') THEN
            plain := rtrim(overlay(digits PLACING '.' FROM 2 FOR 0), '.')
                || CASE WHEN starts_with(plain, '0.') THEN 'e-' || (length(plain) - length(digits) - 1)
                        ELSE 'e+' || (length(split_part(plain, '.', 1)) - 1) END;
        END IF;
        RETURN CASE WHEN document::numeric < 0 THEN '-' || plain ELSE plain END;
    ELSE RETURN document::text;
    END CASE;
END $function$;

-- Claims the key of one message that nothing holds back, so that a text query can send BEGIN and the claim together.
-- Returns null and leaves no key in any other case, which the general claim then handles. `claim_one` reads the result.
--
-- `of_topic` is null if progress is not tracked. Otherwise the progress row must cover `acknowledged` and `relied`, and
-- must not have the message's offset. `lock_ms` replaces the lock timeout once the key is claimed.
--
-- `job` is the row of a leased job, which nothing holds back. It must pass the test of `count_runnable` with `tried`.
--
-- A chain's later claims pass the consumer's id as `owner`, and the transaction's `settings`. They check neither the
-- consumer's name nor the progress row's identity.
CREATE OR REPLACE FUNCTION handstamp.claim_one(
    of_name text,
    definition text,
    by_day boolean,
    event_key bytea,
    raw_hash bigint,
    canonical_hash bigint,
    key_hash integer,
    order_keys bytea[],
    unit_lock bigint,
    of_topic text,
    of_cluster text,
    of_topic_id uuid,
    of_partition integer,
    of_incarnation bigint,
    of_offset bigint,
    acknowledged bigint,
    relied int8multirange,
    lock_ms text,
    job bigint DEFAULT NULL::bigint,
    tried integer DEFAULT NULL::integer,
    owner smallint DEFAULT NULL::smallint,
    settings text[] DEFAULT NULL::text[]
)
 RETURNS text[]
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
DECLARE
    is_new boolean;
    unused pg_catalog.text;
BEGIN
    IF owner IS NOT NULL THEN
        unused := concat(
            set_config('synchronous_commit', settings[1], true), set_config('statement_timeout', settings[2], true),
            set_config('lock_timeout', settings[3], true), set_config('idle_in_transaction_session_timeout', settings[4], true),
            set_config('client_connection_check_interval', settings[5], true));
    -- Citus needs the general claim's checks.
    ELSIF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL OR current_setting('handstamp.unit_was_busy', true) = 'on' THEN
        RETURN NULL;
    ELSE
        SELECT id INTO owner FROM handstamp.consumers
        WHERE name = of_name AND key_definition = definition AND (of_topic IS NULL OR (
            SELECT cluster = of_cluster AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged
                   AND passed <= of_offset AND NOT ahead @> of_offset
                   AND (isempty(relied) OR ahead + int8multirange(int8range(NULL, next)) @> relied)
            FROM handstamp.progress
            WHERE consumer = id AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
            ORDER BY partition DESC LIMIT 1));
        IF NOT FOUND THEN RETURN NULL; END IF;
    END IF;
    -- As `units::try_lock`.
    IF NOT pg_try_advisory_xact_lock_shared(unit_lock) THEN
        unused := set_config('handstamp.unit_was_busy', 'on', true);
        RETURN NULL;
    ELSIF by_day THEN
        INSERT INTO handstamp.inbox_by_day (at, consumer, key, fingerprint, canonical, message_key)
        VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
        ON CONFLICT DO NOTHING;
    ELSE
        INSERT INTO handstamp.inbox (at, consumer, key, fingerprint, canonical, message_key)
        VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
        ON CONFLICT DO NOTHING;
    END IF;
    is_new := FOUND;
    -- These come last, because the insert may have waited for a transaction that changed their answer. A move of the keys
    -- changes the definition, and then waits only for the transactions that have inserted.
    IF job IS NULL THEN
        PERFORM FROM handstamp.consumers WHERE id = owner AND key_definition = definition
            AND NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = owner AND order_key = ANY (order_keys))
            AND NOT EXISTS (SELECT FROM handstamp.dead_letters d
                            WHERE d.consumer = owner AND d.event_key = claim_one.event_key
                              AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent')))
            AND (of_topic IS NULL OR (
                SELECT passed <= of_offset AND NOT ahead @> of_offset FROM handstamp.progress
                WHERE consumer = owner AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
                ORDER BY partition DESC LIMIT 1));
    ELSE
        PERFORM FROM handstamp.dead_letters
        WHERE id = job AND (closed_at IS NULL AND replays + overtaken = tried AND replay_at IS NOT NULL
                            AND (taken > 0 OR replay_at <= now())) IS TRUE
          AND (SELECT key_definition FROM handstamp.consumers WHERE id = owner) = definition;
    END IF;
    IF FOUND THEN
        RETURN ARRAY[owner::text, is_new::text, pg_current_xact_id()::text, current_setting('transaction_isolation'),
                     CASE WHEN lock_ms IS NULL THEN current_setting('lock_timeout') ELSE set_config('lock_timeout', lock_ms, true) END,
                     current_setting('deadlock_timeout')];
    ELSIF is_new AND by_day THEN
        DELETE FROM handstamp.inbox_by_day WHERE consumer = owner AND key = event_key;
    ELSIF is_new THEN
        DELETE FROM handstamp.inbox WHERE consumer = owner AND key = event_key;
    END IF;
    RETURN NULL;
END $function$;

-- Locks a daily table against claims. Returns its key count and latest claim time, or no row if a key was claimed at or
-- after the retention cutoff `horizon`. Called by `close_day`.
CREATE OR REPLACE FUNCTION handstamp.close_day(
    consumer smallint,
    day date,
    horizon integer,
    OUT keys bigint,
    OUT youngest integer
)
 RETURNS SETOF record
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '500ms'
AS $function$
BEGIN
    EXECUTE format('LOCK TABLE handstamp.%I IN SHARE MODE', handstamp.day_table(consumer, day));
    EXECUTE format('SELECT count(*), max(at) FROM handstamp.%I', handstamp.day_table(consumer, day))
        INTO keys, youngest;
    IF youngest IS NULL OR youngest < horizon THEN
        RETURN NEXT;
    END IF;
END $function$;

-- Closes or deletes applied rows of `dead_letters`, then schedules each blocked key's next row or unblocks the key.
-- Leases the rows in `kept`, which the worker runs next. Returns whether all rows were open. Called by `close_applied`.
CREATE OR REPLACE FUNCTION handstamp.close_held(
    letters bigint[],
    outcomes text[],
    kept bigint[],
    lease double precision,
    stopped text
)
 RETURNS boolean
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
DECLARE
    run record;
    owner int2;
    keys bytea[] := '{}';
    blocked_key bytea;
    result text;
    head int8;
    changed int8;
    closed int8 := 0;
    has_stored boolean := false;
BEGIN
    FOR run IN SELECT consumer, order_key, max(id) AS last, bool_or(reason = 'stored') AS is_stored
               FROM handstamp.dead_letters WHERE id = ANY (letters) GROUP BY 1, 2 ORDER BY 2
    LOOP
        has_stored := has_stored OR run.is_stored;
        CONTINUE WHEN run.order_key IS NULL;
        CONTINUE WHEN NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = run.consumer AND order_key = run.order_key);
        owner := run.consumer;
        keys := keys || run.order_key;
        -- Only a key that may be unblocked has to wait for the transactions that park behind it.
        PERFORM FROM handstamp.dead_letters
        WHERE consumer = owner AND order_key BETWEEN run.order_key AND run.order_key AND closed_at IS NULL AND id > run.last
        ORDER BY order_key DESC, id DESC LIMIT 1;
        IF NOT FOUND THEN
            UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = owner AND order_key = run.order_key;
        END IF;
    END LOOP;

    -- IS TRUE hides a condition from the partial indexes, which cannot look up an id.
    IF has_stored THEN
        DELETE FROM handstamp.dead_letters WHERE id = ANY (letters) AND (reason = 'stored' AND closed_at IS NULL) IS TRUE;
        GET DIAGNOSTICS closed = ROW_COUNT;
    END IF;
    IF closed < cardinality(letters) THEN
        FOR result IN SELECT DISTINCT unnest(outcomes) LOOP
            UPDATE handstamp.dead_letters
            SET closed_at = now(), outcome = result, replay_at = NULL, erased_at = now(), payload = NULL, headers = '',
                message_key = NULL, message_id = NULL, turn = NULL, tenant = NULL, timer_name = NULL, error = 'erased',
                replay_error = NULL, relay_error = NULL
            WHERE id = ANY (ARRAY(SELECT letter FROM unnest(letters, outcomes) AS given (letter, its) WHERE its = result))
              AND (closed_at IS NULL AND (failure_job IS NULL OR replay_at IS NOT NULL)) IS TRUE;
            GET DIAGNOSTICS changed = ROW_COUNT;
            closed := closed + changed;
        END LOOP;
    END IF;

    FOREACH blocked_key IN ARRAY keys LOOP
        FOR pass IN 1..2 LOOP
            SELECT id INTO head FROM handstamp.dead_letters
            WHERE consumer = owner AND order_key BETWEEN blocked_key AND blocked_key AND closed_at IS NULL
            ORDER BY order_key, id LIMIT 1 FOR UPDATE;
            EXIT WHEN head IS NOT NULL OR pass = 2;
            -- An operator may have dropped the successors since they were seen.
            UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = owner AND order_key = blocked_key;
        END LOOP;
        IF head IS NULL THEN
            DELETE FROM handstamp.blocked WHERE consumer = owner AND order_key = blocked_key;
        ELSE
            UPDATE handstamp.dead_letters SET replay_at = now(), replay_error = NULL, taken = 0
            WHERE id = head AND (reason = 'blocked' AND replay_at IS NULL AND replay_error IS DISTINCT FROM stopped) IS TRUE;
        END IF;
    END LOOP;

    IF cardinality(kept) > 0 THEN
        UPDATE handstamp.dead_letters SET replay_at = clock_timestamp() + make_interval(secs => lease), taken = greatest(taken, 1)
        WHERE id = ANY (kept) AND (replay_at <= now()) IS TRUE;
    END IF;
    RETURN closed = cardinality(letters);
END $function$;

-- Closes a job's rows except `spared`, turns its timers into closed rows, and returns those rows. Called by `close_job`.
CREATE OR REPLACE FUNCTION handstamp.close_job(
    owner bigint,
    job_key bytea,
    inbox_key bytea,
    job_id text,
    spared bigint,
    accepts_doubt boolean
)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    ids int8[];
    timer_ids text[];
    locked int8[] := '{}';
    locked_timers text[] := '{}';
BEGIN
    -- The job may move between the tables while this waits for a lock.
    LOOP
        SELECT ARRAY(SELECT id FROM handstamp.job_rows(owner, job_key, inbox_key) WHERE closed_at IS NULL AND id <> spared),
               ARRAY(SELECT id FROM handstamp.job_timers(owner, job_id)) INTO ids, timer_ids;
        EXIT WHEN ids <@ locked AND timer_ids <@ locked_timers;
        PERFORM FROM handstamp.timers WHERE id = ANY (timer_ids) ORDER BY id FOR UPDATE;
        PERFORM FROM handstamp.dead_letters WHERE id = ANY (ids) ORDER BY id FOR UPDATE;
        locked := ids;
        locked_timers := timer_ids;
    END LOOP;
    -- No call can begin now. An older snapshot would miss the call of a job that a worker had already leased.
    IF EXISTS (SELECT FROM handstamp.leases WHERE consumer = owner AND event_key = inbox_key AND (open_calls > 0 OR confirmed)
                 AND (NOT accepts_doubt OR locked_until > clock_timestamp()))
       OR NOT accepts_doubt AND EXISTS (
           SELECT FROM handstamp.job_rows(owner, job_key, inbox_key)
           WHERE failure_job IS NOT NULL OR reason IN ('unknown', 'transaction_ended_by_handler')
              OR closed_at IS NULL AND taken > 0 AND current_setting('transaction_isolation') <> 'read committed')
    THEN
        RETURN;
    END IF;
    RETURN QUERY UPDATE handstamp.dead_letters SET closed_at = now(), outcome = 'dropped', replay_at = NULL
                 WHERE id = ANY (ids) RETURNING id::text;
    RETURN QUERY WITH deleted AS (DELETE FROM handstamp.timers WHERE id = ANY (timer_ids) RETURNING *)
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, message_key, attempts, reason, error, closed_at, outcome)
        SELECT consumer, 'apply', sha256(uuid_send(gen_random_uuid())), inbox_key, payload,
               int4send(8) || 'event_id'::bytea || int4send(length(id_bytes)) || id_bytes || headers,
               message_key, attempts, 'stored', '', now(), 'dropped'
        FROM deleted, convert_to(job_id, 'UTF8') AS id_bytes RETURNING id::text;
    -- As `drop_rows`: the next job of the key needs a new due time for a scan to find it soon.
    ids := ARRAY(SELECT (SELECT id FROM handstamp.dead_letters
                         WHERE consumer = d.consumer AND order_key BETWEEN d.order_key AND d.order_key AND closed_at IS NULL
                         ORDER BY order_key, id LIMIT 1)
                 FROM handstamp.dead_letters d WHERE id = ANY (ids));
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters WHERE id = ANY (ids) AND (replay_at <= now() AND taken = 0) IS TRUE
                          FOR UPDATE SKIP LOCKED));
END $function$;

-- Counts the given rows that may still run. `tries` has each row's replays + overtaken as the worker read them. Called
-- by `are_unchanged`.
CREATE OR REPLACE FUNCTION handstamp.count_runnable(
    letters bigint[],
    tries integer[],
    is_leased boolean,
    stopped text
)
 RETURNS bigint
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
BEGIN
    RETURN (SELECT count(*) FROM unnest(letters, tries) AS expected (id, tried)
            WHERE (SELECT closed_at IS NULL AND replays + overtaken = tried
                          AND CASE WHEN replay_at IS NULL THEN reason IN ('blocked', 'early') AND replay_error IS DISTINCT FROM stopped
                                   ELSE taken > 0 OR replay_at <= now() OR NOT is_leased END
                   FROM handstamp.dead_letters d WHERE d.id = expected.id));
END $function$;

-- Returns the name of a daily table or, without a day, of the consumer's partition.
CREATE OR REPLACE FUNCTION handstamp.day_table(consumer smallint, day date DEFAULT NULL::date)
 RETURNS text
 LANGUAGE sql
 IMMUTABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$ SELECT 'inbox_by_day_' || consumer || COALESCE('_' || to_char(day, 'YYYYMMDD'), '') $function$;

-- Lists the days for which a consumer has tables. Called by `days`.
CREATE OR REPLACE FUNCTION handstamp.days(consumer smallint)
 RETURNS SETOF date
 LANGUAGE sql
 STABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
    SELECT to_date(right(child.relname, 8), 'YYYYMMDD')
    FROM pg_inherits
    JOIN pg_class child ON child.oid = inhrelid
    WHERE inhparent = to_regclass('handstamp.' || handstamp.day_table(consumer))
$function$;

-- Drops a daily table if it is empty, and returns whether it did. Called by `drop_day`.
CREATE OR REPLACE FUNCTION handstamp.drop_day(consumer smallint, day date)
 RETURNS boolean
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '200ms'
AS $function$
DECLARE
    parent pg_catalog.text := handstamp.day_table(consumer);
    child pg_catalog.text := handstamp.day_table(consumer, day);
    empty pg_catalog.bool;
BEGIN
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', parent);
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', child);
    EXECUTE format('SELECT NOT EXISTS (SELECT FROM handstamp.%I)', child) INTO empty;
    IF empty THEN
        EXECUTE format('DROP TABLE handstamp.%I', child);
    END IF;
    RETURN empty;
END $function$;

-- Truncates a daily table after `handstamp.close_day`. Unlike a drop, this does not block the consumer's other days.
-- Called by `empty_day`.
CREATE OR REPLACE FUNCTION handstamp.empty_day(consumer smallint, day date)
 RETURNS void
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '500ms'
AS $function$
BEGIN
    EXECUTE format('TRUNCATE handstamp.%I', handstamp.day_table(consumer, day));
END $function$;

-- Validates headers, and encodes them as `dead_letters.headers`. Called by `handstamp.write_job`, `handstamp.publish`
-- and `handstamp.publish_bytes`.
CREATE OR REPLACE FUNCTION handstamp.encode_headers(headers jsonb)
 RETURNS bytea
 LANGUAGE plpgsql
 IMMUTABLE STRICT
AS $function$
DECLARE
    entries pg_catalog.jsonb;
    entry pg_catalog.jsonb;
    parts pg_catalog.bytea[] := '{}';
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'headers must be a JSON object of strings, without `event_id`';
    END IF;
    -- For a few headers, this loop costs less than a query.
    entries := jsonb_path_query_array(headers, 'strict $.keyvalue()');
    FOR place IN 0 .. jsonb_array_length(entries) - 1 LOOP
        entry := entries -> place;
        IF jsonb_typeof(entry -> 'value') <> 'string' OR entry -> 'key' = '"event_id"' THEN
            RAISE invalid_parameter_value USING MESSAGE = format(
                'headers must be a JSON object of strings, without `event_id`: header %s is %s', entry -> 'key',
                CASE WHEN entry -> 'key' = '"event_id"' THEN 'reserved; pass `id` instead'
                     ELSE 'a JSON ' || jsonb_typeof(entry -> 'value') END);
        END IF;
        parts := array_append(parts, convert_to(entry ->> 'key', 'UTF8'));
        parts := array_append(parts, convert_to(entry ->> 'value', 'UTF8'));
    END LOOP;
    -- After 20 bytes, an array's binary form has each element's length and bytes.
    RETURN substr(array_send(parts), 21);
END $function$;

-- Deletes leases, and returns false at the first whose token has changed. Called by `calls::delete`.
CREATE OR REPLACE FUNCTION handstamp.end_calls(effects bytea[], tokens bigint[])
 RETURNS boolean
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
AS $function$
BEGIN
    FOR lease IN 1..cardinality(effects) LOOP
        DELETE FROM handstamp.leases WHERE effect = effects[lease] AND token = tokens[lease];
        IF NOT FOUND THEN RETURN false; END IF;
    END LOOP;
    RETURN true;
END $function$;

-- Returns the rows, timers and inbox keys that are stored under these jobs' ids or digests. Called by `comparison::find`,
-- `insert_job` and `handstamp.is_new_job`.
CREATE OR REPLACE FUNCTION handstamp.find_jobs(of_consumer text, job_ids text[], digests bytea)
 RETURNS TABLE(place bigint, state text, row_id bigint, name text, payload bytea, job_key bytea, headers bytea, fingerprint bigint, canonical bigint)
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
#variable_conflict use_column
DECLARE
    owner pg_catalog.int2;
    definition pg_catalog.text;
    by_id boolean;
    keys pg_catalog.bytea[];
    inbox_keys pg_catalog.bytea[];
    copy pg_catalog.record;
    is_called boolean;
BEGIN
    -- A role that may only insert leaves the comparison to the inbox.
    IF NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN RETURN; END IF;
    SELECT c.id, c.key_definition INTO owner, definition FROM handstamp.consumers c WHERE c.name = of_consumer;
    by_id := handstamp.has_job_ids(owner, definition);
    -- Until a worker has declared the handler's options, the id also finds the rows that 0.1 stored under other digests.
    IF by_id OR definition LIKE '%header("event_id")%' AND definition NOT LIKE '(%'
                AND NOT EXISTS (SELECT FROM handstamp.job_options WHERE consumer = owner AND on_reuse IS NOT NULL) THEN
        keys := ARRAY(SELECT CASE WHEN length(key) > 65 THEN E'\\005'::bytea || sha256(key) ELSE key END
                      FROM unnest(job_ids) AS id, LATERAL (SELECT E'\\002'::bytea || convert_to(id, 'UTF8') AS key) AS k);
        inbox_keys := keys;
        IF starts_with(definition, 'uuid(') THEN
            inbox_keys := ARRAY(SELECT handstamp.job_inbox_key(definition, key) FROM unnest(keys) AS key);
        END IF;
    END IF;
    FOR copy IN
        SELECT j.place, d.* FROM unnest(keys, inbox_keys) WITH ORDINALITY AS j (key, inbox_key, place), LATERAL (
            SELECT * FROM handstamp.dead_letters
            WHERE consumer = owner AND event_key = ANY (ARRAY[j.key, j.inbox_key]) AND source = 'apply' AND length(event_key) > 0
              AND (reason = 'stored' OR was_stored AND reason <> 'collision') IS TRUE OFFSET 0) AS d
        UNION ALL
        SELECT j.place, d.* FROM generate_series(1, length(digests)::int8 / 32) AS j (place), LATERAL (
            SELECT * FROM handstamp.dead_letters
            WHERE consumer = owner AND source = 'apply' AND payload_digest = substr(digests, j.place::int4 * 32 - 31, 32)
              AND "offset" IS NULL OFFSET 0) AS d
        WHERE NOT by_id
    LOOP
        is_called := false;
        IF copy.replay_at IS NULL AND has_table_privilege('handstamp.leases'::regclass, 'SELECT') THEN
            is_called := EXISTS (SELECT FROM handstamp.leases
                                 WHERE consumer = owner AND event_key = copy.event_key AND (open_calls > 0 OR confirmed));
        END IF;
        state := CASE
            WHEN copy.failure_job IS NOT NULL AND copy.replay_at IS NULL THEN 'decided'
            WHEN copy.outcome <> 'dropped' THEN CASE WHEN is_called THEN 'waiting' END
            WHEN copy.replay_at IS NOT NULL THEN
                CASE WHEN copy.taken + copy.attempts = 0 AND copy.replay_at > clock_timestamp() THEN 'postponed' ELSE 'waiting' END
            WHEN is_called THEN 'decided'
            WHEN copy.outcome = 'dropped' THEN 'cancelled'
            WHEN copy.reason IN ('unknown', 'transaction_ended_by_handler') OR copy.replay_error = 'stopped by an operator' THEN 'decided'
            WHEN copy.failed_build IS NOT NULL AND copy.parked_at > now() - interval '168 hours' THEN 'waiting'
            WHEN copy.reason IN ('blocked', 'early') THEN 'waiting' ELSE 'failed' END;
        IF state = 'cancelled' AND has_table_privilege('handstamp.sweeps'::regclass, 'SELECT') THEN
            CONTINUE WHEN EXISTS (SELECT FROM handstamp.sweeps
                                  WHERE consumer = owner AND copy.closed_at < now() - make_interval(secs => window_seconds));
        END IF;
        CONTINUE WHEN state IS NULL;
        place := copy.place; row_id := copy.id; name := copy.timer_name;
        payload := copy.payload; job_key := copy.message_key; headers := copy.headers;
        RETURN NEXT;
    END LOOP;
    IF by_id IS NOT TRUE THEN RETURN; END IF;
    IF has_table_privilege('handstamp.timers'::regclass, 'SELECT') THEN
        RETURN QUERY SELECT j.place, 'timer', NULL::int8, t.name, t.payload, t.message_key, t.headers, NULL::int8, NULL::int8
        FROM unnest(job_ids) WITH ORDINALITY AS j (job_id, place), LATERAL (
            SELECT * FROM handstamp.timers
            WHERE substr(event_id, 1, 256) COLLATE "C" = substr(job_id, 1, 256) COLLATE "C" AND consumer <> 0 AND schedule IS NULL
              AND (consumer = owner AND event_id = job_id COLLATE "default") IS TRUE OFFSET 0) AS t;
    END IF;
    IF NOT has_table_privilege('handstamp.inbox'::regclass, 'SELECT') THEN RETURN; END IF;
    -- Citus cannot join a distributed inbox with other tables.
    IF definition LIKE '%, by day' THEN
        FOR copy IN SELECT key, fingerprint, canonical FROM handstamp.inbox_by_day WHERE consumer = owner AND key = ANY (inbox_keys) LOOP
            RETURN QUERY SELECT unnest(array_positions(inbox_keys, copy.key))::int8, 'applied', NULL::int8, NULL, NULL::bytea,
                                NULL::bytea, NULL::bytea, copy.fingerprint, copy.canonical;
        END LOOP;
    ELSE
        FOR copy IN SELECT key, fingerprint, canonical FROM handstamp.inbox WHERE consumer = owner AND key = ANY (inbox_keys) LOOP
            RETURN QUERY SELECT unnest(array_positions(inbox_keys, copy.key))::int8, 'applied', NULL::int8, NULL, NULL::bytea,
                                NULL::bytea, NULL::bytea, copy.fingerprint, copy.canonical;
        END LOOP;
    END IF;
END $function$;

-- Returns the open row in which a webhook's event is kept. Called by `Consumer::receive`.
CREATE OR REPLACE FUNCTION handstamp.find_kept(owner smallint, digest bytea)
 RETURNS bigint
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
BEGIN
    RETURN (SELECT id FROM handstamp.dead_letters
            WHERE consumer = owner AND source = 'apply' AND payload_digest = digest AND "offset" IS NULL
              AND (closed_at IS NULL AND reason <> 'transaction_ended_by_handler') IS TRUE);
END $function$;

-- Returns a row if each of the concatenated 32-byte digests has an open row in `dead_letters`. Called by `resubmit` and
-- `notify_of_job`.
CREATE OR REPLACE FUNCTION handstamp.find_open(of_consumer text, of_source text, digests bytea)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    RETURN QUERY SELECT ''::text FROM generate_series(1, length(digests), 32) AS start,
        LATERAL (SELECT closed_at FROM handstamp.dead_letters
                 WHERE consumer = target AND source = of_source AND payload_digest = substr(digests, start, 32)
                   AND "offset" IS NULL LIMIT 1) AS found_row
        HAVING 32 * count(*) FILTER (WHERE found_row.closed_at IS NULL) = length(digests);
END $function$;

-- Returns a named timer's event id. Called by `timers::set`.
CREATE OR REPLACE FUNCTION handstamp.find_timer(
    of_name text,
    of_consumer text,
    of_destination text,
    of_topic text
)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target int2 := CASE WHEN of_consumer IS NULL THEN 0 ELSE (SELECT id FROM handstamp.consumers WHERE name = of_consumer) END;
BEGIN
    RETURN QUERY SELECT event_id FROM handstamp.timers
                 WHERE name = of_name AND consumer = target AND destination = of_destination AND topic = of_topic;
END $function$;

-- Returns the lower bound of a day's keys: the byte 1 for a UUID, then Unix milliseconds in six bytes.
CREATE OR REPLACE FUNCTION handstamp.first_key(day date)
 RETURNS bytea
 LANGUAGE sql
 IMMUTABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$ SELECT decode('01' || lpad(to_hex((day - date '1970-01-01')::int8 * 86400000), 12, '0'), 'hex') $function$;

-- Returns the new `progress.ahead` for `handstamp.guard_many`, or raises HS002. `ranges` has three multiranges:
-- the offsets to add, those that the row must already cover, and those that the transaction applies.
CREATE OR REPLACE FUNCTION handstamp.guard_ahead(
    ahead int8multirange,
    next bigint,
    watermark bigint,
    ranges int8multirange[]
)
 RETURNS int8multirange
 LANGUAGE plpgsql
 IMMUTABLE
AS $function$
BEGIN
    IF ahead && ranges[3] OR NOT ahead + int8multirange(int8range(NULL, next)) @> ranges[2] THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
    RETURN ahead + ranges[1] - int8multirange(int8range(NULL, GREATEST(next, watermark)));
END $function$;

-- The guard: checks an inbox transaction and advances its progress rows in one topic. `guard::commit` sends it and
-- COMMIT in one round trip, because an error skips the rest of a query string.
--
-- Each array has one element per partition. `acknowledged` is the lowest allowed `next`, `ceilings` the highest allowed
-- `passed`, and `ranges` the last argument of `handstamp.guard_ahead`. `is_ordered` means that no partition adds to
-- `ahead` or relies on it.
--
-- It ends by turning off the lock timeout and the check of the client's connection, so that neither aborts the COMMIT.
--
-- HS001: the open transaction is not the one that claimed the keys.
-- HS002: a progress row is not as the worker expects.
-- HS003: a batch changed `settings` or used a temporary table.
--
-- Index scans lock the rows in partition order. Under SERIALIZABLE, a sequential scan would make all partitions
-- conflict. Once an old snapshot has bloated the table, a backward scan finds each row's live version first.
CREATE OR REPLACE FUNCTION handstamp.guard_many(
    claim_xid xid8,
    settings text,
    lock_ms text,
    of_consumer smallint,
    of_topic text,
    of_cluster text,
    of_topic_id uuid,
    partitions integer[],
    incarnations bigint[],
    watermarks bigint[],
    acknowledged bigint[],
    ceilings bigint[],
    anchors bytea[],
    ranges text[],
    is_ordered boolean
)
 RETURNS void
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
DECLARE
    found_settings text;
    advanced int4;
    addresses tid[];
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid OR settings IS NOT NULL OR lock_ms IS NOT NULL THEN
        IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
            RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
        END IF;
        IF settings IS NOT NULL THEN
            found_settings := concat_ws(chr(31), current_setting('role'), current_setting('session_authorization'),
                current_setting('search_path'), current_setting('TimeZone'), current_setting('DateStyle'),
                current_setting('IntervalStyle'), current_setting('row_security'),
                current_setting('session_replication_role'), current_setting('application_name'),
                current_setting('default_text_search_config'));
            IF found_settings <> settings OR pg_my_temp_schema() <> 0 THEN
                IF found_settings <> settings THEN
                    RAISE 'the handler changed a setting in a batch' USING ERRCODE = 'HS003', DETAIL = found_settings;
                -- The locks tell this transaction's temporary tables from those that others left in the session.
                ELSIF EXISTS (SELECT FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON pg_class.oid = relation
                              WHERE pid = pg_backend_pid() AND relnamespace = pg_my_temp_schema()) THEN
                    RAISE 'the handler used a temporary table in a batch' USING ERRCODE = 'HS003';
                END IF;
            END IF;
        END IF;
        lock_ms := set_config('lock_timeout', coalesce(lock_ms, current_setting('lock_timeout')), true);
    END IF;
    IF pg_relation_size('handstamp.progress', 'main') < 262144 THEN
        -- Every condition is on the row itself, so after a concurrent update PostgreSQL rechecks the newest version.
        UPDATE handstamp.progress
        SET next = GREATEST(next, watermarks[array_position(partitions, partition)]),
            passed = GREATEST(passed, watermarks[array_position(partitions, partition)]),
            anchor = GREATEST(anchor, anchors[array_position(partitions, partition)]),
            ahead = CASE WHEN is_ordered AND isempty(ahead) THEN ahead ELSE handstamp.guard_ahead(
                ahead, next, watermarks[array_position(partitions, partition)],
                ranges[array_position(partitions, partition)]::int8multirange[]) END,
            updated_at = now()
        WHERE consumer = of_consumer AND topic = of_topic AND partition = ANY (partitions) AND cluster = of_cluster
          AND topic_id = of_topic_id AND incarnation = incarnations[array_position(partitions, partition)]
          AND next >= acknowledged[array_position(partitions, partition)]
          AND passed <= ceilings[array_position(partitions, partition)];
    ELSE
        addresses := ARRAY(SELECT (SELECT ctid FROM handstamp.progress
                                   WHERE consumer = of_consumer AND topic = of_topic AND partition BETWEEN number AND number
                                   ORDER BY partition DESC LIMIT 1 FOR NO KEY UPDATE)
                           FROM (SELECT unnest(partitions) ORDER BY 1) AS in_lock_order (number));
        UPDATE handstamp.progress
        SET next = GREATEST(next, watermarks[array_position(partitions, partition)]),
            passed = GREATEST(passed, watermarks[array_position(partitions, partition)]),
            anchor = GREATEST(anchor, anchors[array_position(partitions, partition)]),
            ahead = CASE WHEN is_ordered AND isempty(ahead) THEN ahead ELSE handstamp.guard_ahead(
                ahead, next, watermarks[array_position(partitions, partition)],
                ranges[array_position(partitions, partition)]::int8multirange[]) END,
            updated_at = now()
        WHERE ctid = ANY (addresses) AND cluster = of_cluster
          AND topic_id = of_topic_id AND incarnation = incarnations[array_position(partitions, partition)]
          AND next >= acknowledged[array_position(partitions, partition)]
          AND passed <= ceilings[array_position(partitions, partition)];
    END IF;
    GET DIAGNOSTICS advanced = ROW_COUNT;
    IF advanced <> cardinality(partitions) THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
    -- A deferred trigger could catch a lock timeout, and nothing rolls back a COMMIT. The worker cancels a long wait.
    lock_ms := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
END $function$;

-- The guard of a transaction without progress rows. As `handstamp.guard_many`.
CREATE OR REPLACE FUNCTION handstamp.guard_none(claim_xid xid8)
 RETURNS void
 LANGUAGE plpgsql
AS $function$
DECLARE
    unused pg_catalog.text;
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
        RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
    END IF;
    unused := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
END $function$;

-- The guard's fast path for one message in partition order. In any unusual case it changes nothing and calls
-- `handstamp.guard_many`. Called by `guard::commit`.
CREATE OR REPLACE FUNCTION handstamp.guard_one(
    claim_xid xid8,
    of_consumer smallint,
    of_topic text,
    of_cluster text,
    of_topic_id uuid,
    of_partition integer,
    of_incarnation bigint,
    watermark bigint,
    acknowledged bigint,
    ceiling bigint,
    new_anchor bytea,
    applied text
)
 RETURNS void
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
DECLARE
    address tid;
BEGIN
    IF pg_current_xact_id_if_assigned() = claim_xid THEN
        IF pg_relation_size('handstamp.progress', 'main') < 262144 THEN
            UPDATE handstamp.progress
            SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark), anchor = GREATEST(anchor, new_anchor),
                updated_at = now()
            WHERE consumer = of_consumer AND topic = of_topic AND partition = of_partition AND cluster = of_cluster
              AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged AND passed <= ceiling
              AND isempty(ahead);
        ELSE
            SELECT ctid INTO address FROM handstamp.progress
            WHERE consumer = of_consumer AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
            ORDER BY partition DESC LIMIT 1 FOR NO KEY UPDATE;
            UPDATE handstamp.progress
            SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark), anchor = GREATEST(anchor, new_anchor),
                updated_at = now()
            WHERE ctid = address AND cluster = of_cluster
              AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged AND passed <= ceiling
              AND isempty(ahead);
        END IF;
        IF FOUND THEN
            applied := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
            RETURN;
        END IF;
    END IF;
    PERFORM handstamp.guard_many(claim_xid, NULL, NULL, of_consumer, of_topic, of_cluster, of_topic_id, ARRAY[of_partition],
                                    ARRAY[of_incarnation], ARRAY[watermark], ARRAY[acknowledged], ARRAY[ceiling],
                                    ARRAY[new_anchor], ARRAY[ARRAY['{}', '{}', applied]::text], true);
END $function$;

-- The guard of a transaction that applies waiting rows. It closes them as `handstamp.close_held` does, which a single
-- stored row without an order key does not need.
--
-- HS004: one of them is no longer open.
CREATE OR REPLACE FUNCTION handstamp.guard_rows(
    claim_xid xid8,
    letters bigint[],
    outcomes text[],
    kept bigint[],
    lease double precision,
    stopped text
)
 RETURNS void
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
AS $function$
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
        RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
    END IF;
    IF cardinality(letters) = 1 AND cardinality(kept) = 0 THEN
        DELETE FROM handstamp.dead_letters
        WHERE id = letters[1] AND (reason = 'stored' AND order_key IS NULL AND closed_at IS NULL) IS TRUE;
    END IF;
    IF NOT (FOUND OR handstamp.close_held(letters, outcomes, kept, lease, stopped)) THEN
        RAISE 'a waiting message was closed during the inbox transaction' USING ERRCODE = 'HS004';
    END IF;
    stopped := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
END $function$;

-- Returns whether an id identifies a consumer's jobs. Otherwise their contents do, and the inbox decides which apply.
CREATE OR REPLACE FUNCTION handstamp.has_job_ids(owner smallint, definition text)
 RETURNS boolean
 LANGUAGE plpgsql
 STABLE
AS $function$
BEGIN
    RETURN definition LIKE '%header("event_id")%' AND definition NOT LIKE '(%'
        AND EXISTS (SELECT FROM handstamp.job_options WHERE consumer = owner AND on_reuse <> 'run');
END $function$;

-- Returns a table's last id and, once that reaches `probe_from`, the transactions that may still commit a lower one.
-- `writers` is null if they are unknown. `floors::observe` uses it to decide which ids a search may skip.
CREATE OR REPLACE FUNCTION handstamp.id_status(
    of_table text,
    probe_from bigint,
    OUT epoch text,
    OUT last_id bigint,
    OUT writers text
)
 RETURNS record
 LANGUAGE plpgsql
AS $function$
DECLARE
    sequence regclass := 'handstamp.' || of_table || '_id_seq';
BEGIN
    epoch := concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), pg_relation_filepath(sequence));
    last_id := handstamp.last_id(of_table);
    IF last_id >= probe_from THEN
        SELECT coalesce(string_agg(virtualtransaction, ' '), '') INTO writers FROM pg_catalog.pg_locks
        WHERE relation = ('handstamp.' || of_table)::regclass AND mode = 'RowExclusiveLock'
          AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
        HAVING count(*) = count(pid) AND (SELECT seqcache FROM pg_catalog.pg_sequence WHERE seqrelid = sequence) = 1;
    END IF;
END $function$;

-- Writes an event whose headers are already encoded. Called by `handstamp.publish`.
CREATE OR REPLACE FUNCTION handstamp.insert_event(
    topic text,
    payload bytea,
    id text,
    key text,
    headers bytea,
    via text
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
BEGIN
    RETURN handstamp.publish_encoded(topic, payload, id, convert_to(key, 'UTF8'), headers, via);
END $function$;

-- As `comparison::classify`. Raises an error for a refused job. Called by `handstamp.write_job`.
CREATE OR REPLACE FUNCTION handstamp.is_new_job(
    of_consumer text,
    job_id text,
    digest bytea,
    payload bytea,
    job_key bytea,
    headers bytea,
    is_due boolean
)
 RETURNS boolean
 LANGUAGE plpgsql
AS $function$
DECLARE
    copy pg_catalog.record;
    options pg_catalog.record;
    envelope pg_catalog.bytea;
    contents pg_catalog.int8;
    plain pg_catalog.int8[];
    is_same boolean;
BEGIN
    SELECT * INTO copy FROM handstamp.find_jobs(of_consumer, ARRAY[job_id], digest) AS found_job
    WHERE EXISTS (SELECT FROM handstamp.consumers c JOIN handstamp.job_options o ON o.consumer = c.id
                  WHERE c.name = of_consumer AND o.on_reuse IS NOT NULL)
       OR found_job.payload IS NULL OR found_job.payload = is_new_job.payload
          AND handstamp.job_envelope(found_job.job_key, found_job.headers)
              IS NOT DISTINCT FROM handstamp.job_envelope(is_new_job.job_key, is_new_job.headers)
    ORDER BY array_position('{decided,applied,waiting,postponed,failed,timer,cancelled}', found_job.state),
             found_job.payload IS DISTINCT FROM is_new_job.payload LIMIT 1;
    IF NOT FOUND THEN RETURN true; END IF;
    PERFORM handstamp.await_standby(of_consumer);
    IF copy.state = 'decided' THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_needs_operator', MESSAGE = format(
            'a job was not submitted, because the job with its id may have taken effect, has a failure job, or was stopped; '
            'see row %s with `handstamp dlq show`, or use a new id', copy.row_id);
    ELSIF copy.state IN ('failed', 'cancelled') THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_has_ended', MESSAGE = format(
            'a job was not submitted, because the job with its id has failed or was cancelled (row %s); '
            'use a new id, or run that again with `handstamp.retry_job` (`handstamp dlq replay` without `key = job_id`)', copy.row_id);
    END IF;
    SELECT o.on_reuse, coalesce(o.volatile, '[]')::jsonb AS volatile INTO options
    FROM handstamp.consumers c LEFT JOIN handstamp.job_options o ON o.consumer = c.id WHERE c.name = of_consumer;
    envelope := handstamp.job_envelope(job_key, headers);
    contents := handstamp.payload_hash(payload, options.volatile);
    IF copy.state = 'applied' THEN
        plain := ARRAY[handstamp.short_hash(payload), handstamp.payload_hash(payload, '[]'), contents];
        is_same := copy.fingerprint IS NULL OR copy.fingerprint = ANY (plain)
            OR CASE WHEN envelope IS NULL THEN copy.canonical = plain[2]
                    ELSE copy.fingerprint = handstamp.short_hash(int8send(contents) || envelope) END;
    ELSE
        is_same := copy.payload IS NULL OR contents = handstamp.payload_hash(copy.payload, options.volatile)
            AND envelope IS NOT DISTINCT FROM handstamp.job_envelope(copy.job_key, copy.headers);
    END IF;
    IF is_same IS NOT TRUE AND options.on_reuse = 'refuse' THEN
        RAISE unique_violation USING CONSTRAINT = 'job_id_reused', MESSAGE =
            'a job was not submitted, because the job with its id has another payload, job key or headers; use a new id';
    END IF;
    IF is_same AND is_due AND copy.state = 'postponed' THEN PERFORM handstamp.wake_job(copy.row_id); END IF;
    RETURN is_same IS TRUE AND copy.state = 'timer';
END $function$;

-- As `Envelope::of`.
CREATE OR REPLACE FUNCTION handstamp.job_envelope(job_key bytea, headers bytea)
 RETURNS bytea
 LANGUAGE plpgsql
 IMMUTABLE
AS $function$
DECLARE
    parts pg_catalog.bytea[] := '{}';
    name_length pg_catalog.int4;
    size pg_catalog.int4;
BEGIN
    WHILE length(headers) > 0 LOOP
        name_length := ('x' || encode(substr(headers, 1, 4), 'hex'))::bit(32)::int4;
        size := name_length + 8 + greatest(('x' || encode(substr(headers, name_length + 5, 4), 'hex'))::bit(32)::int4, 0);
        IF encode(substr(headers, 5, name_length), 'escape') COLLATE "C" !~* (
            '^(event_id$|traceparent|tracestate|baggage|b3|x-b3-|uber-trace-id|uberctx-|x-amzn-trace-id|x-cloud-trace-context'
            '|x-datadog-|sentry-trace)')
        THEN
            parts := array_append(parts, substr(headers, 1, size));
        END IF;
        headers := substr(headers, size + 1);
    END LOOP;
    IF parts = '{}' AND job_key IS NULL THEN RETURN NULL; END IF;
    RETURN sha256(coalesce((SELECT string_agg(part, '' ORDER BY part) FROM unnest(parts) AS part), '')
                  || coalesce(E'\\377'::bytea || job_key, ''));
END $function$;

-- Returns the key that a handler reads from a job's id. An external call stores it in the job's row.
CREATE OR REPLACE FUNCTION handstamp.job_inbox_key(definition text, job_key bytea)
 RETURNS bytea
 LANGUAGE sql
 IMMUTABLE
AS $function$
    SELECT CASE WHEN definition LIKE 'uuid(%' AND translate(encode(substr(job_key, 2), 'escape'), '-', '') ~ '^[0-9a-fA-F]{32}$'
                THEN decode('01' || translate(encode(substr(job_key, 2), 'escape'), '-', ''), 'hex') ELSE job_key END
$function$;

-- Returns a job's rows, open or closed. Called by `JobKeys::find`.
CREATE OR REPLACE FUNCTION handstamp.job_rows(owner bigint, job_key bytea, inbox_key bytea)
 RETURNS SETOF handstamp.dead_letters
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
BEGIN
    RETURN QUERY SELECT d.* FROM (SELECT job_key UNION SELECT inbox_key) AS keys (key), LATERAL (
        SELECT * FROM handstamp.dead_letters
        WHERE consumer = owner AND event_key = key AND source = 'apply' AND length(event_key) > 0
          AND (reason = 'stored' OR was_stored AND reason <> 'collision') IS TRUE OFFSET 0) AS d;
END $function$;

-- Returns a job's timers. Called by `JobKeys::find`.
CREATE OR REPLACE FUNCTION handstamp.job_timers(owner bigint, job_id text)
 RETURNS SETOF handstamp.timers
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
BEGIN
    RETURN QUERY SELECT * FROM handstamp.timers
                 WHERE substr(event_id, 1, 256) COLLATE "C" = substr(job_id, 1, 256) AND consumer <> 0 AND schedule IS NULL
                   AND (consumer = owner AND event_id = job_id) IS TRUE;
END $function$;

-- Returns a row if none of a consumer's workers has reported in the last `seconds`. It runs in the application's
-- transaction, so it avoids any read that could fail it. Called by `unattended::check`.
CREATE OR REPLACE FUNCTION handstamp.lacks_worker(of_consumer text, seconds bigint)
 RETURNS SETOF text
 LANGUAGE plpgsql
AS $function$
BEGIN
    IF current_setting('transaction_isolation') <> 'serializable' AND has_table_privilege('handstamp.heartbeats', 'SELECT') THEN
        RETURN QUERY SELECT ''::text WHERE NOT EXISTS (
            SELECT FROM handstamp.heartbeats
            WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = of_consumer)
              AND seen_at > extract(epoch FROM now()) - seconds AND status NOT LIKE '%"direct":true%' AND status NOT LIKE '%"exited":true%');
    END IF;
END $function$;

-- Lists the tables that have an id above their sequence, as after a move by logical replication. Called by
-- `id_sequences::lagging`.
CREATE OR REPLACE FUNCTION handstamp.lagging_sequences()
 RETURNS TABLE(of_table text, highest bigint)
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_sort TO 'off'
 SET jit TO 'off'
AS $function$
BEGIN
    -- Each sequence is read after the statement's snapshot, so a concurrent insert does not count.
    RETURN QUERY SELECT * FROM (VALUES
        ('dead_letters', (SELECT id FROM handstamp.dead_letters WHERE id > (SELECT handstamp.last_id('dead_letters'))
                          ORDER BY id DESC LIMIT 1)),
        ('outbox', (SELECT max(id) FROM handstamp.outbox WHERE shard = ANY (ARRAY(SELECT generate_series(0, 63)::int2))
                      AND id > (SELECT handstamp.last_id('outbox')))),
        ('sink_outbox', (SELECT id FROM handstamp.sink_outbox WHERE id > (SELECT handstamp.last_id('sink_outbox'))
                         ORDER BY id DESC LIMIT 1)),
        ('audit', (SELECT id FROM handstamp.audit WHERE id > (SELECT handstamp.last_id('audit')) ORDER BY id DESC LIMIT 1))
    ) AS tables (name, id) WHERE id IS NOT NULL;
END $function$;

-- Returns the last id that a table's sequence issued. Other routines call it because a service's role has no privileges
-- on the sequences.
CREATE OR REPLACE FUNCTION handstamp.last_id(of_table text)
 RETURNS bigint
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET jit TO 'off'
AS $function$
BEGIN
    CASE of_table
        WHEN 'dead_letters' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.dead_letters_id_seq;
        WHEN 'outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.outbox_id_seq;
        WHEN 'sink_outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.sink_outbox_id_seq;
        WHEN 'audit' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.audit_id_seq;
    END CASE;
END $function$;

-- Returns those of these rows whose job has a failure job on another row. Called by `drop_late_copies`.
CREATE OR REPLACE FUNCTION handstamp.late_copies(letters bigint[])
 RETURNS SETOF bigint
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
DECLARE
    pair record;
BEGIN
    FOR pair IN
        SELECT d.id, other.id AS other_id
        FROM (SELECT id, consumer, event_key,
                     handstamp.job_inbox_key((SELECT key_definition FROM handstamp.consumers WHERE id = consumer), event_key) AS inbox_key
              FROM handstamp.dead_letters
              WHERE id = ANY (letters) AND (source = 'apply' AND failure_job IS NULL) IS TRUE OFFSET 0) AS d,
             LATERAL (SELECT id FROM handstamp.dead_letters
                      WHERE consumer = d.consumer AND event_key = ANY (ARRAY[d.event_key, d.inbox_key])
                        AND source = 'apply' AND length(event_key) > 0 OFFSET 0) AS other
        WHERE other.id <> d.id ORDER BY other.id
    LOOP
        -- A transaction that gives up on the other row either precedes this lock, or sees this copy and closes it.
        IF (SELECT failure_job IS NOT NULL FROM handstamp.dead_letters WHERE id = pair.other_id FOR SHARE) THEN
            RETURN NEXT pair.id;
        END IF;
    END LOOP;
END $function$;

-- Tightens an inbox transaction's timeouts and makes its commit durable, on a connection whose settings the caller has
-- not cached. See `compared_by_procedure`.
CREATE OR REPLACE PROCEDURE handstamp.limit_transaction(
    IN statement_ms integer,
    IN lock_ms integer,
    IN idle_ms integer,
    IN client_check_ms integer
)
 LANGUAGE plpgsql
AS $procedure$
DECLARE
    own_statement_ms numeric;
    unused text;
BEGIN
    IF concat(current_setting('statement_timeout'), current_setting('lock_timeout'),
              current_setting('idle_in_transaction_session_timeout'),
              current_setting('client_connection_check_interval')) <> '0000' THEN
        own_statement_ms := nullif(extract(epoch FROM current_setting('statement_timeout')::interval) * 1000, 0);
        statement_ms := LEAST(statement_ms, own_statement_ms);
        -- A lock wait must end before the statement times out, which would count as the handler's failure.
        lock_ms := LEAST(lock_ms, ceil(own_statement_ms * 0.75),
                         nullif(extract(epoch FROM current_setting('lock_timeout')::interval) * 1000, 0));
        idle_ms := LEAST(idle_ms,
            nullif(extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000, 0));
        client_check_ms := LEAST(client_check_ms,
            nullif(extract(epoch FROM current_setting('client_connection_check_interval')::interval) * 1000, 0));
    END IF;
    unused := concat(
        set_config('synchronous_commit',
                   CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true),
        set_config('statement_timeout', statement_ms::text, true),
        set_config('lock_timeout', lock_ms::text, true),
        set_config('idle_in_transaction_session_timeout', idle_ms::text, true),
        -- Servers on some other systems refuse this setting.
        CASE WHEN version() LIKE '%linux%' THEN set_config('client_connection_check_interval', client_check_ms::text, true) END);
END $procedure$;

-- Keeps operators from changing a row of `dead_letters` until the transaction ends. Called by `lock_letter`.
CREATE OR REPLACE FUNCTION handstamp.lock_letter(letter bigint)
 RETURNS TABLE(is_open boolean, stored_key bytea)
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
BEGIN
    RETURN QUERY SELECT closed_at IS NULL AND (failure_job IS NULL OR replay_at IS NOT NULL), event_key
                 FROM handstamp.dead_letters WHERE id = letter FOR SHARE;
END $function$;

-- Locks ordering units, waiting up to `patience` milliseconds. Returns the position of the lock that it did not get, -1
-- if one was busy at first, and otherwise 0. Called by `units::lock`.
CREATE OR REPLACE FUNCTION handstamp.lock_units(locks bigint[], is_exclusive boolean, patience integer)
 RETURNS integer
 LANGUAGE plpgsql
 SET lock_timeout TO '0'
AS $function$
DECLARE
    unit_lock int8;
    waited boolean := current_setting('handstamp.unit_was_busy', true) = 'on';
    deadline timestamptz := clock_timestamp()
        + least(patience * interval '1 ms', nullif(current_setting('statement_timeout')::interval, '0') / 2);
BEGIN
    FOREACH unit_lock IN ARRAY locks LOOP
        CONTINUE WHEN CASE WHEN is_exclusive THEN pg_try_advisory_xact_lock(unit_lock)
                           ELSE pg_try_advisory_xact_lock_shared(unit_lock) END;
        waited := true;
        PERFORM set_config('lock_timeout', greatest(1, date_part('epoch', deadline - clock_timestamp()) * 1000)::int4::text, true);
        IF is_exclusive THEN PERFORM pg_advisory_xact_lock(unit_lock); ELSE PERFORM pg_advisory_xact_lock_shared(unit_lock); END IF;
    END LOOP;
    RETURN CASE WHEN waited THEN -1 ELSE 0 END;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    RETURN array_position(locks, unit_lock);
END $function$;

-- Creates and attaches a daily table, or returns false if it exists. It catches duplicate_table because waiting for the
-- row lock does not refresh the catalog cache. Called by `make_day` and `move_keys`.
CREATE OR REPLACE FUNCTION handstamp.make_day(consumer smallint, day date)
 RETURNS boolean
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '5s'
AS $function$
DECLARE
    parent pg_catalog.text := handstamp.day_table(consumer);
    child pg_catalog.text := handstamp.day_table(consumer, day);
BEGIN
    PERFORM FROM handstamp.consumers WHERE id = consumer FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'there is no consumer %', consumer;
    END IF;
    IF to_regclass('handstamp.' || parent) IS NULL THEN
        BEGIN
            EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day) PARTITION BY RANGE (key)', parent);
            EXECUTE format('ALTER TABLE handstamp.inbox_by_day ATTACH PARTITION handstamp.%I FOR VALUES IN (%s)',
                           parent, consumer);
        EXCEPTION WHEN duplicate_table THEN
            NULL;
        END;
    END IF;
    IF to_regclass('handstamp.' || child) IS NOT NULL THEN
        RETURN false;
    END IF;
    BEGIN
        EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day)', child);
    EXCEPTION WHEN duplicate_table THEN
        RETURN false;
    END;
    EXECUTE format('ALTER TABLE handstamp.%I ATTACH PARTITION handstamp.%I FOR VALUES FROM (%L) TO (%L)',
                   parent, child, handstamp.first_key(day), handstamp.first_key(day + 1));
    RETURN true;
END $function$;

-- Hashes a payload in canonical form, without its volatile members. Called by `handstamp.is_new_job`.
CREATE OR REPLACE FUNCTION handstamp.payload_hash(payload bytea, ignored jsonb)
 RETURNS bigint
 LANGUAGE plpgsql
 STABLE STRICT
AS $function$
DECLARE
    document pg_catalog.jsonb;
    pointer pg_catalog.text;
BEGIN
    document := convert_from(payload, 'UTF8')::jsonb;
    IF jsonb_typeof(document) NOT IN ('object', 'array') THEN RETURN handstamp.short_hash(payload); END IF;
    -- Removing an element moves the later ones.
    FOR pointer IN SELECT value FROM jsonb_array_elements_text(ignored) ORDER BY length(value) DESC, value DESC LOOP
        document := document #- ARRAY(SELECT replace(replace(token, '~1', '/'), '~0', '~')
                                      FROM unnest((string_to_array(pointer, '/'))[2:]) AS token);
    END LOOP;
    RETURN handstamp.short_hash(convert_to(handstamp.canonical_json(document), 'UTF8'));
EXCEPTION WHEN data_exception OR statement_too_complex THEN
    RETURN handstamp.short_hash(payload);
END $function$;

-- Reports pauses, waiting rows and outbox events, so that an idle worker needs one statement. With `recent`, it reads
-- only rows that just became due or follow those ids of `dead_letters`, `outbox` and `sink_outbox`. Called by
-- `poll::run`.
CREATE OR REPLACE FUNCTION handstamp.poll(names text[], has_outbox boolean, recent bigint[])
 RETURNS TABLE(kind text, subject text, number bigint)
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET enable_sort TO 'off'
 SET enable_incremental_sort TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '1s'
AS $function$
DECLARE
    is_full boolean := cardinality(recent) = 0;
    since timestamptz := CASE WHEN is_full THEN '-infinity' ELSE now() - interval '2 s' END;
    -- With a constant, the planner would rewrite the condition, and no longer match the index.
    is_retry boolean := false;
    shards int2[] := ARRAY(SELECT generate_series(0, 63));
BEGIN
    IF is_full THEN recent := '{0,0,0}'; END IF;
    RETURN QUERY SELECT facts.kind, t, facts.number
    FROM unnest('{dead_letters,outbox,sink_outbox}'::text[]) AS t,
         LATERAL (VALUES ('last_id', handstamp.last_id(t)),
                         ('rows', pg_stat_get_dead_tuples(to_regclass('handstamp.' || t)))) AS facts (kind, number);
    RETURN QUERY SELECT facts.kind, c.name, 0::int8 FROM handstamp.consumers c, LATERAL (
        SELECT (SELECT id FROM handstamp.dead_letters
                WHERE (consumer, id) > (c.id, recent[1]) AND consumer <= c.id AND replay_at IS NOT NULL AND closed_at IS NULL
                ORDER BY consumer, id LIMIT 1) AS scheduled OFFSET 0
    ) AS first, LATERAL (
        SELECT 'paused' WHERE c.paused IS NOT NULL
        UNION ALL SELECT 'due' WHERE coalesce(
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND order_key IS NULL AND (attempts > 0 OR replays > 0) = is_retry
               AND CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END = -1
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC, id DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND attempts = 0 AND replays = 0
               AND (order_key IS NOT NULL OR turn IS NOT NULL)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND (attempts > 0 OR replays > 0)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1))
        UNION ALL SELECT 'waiting' WHERE scheduled IS NOT NULL OR is_full AND coalesce(
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND order_key IS NOT NULL AND closed_at IS NULL
             ORDER BY order_key, id LIMIT 1),
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND reason = 'early' AND closed_at IS NULL LIMIT 1))
        UNION ALL (SELECT 'parked' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL
                   ORDER BY event_key LIMIT 1)
        UNION ALL (SELECT 'unretried' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed' OR failed_build IS NOT NULL
                     OR order_key IS NOT NULL AND (reason <> 'blocked' OR replay_error = 'stopped by an operator'))
                   ORDER BY parked_at LIMIT 1)
    ) AS facts (kind) WHERE c.name = ANY (names);
    IF NOT has_outbox THEN RETURN; END IF;
    RETURN QUERY SELECT 'events', 'kafka', 0::int8 FROM handstamp.outbox WHERE shard = ANY (shards) AND id > recent[2]
                 ORDER BY shard, id LIMIT 1;
    IF is_full THEN
        RETURN QUERY WITH RECURSIVE sinks (name) AS (
            (SELECT destination FROM handstamp.sink_outbox ORDER BY 1 LIMIT 1)
            UNION ALL SELECT (SELECT destination FROM handstamp.sink_outbox WHERE destination > name ORDER BY 1 LIMIT 1)
            FROM sinks WHERE name IS NOT NULL
        ) SELECT 'events', name, 0::int8 FROM sinks WHERE name IS NOT NULL;
    ELSE
        RETURN QUERY SELECT DISTINCT 'events', destination, 0::int8
                     FROM (SELECT destination FROM handstamp.sink_outbox WHERE id > recent[3] ORDER BY id) AS events;
    END IF;
END $function$;

-- Lists the consumers with a due schedule, or one that no worker declares any more. Called by `poll::run`.
CREATE OR REPLACE FUNCTION handstamp.poll_schedules(names text[], recent_ms bigint)
 RETURNS TABLE(kind text, subject text, number bigint)
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET enable_sort TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '1s'
AS $function$
DECLARE
    now_ms int8 := floor(extract(epoch FROM statement_timestamp()) * 1000);
BEGIN
    RETURN QUERY SELECT 'schedules', c.name, 0::int8 FROM handstamp.consumers c WHERE c.name = ANY (names) AND coalesce(
        (SELECT true FROM handstamp.timers t
         WHERE t.consumer = c.id AND t.due_ms = 253402300799000 AND c.paused IS NULL
           AND t.next_ms BETWEEN coalesce(now_ms - recent_ms, 0) AND now_ms ORDER BY t.next_ms DESC LIMIT 1),
        (SELECT true FROM handstamp.timers t WHERE t.name = '' AND t.consumer = c.id AND t.declared_until < now_ms));
END $function$;

-- Reports whether a timer is due. With `recent_ms` it skips older timers, which an open snapshot keeps in the index
-- after they fire. Called by `poll::run`.
CREATE OR REPLACE FUNCTION handstamp.poll_timers(recent_ms bigint)
 RETURNS TABLE(kind text, subject text, number bigint)
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET enable_sort TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '1s'
AS $function$
DECLARE
    now_ms int8 := floor(extract(epoch FROM statement_timestamp()) * 1000);
BEGIN
    RETURN QUERY SELECT 'rows', 'timers', pg_stat_get_dead_tuples('handstamp.timers'::regclass);
    RETURN QUERY SELECT 'timers', '', 0::int8 FROM handstamp.timers
                 WHERE due_ms BETWEEN coalesce(now_ms - recent_ms, 0) AND now_ms ORDER BY due_ms DESC LIMIT 1;
END $function$;

-- Public: writes an event as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.publish(
    topic text,
    payload bytea,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    via text DEFAULT NULL::text
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.insert_event(topic, payload, id, key, coalesce(handstamp.encode_headers(headers), ''), via)
$function$;

-- Public: writes an event as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.publish(
    topic text,
    payload json,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    via text DEFAULT NULL::text
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.publish(topic, convert_to(payload::text, 'UTF8'), id, key, headers, via)
$function$;

-- Public: writes an event as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.publish(
    topic text,
    payload jsonb,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    via text DEFAULT NULL::text
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.publish(topic, convert_to(payload::text, 'UTF8'), id, key, headers, via)
$function$;

-- Public: writes an event as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.publish(
    topic text,
    payload text,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    via text DEFAULT NULL::text
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.publish(topic, convert_to(payload, 'UTF8'), id, key, headers, via)
$function$;

-- Its name is public: a role that may execute it can publish without privileges on the tables.
CREATE OR REPLACE PROCEDURE handstamp.publish_as_owner(
    IN topic text,
    IN payload bytea,
    INOUT id text,
    IN key bytea,
    IN headers bytea,
    IN via text
)
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $procedure$
BEGIN
    IF has_function_privilege('public', 'handstamp.publish_as_owner'::regproc, 'EXECUTE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'revoke handstamp.publish_as_owner from PUBLIC, and grant it to a role';
    END IF;
    id := handstamp.write_event(topic, payload, id, key, headers, via);
END $procedure$;

-- Public: `handstamp.publish` with a binary key.
CREATE OR REPLACE FUNCTION handstamp.publish_bytes(
    topic text,
    payload bytea,
    id text DEFAULT NULL::text,
    key bytea DEFAULT NULL::bytea,
    headers jsonb DEFAULT NULL::jsonb,
    via text DEFAULT NULL::text
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.publish_encoded(topic, payload, id, key, coalesce(handstamp.encode_headers(headers), ''), via)
$function$;

-- Chooses between the caller's privileges and the owner's. Called by `handstamp.insert_event` and `handstamp.publish_bytes`.
CREATE OR REPLACE FUNCTION handstamp.publish_encoded(
    topic text,
    payload bytea,
    id text,
    key bytea,
    headers bytea,
    via text
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
BEGIN
    IF has_function_privilege('handstamp.publish_as_owner'::regproc, 'EXECUTE') AND NOT (
        has_table_privilege('handstamp.outbox'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.sink_outbox'::regclass, 'INSERT'))
        AND NOT has_function_privilege('public', 'handstamp.publish_as_owner'::regproc, 'EXECUTE')
    THEN
        CALL handstamp.publish_as_owner(topic, payload, id, key, headers, via);
        RETURN id;
    END IF;
    RETURN handstamp.write_event(topic, payload, id, key, headers, via);
END $function$;

-- Records an audit entry's effect on a consumer's event keys, under the consumer's id.
CREATE OR REPLACE FUNCTION handstamp.record_key_event()
 RETURNS trigger
 LANGUAGE plpgsql
AS $function$
DECLARE
    kind pg_catalog.text := CASE NEW.action
        WHEN 'upsert' THEN 'upsert'
        WHEN 'consumers accept-key' THEN 'key_changed'
        WHEN 'forget' THEN 'forgotten'
        WHEN 'progress drop' THEN 'progress_dropped'
        WHEN 'gap' THEN 'out_of_range'
        WHEN 'log truncation' THEN 'truncated'
        WHEN 'progress reset' THEN CASE WHEN NEW.details NOT LIKE '%"next":0%' THEN 'offsets_set' END
    END;
BEGIN
    IF kind IS NOT NULL THEN
        INSERT INTO handstamp.key_history (consumer, event)
        SELECT id, kind FROM handstamp.consumers WHERE name = NEW.consumer ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END $function$;

-- Advances the sequences that `handstamp.lagging_sequences` finds, and returns their tables. Called by
-- `id_sequences::repair`.
CREATE OR REPLACE FUNCTION handstamp.repair_sequences()
 RETURNS SETOF text
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
DECLARE
    lagging pg_catalog.record;
BEGIN
    IF NOT EXISTS (SELECT FROM handstamp.lagging_sequences()) THEN RETURN; END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('handstamp.repair_sequences', 0));
    FOR lagging IN SELECT * FROM handstamp.lagging_sequences() LOOP
        -- Inserts continue meanwhile. The margin keeps this from setting a sequence back.
        PERFORM setval('handstamp.' || lagging.of_table || '_id_seq',
                       greatest(lagging.highest, handstamp.last_id(lagging.of_table)) + 100000);
        RETURN NEXT lagging.of_table;
    END LOOP;
END $function$;

-- Locks job ids in one order, so that two calls of `submit_all` cannot deadlock. An insert waits for the transaction that
-- inserted its digest, even if that has deleted the row again. Called by `NewJobs::reserve`.
CREATE OR REPLACE FUNCTION handstamp.reserve_jobs(of_consumer text, digests bytea)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    ids int8[];
BEGIN
    IF NOT has_table_privilege('handstamp.dead_letters', 'DELETE') THEN RETURN; END IF;
    WITH reserved AS (
        INSERT INTO handstamp.dead_letters (consumer, source, payload_digest, reason, error, attempts, headers, closed_at, erased_at)
        SELECT c.id, 'reserved', substr(digests, start, 32), 'stored', '', 0, '', now(), now()
        FROM handstamp.consumers c, generate_series(1, length(digests), 32) AS start WHERE c.name = of_consumer ORDER BY start
        ON CONFLICT DO NOTHING RETURNING id
    )
    SELECT array_agg(id) INTO ids FROM reserved;
    DELETE FROM handstamp.dead_letters WHERE id = ANY (ids);
END $function$;

-- Public: runs a job again that has failed or was cancelled, and returns whether it does.
CREATE OR REPLACE FUNCTION handstamp.retry_job(consumer text, id text)
 RETURNS boolean
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
AS $function$
#variable_conflict use_variable
DECLARE
    consumer_name pg_catalog.text COLLATE "default" := consumer;
    ids pg_catalog.int8[];
    copy pg_catalog.record;
BEGIN
    ids := ARRAY(SELECT row_id FROM handstamp.find_jobs(consumer_name, ARRAY[id], '') WHERE state IN ('failed', 'cancelled'));
    PERFORM FROM handstamp.dead_letters d WHERE d.id = ANY (ids) ORDER BY d.id FOR UPDATE;
    SELECT * INTO copy FROM handstamp.find_jobs(consumer_name, ARRAY[id], '')
    ORDER BY array_position('{decided,applied,waiting,postponed,timer,failed,cancelled}', state), row_id DESC LIMIT 1;
    UPDATE handstamp.dead_letters d
    SET reason = 'stored', replay_at = statement_timestamp(), attempts = 0, replays = 0, taken = 0, replay_error = NULL,
        retrying_since = NULL, closed_at = NULL, outcome = NULL, failed_build = NULL,
        -- A job that failed for good has given up its place in its key's order.
        gained_order_key = gained_order_key OR closed_at IS NOT NULL OR order_key IS NULL,
        order_key = coalesce(order_key, (SELECT substr(sha256(E'apply\\000'::bytea || nullif(d.message_key, '')), 1, 16)
                                         FROM handstamp.consumers c WHERE c.id = d.consumer AND c.orders_jobs))
    WHERE d.id = copy.row_id AND d.id = ANY (ids) AND copy.state IN ('failed', 'cancelled') AND erased_at IS NULL;
    RETURN FOUND;
END $function$;

-- As `fingerprint::hash`.
CREATE OR REPLACE FUNCTION handstamp.short_hash(bytes bytea)
 RETURNS bigint
 LANGUAGE sql
 IMMUTABLE STRICT
AS $function$
    SELECT ('x' || encode(sha256(bytes), 'hex'))::bit(64)::int8
$function$;

-- Public: writes a job or its timer as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.submit(
    consumer text,
    payload bytea,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
BEGIN
    RETURN handstamp.submit_bytes(consumer, payload, id, convert_to(key, 'UTF8'), headers, run_at);
END $function$;

-- Public: writes a job or its timer as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.submit(
    consumer text,
    payload json,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.submit(consumer, convert_to(payload::text, 'UTF8'), id, key, headers, run_at)
$function$;

-- Public: writes a job or its timer as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.submit(
    consumer text,
    payload jsonb,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.submit(consumer, convert_to(payload::text, 'UTF8'), id, key, headers, run_at)
$function$;

-- Public: writes a job or its timer as `Outbox` does, and returns its id. Each payload type has an overload.
CREATE OR REPLACE FUNCTION handstamp.submit(
    consumer text,
    payload text,
    id text DEFAULT NULL::text,
    key text DEFAULT NULL::text,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT handstamp.submit(consumer, convert_to(payload, 'UTF8'), id, key, headers, run_at)
$function$;

-- Its name is public: a role that may execute it can submit without privileges on the tables.
CREATE OR REPLACE PROCEDURE handstamp.submit_as_owner(
    IN consumer text,
    IN payload bytea,
    INOUT id text,
    IN key bytea,
    IN headers jsonb,
    IN run_at timestamp with time zone
)
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $procedure$
BEGIN
    IF has_function_privilege('public', 'handstamp.submit_as_owner'::regproc, 'EXECUTE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'revoke handstamp.submit_as_owner from PUBLIC, and grant it to a role';
    END IF;
    id := handstamp.write_job(consumer, payload, id, key, headers, run_at);
END $procedure$;

-- Public: `handstamp.submit` with a binary key. Chooses between the caller's privileges and the owner's.
CREATE OR REPLACE FUNCTION handstamp.submit_bytes(
    consumer text,
    payload bytea,
    id text DEFAULT NULL::text,
    key bytea DEFAULT NULL::bytea,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
BEGIN
    IF has_function_privilege('handstamp.submit_as_owner'::regproc, 'EXECUTE') AND NOT (
        has_table_privilege('handstamp.consumers'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.leases'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.inbox'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.timers'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.timers'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'UPDATE')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE'))
        AND NOT has_function_privilege('public', 'handstamp.submit_as_owner'::regproc, 'EXECUTE')
    THEN
        CALL handstamp.submit_as_owner(consumer, payload, id, key, headers, run_at);
        RETURN id;
    END IF;
    RETURN handstamp.write_job(consumer, payload, id, key, headers, run_at);
END $function$;

-- Returns the unfinished jobs of a timer's name. Called by `named_jobs::unfinished`.
CREATE OR REPLACE FUNCTION handstamp.timer_jobs(of_name text, of_consumer text)
 RETURNS SETOF handstamp.dead_letters
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    IF NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN RETURN; END IF;
    RETURN QUERY SELECT * FROM handstamp.dead_letters WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL;
END $function$;

-- Returns a version 7 UUID. Called by `handstamp.write_job` and `handstamp.write_event`.
CREATE OR REPLACE FUNCTION handstamp.uuid_at(unix_ms bigint)
 RETURNS text
 LANGUAGE sql
AS $function$
    SELECT overlay(lpad(to_hex(unix_ms), 12, '0') PLACING '-' FROM 9 FOR 0) || '-7' || substr(gen_random_uuid()::text, 16)
$function$;

-- Makes a postponed job due. Called by `insert::wake` and `handstamp.is_new_job`.
CREATE OR REPLACE FUNCTION handstamp.wake_job(row_id bigint)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
AS $function$
BEGIN
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = row_id AND (taken + attempts = 0 AND replay_at > clock_timestamp()) IS TRUE;
END $function$;

-- Deletes the waiting jobs of a timer's name or, with `if_absent`, the new timer. Called by `named_jobs::withdraw`.
CREATE OR REPLACE FUNCTION handstamp.withdraw_timer_jobs(
    of_name text,
    of_consumer text,
    if_absent boolean,
    keeps_periods boolean
)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
    ids pg_catalog.int8[];
    keys pg_catalog.bytea[];
BEGIN
    IF NOT (has_table_privilege('handstamp.dead_letters'::regclass, 'UPDATE')
            AND has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE')) THEN RETURN; END IF;
    IF if_absent THEN
        -- As `supersede_parked`.
        UPDATE handstamp.dead_letters SET failed_build = NULL
        WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL AND (failed_build IS NOT NULL) IS TRUE;
    END IF;
    ids := ARRAY(SELECT id FROM handstamp.dead_letters
                 WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL
                   AND ((replay_at IS NOT NULL OR failed_build IS NOT NULL) AND taken = 0 AND failure_job IS NULL
                        AND NOT (keeps_periods AND substr(headers, 53, 14) = decode('0000000a706572696f645f647565', 'hex'))) IS TRUE
                 FOR UPDATE);
    IF ids = '{}' THEN RETURN; END IF;
    -- No call can begin now.
    ids := ARRAY(SELECT id FROM handstamp.dead_letters
                 WHERE id = ANY (ids) AND (if_absent OR (consumer, event_key) NOT IN (
                     SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0 OR confirmed)));
    RETURN QUERY SELECT convert_from(substr(headers, 17, get_byte(headers, 14) * 256 + get_byte(headers, 15)), 'UTF8') COLLATE "default"
                 FROM handstamp.dead_letters WHERE id = ANY (ids);
    IF if_absent THEN
        PERFORM handstamp.cancel_timer(of_name, of_consumer, '', '');
        RETURN;
    END IF;
    WITH deleted AS (DELETE FROM handstamp.dead_letters WHERE id = ANY (ids) RETURNING order_key)
    SELECT array_agg(order_key) INTO keys FROM deleted;
    -- As `wake_head`.
    ids := ARRAY(SELECT (SELECT id FROM handstamp.dead_letters
                         WHERE consumer = target AND order_key BETWEEN key AND key AND closed_at IS NULL
                         ORDER BY order_key, id LIMIT 1) FROM unnest(keys) AS key);
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters WHERE id = ANY (ids) AND (replay_at <= now() AND taken = 0) IS TRUE
                          FOR UPDATE SKIP LOCKED));
END $function$;

-- Validates and writes an event. Called by `handstamp.publish_encoded` and `handstamp.publish_as_owner`.
CREATE OR REPLACE FUNCTION handstamp.write_event(
    topic text,
    payload bytea,
    id text,
    key bytea,
    headers bytea,
    via text
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
DECLARE
    is_repaired boolean;
BEGIN
    -- Kafka's default limit is just above these, and an event that it refuses blocks its key.
    IF topic IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event needs a topic, and a payload of at most 1000000 bytes';
    ELSIF octet_length(topic) + coalesce(length(payload), 0) + coalesce(octet_length(id), 36) + coalesce(length(key), 0)
          + length(headers) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'an event''s topic, payload, id, key and headers must total at most 1048000 bytes';
    ELSIF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
    ELSIF id = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event''s id is empty; omit it to generate one';
    END IF;
    LOOP
        IF via IS NULL OR via = 'kafka' THEN
            -- As `NewEvent::shard`.
            INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
            VALUES (get_byte(sha256(convert_to(topic, 'UTF8') || E'\\000'::bytea || coalesce(key, convert_to(id, 'UTF8'))), 0) % 64,
                    0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSIF via COLLATE "C" ~ '^[A-Za-z0-9_.-]{1,64}$' THEN
            INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
            VALUES (via, 0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSE
            RAISE invalid_parameter_value USING MESSAGE = format(
                'invalid destination %L: use 1 to 64 ASCII letters, digits, `-`, `_` or `.`', via);
        END IF;
        IF FOUND THEN RETURN id; END IF;
        EXIT WHEN is_repaired;
        PERFORM handstamp.repair_sequences();
        is_repaired := true;
    END LOOP;
    RAISE 'an insert into the outbox wrote no row; remove any trigger, rule or unique index that was added to it';
END $function$;

-- Validates and writes a job or its timer. Called by `handstamp.submit_bytes` and `handstamp.submit_as_owner`.
CREATE OR REPLACE FUNCTION handstamp.write_job(
    consumer text,
    payload bytea,
    id text,
    key_bytes bytea,
    headers jsonb,
    run_at timestamp with time zone
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
#variable_conflict use_variable
DECLARE
    -- One argument's collation applies to all. The lookups need the default one to match exactly and to use indexes.
    consumer_name pg_catalog.text COLLATE "default" := consumer;
    id_bytes pg_catalog.bytea := convert_to(id, 'UTF8');
    encoded pg_catalog.bytea := coalesce(handstamp.encode_headers(headers), '');
    target pg_catalog.int2;
    is_ordered boolean;
    has_tenants boolean;
    tenant pg_catalog.bytea;
    tenant_hash pg_catalog.int4;
    order_key pg_catalog.bytea;
    key_hash pg_catalog.int4;
    event_key pg_catalog.bytea;
    digest pg_catalog.bytea;
    due_ms pg_catalog.int8;
    clock_us pg_catalog.int8;
    definition pg_catalog.text;
    has_fresh_id boolean := id IS NULL;
BEGIN
    IF payload IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job needs a payload of at most 1000000 bytes';
    ELSIF id = '' OR length(id_bytes) > 4096 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s id must have 1 to 4096 bytes; omit it to generate one';
    ELSIF length(payload) + coalesce(length(id_bytes), 36) + coalesce(length(key_bytes), 0) + length(encoded) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s payload, id, key and headers must total at most 1048000 bytes';
    END IF;
    SELECT c.id, c.orders_jobs, c.has_tenants, c.key_definition INTO target, is_ordered, has_tenants, definition
    FROM handstamp.consumers c WHERE c.name = consumer_name;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format(
            'there is no consumer %L; to register it, start a worker that adds its handler with `consume_enqueued`', consumer);
    END IF;
    -- As `order_keys::digest` and `key_hash`.
    IF is_ordered AND run_at IS NULL THEN
        order_key := substr(sha256(E'apply\\000'::bytea || nullif(key_bytes, '')), 1, 16);
    ELSE
        key_hash := ('x' || encode(sha256(key_bytes), 'hex'))::bit(32)::int4 & 2147483647;
    END IF;
    IF has_tenants THEN
        tenant := convert_to(nullif(headers ->> 'tenant', ''), 'UTF8');
        tenant_hash := ('x' || encode(sha256(tenant), 'hex'))::bit(32)::int4 & 2147483647;
    END IF;

    -- As `timers::set`.
    IF run_at IS NOT NULL THEN
        IF run_at >= '2969-05-03 00:00+00' THEN
            RAISE invalid_parameter_value USING MESSAGE = 'run_at is many centuries away; check the unit of its time';
        END IF;
        due_ms := greatest(ceil(extract(epoch FROM run_at) * 1000), floor(extract(epoch FROM statement_timestamp()) * 1000));
        IF NOT has_fresh_id AND handstamp.has_job_ids(target, definition)
           AND NOT handstamp.is_new_job(consumer_name, id, '', payload, key_bytes, encoded, false) THEN RETURN id; END IF;
        id := coalesce(id, handstamp.uuid_at(due_ms));
        -- Timers with one due time fire in the order of their ids, so those include the microseconds.
        clock_us := extract(epoch FROM clock_timestamp()) * 1000000;
        INSERT INTO handstamp.timers
            (id, due_ms, consumer, publisher, destination, topic, event_id, message_key, payload, headers, turn)
        VALUES (overlay(handstamp.uuid_at(clock_us / 1000) PLACING lpad(to_hex(clock_us % 1000), 3, '0') FROM 16),
                due_ms, target, 0, '', '', id, key_bytes, payload, encoded, coalesce(1 + coalesce(tenant_hash, key_hash) % 63, 0));
        RETURN id;
    END IF;

    IF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
        id_bytes := convert_to(id, 'UTF8');
    END IF;
    -- As `tenants::turn`.
    key_hash := coalesce(-2 - tenant_hash / 2, key_hash);
    -- As `NewJob::new`.
    event_key := E'\\002'::bytea || id_bytes;
    IF length(id_bytes) > 64 THEN
        event_key := E'\\005'::bytea || sha256(event_key);
    END IF;
    digest := sha256(E'\\001'::bytea || sha256(payload) || E'\\001'::bytea || sha256(event_key));
    IF NOT has_fresh_id THEN
        digest := CASE WHEN handstamp.has_job_ids(target, definition) THEN sha256(event_key)
                       ELSE coalesce(sha256(digest || handstamp.job_envelope(key_bytes, encoded)), digest) END;
    END IF;
    encoded := int4send(8) || 'event_id'::bytea || int4send(length(id_bytes)) || id_bytes || encoded;

    -- As `insert_one`. Each attempt can meet another submission of the job, which finishes before the next check.
    FOR attempt IN 1 .. 20 LOOP
        IF NOT has_fresh_id AND NOT handstamp.is_new_job(consumer_name, id, digest, payload, key_bytes, encoded, true) THEN
            RETURN id;
        END IF;
        IF attempt > 1 THEN
            IF NOT has_fresh_id AND NOT has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE') THEN
                RAISE insufficient_privilege USING MESSAGE = format('a job with this id exists, and role %1$I may not compare them; '
                    'have the owner run GRANT EXECUTE ON PROCEDURE handstamp.submit_as_owner TO %1$I', current_user);
            END IF;
            -- A cached plan may date from an empty table, and EXECUTE keeps none.
            EXECUTE 'DELETE FROM handstamp.dead_letters WHERE consumer = $1 AND source = ''apply'' AND payload_digest = $2
                       AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL' USING target, digest;
            PERFORM handstamp.repair_sequences();
        END IF;
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn, tenant)
        VALUES (target, 'apply', digest, event_key, payload, encoded, 0, -1, 'stored', '', statement_timestamp(),
                key_bytes, order_key, key_hash, tenant)
        ON CONFLICT DO NOTHING;
        IF FOUND THEN RETURN id; END IF;
        -- A collision may hold the id's digest.
        IF attempt > 2 THEN digest := sha256(digest); END IF;
    END LOOP;
    RAISE 'an insert into dead_letters wrote no row; remove any trigger, rule or unique index that was added to it';
END $function$;
