-- A journal of version 7, with one transaction from before the upgrade and one from after it.
PRAGMA application_id = 1970168174;
PRAGMA user_version = 7;
BEGIN TRANSACTION;
CREATE TABLE consensus_log (
    log_index INTEGER PRIMARY KEY AUTOINCREMENT,
    term_number INTEGER NOT NULL,
    coordination_id VARCHAR(128) NOT NULL,
    decision_type VARCHAR(50) NOT NULL,
    decision_data TEXT NOT NULL,
    evidence TEXT,
    proposed_by VARCHAR(128) NOT NULL,
    proposed_at TEXT DEFAULT CURRENT_TIMESTAMP,
    committed_at TEXT,
    applied_at TEXT
);
CREATE TABLE coordination_transactions (
    coordination_id VARCHAR(128) PRIMARY KEY,
    coordination_type VARCHAR(50) NOT NULL,
    participating_stores TEXT NOT NULL,
    operations TEXT NOT NULL,
    state VARCHAR(20) NOT NULL DEFAULT 'initiated',
    timeout_seconds INTEGER NOT NULL,
    consistency_level VARCHAR(20) NOT NULL,
    metadata TEXT,
    created_at TEXT DEFAULT CURRENT_TIMESTAMP,
    updated_at TEXT DEFAULT CURRENT_TIMESTAMP,
    completed_at TEXT,
    error_message TEXT,

    owner VARCHAR(128) NOT NULL,
    epoch INTEGER NOT NULL,
    timeout_us INTEGER NOT NULL,
    decision VARCHAR(10),
    reason_code VARCHAR(100),
    reason_message TEXT,
    outcome TEXT,
    stores_summary TEXT NOT NULL DEFAULT '[]', steps_summary TEXT NOT NULL DEFAULT '[]', bytes BLOB, operation_rows TEXT,

    CONSTRAINT valid_state CHECK (state IN (
        'initiated', 'preparing', 'prepared', 'committing',
        'committed', 'aborting', 'aborted', 'failed'
    )),
    CONSTRAINT valid_coordination_type CHECK (coordination_type IN (
        'two_phase_commit', 'saga_orchestration', 'saga_choreography',
        'event_sourcing', 'eventual_consistency'
    )),
    CONSTRAINT valid_decision CHECK (decision IN ('COMMIT', 'ABORT'))
);
INSERT INTO "coordination_transactions" VALUES('before','two_phase_commit','["a","b"]','[{"store":"a","type":"put","key":"key","value":{"id":"before","text":"Zürich \"x\"","number":1.0}},{"store":"b","type":"delete","key":"key"}]','committed',300,'strong','{}','2026-12-29T14:05:06.321688+00:00','2026-12-29T14:05:06.323493+00:00','2026-12-29T14:05:06.323493+00:00',NULL,'01a2c21e778572756e3177725c645afd',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":2,"operations_failed":0}','[{"store":"a","vote":"COMMIT","note":null,"prepare_asked_at":1798553106321657,"voted_at":1798553106322292,"delivery_asked_at":1798553106322310,"acknowledged_at":1798553106323443,"attempts":1},{"store":"b","vote":"COMMIT","note":null,"prepare_asked_at":1798553106321657,"voted_at":1798553106322310,"delivery_asked_at":1798553106322310,"acknowledged_at":1798553106323455,"attempts":1}]','[]',NULL,NULL);
INSERT INTO "coordination_transactions" VALUES('after','two_phase_commit','["a","b"]','[{"store":"a","type":"put","key":"key","value":{"id":"after","text":"Zürich \"x\"","number":1.0}},{"store":"b","type":"delete","key":"key"}]','committed',300,'strong','{}','2026-12-29T14:05:06.383663+00:00','2026-12-29T14:05:06.385686+00:00','2026-12-29T14:05:06.385686+00:00',NULL,'01a2c21e77c272756e31777298c982ff',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":2,"operations_failed":0}','[{"store":"a","vote":"COMMIT","note":null,"prepare_asked_at":1798553106383630,"voted_at":1798553106384468,"delivery_asked_at":1798553106384493,"acknowledged_at":1798553106385624,"attempts":1},{"store":"b","vote":"COMMIT","note":null,"prepare_asked_at":1798553106383630,"voted_at":1798553106384493,"delivery_asked_at":1798553106384493,"acknowledged_at":1798553106385640,"attempts":1}]','[]',NULL,'[["after:0","a","put","completed",0,3,null,"2026-12-29T14:05:06.383630+00:00","2026-12-29T14:05:06.385624+00:00"],["after:1","b","delete","completed",0,3,null,"2026-12-29T14:05:06.383630+00:00","2026-12-29T14:05:06.385640+00:00"]]');
CREATE TABLE distributed_locks (
    lock_id VARCHAR(128) PRIMARY KEY,
    resource_id VARCHAR(256) NOT NULL,
    lock_type VARCHAR(20) NOT NULL,
    holder_id VARCHAR(128) NOT NULL,
    coordination_id VARCHAR(128) REFERENCES coordination_transactions(coordination_id),
    acquired_at TEXT DEFAULT CURRENT_TIMESTAMP,
    expires_at TEXT NOT NULL,
    renewed_at TEXT DEFAULT CURRENT_TIMESTAMP,
    metadata TEXT,

    CONSTRAINT valid_lock_type CHECK (lock_type IN (
        'exclusive', 'shared', 'intent_exclusive', 'intent_shared'
    ))
);
CREATE TABLE "earlier_operations" (
    operation_id VARCHAR(128) NOT NULL,
    coordination_id VARCHAR(128) NOT NULL REFERENCES coordination_transactions(coordination_id),
    store_name VARCHAR(100) NOT NULL,
    operation_type VARCHAR(50) NOT NULL,
    operation_data TEXT NOT NULL,
    sequence_number INTEGER NOT NULL,
    state VARCHAR(20) NOT NULL DEFAULT 'pending',
    retry_count INTEGER DEFAULT 0,
    max_retries INTEGER DEFAULT 3,
    error_message TEXT,
    created_at TEXT DEFAULT CURRENT_TIMESTAMP,
    executed_at TEXT,
    completed_at TEXT,

    PRIMARY KEY (coordination_id, operation_id),
    CONSTRAINT valid_operation_state CHECK (state IN (
        'pending', 'executing', 'completed', 'failed', 'retrying', 'compensating', 'compensated'
    ))
) WITHOUT ROWID;
INSERT INTO "earlier_operations" VALUES('before:0','before','a','put','{"store":"a","type":"put","key":"key","value":{"id":"before","text":"Zürich \"x\"","number":1.0}}',0,'completed',0,3,NULL,'2026-12-29T14:05:06.321688+00:00','2026-12-29T14:05:06.321657+00:00','2026-12-29T14:05:06.323443+00:00');
INSERT INTO "earlier_operations" VALUES('before:1','before','b','delete','{"store":"b","type":"delete","key":"key"}',1,'completed',0,3,NULL,'2026-12-29T14:05:06.321688+00:00','2026-12-29T14:05:06.321657+00:00','2026-12-29T14:05:06.323455+00:00');
CREATE TABLE event_snapshots (
    stream_id VARCHAR(128) NOT NULL PRIMARY KEY,
    version INTEGER NOT NULL,
    state TEXT NOT NULL,
    taken_at TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE events (
    global_position INTEGER PRIMARY KEY,
    stream_id VARCHAR(128) NOT NULL,
    version INTEGER NOT NULL,
    event_type VARCHAR(128) NOT NULL,
    data TEXT NOT NULL,
    metadata TEXT NOT NULL,
    coordination_id VARCHAR(128) NOT NULL,
    recorded_at TEXT NOT NULL,
    log_position INTEGER NOT NULL,

    UNIQUE (stream_id, version)
);
CREATE TABLE journal_log (
    position INTEGER PRIMARY KEY,
    coordination_id VARCHAR(128) NOT NULL,
    kind VARCHAR(20) NOT NULL,
    owner VARCHAR(128) NOT NULL,
    epoch INTEGER NOT NULL,
    recorded_at INTEGER NOT NULL,
    body TEXT NOT NULL
);
CREATE TABLE journal_meta (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
) WITHOUT ROWID;
INSERT INTO "journal_meta" VALUES('cluster','1f7254890b54624f6da0f3853b283b85');
INSERT INTO "journal_meta" VALUES('overwritten','1');
INSERT INTO "journal_meta" VALUES('segments','0');
INSERT INTO "journal_meta" VALUES('watermark','6');
CREATE TABLE lock_wait_queue (
    wait_id VARCHAR(128) PRIMARY KEY,
    resource_id VARCHAR(256) NOT NULL,
    lock_type VARCHAR(20) NOT NULL,
    requester_id VARCHAR(128) NOT NULL,
    coordination_id VARCHAR(128) REFERENCES coordination_transactions(coordination_id),
    requested_at TEXT DEFAULT CURRENT_TIMESTAMP,
    timeout_at TEXT NOT NULL,
    position_in_queue INTEGER NOT NULL,
    metadata TEXT
);
CREATE TABLE projections (
    store_name VARCHAR(128) NOT NULL PRIMARY KEY,
    position INTEGER NOT NULL DEFAULT 0,
    generation INTEGER NOT NULL DEFAULT 1,
    owner VARCHAR(128),
    parked_position INTEGER,
    parked_coordination VARCHAR(128),
    parked_event_type VARCHAR(128),
    parked_attempts INTEGER,
    parked_message TEXT,
    parked_at TEXT,
    updated_at TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE workflow_labels (
    run_id TEXT NOT NULL,
    name TEXT NOT NULL,
    value TEXT NOT NULL,
    created_at TEXT NOT NULL,
    PRIMARY KEY (run_id, name)
) WITHOUT ROWID;
CREATE TABLE workflow_records (
    run_id TEXT NOT NULL,
    kind TEXT NOT NULL CHECK (kind IN ('history', 'message')),
    number INTEGER NOT NULL,
    recorded_at TEXT NOT NULL,
    body TEXT NOT NULL,
    PRIMARY KEY (run_id, kind, number)
);
CREATE TABLE workflow_runs (
    run_id TEXT PRIMARY KEY,
    workflow TEXT NOT NULL,
    state TEXT NOT NULL,
    created_at TEXT NOT NULL,
    wake_at TEXT
) WITHOUT ROWID;
CREATE INDEX idx_coordination_transactions_created_at ON coordination_transactions(created_at);
CREATE INDEX idx_coordination_operations_coordination_id ON "earlier_operations"(coordination_id);
CREATE INDEX idx_coordination_operations_state ON "earlier_operations"(state);
CREATE INDEX idx_distributed_locks_resource_id ON distributed_locks(resource_id);
CREATE INDEX idx_distributed_locks_expires_at ON distributed_locks(expires_at);
CREATE INDEX idx_distributed_locks_coordination_id ON distributed_locks(coordination_id);
CREATE INDEX idx_lock_wait_queue_coordination_id ON lock_wait_queue(coordination_id);
CREATE INDEX idx_lock_wait_queue_resource_id ON lock_wait_queue(resource_id);
CREATE INDEX idx_lock_wait_queue_timeout_at ON lock_wait_queue(timeout_at);
CREATE INDEX idx_consensus_log_coordination_id ON consensus_log(coordination_id);
CREATE INDEX idx_coordination_transactions_state ON coordination_transactions(state, created_at);
CREATE INDEX idx_coordination_transactions_open ON coordination_transactions(created_at)
    WHERE completed_at IS NULL;
CREATE INDEX idx_workflow_runs_created ON workflow_runs(created_at);
CREATE INDEX idx_workflow_runs_state ON workflow_runs(state, created_at);
CREATE INDEX idx_workflow_runs_workflow ON workflow_runs(workflow, state, created_at);
CREATE INDEX idx_workflow_runs_due ON workflow_runs(workflow, wake_at) WHERE wake_at IS NOT NULL;
CREATE INDEX idx_workflow_labels_value ON workflow_labels(name, value, created_at);
CREATE VIEW coordination_operations AS
SELECT json_extract(o.value, '$[0]') AS operation_id,
       t.coordination_id,
       json_extract(o.value, '$[1]') AS store_name,
       json_extract(o.value, '$[2]') AS operation_type,
       json_extract(t.operations, '$[' || o.key || ']') AS operation_data,
       o.key AS sequence_number,
       json_extract(o.value, '$[3]') AS state,
       json_extract(o.value, '$[4]') AS retry_count,
       json_extract(o.value, '$[5]') AS max_retries,
       json_extract(o.value, '$[6]') AS error_message,
       t.created_at,
       json_extract(o.value, '$[7]') AS executed_at,
       json_extract(o.value, '$[8]') AS completed_at
FROM coordination_transactions t, json_each(t.operation_rows) o
UNION ALL
SELECT e.* FROM earlier_operations e JOIN coordination_transactions t USING (coordination_id)
WHERE t.operation_rows IS NULL;
DELETE FROM "sqlite_sequence";
COMMIT;
