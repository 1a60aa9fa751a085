-- Workflow runs. The tables are in use once journal_meta has the key 'runs', which a service sets
-- when it first uses workflows.

-- The history and the inbox of each run. `body` is the record as JSON.
CREATE TABLE workflow_records (
    run_id VARCHAR(128) COLLATE "C" NOT NULL,
    kind VARCHAR(20) COLLATE "C" NOT NULL,
    number BIGINT NOT NULL,
    recorded_at TIMESTAMP WITH TIME ZONE NOT NULL,
    body TEXT NOT NULL,

    PRIMARY KEY (run_id, kind, number)
);

-- One row for each run in coordination_transactions. `wake_at` is set while it is suspended and has
-- a time at which it is due.
CREATE TABLE workflow_runs (
    run_id VARCHAR(128) COLLATE "C" PRIMARY KEY,
    workflow VARCHAR(128) COLLATE "C" NOT NULL,
    state VARCHAR(20) COLLATE "C" NOT NULL,
    created_at TIMESTAMP WITH TIME ZONE NOT NULL,
    wake_at TIMESTAMP WITH TIME ZONE
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000,
    autovacuum_vacuum_cost_delay = 0
);
CREATE INDEX idx_workflow_runs_created ON workflow_runs (created_at, run_id);
CREATE INDEX idx_workflow_runs_state ON workflow_runs (state, created_at, run_id);
CREATE INDEX idx_workflow_runs_workflow ON workflow_runs (workflow, state, created_at, run_id);
CREATE INDEX idx_workflow_runs_due ON workflow_runs (workflow, wake_at) WHERE wake_at IS NOT NULL;

CREATE TABLE workflow_labels (
    run_id VARCHAR(128) COLLATE "C" NOT NULL,
    name TEXT COLLATE "C" NOT NULL,
    value TEXT COLLATE "C" NOT NULL,
    created_at TIMESTAMP WITH TIME ZONE NOT NULL,

    PRIMARY KEY (run_id, name)
);
CREATE INDEX idx_workflow_labels_value ON workflow_labels (name, value, created_at, run_id);
