# Critical alerts should page; warnings can wait for working hours. See docs/operations/runbook.md and docs/operations/metrics.md.
# observability/check tests these rules against alerts.test.yml and environments.test.yml.
#
# Every aggregation keeps the target labels `cluster`, `env`, `environment`, `job` and `namespace`, so that a healthy staging
# cannot hide a fault in production. Labels that your targets lack have no effect. If only another label, such as `stage`,
# tells your environments apart, add it everywhere:
#   sed -i 's/by (cluster,/by (stage, cluster,/' alerts.yml
groups:
  - name: handstamp
    rules:
      - record: handstamp:duplicates:ratio_rate5m
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic) (rate(handstamp_messages_total{disposition="duplicate"}[5m]))
            / (sum by (cluster, env, environment, job, namespace, consumer, topic) (rate(handstamp_messages_total[5m])) > 0)

      # The 0.1% floor keeps a near-zero baseline from triggering the alert.
      - alert: HandstampDuplicatesAboveBaseline
        expr: |
          handstamp:duplicates:ratio_rate5m
            > 5 * (avg_over_time(handstamp:duplicates:ratio_rate5m[1h] offset 10m) or handstamp:duplicates:ratio_rate5m * 0)
          and handstamp:duplicates:ratio_rate5m > 0.001
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} skips {{ $value | humanizePercentage }} of {{ $labels.topic }} as duplicates"
          description: >-
            The duplicate rate is over five times its baseline. Nothing is applied twice. Check the duplicates by cause
            on the dashboard.
          runbook: docs/operations/runbook.md#handstampduplicatesabovebaseline

      # These two kinds are database and connection failures.
      - alert: HandstampStoreErrors
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_failures_total{kind=~"environment|unknown"}[1m]))
            / (sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_transactions_total[1m])) > 0)
            > 0.01
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the transactions of {{ $labels.consumer }} fail with database errors"
          description: >-
            The worker retries the messages. Find the error in its log, then check the database, its connection limit
            and the network.
          runbook: docs/operations/runbook.md#handstampstoreerrors

      # Covers idle topics too: the worker checks its progress every ten seconds.
      - alert: HandstampDatabaseUnreachable
        expr: sum by (cluster, env, environment, job, namespace, group) (increase(handstamp_progress_save_failures_total[5m])) > 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.group }} cannot save its progress"
          description: >-
            Processing resumes when the database responds, and no messages are lost. The worker's log shows the error,
            sometimes only at debug level.
          runbook: docs/operations/runbook.md#handstampdatabaseunreachable

      - alert: HandstampLateDuplicate
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic)
            (increase(handstamp_messages_total{disposition="late_duplicate"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.consumer }} reread processed records of {{ $labels.topic }} whose event keys are missing from the inbox"
          description: >-
            The records were skipped by offset, but republished copies could be applied twice. Check for an offset reset
            past the retention window, or deletes from handstamp.inbox.
          runbook: docs/operations/runbook.md#handstamplateduplicate

      - alert: HandstampCollision
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic) (
            increase(handstamp_messages_total{disposition="collision"}[10m])
            or increase(handstamp_parked_messages_total{reason="collision"}[10m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} received one event key with two payloads on {{ $labels.topic }}"
          description: >-
            Two events share a key, or a producer serialises one event in two ways. Run
            `handstamp dlq list {{ $labels.consumer }}`.
          runbook: docs/operations/runbook.md#handstampcollision

      # The counter can rise before the first scrape, so a new series counts from zero.
      - alert: HandstampParked
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic) (
            (handstamp_parked_messages_total unless handstamp_parked_messages_total offset 10m)
            or increase(handstamp_parked_messages_total[10m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} parked messages from {{ $labels.topic }}"
          description: >-
            Run `handstamp dlq list {{ $labels.consumer }}`. It shows which dead letters will be retried automatically.
            Replay or drop those that need you.
          runbook: docs/operations/runbook.md#handstampparked

      - alert: HandstampRetriesEnded
        expr: max by (cluster, env, environment, job, namespace, consumer) (handstamp_unretried_dead_letters) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} has {{ $value }} dead letters that need a deploy or an operator"
          description: >-
            Run `handstamp dlq list {{ $labels.consumer }}`. Deploy a fix, or replay or drop them.
          runbook: docs/operations/runbook.md#handstampretriesended

      - alert: HandstampCrashed
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic) (
            (handstamp_parked_messages_total{reason="crashed"}
              unless handstamp_parked_messages_total{reason="crashed"} offset 10m)
            or increase(handstamp_parked_messages_total{reason="crashed"}[10m])
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "A message from {{ $labels.topic }} crashed {{ $labels.consumer }} three times"
          description: >-
            The message is parked. Look for a stack overflow, a native crash or memory exhaustion, and fix it before you
            run `handstamp dlq replay`.
          runbook: docs/operations/runbook.md#handstampcrashed

      - alert: HandstampTransactionEnded
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, topic)
            (increase(handstamp_failures_total{kind="transaction_ended"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "The handler of {{ $labels.consumer }} ended its own transaction, and the worker stopped"
          description: >-
            Remove COMMIT and ROLLBACK from the handler. Its writes may have committed, so check each message in
            `handstamp dlq list {{ $labels.consumer }}`.
          runbook: docs/operations/runbook.md#handstamptransactionended

      - alert: HandstampDatabaseWentBack
        expr: |
          sum by (cluster, env, environment, job, namespace, group)
            (increase(handstamp_partition_reassignments_total{reason="went_back"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "The database of {{ $labels.group }} lost acknowledged commits"
          description: >-
            It was restored, or failed over to a lagging replica. On RabbitMQ, SQS, Service Bus and Pub/Sub, you must
            recover the lost messages yourself. Other writes from that period are lost.
          runbook: docs/operations/runbook.md#handstampdatabasewentback

      # Either condition alone is normal: a backlog, or a deploy.
      - alert: HandstampLagWithRebalances
        expr: |
          sum by (cluster, env, environment, job, namespace, group) (deriv(handstamp_lag_offsets[10m])) > 0
          and sum by (cluster, env, environment, job, namespace, group)
            (increase(handstamp_rebalances_total{event=~"revoked|lost"}[10m])) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.group }} is falling behind during repeated rebalances"
          description: >-
            Look for workers that crash or restart, CPU starvation, and a session.timeout.ms that is too short.
            If the lag outlasts the rebalances, set `batch` if the handler's messages can share a transaction, or
            `order = key` if it needs order only within a message key.
          runbook: docs/operations/runbook.md#handstamplagwithrebalances

      - alert: HandstampPartitionsRefused
        expr: sum by (cluster, env, environment, job, namespace, group) (handstamp_partitions{state="refused"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.group }} has {{ $value }} halted partitions"
          description: >-
            Reading on could lose or duplicate events. `handstamp doctor` and the worker's log show the reason and the
            remedy.
          runbook: docs/operations/runbook.md#handstamppartitionsrefused

      # The counter often rises before the first scrape, so a new series counts from zero.
      - alert: HandstampOffsetsGone
        expr: |
          sum by (cluster, env, environment, job, namespace, group) (
            handstamp_gone_offsets_total - (handstamp_gone_offsets_total offset 10m or handstamp_gone_offsets_total * 0)
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.group }} skipped {{ $value }} offsets that Kafka had deleted"
          description: >-
            These records were never applied. Find the `gap` entries in handstamp.audit, republish the events, and
            increase the topic's retention.
          runbook: docs/operations/runbook.md#handstampoffsetsgone

      - alert: HandstampOffsetsNotCommitted
        expr: |
          sum by (cluster, env, environment, job, namespace, group) (increase(handstamp_offset_commits_total{result="failed"}[5m])) > 0
          unless sum by (cluster, env, environment, job, namespace, group) (increase(handstamp_offset_commits_total{result="ok"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.group }} cannot commit offsets to Kafka"
          description: >-
            Progress is safe in the database, but a restart rereads from the last committed offset. Check the group
            coordinator and the group's ACLs.
          runbook: docs/operations/runbook.md#handstampoffsetsnotcommitted

      - alert: HandstampDeadLettersNotCopied
        expr: sum by (cluster, env, environment, job, namespace) (increase(handstamp_dead_letter_copies_total{result="refused"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Dead letters cannot be copied to Kafka"
          description: >-
            They remain in the database. Create <topic>.dlq or raise its max.message.bytes, as the worker's log
            indicates.
          runbook: docs/operations/runbook.md#handstampdeadlettersnotcopied

      - alert: HandstampWindowSqueezed
        expr: sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_squeezed_sweeps_total[1h])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Unexpired event keys of {{ $labels.consumer }} are missing from the inbox"
          description: >-
            Their events can be applied again if republished. Find and stop whatever deletes from handstamp.inbox.
          runbook: docs/operations/runbook.md#handstampwindowsqueezed

      # The hourly sweep creates tables three days ahead.
      - alert: HandstampDaysRunOut
        expr: |
          (max by (cluster, env, environment, job, namespace, consumer) (handstamp_last_day_timestamp_seconds) > 0) - time() < 86400
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The daily inbox tables of {{ $labels.consumer }} run out in {{ $value | humanizeDuration }}"
          description: >-
            Processing blocks when a table cannot be created. Check the worker's log for a held lock or a missing
            privilege on handstamp.make_day.
          runbook: docs/operations/runbook.md#handstampdaysrunout

      - alert: HandstampNothingForgotten
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_sweeps_total{result="failed"}[1h])) > 0
          unless sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_sweeps_total{result="complete"}[1h])) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "Expired event keys of {{ $labels.consumer }} are not being pruned"
          description: >-
            Processing continues, but the inbox is growing. The worker's log shows why sweeps fail.
          runbook: docs/operations/runbook.md#handstampnothingforgotten

      - alert: HandstampOutboxWaits
        expr: time() - (max by (cluster, env, environment, job, namespace) (handstamp_outbox_oldest_timestamp_seconds) > 0) > 300
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The oldest outbox event has waited for {{ $value | humanizeDuration }}"
          description: >-
            The events remain in the outbox. Run `handstamp doctor` and check the worker's log for a rejected record, an
            unreachable broker or a destination that no worker relays.
          runbook: docs/operations/runbook.md#handstampoutboxwaits

      - alert: HandstampStoredMessagesWait
        expr: time() - (max by (cluster, env, environment, job, namespace, consumer) (handstamp_stored_oldest_timestamp_seconds) > 0) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A job or stored message of {{ $labels.consumer }} has waited for {{ $value | humanizeDuration }}"
          description: >-
            Add processes, raise `workers` and the pool size, or set `batch` if the handler's messages can share a
            transaction. If no messages complete, check the worker's log.
          runbook: docs/operations/runbook.md#handstampstoredmessageswait

      - alert: HandstampTimersOverdue
        expr: max by (cluster, env, environment, job, namespace) (handstamp_timers_overdue_seconds) >= 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A timer is overdue by {{ $value | humanizeDuration }}"
          description: >-
            Scheduled jobs and events are late. Run `handstamp timers list --overdue` and check the worker's log.
          runbook: docs/operations/runbook.md#handstamptimersoverdue

      - alert: HandstampCallsAbandoned
        expr: max by (cluster, env, environment, job, namespace, consumer) (handstamp_abandoned_calls) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} has {{ $value }} external calls with an unknown outcome"
          description: >-
            `handstamp stats {{ $labels.consumer }}` lists their idempotency keys. Check each with the provider, then
            replay its dead letter to call again, or drop it with --acted or --not-acted.
          runbook: docs/operations/runbook.md#handstampcallsabandoned

      - alert: HandstampUnusableValues
        expr: sum by (cluster, env, environment, job, namespace, consumer) (increase(handstamp_unusable_values_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} receives values that its options cannot use"
          description: >-
            An event time is unreadable, or versions mix numbers and dates. The worker's log shows an example.
            Fix the producer or the option.
          runbook: docs/operations/runbook.md#handstampunusablevalues

      # Anyone can send an unsigned request, so a few failures do not fire this, and it does not page.
      - alert: HandstampWebhooksUnauthorized
        expr: >-
          (sum by (cluster, env, environment, job, namespace, consumer)
            (increase(handstamp_webhook_verifications_total{result=~"missing|invalid|expired"}[1h])) >= 3)
          > sum by (cluster, env, environment, job, namespace, consumer)
            (increase(handstamp_webhook_verifications_total{result="valid"}[1h]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Webhooks for {{ $labels.consumer }} fail verification"
          description: >-
            Most requests in the last hour got a 401, so their events were not applied. The service's log has the reason.
            Check the signing secret and the server's clock.
          runbook: docs/operations/runbook.md#handstampwebhooksunauthorized

      - alert: HandstampLogTruncated
        expr: |
          sum by (cluster, env, environment, job, namespace, group)
            (increase(handstamp_partition_reassignments_total{reason="truncated"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Kafka lost records that {{ $labels.group }} had read"
          description: >-
            The worker rewound and applies the records that replaced them. The effects of the lost records stay. Check
            the brokers for an unclean leader election or a restored disk.
          runbook: docs/operations/runbook.md#handstamplogtruncated

      - alert: HandstampPartitionStalled
        expr: |
          sum by (cluster, env, environment, job, namespace, group)
            (increase(handstamp_partition_reassignments_total{reason="stalled"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "A partition of {{ $labels.group }} stalled"
          description: >-
            It had readable records but made no progress. The worker rebuilds its Kafka client and is not ready until
            the partition moves. If this repeats, check the log for fetch errors.
          runbook: docs/operations/runbook.md#handstamppartitionstalled

      - alert: HandstampCircuitOpen
        expr: max by (cluster, env, environment, job, namespace, consumer) (handstamp_circuit_open) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Failures have opened the circuit breaker of {{ $labels.consumer }}"
          description: >-
            The worker keeps probing and resumes automatically. Its log has the handler's error. Check the services that
            the handler calls, and the last deploy.
          runbook: docs/operations/runbook.md#handstampcircuitopen

      # The counter often rises before the first scrape, so a new series counts from zero.
      - alert: HandstampSourceLostMessages
        expr: |
          sum by (cluster, env, environment, job, namespace, consumer, source) (
            (handstamp_source_lost_messages_total unless handstamp_source_lost_messages_total offset 10m)
            or increase(handstamp_source_lost_messages_total[10m])
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.source }} deleted messages before {{ $labels.consumer }} processed them"
          description: >-
            The worker's log shows how many and why. Republish the events, and raise the queue's length or age limit.
          runbook: docs/operations/runbook.md#handstampsourcelostmessages

      # A request can take a minute to time out, so a shorter range could miss an outage.
      - alert: HandstampSourceFailing
        expr: sum by (cluster, env, environment, job, namespace, consumer, source) (increase(handstamp_source_failures_total[3m])) > 0
        for: 7m
        labels:
          severity: critical
        annotations:
          summary: "Requests of {{ $labels.consumer }} to {{ $labels.source }} keep failing"
          description: >-
            The worker keeps retrying. Find the error in its log, then check the broker, the queue and the credentials.
          runbook: docs/operations/runbook.md#handstampsourcefailing

      - alert: HandstampSourceStalled
        expr: max by (cluster, env, environment, job, namespace, consumer, source) (handstamp_source_stalled) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.consumer }} receives nothing from {{ $labels.source }}"
          description: >-
            Messages wait in the broker, or the worker cannot probe the queue, and reconnecting has not helped. Find the
            reason in `handstamp doctor` or the log, then check the broker and the queue's other clients.
          runbook: docs/operations/runbook.md#handstampsourcestalled

      # The range outlives a dead process's series. Any one worker of the consumer keeps this silent.
      - alert: HandstampNoWorker
        expr: |
          time() - max by (cluster, env, environment, job, namespace, consumer)
            (max_over_time(handstamp_heartbeat_timestamp_seconds[1d])) > 300
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No worker of {{ $labels.consumer }} is sending heartbeats"
          description: >-
            Its workers are down, cannot write to the database, or cannot be scraped. If you retired or renamed the
            consumer, silence this alert for a day.
          runbook: docs/operations/runbook.md#handstampnoworker

      # If several environments share a Prometheus, repeat this rule for each, and add a matcher such as `job="shop"`.
      - alert: HandstampNoMetrics
        expr: absent({__name__=~"handstamp_.+"})
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "No worker reports metrics, so the other alerts cannot fire"
          description: >-
            Check that a worker runs, that it installs its recorder with `handstamp::metrics::set_global_recorder`, and
            that Prometheus scrapes it.
          runbook: docs/operations/runbook.md#handstampnometrics

      - alert: HandstampPartitionsUnreachable
        expr: sum by (cluster, env, environment, job, namespace, group) (handstamp_unreachable_partitions) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.group }} cannot reach the leaders of {{ $value }} partitions"
          description: >-
            Their records wait, and their lag is unknown. `handstamp doctor` names the partitions, and the worker's log
            shows the error. Check that each has a leader, and that the worker can connect to every broker.
          runbook: docs/operations/runbook.md#handstamppartitionsunreachable

      - alert: HandstampPartitionsUnread
        expr: max by (cluster, env, environment, job, namespace, group) (handstamp_unread_partitions) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No worker of this database reads {{ $value }} partitions of {{ $labels.group }}"
          description: >-
            Their records wait, and their lag is unknown. Another program has probably joined the group.
            Run `handstamp doctor`, and do not skip the records.
          runbook: docs/operations/runbook.md#handstamppartitionsunread

      - alert: HandstampNoProgress
        expr: max by (cluster, env, environment, job, namespace, consumer, topic) (handstamp_no_progress) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.consumer }} keeps retrying a message from {{ $labels.topic }}"
          description: >-
            The messages ordered after it wait. `handstamp doctor` shows the message and its error. Look for a locked
            row, or a failing handler with on_failure = block.
          runbook: docs/operations/runbook.md#handstampnoprogress

      - alert: HandstampConsumerPaused
        expr: max by (cluster, env, environment, job, namespace, consumer) (handstamp_consumer_paused) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.consumer }} is paused by an operator or for unrecorded calls"
          description: >-
            It does not resume by itself. `handstamp consumers list` shows the reason. Fix the cause, then run
            `handstamp consumers resume {{ $labels.consumer }}`.
          runbook: docs/operations/runbook.md#handstampconsumerpaused

      - alert: HandstampUnhealthy
        expr: max by (cluster, env, environment, job, namespace, consumer, problem) (handstamp_unhealthy) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.consumer }} does not finish its work: {{ $labels.problem }}"
          description: >-
            `handstamp doctor` and the worker's log show the source and the error. Check the last deploy or migration,
            and the broker's permissions.
          runbook: docs/operations/runbook.md#handstampunhealthy

      - alert: HandstampSequenceGap
        expr: max by (cluster, env, environment, job, namespace, consumer) (handstamp_sequence_gap_age_seconds) >= 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} waits for a missing version"
          description: >-
            Run `handstamp dlq list {{ $labels.consumer }} --reason early`. Republish or replay the missing event, or
            skip it with `handstamp set-version`.
          runbook: docs/operations/runbook.md#handstampsequencegap

      # Watches the symptom, whatever the cause: one offset is pending now and was 15 minutes ago, which is the longest
      # transaction that a broker allows by default. The 10-minute ranges span a rebalance or a crash loop's backoff.
      # -1 means caught up or paused, and restarts the wait.
      - alert: HandstampLagWithoutProgress
        expr: |
          max by (cluster, env, environment, job, namespace, group, topic, partition) (max_over_time(handstamp_pending_offset[10m]))
            == max by (cluster, env, environment, job, namespace, group, topic, partition)
              (max_over_time(handstamp_pending_offset[10m] offset 15m))
          unless min by (cluster, env, environment, job, namespace, group, topic, partition)
            (min_over_time(handstamp_pending_offset[15m])) < 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.group }} is stuck at offset {{ $value | printf "%.0f" }} of {{ $labels.topic }}/{{ $labels.partition }}'
          description: >-
            The partition has lag and has not advanced for 15 minutes. Check the worker's log for a producer's open
            transaction, a failing or hanging handler, or restarts.
          runbook: docs/operations/runbook.md#handstamplagwithoutprogress
