PRAGMA application_id = 1970168174;
PRAGMA user_version = 6;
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
CREATE TABLE coordination_operations (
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
INSERT INTO "coordination_operations" VALUES('0663f20640f2ee7055b9f8579ad0362e:0','0663f20640f2ee7055b9f8579ad0362e','rows','execute','{"store":"rows","type":"execute","statement":"CREATE TABLE unanimity_drafts (id TEXT PRIMARY KEY, format INTEGER, title TEXT, state TEXT, reviewers TEXT, digest TEXT, created_at TEXT, expires_at TEXT, waiting_run TEXT, decided_by TEXT, decided_at TEXT, reason TEXT, outdated_keys TEXT, transaction_id TEXT, erasure_marks TEXT)"}',0,'completed',0,3,NULL,'2026-12-31T18:16:38.430271+00:00','2026-12-31T18:16:38.430247+00:00','2026-12-31T18:16:38.452220+00:00');
INSERT INTO "coordination_operations" VALUES('0663f20640f2ee7055b9f8579ad0362e:1','0663f20640f2ee7055b9f8579ad0362e','rows','execute','{"store":"rows","type":"execute","statement":"CREATE INDEX unanimity_drafts_state ON unanimity_drafts (state, created_at)"}',1,'completed',0,3,NULL,'2026-12-31T18:16:38.430271+00:00','2026-12-31T18:16:38.430247+00:00','2026-12-31T18:16:38.452220+00:00');
INSERT INTO "coordination_operations" VALUES('0663f20640f2ee7055b9f8579ad0362e:2','0663f20640f2ee7055b9f8579ad0362e','rows','execute','{"store":"rows","type":"execute","statement":"CREATE TABLE unanimity_draft_parts (draft TEXT, position INTEGER, names TEXT, content TEXT, PRIMARY KEY (draft, position))"}',2,'completed',0,3,NULL,'2026-12-31T18:16:38.430271+00:00','2026-12-31T18:16:38.430247+00:00','2026-12-31T18:16:38.452220+00:00');
INSERT INTO "coordination_operations" VALUES('0663f206417c548f243dae24d03a8ddd:0','0663f206417c548f243dae24d03a8ddd','rows','execute','{"store":"rows","type":"execute","statement":"INSERT INTO unanimity_drafts (id, format, state, title, created_at, erasure_marks) VALUES (?, 1, ''collecting'', ?, ?, ?)","parameters":["3983937840fa3cacca55de151ab55cc2","notes","2026-12-31T18:16:38.467525+00:00","[\"08ff00644ebe6aa82e06e27b\"]"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2"}',0,'completed',0,3,NULL,'2026-12-31T18:16:38.468719+00:00','2026-12-31T18:16:38.468682+00:00','2026-12-31T18:16:38.481657+00:00');
INSERT INTO "coordination_operations" VALUES('0663f206423286719d9675b278a34524:0','0663f206423286719d9675b278a34524','rows','execute','{"store":"rows","type":"execute","statement":"INSERT INTO unanimity_draft_parts (draft, position, names, content) VALUES (?, ?, ?, ?)","parameters":["3983937840fa3cacca55de151ab55cc2",1,"[[\"\", \"CREATE TABLE notes (id)\"], [\"rows\", \"CREATE TABLE notes (id)\"]]","{\"operations\":[{\"store\":\"rows\",\"type\":\"execute\",\"statement\":\"CREATE TABLE notes (id)\",\"operation_id\":\"draft-3983937840fa3cacca55de151ab55cc2-1:0\"}],\"keys\":[],\"changes\":[{\"store\":\"rows\",\"key\":null,\"before\":null,\"after\":null,\"is_checked\":false,\"operation\":{\"type\":\"execute\",\"statement\":\"CREATE TABLE notes (id)\"},\"layer\":null}],\"layers\":{},\"result\":null}"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2"}',0,'completed',0,3,NULL,'2026-12-31T18:16:38.503914+00:00','2026-12-31T18:16:38.503893+00:00','2026-12-31T18:16:38.512093+00:00');
INSERT INTO "coordination_operations" VALUES('0663f206427f37648e492db74f015c36:0','0663f206427f37648e492db74f015c36','rows','execute','{"store":"rows","type":"execute","statement":"UPDATE unanimity_drafts SET state = ?, digest = ?, reviewers = ?, expires_at = ?, waiting_run = ? WHERE id = ? AND state = ?","parameters":["pending","c0ac9102ec3ff758713195a78e5c2fa2994a141aefbd5b1b5322e77fa39cb58e","ann",null,null,"3983937840fa3cacca55de151ab55cc2","collecting"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2","expect_rows":1}',0,'completed',0,3,NULL,'2026-12-31T18:16:38.523717+00:00','2026-12-31T18:16:38.523679+00:00','2026-12-31T18:16:38.533963+00:00');
INSERT INTO "coordination_operations" VALUES('run:0','run','workflow with_private_names','with_private_names','{"store":"workflow with_private_names","type":"with_private_names","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-31T18:16:38.298075+00:00','2026-12-31T18:16:38.298075+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('unanimity.queue/unanimity.workers:0','unanimity.queue/unanimity.workers','workflow unanimity.queue','unanimity.queue','{"store":"workflow unanimity.queue","type":"unanimity.queue","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-31T18:16:38.276230+00:00','2026-12-31T18:16:38.276230+00:00',NULL);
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
    stores_summary TEXT NOT NULL DEFAULT '[]', steps_summary TEXT NOT NULL DEFAULT '[]', bytes BLOB,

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
INSERT INTO "coordination_transactions" VALUES('unanimity.queue/unanimity.workers','saga_orchestration','["workflow unanimity.queue"]','[{"store":"workflow unanimity.queue","type":"unanimity.queue","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798740998272252}','2026-12-31T18:16:38.276230+00:00','2026-12-31T18:16:38.285830+00:00',NULL,NULL,'01a2cd51782472756e317772c864767d',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"unanimity.queue/unanimity.workers:0","state":"executing","attempts":1,"started_at":1798740998276230,"completed_at":null}],"run":{"batches":1,"messages":1,"is_sealed":false,"wake_at":null,"status":{"state":"waiting"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('run','saga_orchestration','["workflow with_private_names"]','[{"store":"workflow with_private_names","type":"with_private_names","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798740998289495}','2026-12-31T18:16:38.298075+00:00','2026-12-31T18:16:38.537319+00:00',NULL,NULL,'01a2cd51782472756e317772c864767d',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"run:0","state":"executing","attempts":1,"started_at":1798740998298075,"completed_at":null}],"run":{"batches":5,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('0663f20640f2ee7055b9f8579ad0362e','two_phase_commit','["rows"]','[{"store":"rows","type":"execute","statement":"CREATE TABLE unanimity_drafts (id TEXT PRIMARY KEY, format INTEGER, title TEXT, state TEXT, reviewers TEXT, digest TEXT, created_at TEXT, expires_at TEXT, waiting_run TEXT, decided_by TEXT, decided_at TEXT, reason TEXT, outdated_keys TEXT, transaction_id TEXT, erasure_marks TEXT)"},{"store":"rows","type":"execute","statement":"CREATE INDEX unanimity_drafts_state ON unanimity_drafts (state, created_at)"},{"store":"rows","type":"execute","statement":"CREATE TABLE unanimity_draft_parts (draft TEXT, position INTEGER, names TEXT, content TEXT, PRIMARY KEY (draft, position))"}]','committed',300,'strong','{"unanimity.read_locks":[["rows","unanimity_drafts",false]]}','2026-12-31T18:16:38.430271+00:00','2026-12-31T18:16:38.452366+00:00','2026-12-31T18:16:38.452366+00:00',NULL,'01a2cd51782472756e317772c864767d',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":3,"operations_failed":0}','[{"store":"rows","vote":"COMMIT","note":null,"prepare_asked_at":1798740998430247,"voted_at":1798740998444331,"delivery_asked_at":1798740998444331,"acknowledged_at":1798740998452220,"attempts":1}]','[]',NULL);
INSERT INTO "coordination_transactions" VALUES('0663f206417c548f243dae24d03a8ddd','two_phase_commit','["rows"]','[{"store":"rows","type":"execute","statement":"INSERT INTO unanimity_drafts (id, format, state, title, created_at, erasure_marks) VALUES (?, 1, ''collecting'', ?, ?, ?)","parameters":["3983937840fa3cacca55de151ab55cc2","notes","2026-12-31T18:16:38.467525+00:00","[\"08ff00644ebe6aa82e06e27b\"]"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2"}]','committed',300,'strong','{"unanimity_draft_origin":"08ff00644ebe6aa82e06e27b","unanimity.read_locks":[["rows",".unanimity/erasure",true],["rows","unanimity_drafts/3983937840fa3cacca55de151ab55cc2",false]]}','2026-12-31T18:16:38.468719+00:00','2026-12-31T18:16:38.481773+00:00','2026-12-31T18:16:38.481773+00:00',NULL,'01a2cd51782472756e317772c864767d',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":1,"operations_failed":0}','[{"store":"rows","vote":"COMMIT","note":null,"prepare_asked_at":1798740998468682,"voted_at":1798740998475501,"delivery_asked_at":1798740998475501,"acknowledged_at":1798740998481657,"attempts":1}]','[]',NULL);
INSERT INTO "coordination_transactions" VALUES('0663f206423286719d9675b278a34524','two_phase_commit','["rows"]','[{"store":"rows","type":"execute","statement":"INSERT INTO unanimity_draft_parts (draft, position, names, content) VALUES (?, ?, ?, ?)","parameters":["3983937840fa3cacca55de151ab55cc2",1,"[[\"\", \"CREATE TABLE notes (id)\"], [\"rows\", \"CREATE TABLE notes (id)\"]]","{\"operations\":[{\"store\":\"rows\",\"type\":\"execute\",\"statement\":\"CREATE TABLE notes (id)\",\"operation_id\":\"draft-3983937840fa3cacca55de151ab55cc2-1:0\"}],\"keys\":[],\"changes\":[{\"store\":\"rows\",\"key\":null,\"before\":null,\"after\":null,\"is_checked\":false,\"operation\":{\"type\":\"execute\",\"statement\":\"CREATE TABLE notes (id)\"},\"layer\":null}],\"layers\":{},\"result\":null}"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2"}]','committed',300,'strong','{"unanimity.read_locks":[["rows",".unanimity/erasure",true],["rows","unanimity_drafts/3983937840fa3cacca55de151ab55cc2",false]],"unanimity_draft_names":["CREATE TABLE notes (id)"]}','2026-12-31T18:16:38.503914+00:00','2026-12-31T18:16:38.512163+00:00','2026-12-31T18:16:38.512163+00:00',NULL,'01a2cd51782472756e317772c864767d',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":1,"operations_failed":0}','[{"store":"rows","vote":"COMMIT","note":null,"prepare_asked_at":1798740998503893,"voted_at":1798740998506322,"delivery_asked_at":1798740998506322,"acknowledged_at":1798740998512093,"attempts":1}]','[]',NULL);
INSERT INTO "coordination_transactions" VALUES('0663f206427f37648e492db74f015c36','two_phase_commit','["rows"]','[{"store":"rows","type":"execute","statement":"UPDATE unanimity_drafts SET state = ?, digest = ?, reviewers = ?, expires_at = ?, waiting_run = ? WHERE id = ? AND state = ?","parameters":["pending","c0ac9102ec3ff758713195a78e5c2fa2994a141aefbd5b1b5322e77fa39cb58e","ann",null,null,"3983937840fa3cacca55de151ab55cc2","collecting"],"listed_as":"unanimity_drafts/3983937840fa3cacca55de151ab55cc2","expect_rows":1}]','committed',300,'strong','{"unanimity.read_locks":[["rows",".unanimity/erasure",true],["rows","unanimity_drafts/3983937840fa3cacca55de151ab55cc2",false]]}','2026-12-31T18:16:38.523717+00:00','2026-12-31T18:16:38.534042+00:00','2026-12-31T18:16:38.534042+00:00',NULL,'01a2cd51782472756e317772c864767d',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":1,"operations_failed":0}','[{"store":"rows","vote":"COMMIT","note":null,"prepare_asked_at":1798740998523679,"voted_at":1798740998530648,"delivery_asked_at":1798740998530648,"acknowledged_at":1798740998533963,"attempts":1}]','[]',NULL);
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
INSERT INTO "journal_log" VALUES(1,'unanimity.queue/unanimity.workers','begin','01a2cd51782472756e317772c864767d',1,1798740998276230,'{"record":"begin","request":{"id":"unanimity.queue/unanimity.workers","kind":"saga_orchestration","stores":["workflow unanimity.queue"],"operations":[{"id":"unanimity.queue/unanimity.workers:0","body":{"store":"workflow unanimity.queue","type":"unanimity.queue","work":"run","arguments":{}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798740998272252}},"owner":"01a2cd51782472756e317772c864767d","epoch":1}');
INSERT INTO "journal_log" VALUES(4,'run','begin','01a2cd51782472756e317772c864767d',1,1798740998298075,'{"record":"begin","request":{"id":"run","kind":"saga_orchestration","stores":["workflow with_private_names"],"operations":[{"id":"run:0","body":{"store":"workflow with_private_names","type":"with_private_names","work":"run","arguments":{}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798740998289495}},"owner":"01a2cd51782472756e317772c864767d","epoch":1}');
CREATE TABLE journal_meta (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
) WITHOUT ROWID;
INSERT INTO "journal_meta" VALUES('cluster','069dafc6f7083823646619fa8263cad9');
INSERT INTO "journal_meta" VALUES('origin','10101685 /tmp/tmpjax99zqp/journal.db');
INSERT INTO "journal_meta" VALUES('overwritten','1');
INSERT INTO "journal_meta" VALUES('segments','0');
INSERT INTO "journal_meta" VALUES('watermark','21');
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
INSERT INTO "workflow_records" VALUES('unanimity.queue/unanimity.workers','message',0,'2026-12-31T18:16:38.267886+00:00','{"record":"message","number":0,"message":{"id":"","sent_at":1798740998267874,"body":{"declare":["01a2cd51782472756e317772c864767d",{"workflows":[{"name":"with_private_names","code":"5a927b91d92bcdc9"}]}]}}}');
INSERT INTO "workflow_records" VALUES('unanimity.queue/unanimity.workers','history',0,'2026-12-31T18:16:38.285830+00:00','{"record":"history","number":0,"entries":[{"started":{"version":2,"converted":0,"next_call":0}},{"queue":{"declared":[["01a2cd51782472756e317772c864767d",{"workflows":[{"name":"with_private_names","code":"5a927b91d92bcdc9"}]}]]}},{"handled":{"messages":1}}],"status":{"state":"waiting"}}');
INSERT INTO "workflow_records" VALUES('run','history',0,'2026-12-31T18:16:38.388037+00:00','{"record":"history","number":0,"entries":[{"started":{"version":2,"converted":0,"next_call":0,"stores":[["rows",1798740998234249]]}},{"patched":{"name":"unanimity.cleanup"}},{"scheduled":{"call":0,"at":1798740998378560,"path":"1/1","target":{"name":"read_values","module":"test_stored_names","kind":"step"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["read_values"]}}');
INSERT INTO "workflow_records" VALUES('run','history',1,'2026-12-31T18:16:38.406496+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798740998397812,"attempts":1,"completion":{"returned":{"inline":[{"$bytes":{"py1:[\"derived\",[\"unanimity._facts.links:Relation\"],[\"tuple\",\"source\",\"name\",\"target\"],0]":{"$bytes":{"tuple":["Ann","works at","Acme"]}}}},{"$bytes":{"py1:[\"object\",[\"unanimity._drafts.in_workflow:DraftDecision\"],[],0]":{"state":"rejected","by":"bob","at":null,"reason":null}}},{"$bytes":{"py1:[\"object\",[\"unanimity._stores.vectors:Match\"],[],0]":{"key":"a","score":0.5,"payload":{}}}}]}}}},{"delivered":{"event":{"result":0},"at":1798740998397812}},{"scheduled":{"call":1,"at":1798740998403296,"path":"1/2","target":{"name":"draft_create","module":"unanimity._drafts.in_workflow","kind":"step","is_compensable":true},"arguments":{"inline":{"id":"3983937840fa3cacca55de151ab55cc2","title":"notes"}}}}],"status":{"state":"running","calls":["draft_create"]}}');
INSERT INTO "workflow_records" VALUES('run','history',2,'2026-12-31T18:16:38.485585+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":1,"at":1798740998483475,"attempts":1,"completion":{"returned":{"inline":null}}}},{"delivered":{"event":{"result":1},"at":1798740998483475}},{"scheduled":{"call":2,"at":1798740998485293,"path":"1/3","target":{"name":"draft_add","kind":"step"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["draft_add"]}}');
INSERT INTO "workflow_records" VALUES('run','history',3,'2026-12-31T18:16:38.519446+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":2,"at":1798740998513461,"attempts":1,"completion":{"returned":{"inline":null}}}},{"delivered":{"event":{"result":2},"at":1798740998513461}},{"scheduled":{"call":3,"at":1798740998519150,"path":"1/4","target":{"name":"draft_propose","kind":"step"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["draft_propose"]}}');
INSERT INTO "workflow_records" VALUES('run','history',4,'2026-12-31T18:16:38.537319+00:00','{"record":"history","number":4,"entries":[{"completed":{"call":3,"at":1798740998535812,"attempts":1,"completion":{"returned":{"inline":{"id":"3983937840fa3cacca55de151ab55cc2","state":"pending","decided_by":null,"decided_at":null,"reason":null,"outdated_keys":null,"transaction_id":null}}}}},{"delivered":{"event":{"result":3},"at":1798740998535812}}],"status":{"state":"waiting","topics":["go"]}}');
CREATE TABLE workflow_runs (
    run_id TEXT PRIMARY KEY,
    workflow TEXT NOT NULL,
    state TEXT NOT NULL,
    created_at TEXT NOT NULL,
    wake_at TEXT
) WITHOUT ROWID;
INSERT INTO "workflow_runs" VALUES('run','workflow with_private_names','waiting','2026-12-31T18:16:38.298075+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('unanimity.queue/unanimity.workers','workflow unanimity.queue','waiting','2026-12-31T18:16:38.276230+00:00',NULL);
CREATE INDEX idx_coordination_transactions_created_at ON coordination_transactions(created_at);
CREATE INDEX idx_coordination_operations_coordination_id ON coordination_operations(coordination_id);
CREATE INDEX idx_coordination_operations_state ON coordination_operations(state);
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
DELETE FROM "sqlite_sequence";
COMMIT;
