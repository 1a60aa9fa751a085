//! Reads what earlier releases have stored.

/// Indexes the runs that a journal has from before its tables of runs, and marks those as in use.
pub(super) const INDEX_RUNS: &str = "WITH enabled AS (INSERT INTO journal_meta \
         VALUES ('runs', 'indexed') ON CONFLICT DO NOTHING RETURNING 1) \
     INSERT INTO workflow_runs SELECT coordination_id, participating_stores[1], \
         CASE WHEN state = 'committed' THEN 'completed' \
             WHEN completed_at IS NOT NULL THEN 'failed' \
             WHEN decision = 'ABORT' THEN 'undoing' \
             WHEN owner LIKE 'asleep, %' THEN 'asleep' ELSE 'running' END, \
         created_at, \
         CASE WHEN completed_at IS NULL \
             THEN substring(owner FROM '^asleep, .* until ([0-9]{4}-[^ ]+)$')::timestamptz \
         END \
     FROM coordination_transactions WHERE EXISTS (SELECT FROM enabled) \
         AND coordination_type = 'saga_orchestration' \
         AND strpos(metadata::text, '\"unanimity.workflow\"') > 0 \
     ON CONFLICT (run_id) DO UPDATE SET state = excluded.state, wake_at = excluded.wake_at, \
         workflow = excluded.workflow, created_at = excluded.created_at";
