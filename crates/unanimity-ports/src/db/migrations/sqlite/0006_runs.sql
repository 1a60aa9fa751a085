-- Workflow runs, since version 6. This step is applied when a service first uses workflows.

-- The history and the inbox of each run. `body` is the record as JSON.
CREATE TABLE workflow_records (
    run_id TEXT NOT NULL,
    kind TEXT NOT NULL CHECK (kind IN ('history', 'message')),
    number INTEGER NOT NULL,
    recorded_at TEXT NOT NULL,
    body TEXT NOT NULL,
    PRIMARY KEY (run_id, kind, number)
);

-- One row for each run in coordination_transactions. `wake_at` is set while it is suspended and has
-- a time at which it is due.
CREATE TABLE workflow_runs (
    run_id TEXT PRIMARY KEY,
    workflow TEXT NOT NULL,
    state TEXT NOT NULL,
    created_at TEXT NOT NULL,
    wake_at TEXT
) WITHOUT ROWID;
CREATE INDEX idx_workflow_runs_created ON workflow_runs(created_at);
CREATE INDEX idx_workflow_runs_state ON workflow_runs(state, created_at);
CREATE INDEX idx_workflow_runs_workflow ON workflow_runs(workflow, state, created_at);
CREATE INDEX idx_workflow_runs_due ON workflow_runs(workflow, wake_at) WHERE wake_at IS NOT NULL;

CREATE TABLE workflow_labels (
    run_id TEXT NOT NULL,
    name TEXT NOT NULL,
    value TEXT NOT NULL,
    created_at TEXT NOT NULL,
    PRIMARY KEY (run_id, name)
) WITHOUT ROWID;
CREATE INDEX idx_workflow_labels_value ON workflow_labels(name, value, created_at);
