# Alert rules for Prometheus over the metrics of a service (docs/reference/metrics.md).
#
# Add this file to `rule_files:` in prometheus.yml. A service can also evaluate the same rules itself, without
# Prometheus (docs/operate/alerting.md). A test parses every expression, and compares names and labels with
# docs/reference/metrics.md.
groups:
  - name: unanimity-coordinations
    rules:
      - alert: CoordinationFailureRateHigh
        expr: |
          (
            (
              sum by (job, instance) (increase(coordination_transactions_completed_total{success="False"}[5m]))
              -
              sum by (job, instance) (increase(coordination_transactions_expected_aborts_total[5m]))
              or
              sum by (job, instance) (increase(coordination_transactions_completed_total{success="False"}[5m]))
            )
            /
            sum by (job, instance) (increase(coordination_transactions_completed_total[5m]))
          ) > 0.05
          and
          sum by (job, instance) (increase(coordination_transactions_completed_total[5m])) >= 20
        labels:
          severity: high
        annotations:
          summary: "{{ $value | humanizePercentage }} of the coordinations on {{ $labels.instance }} do not commit"
          description: "More than 5% of the coordinations of the last five minutes were aborted."
          runbook: docs/operate/alerting.md#high_failure_rate
      - alert: CoordinationLatencyHigh
        expr: |
          histogram_quantile(
            0.95,
            sum by (job, instance, le) (rate(coordination_transaction_duration_seconds_bucket[5m]))
          ) > 5
          and
          sum by (job, instance) (increase(coordination_transaction_duration_seconds_count[5m])) >= 20
        labels:
          severity: medium
        annotations:
          summary: "The slowest 5% of the coordinations on {{ $labels.instance }} take {{ $value | humanizeDuration }} or longer"
          description: "The 95th percentile of the last five minutes, from acceptance to the end, is above 5 s."
          runbook: docs/operate/alerting.md#high_latency
      - alert: CoordinationDeadlocks
        expr: sum by (job, instance) (increase(coordination_deadlocks_detected_total[1h])) > 10
        labels:
          severity: medium
        annotations:
          summary: "{{ $value | humanize }} deadlocks within an hour on {{ $labels.instance }}"
          description: "More than ten deadlocks were detected within the last hour."
          runbook: docs/operate/alerting.md#deadlock_rate
      - alert: CoordinationInDoubt
        expr: max by (job, instance) (coordination_transactions_in_doubt_age_seconds) > 300
        labels:
          severity: high
        annotations:
          summary: "A coordination on {{ $labels.instance }} has been in doubt for {{ $value | humanizeDuration }}"
          description: "The caller no longer waits, but the decision or a store's acknowledgement is still missing. Run `unanimity stuck`."
          runbook: docs/operate/alerting.md#in_doubt
      - alert: CoordinationNotDelivered
        expr: |
          sum by (job, instance) (coordination_transactions_delivering) > 0
          unless
          sum by (job, instance) (changes(coordination_transactions_completed_total[15m])) > 0
        for: 15m
        labels:
          severity: medium
        annotations:
          summary: "{{ $value | humanize }} eventual coordinations on {{ $labels.instance }} are not delivered"
          description: "Accepted coordinations are waiting for their stores, and none has finished for fifteen minutes."
          runbook: docs/operate/alerting.md#undelivered
      - alert: CoordinationParked
        expr: |
          max by (job, instance) (coordination_transactions_parked) > 0
          or
          max by (job, instance) (coordination_parked_operations) > 0
          or
          max by (job, instance) (coordination_journal_parked_transactions) > 0
        for: 15m
        labels:
          severity: medium
        annotations:
          summary: "{{ $value | humanize }} coordinations or operations are parked on {{ $labels.instance }}"
          description: "Manual action is required. Run `unanimity stuck`."
          runbook: docs/operate/alerting.md#parked
      - alert: WorkflowRunsParked
        expr: max by (job, workflow) (coordination_workflow_open_runs{state="parked"}) > 0
        for: 15m
        labels:
          severity: medium
        annotations:
          summary: "{{ $value | humanize }} runs of {{ $labels.workflow }} are parked"
          description: "They need an operator or a code fix. Run `unanimity stuck`."
          runbook: docs/operate/alerting.md#parked
      - alert: WorkflowQueueBacklog
        expr: max by (job, queue) (coordination_queue_oldest_waiting_age_seconds) > 900
        labels:
          severity: medium
        annotations:
          summary: "Work has waited in the queue {{ $labels.queue }} for {{ $value | humanizeDuration }}"
          description: "Add workers, or raise the queue's limits."
          runbook: docs/operate/alerting.md#backlog
      - alert: CoordinationQueueing
        expr: min_over_time(coordination_transactions_queued[10m]) > 0
        labels:
          severity: medium
        annotations:
          summary: "Coordinations on {{ $labels.instance }} are queueing"
          description: "For ten minutes, coordinations have been waiting because max_concurrent_coordinations are already running."
          runbook: docs/operate/alerting.md#by-prometheus-alone
      - alert: CoordinationRecoveryStuck
        expr: coordination_recovery_backlog > 0
        for: 15m
        labels:
          severity: medium
        annotations:
          summary: "{{ $value | humanize }} recovered coordinations on {{ $labels.instance }} have not finished"
          description: "They were taken over from a dead process, and are waiting for stores, for locks or for manual action. Run `unanimity stuck`."
          runbook: docs/operate/alerting.md#undelivered
  - name: unanimity-stores
    rules:
      - alert: CoordinationStoreFailing
        expr: |
          (
            sum by (job, instance, store) (rate(coordination_store_failures_total[5m]))
            /
            sum by (job, instance, store) (rate(coordination_phase_duration_seconds_count[5m]))
          ) > 0.1
        for: 5m
        labels:
          severity: medium
        annotations:
          summary: "The store {{ $labels.store }} rejects or fails {{ $value | humanizePercentage }} of the calls from {{ $labels.instance }}"
          description: "More than 10% of the calls to this store failed, were rejected, or got no response."
          runbook: docs/operate/alerting.md#by-prometheus-alone
      - alert: CoordinationJournalNotWritable
        expr: coordination_journal_writable == 0
        for: 30s
        labels:
          severity: high
        annotations:
          summary: "The journal on {{ $labels.instance }} cannot be written"
          description: "New requests are rejected, and decisions that are being written are in doubt. Check the journal's disk or database with `unanimity doctor`."
          runbook: docs/operate/alerting.md#journal
      - alert: CoordinationDependencyUnavailable
        expr: max by (job, instance, dependency) (coordination_dependency_unavailable) == 1
        for: 30s
        labels:
          severity: high
        annotations:
          summary: "{{ $labels.instance }} cannot use its {{ $labels.dependency }}"
          description: "The latest call failed. The console shows the error."
          runbook: docs/operate/alerting.md#dependency
      - alert: CoordinationEngineStopped
        expr: coordination_engine_running == 0
        for: 1m
        labels:
          severity: high
        annotations:
          summary: "The engine on {{ $labels.instance }} has stopped"
          description: "An internal error stopped the engine (see the log). Restart the process: it finishes all recorded coordinations."
          runbook: docs/operate/alerting.md#by-prometheus-alone
      - alert: CoordinationListenerErrors
        expr: sum by (job, instance, listener) (increase(coordination_listener_errors_total[15m])) > 0
        labels:
          severity: medium
        annotations:
          summary: "The listener {{ $labels.listener }} on {{ $labels.instance }} raises exceptions"
          description: "The listener misses these events. Coordinations are not affected."
          runbook: docs/operate/alerting.md#by-prometheus-alone
      - alert: CoordinationEventsDropped
        expr: increase(coordination_events_dropped_total[15m]) > 0
        labels:
          severity: medium
        annotations:
          summary: "The event bus of {{ $labels.instance }} is failing or too slow: {{ $value | humanize }} events were dropped"
          description: "Subscribers miss these events. Coordinations are not affected."
          runbook: docs/operate/alerting.md#by-prometheus-alone
  - name: unanimity-cluster
    rules:
      - alert: CoordinationNoMajority
        expr: coordination_raft_has_quorum == 0
        labels:
          severity: high
        annotations:
          summary: "The node {{ $labels.instance }} cannot reach a majority"
          description: "The node makes no decisions. Check the other nodes and the network between them with `unanimity raft status`."
          runbook: docs/operate/alerting.md#lost_majority
      - alert: CoordinationNoLeader
        expr: sum by (job) (coordination_raft_is_leader) == 0
        for: 1m
        labels:
          severity: high
        annotations:
          summary: "The cluster {{ $labels.job }} has no leader"
          description: "No scraped node has been the leader for a minute."
          runbook: docs/operate/alerting.md#lost_majority
      - alert: CoordinationNodeDown
        expr: min by (job, node) (coordination_raft_member_reachable) == 0
        for: 1m
        labels:
          severity: high
        annotations:
          summary: "The node {{ $labels.node }} of {{ $labels.job }} is not responding to the leader"
          description: "If more nodes fail, the cluster may lose its majority. Run `unanimity raft status`."
          runbook: docs/operate/alerting.md#member_gone
      - alert: CoordinationNodeBehind
        expr: max by (job, node) (coordination_raft_member_lag_entries) > 10000
        for: 10m
        labels:
          severity: medium
        annotations:
          summary: "The node {{ $labels.node }} of {{ $labels.job }} lacks {{ $value | humanize }} log entries"
          description: "The node is down, or slower than the cluster writes. If another node fails, the cluster may lose its majority."
          runbook: docs/operate/alerting.md#by-prometheus-alone
  - name: unanimity-certificates
    rules:
      - alert: CoordinationCertificateExpires
        expr: min by (job, instance, file) (coordination_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels:
          severity: medium
        annotations:
          summary: "The certificate in {{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate file. It is reloaded without a restart."
          runbook: docs/operate/alerting.md#certificate_expiry
