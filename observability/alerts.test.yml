# Checks that each alert fires when it should and stays silent otherwise. Run with observability/check.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: duplicates exceed five times their baseline
    interval: 1m
    input_series:
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="applied"}'
        values: '0+1000x120'
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="duplicate"}'
        values: '0+2x89 200+100x30'
      - series: 'handstamp_messages_total{consumer="steady", topic="t", disposition="applied"}'
        values: '0+1000x120'
      - series: 'handstamp_messages_total{consumer="steady", topic="t", disposition="duplicate"}'
        values: '0+50x120'
      # Below the 0.1% floor.
      - series: 'handstamp_messages_total{consumer="rare", topic="t", disposition="applied"}'
        values: '0+10000x120'
      - series: 'handstamp_messages_total{consumer="rare", topic="t", disposition="duplicate"}'
        values: '0x89 0+1x30'
    alert_rule_test:
      - eval_time: 85m
        alertname: HandstampDuplicatesAboveBaseline
        exp_alerts: []
      - eval_time: 102m
        alertname: HandstampDuplicatesAboveBaseline
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c, topic: t }
            exp_annotations:
              summary: "c skips 9.091% of t as duplicates"
              description: >-
                The duplicate rate is over five times its baseline. Nothing is applied twice. Check the duplicates by
                cause on the dashboard.
              runbook: docs/operations/runbook.md#handstampduplicatesabovebaseline

  - name: duplicates rise from a baseline of zero
    interval: 1m
    input_series:
      - series: 'handstamp_messages_total{consumer="new", topic="t", disposition="applied"}'
        values: '0+1000x30'
      - series: 'handstamp_messages_total{consumer="new", topic="t", disposition="duplicate"}'
        values: '0x10 0+100x20'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampDuplicatesAboveBaseline
        exp_alerts: []
      - eval_time: 20m
        alertname: HandstampDuplicatesAboveBaseline
        exp_alerts:
          - exp_labels: { severity: warning, consumer: new, topic: t }
            exp_annotations:
              summary: "new skips 9.091% of t as duplicates"
              description: >-
                The duplicate rate is over five times its baseline. Nothing is applied twice. Check the duplicates by
                cause on the dashboard.
              runbook: docs/operations/runbook.md#handstampduplicatesabovebaseline

  - name: over 1% of transactions fail with database errors
    interval: 15s
    input_series:
      - series: 'handstamp_transactions_total{consumer="bad", topic="t"}'
        values: '0+100x40'
      - series: 'handstamp_failures_total{consumer="bad", topic="t", kind="environment"}'
        values: '0x20 0+1x20'
      - series: 'handstamp_failures_total{consumer="bad", topic="t", kind="unknown"}'
        values: '0x20 0+1x20'
      # Exactly at the threshold.
      - series: 'handstamp_transactions_total{consumer="fair", topic="t"}'
        values: '0+100x40'
      - series: 'handstamp_failures_total{consumer="fair", topic="t", kind="environment"}'
        values: '0+1x40'
      # Handler failures do not count.
      - series: 'handstamp_transactions_total{consumer="buggy", topic="t"}'
        values: '0+100x40'
      - series: 'handstamp_failures_total{consumer="buggy", topic="t", kind="handler"}'
        values: '0+50x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampStoreErrors
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampStoreErrors
        exp_alerts:
          - exp_labels: { severity: critical, consumer: bad }
            exp_annotations:
              summary: "2% of the transactions of bad fail with database errors"
              description: >-
                The worker retries the messages. Find the error in its log, then check the database, its connection
                limit and the network.
              runbook: docs/operations/runbook.md#handstampstoreerrors

  - name: the database is unreachable while topics are idle
    interval: 1m
    input_series:
      - series: 'handstamp_progress_save_failures_total{group="g"}'
        values: '0x5 1+6x10'
      - series: 'handstamp_progress_save_failures_total{group="once"}'
        values: '0x5 1x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampDatabaseUnreachable
        exp_alerts: []
      - eval_time: 9m
        alertname: HandstampDatabaseUnreachable
        exp_alerts:
          - exp_labels: { severity: critical, group: g }
            exp_annotations:
              summary: "g cannot save its progress"
              description: >-
                Processing resumes when the database responds, and no messages are lost. The worker's log shows the
                error, sometimes only at debug level.
              runbook: docs/operations/runbook.md#handstampdatabaseunreachable

  - name: a single event triggers an alert
    interval: 1m
    input_series:
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="late_duplicate"}'
        values: '0x5 1x30'
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="parked"}'
        values: '0x5 1x30'
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="duplicate"}'
        values: '0+10x36'
      - series: 'handstamp_messages_total{consumer="c", topic="t", disposition="collision"}'
        values: '0x36'
      - series: 'handstamp_parked_messages_total{consumer="c", topic="t", reason="collision"}'
        values: '0x5 1x30'
      - series: 'handstamp_parked_messages_total{consumer="other", topic="t", reason="decode"}'
        values: '0x5 1x30'
      - series: 'handstamp_parked_messages_total{consumer="c", topic="t", reason="crashed"}'
        values: '0x5 1x30'
      - series: 'handstamp_messages_total{consumer="skips", topic="t", disposition="collision"}'
        values: '0x5 1x30'
      - series: 'handstamp_failures_total{consumer="c", topic="t", kind="transaction_ended"}'
        values: '0x5 1x30'
      - series: 'handstamp_failures_total{consumer="c", topic="t", kind="handler"}'
        values: '0+1x36'
      - series: 'handstamp_partition_reassignments_total{group="g", reason="went_back"}'
        values: '0x5 1x30'
      - series: 'handstamp_partition_reassignments_total{group="g", reason="superseded"}'
        values: '0+1x36'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampLateDuplicate
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampLateDuplicate
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c, topic: t }
            exp_annotations:
              summary: "c reread processed records of t whose event keys are missing from the inbox"
              description: >-
                The records were skipped by offset, but republished copies could be applied twice. Check for an offset
                reset past the retention window, or deletes from handstamp.inbox.
              runbook: docs/operations/runbook.md#handstamplateduplicate
      - eval_time: 25m
        alertname: HandstampLateDuplicate
        exp_alerts: []
      - eval_time: 5m
        alertname: HandstampCrashed
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampCrashed
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c, topic: t }
            exp_annotations:
              summary: "A message from t crashed c three times"
              description: >-
                The message is parked. Look for a stack overflow, a native crash or memory exhaustion, and fix it before
                you run `handstamp dlq replay`.
              runbook: docs/operations/runbook.md#handstampcrashed
      - eval_time: 5m
        alertname: HandstampParked
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampParked
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c, topic: t }
            exp_annotations:
              summary: "c parked messages from t"
              description: >-
                Run `handstamp dlq list c`. It shows which dead letters will be retried automatically. Replay or drop
                those that need you.
              runbook: docs/operations/runbook.md#handstampparked
          - exp_labels: { severity: warning, consumer: other, topic: t }
            exp_annotations:
              summary: "other parked messages from t"
              description: >-
                Run `handstamp dlq list other`. It shows which dead letters will be retried automatically. Replay or drop
                those that need you.
              runbook: docs/operations/runbook.md#handstampparked
      - eval_time: 5m
        alertname: HandstampCollision
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampCollision
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c, topic: t }
            exp_annotations:
              summary: "c received one event key with two payloads on t"
              description: >-
                Two events share a key, or a producer serialises one event in two ways. Run `handstamp dlq list c`.
              runbook: docs/operations/runbook.md#handstampcollision
          - exp_labels: { severity: warning, consumer: skips, topic: t }
            exp_annotations:
              summary: "skips received one event key with two payloads on t"
              description: >-
                Two events share a key, or a producer serialises one event in two ways. Run `handstamp dlq list skips`.
              runbook: docs/operations/runbook.md#handstampcollision
      - eval_time: 5m
        alertname: HandstampTransactionEnded
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampTransactionEnded
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c, topic: t }
            exp_annotations:
              summary: "The handler of c ended its own transaction, and the worker stopped"
              description: >-
                Remove COMMIT and ROLLBACK from the handler. Its writes may have committed, so check each message in
                `handstamp dlq list c`.
              runbook: docs/operations/runbook.md#handstamptransactionended
      - eval_time: 5m
        alertname: HandstampDatabaseWentBack
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampDatabaseWentBack
        exp_alerts:
          - exp_labels: { severity: critical, group: g }
            exp_annotations:
              summary: "The database of g lost acknowledged commits"
              description: >-
                It was restored, or failed over to a lagging replica. On RabbitMQ, SQS, Service Bus and Pub/Sub, you must
                recover the lost messages yourself. Other writes from that period are lost.
              runbook: docs/operations/runbook.md#handstampdatabasewentback

  - name: lag rises during rebalances
    interval: 1m
    input_series:
      - series: 'handstamp_lag_offsets{group="both", topic="t", partition="0"}'
        values: '0+100x40'
      - series: 'handstamp_rebalances_total{group="both", event="revoked"}'
        values: '0x10 1+1x30'
      # A backlog alone, and a deployment alone.
      - series: 'handstamp_lag_offsets{group="backlog", topic="t", partition="0"}'
        values: '0+100x40'
      - series: 'handstamp_rebalances_total{group="backlog", event="revoked"}'
        values: '0x40'
      - series: 'handstamp_lag_offsets{group="moving", topic="t", partition="0"}'
        values: '5x40'
      - series: 'handstamp_rebalances_total{group="moving", event="revoked"}'
        values: '0+1x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampLagWithRebalances
        exp_alerts: []
      - eval_time: 25m
        alertname: HandstampLagWithRebalances
        exp_alerts:
          - exp_labels: { severity: warning, group: both }
            exp_annotations:
              summary: "both is falling behind during repeated rebalances"
              description: >-
                Look for workers that crash or restart, CPU starvation, and a session.timeout.ms that is too short.
                If the lag outlasts the rebalances, set `batch` if the handler's messages can share a transaction, or
                `order = key` if it needs order only within a message key.
              runbook: docs/operations/runbook.md#handstamplagwithrebalances

  - name: partitions are halted
    interval: 1m
    input_series:
      - series: 'handstamp_partitions{group="g", state="refused"}'
        values: '0x5 2x5 0x5'
      - series: 'handstamp_partitions{group="g", state="reading"}'
        values: '4x15'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampPartitionsRefused
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampPartitionsRefused
        exp_alerts:
          - exp_labels: { severity: critical, group: g }
            exp_annotations:
              summary: "g has 2 halted partitions"
              description: >-
                Reading on could lose or duplicate events. `handstamp doctor` and the worker's log show the reason and
                the remedy.
              runbook: docs/operations/runbook.md#handstamppartitionsrefused
      - eval_time: 13m
        alertname: HandstampPartitionsRefused
        exp_alerts: []

  - name: Kafka deletes unread records
    interval: 1m
    input_series:
      # Counted before the first scrape.
      - series: 'handstamp_gone_offsets_total{group="g"}'
        values: '_x5 120x20'
      - series: 'handstamp_gone_offsets_total{group="whole"}'
        values: '0x25'
    alert_rule_test:
      - eval_time: 7m
        alertname: HandstampOffsetsGone
        exp_alerts:
          - exp_labels: { severity: critical, group: g }
            exp_annotations:
              summary: "g skipped 120 offsets that Kafka had deleted"
              description: >-
                These records were never applied. Find the `gap` entries in handstamp.audit, republish the events, and
                increase the topic's retention.
              runbook: docs/operations/runbook.md#handstampoffsetsgone
      - eval_time: 20m
        alertname: HandstampOffsetsGone
        exp_alerts: []

  - name: every offset commit fails
    interval: 1m
    input_series:
      - series: 'handstamp_offset_commits_total{group="g", result="failed"}'
        values: '0x5 1+1x25'
      - series: 'handstamp_offset_commits_total{group="g", result="ok"}'
        values: '0+10x5 50x25'
      # Some succeed.
      - series: 'handstamp_offset_commits_total{group="some", result="failed"}'
        values: '0+1x30'
      - series: 'handstamp_offset_commits_total{group="some", result="ok"}'
        values: '0+1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampOffsetsNotCommitted
        exp_alerts: []
      - eval_time: 20m
        alertname: HandstampOffsetsNotCommitted
        exp_alerts:
          - exp_labels: { severity: warning, group: g }
            exp_annotations:
              summary: "g cannot commit offsets to Kafka"
              description: >-
                Progress is safe in the database, but a restart rereads from the last committed offset. Check the group
                coordinator and the group's ACLs.
              runbook: docs/operations/runbook.md#handstampoffsetsnotcommitted

  - name: a dead letter is not copied
    interval: 1m
    input_series:
      - series: 'handstamp_dead_letter_copies_total{result="refused"}'
        values: '0x5 1x40'
      - series: 'handstamp_dead_letter_copies_total{result="failed"}'
        values: '0+1x45'
      - series: 'handstamp_dead_letter_copies_total{result="copied"}'
        values: '0+1x45'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampDeadLettersNotCopied
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampDeadLettersNotCopied
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Dead letters cannot be copied to Kafka"
              description: >-
                They remain in the database. Create <topic>.dlq or raise its max.message.bytes, as the worker's log
                indicates.
              runbook: docs/operations/runbook.md#handstampdeadlettersnotcopied

  - name: something else deletes from the inbox
    interval: 1m
    input_series:
      - series: 'handstamp_squeezed_sweeps_total{consumer="c"}'
        values: '0x5 1x120'
      - series: 'handstamp_squeezed_sweeps_total{consumer="whole"}'
        values: '0x125'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampWindowSqueezed
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampWindowSqueezed
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c }
            exp_annotations:
              summary: "Unexpired event keys of c are missing from the inbox"
              description: >-
                Their events can be applied again if republished. Find and stop whatever deletes from handstamp.inbox.
              runbook: docs/operations/runbook.md#handstampwindowsqueezed
      - eval_time: 90m
        alertname: HandstampWindowSqueezed
        exp_alerts: []

  - name: daily tables are no longer created
    interval: 1m
    input_series:
      # The last table covers the second day.
      - series: 'handstamp_last_day_timestamp_seconds{consumer="c"}'
        values: '172800x1500'
      - series: 'handstamp_last_day_timestamp_seconds{consumer="ahead"}'
        values: '345600x1500'
      - series: 'handstamp_last_day_timestamp_seconds{consumer="one table"}'
        values: '0x1500'
    alert_rule_test:
      - eval_time: 1440m
        alertname: HandstampDaysRunOut
        exp_alerts: []
      - eval_time: 1480m
        alertname: HandstampDaysRunOut
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c }
            exp_annotations:
              summary: "The daily inbox tables of c run out in 23h 20m 0s"
              description: >-
                Processing blocks when a table cannot be created. Check the worker's log for a held lock or a missing
                privilege on handstamp.make_day.
              runbook: docs/operations/runbook.md#handstampdaysrunout

  - name: every sweep fails
    interval: 1m
    input_series:
      - series: 'handstamp_sweeps_total{consumer="c", result="failed"}'
        values: '0x5 1+1x300'
      - series: 'handstamp_sweeps_total{consumer="c", result="complete"}'
        values: '3x305'
      # Some succeed.
      - series: 'handstamp_sweeps_total{consumer="some", result="failed"}'
        values: '0+1x305'
      - series: 'handstamp_sweeps_total{consumer="some", result="complete"}'
        values: '0+1x305'
    alert_rule_test:
      - eval_time: 60m
        alertname: HandstampNothingForgotten
        exp_alerts: []
      - eval_time: 180m
        alertname: HandstampNothingForgotten
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c }
            exp_annotations:
              summary: "Expired event keys of c are not being pruned"
              description: >-
                Processing continues, but the inbox is growing. The worker's log shows why sweeps fail.
              runbook: docs/operations/runbook.md#handstampnothingforgotten

  - name: an event is not published
    interval: 1m
    input_series:
      - series: 'handstamp_outbox_oldest_timestamp_seconds'
        values: '0x5 300x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampOutboxWaits
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampOutboxWaits
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The oldest outbox event has waited for 10m 0s"
              description: >-
                The events remain in the outbox. Run `handstamp doctor` and check the worker's log for a rejected
                record, an unreachable broker or a destination that no worker relays.
              runbook: docs/operations/runbook.md#handstampoutboxwaits

  - name: timers are slightly late, overdue and on time again
    interval: 1m
    input_series:
      - series: 'handstamp_timers_overdue_seconds'
        values: '59x4 60+60x4 0x4'
    alert_rule_test:
      - eval_time: 5m
        alertname: HandstampTimersOverdue
        exp_alerts: []
      - eval_time: 6m
        alertname: HandstampTimersOverdue
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A timer is overdue by 2m 0s"
              description: >-
                Scheduled jobs and events are late. Run `handstamp timers list --overdue` and check the worker's log.
              runbook: docs/operations/runbook.md#handstamptimersoverdue
      - eval_time: 10m
        alertname: HandstampTimersOverdue
        exp_alerts: []

  - name: stored messages are not processed
    interval: 1m
    input_series:
      - series: 'handstamp_stored_oldest_timestamp_seconds{consumer="c"}'
        values: '0x5 300x90'
    alert_rule_test:
      - eval_time: 60m
        alertname: HandstampStoredMessagesWait
        exp_alerts: []
      - eval_time: 85m
        alertname: HandstampStoredMessagesWait
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c }
            exp_annotations:
              summary: "A job or stored message of c has waited for 1h 20m 0s"
              description: >-
                Add processes, raise `workers` and the pool size, or set `batch` if the handler's messages can share a
                transaction. If no messages complete, check the worker's log.
              runbook: docs/operations/runbook.md#handstampstoredmessageswait

  - name: retries end
    interval: 1m
    input_series:
      - series: 'handstamp_unretried_dead_letters{consumer="c"}'
        values: '0x5 2x30'
    alert_rule_test:
      - eval_time: 8m
        alertname: HandstampRetriesEnded
        exp_alerts: []
      - eval_time: 30m
        alertname: HandstampRetriesEnded
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c }
            exp_annotations:
              summary: "c has 2 dead letters that need a deploy or an operator"
              description: >-
                Run `handstamp dlq list c`. Deploy a fix, or replay or drop them.
              runbook: docs/operations/runbook.md#handstampretriesended

  - name: external calls stay unresolved
    interval: 1m
    input_series:
      - series: 'handstamp_abandoned_calls{consumer="c"}'
        values: '0x5 1x3 0x5 2x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: HandstampCallsAbandoned
        exp_alerts: []
      - eval_time: 40m
        alertname: HandstampCallsAbandoned
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c }
            exp_annotations:
              summary: "c has 2 external calls with an unknown outcome"
              description: >-
                `handstamp stats c` lists their idempotency keys. Check each with the provider, then replay its dead
                letter to call again, or drop it with --acted or --not-acted.
              runbook: docs/operations/runbook.md#handstampcallsabandoned

  - name: a consumer receives values that its options cannot use
    interval: 1m
    input_series:
      - series: 'handstamp_unusable_values_total{consumer="x", option="when"}'
        values: '0x10 1x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: HandstampUnusableValues
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampUnusableValues
        exp_alerts:
          - exp_labels: { severity: warning, consumer: x }
            exp_annotations:
              summary: "x receives values that its options cannot use"
              description: >-
                An event time is unreadable, or versions mix numbers and dates. The worker's log shows an example.
                Fix the producer or the option.
              runbook: docs/operations/runbook.md#handstampunusablevalues

  - name: Kafka lost records that a group had read
    interval: 1m
    input_series:
      - series: 'handstamp_partition_reassignments_total{group="x", reason="truncated"}'
        values: '0x10 1x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: HandstampLogTruncated
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampLogTruncated
        exp_alerts:
          - exp_labels: { severity: critical, group: x }
            exp_annotations:
              summary: "Kafka lost records that x had read"
              description: >-
                The worker rewound and applies the records that replaced them. The effects of the lost records stay.
                Check the brokers for an unclean leader election or a restored disk.
              runbook: docs/operations/runbook.md#handstamplogtruncated

  - name: a partition of a group stalled
    interval: 1m
    input_series:
      - series: 'handstamp_partition_reassignments_total{group="x", reason="stalled"}'
        values: '0x10 1x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: HandstampPartitionStalled
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampPartitionStalled
        exp_alerts:
          - exp_labels: { severity: critical, group: x }
            exp_annotations:
              summary: "A partition of x stalled"
              description: >-
                It had readable records but made no progress. The worker rebuilds its Kafka client and is not ready
                until the partition moves. If this repeats, check the log for fetch errors.
              runbook: docs/operations/runbook.md#handstamppartitionstalled

  - name: a wrong webhook secret fires, and stray unsigned requests do not
    interval: 1m
    input_series:
      - series: 'handstamp_webhook_verifications_total{consumer="x",result="invalid"}'
        values: '0x10 0+1x40'
      - series: 'handstamp_webhook_verifications_total{consumer="x",result="valid"}'
        values: '0x50'
      - series: 'handstamp_webhook_verifications_total{consumer="busy",result="missing"}'
        values: '0+1x50'
      - series: 'handstamp_webhook_verifications_total{consumer="busy",result="valid"}'
        values: '0+10x50'
      - series: 'handstamp_webhook_verifications_total{consumer="idle",result="missing"}'
        values: '0x10 1x40'
      - series: 'handstamp_webhook_verifications_total{consumer="idle",result="valid"}'
        values: '0x50'
    alert_rule_test:
      - eval_time: 20m
        alertname: HandstampWebhooksUnauthorized
        exp_alerts: []
      - eval_time: 40m
        alertname: HandstampWebhooksUnauthorized
        exp_alerts:
          - exp_labels: { severity: warning, consumer: x }
            exp_annotations:
              summary: "Webhooks for x fail verification"
              description: >-
                Most requests in the last hour got a 401, so their events were not applied. The service's log has the reason.
                Check the signing secret and the server's clock.
              runbook: docs/operations/runbook.md#handstampwebhooksunauthorized

  - name: a consumer's circuit breaker is open because most of its messages fail
    interval: 1m
    input_series:
      - series: 'handstamp_circuit_open{consumer="x"}'
        values: '0x10 1x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: HandstampCircuitOpen
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampCircuitOpen
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x }
            exp_annotations:
              summary: "Failures have opened the circuit breaker of x"
              description: >-
                The worker keeps probing and resumes automatically. Its log has the handler's error. Check the services
                that the handler calls, and the last deploy.
              runbook: docs/operations/runbook.md#handstampcircuitopen

  - name: a queue lost messages before the first scrape
    interval: 1m
    input_series:
      - series: 'handstamp_source_lost_messages_total{consumer="x", source="q"}'
        values: '_x10 3x30'
      - series: 'handstamp_source_lost_messages_total{consumer="y", source="q"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 9m
        alertname: HandstampSourceLostMessages
        exp_alerts: []
      - eval_time: 25m
        alertname: HandstampSourceLostMessages
        exp_alerts: []
      - eval_time: 12m
        alertname: HandstampSourceLostMessages
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x, source: q }
            exp_annotations:
              summary: "q deleted messages before x processed them"
              description: >-
                The worker's log shows how many and why. Republish the events, and raise the queue's length or age
                limit.
              runbook: docs/operations/runbook.md#handstampsourcelostmessages

  - name: a broker restarts, and later stays down
    interval: 1m
    input_series:
      - series: 'handstamp_source_failures_total{consumer="x", source="q"}'
        values: '0 0 9x18 9+1x20'
    alert_rule_test:
      - eval_time: 4m
        alertname: HandstampSourceFailing
        exp_alerts: []
      - eval_time: 10m
        alertname: HandstampSourceFailing
        exp_alerts: []
      - eval_time: 30m
        alertname: HandstampSourceFailing
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x, source: q }
            exp_annotations:
              summary: "Requests of x to q keep failing"
              description: >-
                The worker keeps retrying. Find the error in its log, then check the broker, the queue and the
                credentials.
              runbook: docs/operations/runbook.md#handstampsourcefailing

  - name: a reconnect ends one stall of a queue, but not the next
    interval: 1m
    input_series:
      - series: 'handstamp_source_stalled{consumer="x", source="q"}'
        values: '0 1 1 0x6 1x9 0x5'
      - series: 'handstamp_source_stalled{consumer="x", source="healthy"}'
        values: '0x25'
    alert_rule_test:
      - eval_time: 2m
        alertname: HandstampSourceStalled
        exp_alerts: []
      - eval_time: 13m
        alertname: HandstampSourceStalled
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x, source: q }
            exp_annotations:
              summary: "x receives nothing from q"
              description: >-
                Messages wait in the broker, or the worker cannot probe the queue, and reconnecting has not helped. Find
                the reason in `handstamp doctor` or the log, then check the broker and the queue's other clients.
              runbook: docs/operations/runbook.md#handstampsourcestalled
      - eval_time: 22m
        alertname: HandstampSourceStalled
        exp_alerts: []

  - name: a worker restarts, and later disappears
    interval: 1m
    input_series:
      - series: 'handstamp_heartbeat_timestamp_seconds{consumer="x"}'
        values: '0+60x5 stale _ _ 540+60x11 stale'
      - series: 'handstamp_heartbeat_timestamp_seconds{consumer="y"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 8m
        alertname: HandstampNoWorker
        exp_alerts: []
      - eval_time: 24m
        alertname: HandstampNoWorker
        exp_alerts: []
      - eval_time: 50m
        alertname: HandstampNoMetrics
        exp_alerts: []
      - eval_time: 50m
        alertname: HandstampNoWorker
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x }
            exp_annotations:
              summary: "No worker of x is sending heartbeats"
              description: >-
                Its workers are down, cannot write to the database, or cannot be scraped. If you retired or renamed the
                consumer, silence this alert for a day.
              runbook: docs/operations/runbook.md#handstampnoworker

  - name: no worker has ever reported
    interval: 1m
    input_series:
      - series: 'up{job="shop"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampNoMetrics
        exp_alerts: []
      - eval_time: 20m
        alertname: HandstampNoMetrics
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "No worker reports metrics, so the other alerts cannot fire"
              description: >-
                Check that a worker runs, that it installs its recorder with `handstamp::metrics::set_global_recorder`, and
                that Prometheus scrapes it.
              runbook: docs/operations/runbook.md#handstampnometrics

  - name: a healthy worker without Kafka is busy, then idle
    interval: 1m
    input_series:
      - series: 'handstamp_messages_total{consumer="x", topic="q", disposition="applied"}'
        values: '0+100x30 3000x30'
      - series: 'handstamp_messages_total{consumer="x", topic="q", disposition="duplicate"}'
        values: '0x60'
      - series: 'handstamp_transactions_total{consumer="x", topic="q"}'
        values: '0+10x30 300x30'
      - series: 'handstamp_failures_total{consumer="x", topic="q", kind="environment"}'
        values: '0x60'
      - series: 'handstamp_source_failures_total{consumer="x", source="q"}'
        values: '0x60'
      - series: 'handstamp_source_lost_messages_total{consumer="x", source="q"}'
        values: '0x60'
      - series: 'handstamp_outbox_oldest_timestamp_seconds'
        values: '0x60'
      - series: 'handstamp_stored_oldest_timestamp_seconds{consumer="x"}'
        values: '0x60'
      - series: 'handstamp_last_day_timestamp_seconds{consumer="x"}'
        values: '0x60'
      - series: 'handstamp_heartbeat_timestamp_seconds{consumer="x"}'
        values: '0+60x60'
    promql_expr_test:
      - expr: count_over_time(ALERTS[1h])
        eval_time: 60m
        exp_samples: []

  - name: a partition's leader stays unreachable
    interval: 1m
    input_series:
      - series: 'handstamp_unreachable_partitions{group="x"}'
        values: '0x10 3x20 0x10'
      - series: 'handstamp_unreachable_partitions{group="brief"}'
        values: '0x13 1 1 0x25'
    alert_rule_test:
      - eval_time: 12m
        alertname: HandstampPartitionsUnreachable
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampPartitionsUnreachable
        exp_alerts:
          - exp_labels: { severity: critical, group: x }
            exp_annotations:
              summary: "x cannot reach the leaders of 3 partitions"
              description: >-
                Their records wait, and their lag is unknown. `handstamp doctor` names the partitions, and the worker's
                log shows the error. Check that each has a leader, and that the worker can connect to every broker.
              runbook: docs/operations/runbook.md#handstamppartitionsunreachable
      - eval_time: 35m
        alertname: HandstampPartitionsUnreachable
        exp_alerts: []

  - name: another environment takes partitions
    interval: 1m
    input_series:
      - series: 'handstamp_unread_partitions{group="x"}'
        values: '0x10 3x20 0x10'
      - series: 'handstamp_unread_partitions{group="brief"}'
        values: '0x13 1 1 0x25'
    alert_rule_test:
      - eval_time: 12m
        alertname: HandstampPartitionsUnread
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampPartitionsUnread
        exp_alerts:
          - exp_labels: { severity: critical, group: x }
            exp_annotations:
              summary: "No worker of this database reads 3 partitions of x"
              description: >-
                Their records wait, and their lag is unknown. Another program has probably joined the group.
                Run `handstamp doctor`, and do not skip the records.
              runbook: docs/operations/runbook.md#handstamppartitionsunread
      - eval_time: 35m
        alertname: HandstampPartitionsUnread
        exp_alerts: []

  - name: a message is retried without progress
    interval: 1m
    input_series:
      - series: 'handstamp_no_progress{consumer="x", topic="t"}'
        values: '0x10 1x20 0x10'
      - series: 'handstamp_no_progress{consumer="brief", topic="t"}'
        values: '0x13 1 1 0x25'
    alert_rule_test:
      - eval_time: 12m
        alertname: HandstampNoProgress
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampNoProgress
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x, topic: t }
            exp_annotations:
              summary: "x keeps retrying a message from t"
              description: >-
                The messages ordered after it wait. `handstamp doctor` shows the message and its error. Look for a
                locked row, or a failing handler with on_failure = block.
              runbook: docs/operations/runbook.md#handstampnoprogress
      - eval_time: 35m
        alertname: HandstampNoProgress
        exp_alerts: []

  - name: a consumer stays paused
    interval: 1m
    input_series:
      - series: 'handstamp_consumer_paused{consumer="x"}'
        values: '0x10 1x20 0x10'
      - series: 'handstamp_consumer_paused{consumer="brief"}'
        values: '0x13 1 1 0x25'
    alert_rule_test:
      - eval_time: 12m
        alertname: HandstampConsumerPaused
        exp_alerts: []
      - eval_time: 15m
        alertname: HandstampConsumerPaused
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x }
            exp_annotations:
              summary: "x is paused by an operator or for unrecorded calls"
              description: >-
                It does not resume by itself. `handstamp consumers list` shows the reason. Fix the cause, then run
                `handstamp consumers resume x`.
              runbook: docs/operations/runbook.md#handstampconsumerpaused
      - eval_time: 35m
        alertname: HandstampConsumerPaused
        exp_alerts: []

  - name: every webhook fails, and acknowledgements fail briefly
    interval: 1m
    input_series:
      - series: 'handstamp_unhealthy{consumer="x", topic="webhook", problem="failing"}'
        values: '0x10 1x20 0x10'
      - series: 'handstamp_unhealthy{consumer="x", topic="q", problem="unacknowledged"}'
        values: '0x16 1 1 0x22'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampUnhealthy
        exp_alerts: []
      - eval_time: 18m
        alertname: HandstampUnhealthy
        exp_alerts:
          - exp_labels: { severity: critical, consumer: x, problem: failing }
            exp_annotations:
              summary: "x does not finish its work: failing"
              description: >-
                `handstamp doctor` and the worker's log show the source and the error. Check the last deploy or
                migration, and the broker's permissions.
              runbook: docs/operations/runbook.md#handstampunhealthy
      - eval_time: 35m
        alertname: HandstampUnhealthy
        exp_alerts: []

  - name: a gap in a sequence stays open
    interval: 1m
    input_series:
      - series: 'handstamp_sequence_gap_age_seconds{consumer="x"}'
        values: '0+60x30 0x10'
      - series: 'handstamp_sequence_gap_age_seconds{consumer="brief"}'
        values: '30x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampSequenceGap
        exp_alerts: []
      - eval_time: 18m
        alertname: HandstampSequenceGap
        exp_alerts:
          - exp_labels: { severity: warning, consumer: x }
            exp_annotations:
              summary: "x waits for a missing version"
              description: >-
                Run `handstamp dlq list x --reason early`. Republish or replay the missing event, or skip it with
                `handstamp set-version`.
              runbook: docs/operations/runbook.md#handstampsequencegap
      - eval_time: 35m
        alertname: HandstampSequenceGap
        exp_alerts: []

  - name: a stored message is parked, and so is the first message of a process
    interval: 1m
    input_series:
      - series: 'handstamp_parked_messages_total{consumer="x", topic="database", reason="rejected"}'
        values: '0x12 1x30'
      - series: 'handstamp_parked_messages_total{consumer="x", topic="apply", reason="transaction_ended_by_handler"}'
        values: '_x12 1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: HandstampParked
        exp_alerts: []
      - eval_time: 18m
        alertname: HandstampParked
        exp_alerts:
          - exp_labels: { severity: warning, consumer: x, topic: database }
            exp_annotations:
              summary: "x parked messages from database"
              description: >-
                Run `handstamp dlq list x`. It shows which dead letters will be retried automatically. Replay or drop
                those that need you.
              runbook: docs/operations/runbook.md#handstampparked
          - exp_labels: { severity: warning, consumer: x, topic: apply }
            exp_annotations:
              summary: "x parked messages from apply"
              description: >-
                Run `handstamp dlq list x`. It shows which dead letters will be retried automatically. Replay or drop
                those that need you.
              runbook: docs/operations/runbook.md#handstampparked
      - eval_time: 35m
        alertname: HandstampParked
        exp_alerts: []

  - name: one partition is stuck beside a moving and an idle one
    interval: 1m
    input_series:
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0"}'
        values: '-1x9 12345678x19 12345700+50x10'
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="1"}'
        values: '0+100x40'
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="2"}'
        values: '-1x40'
    alert_rule_test:
      - eval_time: 26m
        alertname: HandstampLagWithoutProgress
        exp_alerts: []
      - eval_time: 27m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 12345678 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress
      - eval_time: 30m
        alertname: HandstampLagWithoutProgress
        exp_alerts: []

  - name: a partition stays stuck at its first offset through a rebalance
    interval: 1m
    input_series:
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0", instance="old"}'
        values: '0x8 NaN+0x31'
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0", instance="new"}'
        values: '_x11 NaN 0x28'
    alert_rule_test:
      - eval_time: 17m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 0 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress
      - eval_time: 26m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 0 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress

  - name: a partition stays stuck through a crash loop
    interval: 1m
    input_series:
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0"}'
        values: 'NaN 7 stale _x5 NaN 7 stale _x5 NaN 7 stale _x5 NaN 7 stale _x5 NaN 7 stale _x5'
    alert_rule_test:
      - eval_time: 18m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 7 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress
      - eval_time: 23m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 7 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress
      - eval_time: 31m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 7 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress

  - name: a partition is stuck after its old owner froze, until it is paused
    interval: 1m
    input_series:
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0", instance="old"}'
        values: '5x40'
      - series: 'handstamp_pending_offset{group="g", topic="t", partition="0", instance="new"}'
        values: '_ 9x24 -1x15'
    alert_rule_test:
      - eval_time: 18m
        alertname: HandstampLagWithoutProgress
        exp_alerts:
          - exp_labels: { severity: critical, group: g, topic: t, partition: "0" }
            exp_annotations:
              summary: "g is stuck at offset 9 of t/0"
              description: >-
                The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
                transaction, a failing or hanging handler, or restarts.
              runbook: docs/operations/runbook.md#handstamplagwithoutprogress
      - eval_time: 26m
        alertname: HandstampLagWithoutProgress
        exp_alerts: []

  - name: partitions that move, are paused or have no owner are not stuck
    interval: 1m
    input_series:
      - series: 'handstamp_pending_offset{group="slow", topic="t", partition="0"}'
        values: '1x13 2x13 3x13 4x13 5x4'
      # Also by filtered, duplicate or stored records, tombstones and transaction markers.
      - series: 'handstamp_pending_offset{group="moving", topic="t", partition="0"}'
        values: '0+3x60'
      - series: 'handstamp_pending_offset{group="idle", topic="t", partition="0"}'
        values: '-1x29 4 -1x29'
      # By an operator or the park limit, and resumed at the same offset.
      - series: 'handstamp_pending_offset{group="paused", topic="t", partition="0"}'
        values: '4x12 -1x30 4x12 5+1x3'
      - series: 'handstamp_pending_offset{group="briefly_paused", topic="t", partition="0"}'
        values: '4x9 -1x2 4x11 5+1x35'
      - series: 'handstamp_pending_offset{group="halted", topic="t", partition="0"}'
        values: '4x2 NaN+0x57'
      - series: 'handstamp_pending_offset{group="scaled_to_zero", topic="t", partition="0"}'
        values: '4x2 stale'
      - series: 'handstamp_pending_offset{group="rebalanced", topic="t", partition="0", instance="old"}'
        values: '4x9 NaN+0x50'
      - series: 'handstamp_pending_offset{group="rebalanced", topic="t", partition="0", instance="new"}'
        values: '_x10 4 5+1x49'
      - series: 'handstamp_pending_offset{group="restarted", topic="t", partition="0"}'
        values: '4x4 stale _x4 4 5+1x49'
      # A frozen process still reports the partitions that it has lost.
      - series: 'handstamp_pending_offset{group="overtaken", topic="t", partition="0", instance="old"}'
        values: '4x60'
      - series: 'handstamp_pending_offset{group="overtaken", topic="t", partition="0", instance="new"}'
        values: '_x5 4+1x55'
      - series: 'handstamp_pending_offset{group="caught_up", topic="t", partition="0", instance="old"}'
        values: '4x60'
      - series: 'handstamp_pending_offset{group="caught_up", topic="t", partition="0", instance="new"}'
        values: '_x5 -1x55'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="HandstampLagWithoutProgress"}[1h])
        eval_time: 1h
        exp_samples: []
