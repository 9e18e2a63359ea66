# Makes each alert fire, and stay silent beside it. `promtool test rules` runs it: observability/check.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: duplicates rise to more than five times what they were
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
      # Five times nothing.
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
              summary: c skips 9.091% of t as duplicates
              description: >-
                More than five times as many as in the hour before, for five minutes. Nothing is applied twice.
                The figures by cause say why: `republish` is a producer that publishes again; `redelivery` comes from processes that die
                or are thrown out of the group (see rebalances), or from offsets that were set back.

  - name: duplicates where there never were any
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
              summary: new skips 9.091% of t as duplicates
              description: >-
                More than five times as many as in the hour before, for five minutes. Nothing is applied twice.
                The figures by cause say why: `republish` is a producer that publishes again; `redelivery` comes from processes that die
                or are thrown out of the group (see rebalances), or from offsets that were set back.

  - name: more than one transaction in a hundred meets a database that fails
    interval: 15s
    input_series:
      - series: 'handstamp_transactions_total{consumer="bad", topic="t"}'
        values: '0+100x40'
      - series: 'handstamp_failures_total{consumer="bad", topic="t", kind="environment"}'
        values: '0x20 0+1x20'
      - series: 'handstamp_failures_total{consumer="bad", topic="t", kind="unknown"}'
        values: '0x20 0+1x20'
      # One in a hundred is not more.
      - series: 'handstamp_transactions_total{consumer="fair", topic="t"}'
        values: '0+100x40'
      - series: 'handstamp_failures_total{consumer="fair", topic="t", kind="environment"}'
        values: '0+1x40'
      # Handlers that fail are another matter.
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
              summary: 2% of the transactions of bad meet a database that fails
              description: >-
                Messages wait and are tried again; none is lost or parked. Look at the database, its connections (the worker's log
                names the error) and the network.

  - name: the database does not answer while nothing comes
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
              summary: g cannot write its progress
              description: >-
                Nothing is lost, and nothing is applied until the database answers. /readyz and the worker's log name the error.

  - name: one message is enough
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
              summary: c met messages of t that were dealt with before and are not in the inbox
              description: >-
                They were skipped. Rows of the inbox were deleted, or the database was restored: where no position tells (messages
                published again), such a message would be applied twice. Find out what deletes from handstamp.inbox.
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
              summary: a message of t ended the process of c three times
              description: >-
                It is a dead letter now, and everything else goes on. Its handler crashes outside Rust's panics, or takes all the memory:
                mend it before `handstamp dlq replay`, which would end the process again.
      - eval_time: 5m
        alertname: HandstampParked
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampParked
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c, topic: t }
            exp_annotations:
              summary: c gave up messages of t
              description: "They are dead letters, and the rest goes on: `handstamp dlq list c` says why."
      - eval_time: 5m
        alertname: HandstampCollision
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampCollision
        exp_alerts:
          - exp_labels: { severity: warning, consumer: c, topic: t }
            exp_annotations:
              summary: c met a key of t with two payloads
              description: >-
                Two events share a key, or a producer writes one event in two ways. See `handstamp dlq list c`.
          - exp_labels: { severity: warning, consumer: skips, topic: t }
            exp_annotations:
              summary: skips met a key of t with two payloads
              description: >-
                Two events share a key, or a producer writes one event in two ways. See `handstamp dlq list skips`.
      - eval_time: 5m
        alertname: HandstampTransactionEnded
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampTransactionEnded
        exp_alerts:
          - exp_labels: { severity: critical, consumer: c, topic: t }
            exp_annotations:
              summary: the handler of c ended its transaction by itself, and the worker has stopped
              description: >-
                What it wrote may be there: `handstamp dlq list c` lists the messages. Remove COMMIT and ROLLBACK
                from the handler, check what it wrote, start again.
      - eval_time: 5m
        alertname: HandstampDatabaseWentBack
        exp_alerts: []
      - eval_time: 8m
        alertname: HandstampDatabaseWentBack
        exp_alerts:
          - exp_labels: { severity: critical, group: g }
            exp_annotations:
              summary: the database of g is older than what it acknowledged
              description: >-
                It was restored, or failed over to a standby that lagged. The worker reads again from what it remembers; what else was
                committed there meanwhile is gone.

  - name: lag rises while partitions are moved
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
              summary: both falls behind while its partitions are moved again and again
              description: >-
                Members come and go: look for processes that die or restart, handlers that take longer than max.poll.interval.ms
                allows, and sessions that are too short for pauses of the processor.

  - name: partitions are left unread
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
              summary: g leaves 2 partitions unread
              description: "An operator has to decide: /readyz and the worker's log say what to do. They are looked at again every 5 seconds."
      - eval_time: 13m
        alertname: HandstampPartitionsRefused
        exp_alerts: []

  - name: records were gone before they were read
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
              summary: g went on behind 120 offsets that were gone from the log
              description: >-
                Records were removed before they were read, and were never applied. `handstamp.audit` says which (`gap`). Have them
                published again, and give the topic a longer retention than the longest outage.
      - eval_time: 20m
        alertname: HandstampOffsetsGone
        exp_alerts: []

  - name: no commit of offsets succeeds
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
              summary: g cannot commit its offsets
              description: "Nothing is lost or applied twice: the database knows. A restart reads again from the last offset committed."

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
              summary: dead letters are not copied to their topics
              description: "The database has them all. Create <topic>.dlq, or raise its max.message.bytes: the log says which."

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
              summary: keys of c are gone that were to be remembered for longer
              description: >-
                What comes again of them by another position is applied a second time. handstamp has not deleted them: find out what
                deletes from handstamp.inbox, and stop it.
      - eval_time: 90m
        alertname: HandstampWindowSqueezed
        exp_alerts: []

  - name: days are not made ahead any more
    interval: 1m
    input_series:
      # Up to the end of the second day, and nobody goes on.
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
              summary: keys of c can be stored for 23h 20m 0s more
              description: >-
                No more days are made for its keys, and once there is none its partitions wait. The log of its workers says why (the
                right to call handstamp.make_day, a lock?); `handstamp prune c --archive-in FOLDER` makes them, too.

  - name: no pass over the inbox succeeds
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
              summary: keys of c that have expired are not forgotten
              description: "Nothing is held up, but the inbox grows. The worker's log says what goes wrong."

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
              summary: events that handlers publish have waited for 10m 0s
              description: >-
                They are safe in handstamp.outbox, and nobody downstream sees them. The column `error` and the logs of the workers say why:
                a topic that is missing or does not take them, or no broker. If nothing sends at all, run `handstamp relay`.

  - name: stored messages are not worked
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
              summary: a stored message of c has waited for 1h 20m 0s
              description: >-
                Nothing is lost, but more comes than is worked. Start more processes, or raise `workers` and the size of the pool. If nothing
                is worked at all, the workers' logs say why.

  - name: calls are lost for longer than a retry takes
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
              summary: 2 calls of c may have done their work, and nobody goes on with them
              description: >-
                `handstamp stats c` lists their idempotency keys. Ask the provider whether it has done them; then
                `handstamp dlq replay` calls again for their dead letters, and `handstamp dlq drop` does not.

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
              summary: x receives values that its options cannot use
              description: >-
                An event time is unreadable, a filter compares with another type, or versions mix numbers and dates. The
                worker's log shows an example. Fix the producer or the option.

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
              summary: Kafka lost records that x had read
              description: >-
                The worker rewound and applies the records that replaced them. The effects of the lost records stay.
                Check the brokers for an unclean leader election or a restored disk.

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
              summary: a partition of x stalled
              description: >-
                It had readable records, but no handler ran and it made no progress. The worker rebuilds its Kafka client
                and is not ready until the partition moves. If this repeats, check the log for fetch errors.

  - name: a consumer is paused because most of its messages fail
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
              summary: x is paused because most of its messages fail
              description: >-
                The worker keeps probing and resumes automatically. Its log has the handler's error. Check the services
                that the handler calls, and the last deploy.
