-- A backup of a journal with workflow runs, written by stored_runs.py.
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
INSERT INTO "coordination_operations" VALUES('aborted:0','aborted','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}',0,'executing',0,3,'aborted on request: a mistake','2026-12-26T19:59:26.378652+00:00','2026-12-26T19:59:26.378652+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('branches:0','branches','workflow branches','branches','{"store":"workflow branches","type":"branches","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.382914+00:00','2026-12-26T19:59:26.382914+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('buggy:0','buggy','workflow buggy','buggy','{"store":"workflow buggy","type":"buggy","work":"run","arguments":{}}',0,'executing',0,3,'waits for other code: the code has a bug: TypeError: a bug','2026-12-26T19:59:26.427934+00:00','2026-12-26T19:59:26.427934+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('cancelled:0','cancelled','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}',0,'failed',0,3,'the customer left','2026-12-26T19:59:26.356864+00:00','2026-12-26T19:59:26.356785+00:00','2026-12-26T19:59:27.474982+00:00');
INSERT INTO "coordination_operations" VALUES('caught:0','caught','workflow caught','caught','{"store":"workflow caught","type":"caught","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.397296+00:00','2026-12-26T19:59:26.397296+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('done:0','done','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}',0,'completed',0,3,NULL,'2026-12-26T19:59:26.345716+00:00','2026-12-26T19:59:26.345617+00:00','2026-12-26T19:59:27.468819+00:00');
INSERT INTO "coordination_operations" VALUES('drawn:0','drawn','workflow drawn','drawn','{"store":"workflow drawn","type":"drawn","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.441753+00:00','2026-12-26T19:59:26.441753+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('failed:0','failed','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}',0,'failed',0,3,'refused','2026-12-26T19:59:26.350753+00:00','2026-12-26T19:59:26.350673+00:00','2026-12-26T19:59:27.469752+00:00');
INSERT INTO "coordination_operations" VALUES('growing:0','growing','workflow growing','growing','{"store":"workflow growing","type":"growing","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.450615+00:00','2026-12-26T19:59:26.450615+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('mailbox:0','mailbox','workflow mailbox','mailbox','{"store":"workflow mailbox","type":"mailbox","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.455742+00:00','2026-12-26T19:59:26.455742+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('paid:0','paid','workflow paid','paid','{"store":"workflow paid","type":"paid","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.392882+00:00','2026-12-26T19:59:26.392882+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('paid//0:0','paid//0','cache','put','{"store":"cache","type":"put","key":"paid","value":1}',0,'completed',0,3,NULL,'2026-12-26T19:59:26.404069+00:00','2026-12-26T19:59:26.404034+00:00','2026-12-26T19:59:26.409048+00:00');
INSERT INTO "coordination_operations" VALUES('parent:0','parent','workflow parent','parent','{"store":"workflow parent","type":"parent","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.405803+00:00','2026-12-26T19:59:26.405803+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('parent//0:0','parent//0','workflow child','child','{"store":"workflow child","type":"child","work":"run","arguments":{"fails":true}}',0,'failed',0,3,'the child failed','2026-12-26T19:59:26.415671+00:00','2026-12-26T19:59:26.415594+00:00','2026-12-26T19:59:26.422694+00:00');
INSERT INTO "coordination_operations" VALUES('parent//1:0','parent//1','workflow child','child','{"store":"workflow child","type":"child","work":"run","arguments":{"fails":false}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.438328+00:00','2026-12-26T19:59:26.438328+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('past_pivot:0','past_pivot','workflow past_pivot','past_pivot','{"store":"workflow past_pivot","type":"past_pivot","work":"run","arguments":{}}',0,'executing',0,3,'deliver() raised RuntimeError: no van','2026-12-26T19:59:26.417750+00:00','2026-12-26T19:59:26.417750+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('timers:0','timers','workflow timers','timers','{"store":"workflow timers","type":"timers","work":"run","arguments":{}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.388578+00:00','2026-12-26T19:59:26.388578+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('undoing:0','undoing','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}',0,'executing',0,3,'refused','2026-12-26T19:59:26.374073+00:00','2026-12-26T19:59:26.374073+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('waits:0','waits','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.364049+00:00','2026-12-26T19:59:26.364049+00:00',NULL);
INSERT INTO "coordination_operations" VALUES('waits-to-fail:0','waits-to-fail','workflow order','order','{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}',0,'executing',0,3,NULL,'2026-12-26T19:59:26.369330+00:00','2026-12-26T19:59:26.369330+00:00',NULL);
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
INSERT INTO "coordination_transactions" VALUES('done','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}]','committed',9460800000,'session','{"unanimity.workflow":1798315166345223}','2026-12-26T19:59:26.345716+00:00','2026-12-26T19:59:27.468974+00:00','2026-12-26T19:59:27.468974+00:00',NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":1,"operations_failed":0}','[]','{"steps":[{"operation_id":"done:0","state":"completed","attempts":1,"result":{"value":"ship for 2.50"},"started_at":1798315166345617,"completed_at":1798315167468819}],"run":{"batches":4,"messages":1,"is_sealed":true,"wake_at":null,"status":{"state":"running"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('failed','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}]','aborted',9460800000,'session','{"unanimity.workflow":1798315166350423}','2026-12-26T19:59:26.350753+00:00','2026-12-26T19:59:27.469893+00:00','2026-12-26T19:59:27.469893+00:00','refused','01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,'ABORT',NULL,NULL,'{"kind":"aborted","state":"aborted","code":"transaction.aborted.step","message":"refused","operations_completed":0,"operations_failed":1}','[]','{"steps":[{"operation_id":"failed:0","state":"failed","attempts":1,"result":{"error":{"format":2,"type":"builtins:ValueError","bases":["builtins:Exception"],"text":"refused","args":["refused"]}},"note":"refused","started_at":1798315166350673,"completed_at":1798315167469752}],"run":{"batches":4,"messages":1,"is_sealed":true,"wake_at":null,"status":{"state":"undoing"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('cancelled','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}]','aborted',9460800000,'session','{"unanimity.workflow":1798315166356500}','2026-12-26T19:59:26.356864+00:00','2026-12-26T19:59:27.475172+00:00','2026-12-26T19:59:27.475172+00:00','the customer left','01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,'ABORT',NULL,NULL,'{"kind":"aborted","state":"aborted","code":"transaction.aborted.step","message":"the customer left","operations_completed":0,"operations_failed":1}','[]','{"steps":[{"operation_id":"cancelled:0","state":"failed","attempts":1,"result":{"error":{"format":2,"type":"unanimity._workflows.errors:WorkflowCancelled","bases":["unanimity._exceptions:UnanimityError","builtins:Exception"],"text":"the customer left","args":["the customer left"],"state":{"code":"workflow.cancelled","coordination_id":null,"store":null,"retryable":false,"hint":null}}},"note":"the customer left","started_at":1798315166356785,"completed_at":1798315167474982}],"run":{"batches":4,"messages":1,"is_sealed":true,"wake_at":null,"status":{"state":"undoing"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('waits','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166363744}','2026-12-26T19:59:26.364049+00:00','2026-12-26T19:59:31.384581+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"waits:0","state":"executing","attempts":1,"started_at":1798315166364049,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('waits-to-fail','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"lamp"}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166368934}','2026-12-26T19:59:26.369330+00:00','2026-12-26T19:59:31.385293+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"waits-to-fail:0","state":"executing","attempts":1,"started_at":1798315166369330,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('undoing','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166373760}','2026-12-26T19:59:26.374073+00:00','2026-12-26T19:59:27.467861+00:00',NULL,NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"undoing:0","state":"executing","attempts":1,"note":"refused","started_at":1798315166374073,"completed_at":null}],"run":{"batches":3,"messages":1,"is_sealed":false,"wake_at":null,"status":{"state":"undoing","message":"refused","calls":["reserve"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('aborted','saga_orchestration','["workflow order"]','[{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}]','aborting',9460800000,'session','{"unanimity.workflow":1798315166378357}','2026-12-26T19:59:26.378652+00:00','2026-12-26T19:59:27.473452+00:00',NULL,'aborted on request: a mistake','01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,'ABORT','transaction.aborted.requested','aborted on request: a mistake',NULL,'[]','{"steps":[{"operation_id":"aborted:0","state":"executing","attempts":1,"note":"aborted on request: a mistake","started_at":1798315166378652,"completed_at":null}],"run":{"batches":3,"messages":1,"is_sealed":false,"wake_at":null,"status":{"state":"undoing","message":"aborted on request: a mistake","calls":["reserve"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('branches','saga_orchestration','["workflow branches"]','[{"store":"workflow branches","type":"branches","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166382598}','2026-12-26T19:59:26.382914+00:00','2026-12-26T19:59:26.393551+00:00',NULL,NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"branches:0","state":"executing","attempts":1,"started_at":1798315166382914,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"running","calls":["hang"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('timers','saga_orchestration','["workflow timers"]','[{"store":"workflow timers","type":"timers","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166388236}','2026-12-26T19:59:26.388578+00:00','2026-12-26T19:59:32.006283+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"timers:0","state":"executing","attempts":1,"started_at":1798315166388578,"completed_at":null}],"run":{"batches":4,"messages":0,"is_sealed":false,"wake_at":4951915163991182,"status":{"state":"waiting","topics":["go"],"due":4951915166991182}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('paid','saga_orchestration','["workflow paid"]','[{"store":"workflow paid","type":"paid","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166392607}','2026-12-26T19:59:26.392882+00:00','2026-12-26T19:59:31.427874+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"paid:0","state":"executing","attempts":1,"started_at":1798315166392882,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('caught','saga_orchestration','["workflow caught"]','[{"store":"workflow caught","type":"caught","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166396885}','2026-12-26T19:59:26.397296+00:00','2026-12-26T19:59:31.483191+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"caught:0","state":"executing","attempts":1,"started_at":1798315166397296,"completed_at":null}],"run":{"batches":6,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('paid//0','two_phase_commit','["cache"]','[{"store":"cache","type":"put","key":"paid","value":1}]','committed',300,'strong','{"unanimity.run":"paid","unanimity.answer":{"value":null}}','2026-12-26T19:59:26.404069+00:00','2026-12-26T19:59:26.409095+00:00','2026-12-26T19:59:26.409095+00:00',NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,300000000,'COMMIT',NULL,NULL,'{"kind":"committed","state":"committed","code":null,"message":null,"operations_completed":1,"operations_failed":0}','[{"store":"cache","vote":"COMMIT","note":null,"prepare_asked_at":1798315166404034,"voted_at":1798315166404762,"delivery_asked_at":1798315166404762,"acknowledged_at":1798315166409048,"attempts":1}]','[]',NULL);
INSERT INTO "coordination_transactions" VALUES('parent','saga_orchestration','["workflow parent"]','[{"store":"workflow parent","type":"parent","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166405477}','2026-12-26T19:59:26.405803+00:00','2026-12-26T19:59:31.469134+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"parent:0","state":"executing","attempts":1,"started_at":1798315166405803,"completed_at":null}],"run":{"batches":4,"messages":1,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","calls":["child"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('parent//0','saga_orchestration','["workflow child"]','[{"store":"workflow child","type":"child","work":"run","arguments":{"fails":true}}]','aborted',9460800000,'session','{"unanimity.workflow":1798315166415332,"unanimity.run":"parent"}','2026-12-26T19:59:26.415671+00:00','2026-12-26T19:59:26.422733+00:00','2026-12-26T19:59:26.422733+00:00','the child failed','01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,'ABORT',NULL,NULL,'{"kind":"aborted","state":"aborted","code":"transaction.aborted.step","message":"the child failed","operations_completed":0,"operations_failed":1}','[]','{"steps":[{"operation_id":"parent//0:0","state":"failed","attempts":1,"result":{"error":{"format":2,"type":"stored_runs:Declined","bases":["builtins:Exception"],"text":"the child failed","args":["the child failed"]}},"note":"the child failed","started_at":1798315166415594,"completed_at":1798315166422694}],"run":{"batches":1,"messages":0,"is_sealed":true,"wake_at":null,"status":{"state":"undoing"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('past_pivot','saga_orchestration','["workflow past_pivot"]','[{"store":"workflow past_pivot","type":"past_pivot","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166417394}','2026-12-26T19:59:26.417750+00:00','2026-12-26T19:59:26.440500+00:00',NULL,NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"past_pivot:0","state":"executing","attempts":1,"note":"deliver() raised RuntimeError: no van","started_at":1798315166417750,"completed_at":null}],"run":{"batches":4,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"parked","message":"deliver() raised RuntimeError: no van","calls":["deliver"],"parked":[{"call":2,"name":"deliver","is_compensation":false,"attempts":1,"message":"deliver() raised RuntimeError: no van","at":1798315166440352}]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('buggy','saga_orchestration','["workflow buggy"]','[{"store":"workflow buggy","type":"buggy","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166427625}','2026-12-26T19:59:26.427934+00:00','2026-12-26T19:59:26.442827+00:00',NULL,NULL,'01a2b3efca7972756e31dc2ccfcd598b',1,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"buggy:0","state":"executing","attempts":1,"note":"waits for other code: the code has a bug: TypeError: a bug","started_at":1798315166427934,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"parked","message":"waits for other code: the code has a bug: TypeError: a bug"}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('parent//1','saga_orchestration','["workflow child"]','[{"store":"workflow child","type":"child","work":"run","arguments":{"fails":false}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166437771,"unanimity.run":"parent"}','2026-12-26T19:59:26.438328+00:00','2026-12-26T19:59:31.443695+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"parent//1:0","state":"executing","attempts":1,"started_at":1798315166438328,"completed_at":null}],"run":{"batches":1,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('drawn','saga_orchestration','["workflow drawn"]','[{"store":"workflow drawn","type":"drawn","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166441420}','2026-12-26T19:59:26.441753+00:00','2026-12-26T19:59:31.462932+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"drawn:0","state":"executing","attempts":1,"started_at":1798315166441753,"completed_at":null}],"run":{"batches":2,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('growing','saga_orchestration','["workflow growing"]','[{"store":"workflow growing","type":"growing","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166450281}','2026-12-26T19:59:26.450615+00:00','2026-12-26T19:59:31.481148+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"growing:0","state":"executing","attempts":1,"started_at":1798315166450615,"completed_at":null}],"run":{"batches":3,"messages":0,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
INSERT INTO "coordination_transactions" VALUES('mailbox','saga_orchestration','["workflow mailbox"]','[{"store":"workflow mailbox","type":"mailbox","work":"run","arguments":{}}]','preparing',9460800000,'session','{"unanimity.workflow":1798315166455440}','2026-12-26T19:59:26.455742+00:00','2026-12-26T19:59:32.490233+00:00',NULL,NULL,'asleep, no owner',2,9460800000000000,NULL,NULL,NULL,NULL,'[]','{"steps":[{"operation_id":"mailbox:0","state":"executing","attempts":1,"started_at":1798315166455742,"completed_at":null}],"run":{"batches":3,"messages":2,"is_sealed":false,"wake_at":null,"status":{"state":"waiting","topics":["go"]}}}',NULL);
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
INSERT INTO "journal_log" VALUES(15,'undoing','begin','01a2b3efca7972756e31dc2ccfcd598b',1,1798315166374073,'{"record":"begin","request":{"id":"undoing","kind":"saga_orchestration","stores":["workflow order"],"operations":[{"id":"undoing:0","body":{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798315166373760}},"owner":"01a2b3efca7972756e31dc2ccfcd598b","epoch":1}');
INSERT INTO "journal_log" VALUES(18,'aborted','begin','01a2b3efca7972756e31dc2ccfcd598b',1,1798315166378652,'{"record":"begin","request":{"id":"aborted","kind":"saga_orchestration","stores":["workflow order"],"operations":[{"id":"aborted:0","body":{"store":"workflow order","type":"order","work":"run","arguments":{"item":"jammed"}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798315166378357}},"owner":"01a2b3efca7972756e31dc2ccfcd598b","epoch":1}');
INSERT INTO "journal_log" VALUES(21,'branches','begin','01a2b3efca7972756e31dc2ccfcd598b',1,1798315166382914,'{"record":"begin","request":{"id":"branches","kind":"saga_orchestration","stores":["workflow branches"],"operations":[{"id":"branches:0","body":{"store":"workflow branches","type":"branches","work":"run","arguments":{}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798315166382598}},"owner":"01a2b3efca7972756e31dc2ccfcd598b","epoch":1}');
INSERT INTO "journal_log" VALUES(40,'past_pivot','begin','01a2b3efca7972756e31dc2ccfcd598b',1,1798315166417750,'{"record":"begin","request":{"id":"past_pivot","kind":"saga_orchestration","stores":["workflow past_pivot"],"operations":[{"id":"past_pivot:0","body":{"store":"workflow past_pivot","type":"past_pivot","work":"run","arguments":{}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798315166417394}},"owner":"01a2b3efca7972756e31dc2ccfcd598b","epoch":1}');
INSERT INTO "journal_log" VALUES(49,'buggy','begin','01a2b3efca7972756e31dc2ccfcd598b',1,1798315166427934,'{"record":"begin","request":{"id":"buggy","kind":"saga_orchestration","stores":["workflow buggy"],"operations":[{"id":"buggy:0","body":{"store":"workflow buggy","type":"buggy","work":"run","arguments":{}}}],"timeout_us":9460800000000000,"consistency":"session","metadata":{"unanimity.workflow":1798315166427625}},"owner":"01a2b3efca7972756e31dc2ccfcd598b","epoch":1}');
CREATE TABLE journal_meta (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
) WITHOUT ROWID;
INSERT INTO "journal_meta" VALUES('backup','1');
INSERT INTO "journal_meta" VALUES('cluster','db3b2b5afd8b0fc5a320ad7c7c27b3c6');
INSERT INTO "journal_meta" VALUES('origin','10011313 /tmp/tmpuv85h8li/journal.db');
INSERT INTO "journal_meta" VALUES('overwritten','1');
INSERT INTO "journal_meta" VALUES('segments','0');
INSERT INTO "journal_meta" VALUES('watermark','104');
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
INSERT INTO "workflow_records" VALUES('done','history',0,'2026-12-26T19:59:26.348686+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166348341,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"lamp"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('done','history',1,'2026-12-26T19:59:26.353820+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166352055,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166352055}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('failed','history',0,'2026-12-26T19:59:26.353348+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166353126,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"lamp"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('failed','history',1,'2026-12-26T19:59:26.362915+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166360286,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166360286}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('cancelled','history',0,'2026-12-26T19:59:26.361701+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166361499,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"lamp"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('cancelled','history',1,'2026-12-26T19:59:26.367713+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166365534,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166365534}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('waits','history',0,'2026-12-26T19:59:26.366818+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166366598,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"lamp"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('waits','history',1,'2026-12-26T19:59:26.372847+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166370435,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166370435}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('waits-to-fail','history',0,'2026-12-26T19:59:26.371777+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166371545,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"lamp"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('waits-to-fail','history',1,'2026-12-26T19:59:26.375305+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166374577,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166374577}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('undoing','history',0,'2026-12-26T19:59:26.377303+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166376982,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"jammed"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('undoing','history',1,'2026-12-26T19:59:26.381534+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166379483,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166379483}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('aborted','history',0,'2026-12-26T19:59:26.380526+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166380349,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"jammed"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('aborted','history',1,'2026-12-26T19:59:26.387203+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166383781,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166383781}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('branches','history',0,'2026-12-26T19:59:26.386054+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166385744,"path":"1.1/1","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"left"}}}},{"scheduled":{"call":1,"at":1798315166385744,"path":"1.2/1","target":{"name":"hang","module":"stored_runs","kind":"step"},"arguments":{"inline":{}}}},{"scheduled":{"call":2,"at":1798315166385744,"path":"1.3/1","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"right"}}}}],"status":{"state":"running","calls":["echo","hang","echo"]}}');
INSERT INTO "workflow_records" VALUES('branches','history',1,'2026-12-26T19:59:26.393551+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166389535,"attempts":1,"completion":{"returned":{"inline":"left"}}}},{"completed":{"call":2,"at":1798315166390330,"attempts":1,"completion":{"returned":{"inline":"right"}}}},{"delivered":{"event":{"result":0},"at":1798315166389535}},{"delivered":{"event":{"result":2},"at":1798315166392034}}],"status":{"state":"running","calls":["hang"]}}');
INSERT INTO "workflow_records" VALUES('timers','history',0,'2026-12-26T19:59:26.391104+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}}],"status":{"state":"waiting","due":1798315166488236}}');
INSERT INTO "workflow_records" VALUES('paid','history',0,'2026-12-26T19:59:26.395454+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166395218,"path":"1/1","target":{"name":"transaction","kind":"transaction","is_compensable":true},"arguments":{"inline":[{"store":"cache","type":"put","key":"paid","value":1}]},"undoing":{"inline":[{"store":"cache","type":"put","key":"refunded","value":1}]}}}],"status":{"state":"running","calls":["transaction"]}}');
INSERT INTO "workflow_records" VALUES('paid','history',1,'2026-12-26T19:59:26.416615+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166412487,"attempts":1,"completion":{"returned":{"inline":null}}}},{"delivered":{"event":{"result":0},"at":1798315166412487}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',0,'2026-12-26T19:59:26.401000+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166400717,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"sofa"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',1,'2026-12-26T19:59:26.407732+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166406407,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166406407}},{"scheduled":{"call":1,"at":1798315166407518,"path":"1/2","target":{"name":"decline","module":"stored_runs","kind":"step"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["decline"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',2,'2026-12-26T19:59:26.414232+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":1,"at":1798315166411733,"attempts":1,"completion":{"raised":{"error":{"format":2,"type":"stored_runs:Declined","bases":["builtins:Exception"],"text":"no funds","args":["no funds"]},"message":"no funds","had_no_effect":true}}}},{"delivered":{"event":{"result":1},"at":1798315166411733}},{"scheduled":{"call":2,"at":1798315166413975,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":null},"undoes":0}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',3,'2026-12-26T19:59:26.418880+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":2,"at":1798315166418668,"attempts":1,"completion":{"returned":{"inline":null}}}},{"scheduled":{"call":3,"at":1798315166418668,"path":"1/3","target":{"name":"refuse","module":"stored_runs","kind":"transaction"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["refuse"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',4,'2026-12-26T19:59:26.424496+00:00','{"record":"history","number":4,"entries":[{"completed":{"call":3,"at":1798315166420764,"attempts":1,"completion":{"raised":{"error":{"format":2,"type":"stored_runs:Declined","bases":["builtins:Exception"],"text":"out of stock","args":["out of stock"]},"message":"out of stock","had_no_effect":false}}}},{"delivered":{"event":{"result":3},"at":1798315166420764}},{"scheduled":{"call":4,"at":1798315166424337,"path":"1/4","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"caught"}}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('caught','history',5,'2026-12-26T19:59:26.432238+00:00','{"record":"history","number":5,"entries":[{"completed":{"call":4,"at":1798315166428887,"attempts":1,"completion":{"returned":{"inline":"caught"}}}},{"delivered":{"event":{"result":4},"at":1798315166428887}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('parent','history',0,'2026-12-26T19:59:26.410217+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166409968,"path":"1/1","target":{"name":"child","module":"stored_runs","kind":"child"},"arguments":{"inline":{"fails":true}}}}],"status":{"state":"running","calls":["child"]}}');
INSERT INTO "workflow_records" VALUES('parent','message',0,'2026-12-26T19:59:26.422268+00:00','{"record":"message","number":0,"message":{"id":"","sent_at":1798315166421845,"body":{"child_ended":{"call":0,"completion":{"raised":{"error":{"format":2,"type":"stored_runs:Declined","bases":["builtins:Exception"],"text":"the child failed","args":["the child failed"]},"message":"the child failed","had_no_effect":false}}}}}}');
INSERT INTO "workflow_records" VALUES('parent','history',1,'2026-12-26T19:59:26.426129+00:00','{"record":"history","number":1,"entries":[{"child_started":{"call":0}}],"status":{"state":"waiting","calls":["child"]}}');
INSERT INTO "workflow_records" VALUES('parent','history',2,'2026-12-26T19:59:26.433537+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":0,"at":1798315166426864,"attempts":1,"completion":{"raised":{"error":{"format":2,"type":"stored_runs:Declined","bases":["builtins:Exception"],"text":"the child failed","args":["the child failed"]},"message":"the child failed","had_no_effect":false}}}},{"handled":{"messages":1}},{"delivered":{"event":{"result":0},"at":1798315166426864}},{"scheduled":{"call":1,"at":1798315166433326,"path":"1/2","target":{"name":"child","module":"stored_runs","kind":"child"},"arguments":{"inline":{"fails":false}}}}],"status":{"state":"running","calls":["child"]}}');
INSERT INTO "workflow_records" VALUES('parent','history',3,'2026-12-26T19:59:26.448290+00:00','{"record":"history","number":3,"entries":[{"child_started":{"call":1}}],"status":{"state":"waiting","calls":["child"]}}');
INSERT INTO "workflow_records" VALUES('parent//0','history',0,'2026-12-26T19:59:26.421967+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}}],"status":{"state":"undoing"}}');
INSERT INTO "workflow_records" VALUES('past_pivot','history',0,'2026-12-26T19:59:26.423842+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166423643,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"rug"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('past_pivot','history',1,'2026-12-26T19:59:26.431096+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166428503,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}},{"delivered":{"event":{"result":0},"at":1798315166428503}},{"scheduled":{"call":1,"at":1798315166430610,"path":"1/2","target":{"name":"charge","module":"stored_runs","kind":"step","is_pivot":true},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["charge"]}}');
INSERT INTO "workflow_records" VALUES('past_pivot','history',2,'2026-12-26T19:59:26.436468+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":1,"at":1798315166435037,"attempts":1,"completion":{"returned":{"inline":null}}}},{"delivered":{"event":{"result":1},"at":1798315166435037}},{"scheduled":{"call":2,"at":1798315166436093,"path":"1/3","target":{"name":"deliver","module":"stored_runs","kind":"step"},"arguments":{"inline":{}},"is_after_pivot":true}}],"status":{"state":"running","calls":["deliver"]}}');
INSERT INTO "workflow_records" VALUES('past_pivot','history',3,'2026-12-26T19:59:26.440500+00:00','{"record":"history","number":3,"entries":[{"attempt_failed":{"call":2,"at":1798315166440352,"attempt":1,"failure":"error","message":"deliver() raised RuntimeError: no van"}},{"parked":{"call":2,"at":1798315166440352}}],"status":{"state":"parked","message":"deliver() raised RuntimeError: no van","calls":["deliver"],"parked":[{"call":2,"name":"deliver","is_compensation":false,"attempts":1,"message":"deliver() raised RuntimeError: no van","at":1798315166440352}]}}');
INSERT INTO "workflow_records" VALUES('buggy','history',0,'2026-12-26T19:59:26.434614+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"scheduled":{"call":0,"at":1798315166434434,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":{"item":"bed"}}}}],"status":{"state":"running","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('buggy','history',1,'2026-12-26T19:59:26.442827+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166439423,"attempts":1,"completion":{"returned":{"inline":{"$bytes":{"decimal":"2.50"}}}}}}],"status":{"state":"parked","message":"waits for other code: the code has a bug: TypeError: a bug"}}');
INSERT INTO "workflow_records" VALUES('parent//1','history',0,'2026-12-26T19:59:26.442437+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('drawn','history',0,'2026-12-26T19:59:26.446385+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"patched":{"name":"p"}},{"scheduled":{"call":0,"at":1798315166446086,"path":"1/1","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"23d25340-28c9-4733-bba3-906bf1807b18 0.29188449492815405 2026-12-26 19:59:26.441420+00:00 True"}}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('drawn','history',1,'2026-12-26T19:59:26.451770+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166450944,"attempts":1,"completion":{"returned":{"inline":"23d25340-28c9-4733-bba3-906bf1807b18 0.29188449492815405 2026-12-26 19:59:26.441420+00:00 True"}}}},{"delivered":{"event":{"result":0},"at":1798315166450944}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('growing','history',0,'2026-12-26T19:59:26.453753+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}},{"value":{"whole":"a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text and more"}},{"value":{"collection":{"rest":{"text":null},"shared":[[0,0]]}}},{"scheduled":{"call":0,"at":1798315166453395,"path":"1/1","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"shared":1}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('growing','history',1,'2026-12-26T19:59:26.458062+00:00','{"record":"history","number":1,"entries":[{"completed":{"call":0,"at":1798315166456478,"attempts":1,"completion":{"returned":{"shared":0}}}},{"delivered":{"event":{"result":0},"at":1798315166456478}},{"value":{"text":{"base":0,"keep":472,"rest":"ng text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text a long text and moreand more"}}},{"value":{"collection":{"rest":{"text":null},"shared":[[0,2]]}}},{"scheduled":{"call":1,"at":1798315166457757,"path":"1/2","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"shared":3}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('growing','history',2,'2026-12-26T19:59:26.460444+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":1,"at":1798315166459717,"attempts":1,"completion":{"returned":{"shared":2}}}},{"delivered":{"event":{"result":1},"at":1798315166459717}}],"status":{"state":"waiting","topics":["go"]}}');
INSERT INTO "workflow_records" VALUES('mailbox','history',0,'2026-12-26T19:59:26.457429+00:00','{"record":"history","number":0,"entries":[{"started":{"version":1,"converted":0,"next_call":0}}],"status":{"state":"waiting","topics":["number"]}}');
INSERT INTO "workflow_records" VALUES('timers','history',1,'2026-12-26T19:59:26.494207+00:00','{"record":"history","number":1,"entries":[{"delivered":{"event":"time","at":1798315166489763}},{"scheduled":{"call":0,"at":1798315166493864,"path":"1.1/1","target":{"name":"hang","module":"stored_runs","kind":"step"},"arguments":{"inline":{}}}}],"status":{"state":"running","calls":["hang"],"due":1798315166989763}}');
INSERT INTO "workflow_records" VALUES('timers','history',2,'2026-12-26T19:59:26.992487+00:00','{"record":"history","number":2,"entries":[{"delivered":{"event":"time","at":1798315166991182}}],"status":{"state":"running","calls":["hang"],"topics":["go"],"due":4951915166991182}}');
INSERT INTO "workflow_records" VALUES('timers','history',3,'2026-12-26T19:59:26.994613+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":0,"at":1798315166994439,"attempts":1,"completion":{"stopped":{"message":"the workflow is no longer waiting for it"}}}}],"status":{"state":"waiting","topics":["go"],"due":4951915166991182}}');
INSERT INTO "workflow_records" VALUES('done','message',0,'2026-12-26T19:59:27.461411+00:00','{"record":"message","number":0,"message":{"id":"06638ee0c02f2883e134683d1865a7b3","sent_at":1798315167461407,"body":{"value":{"topic":"go","value":"yes"}}}}');
INSERT INTO "workflow_records" VALUES('done','history',2,'2026-12-26T19:59:27.463966+00:00','{"record":"history","number":2,"entries":[{"delivered":{"event":{"message":"06638ee0c02f2883e134683d1865a7b3"},"at":1798315167462924}},{"scheduled":{"call":1,"at":1798315167463781,"path":"1/2","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"ship for 2.50"}}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('done','history',3,'2026-12-26T19:59:27.468972+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":1,"at":1798315167465690,"attempts":1,"completion":{"returned":{"inline":"ship for 2.50"}}}},{"delivered":{"event":{"result":1},"at":1798315167465690}}],"status":{"state":"running"}}');
INSERT INTO "workflow_records" VALUES('failed','message',0,'2026-12-26T19:59:27.463121+00:00','{"record":"message","number":0,"message":{"id":"06638ee0c0363500c6ef7fd4fb9f19e2","sent_at":1798315167463119,"body":{"value":{"topic":"go","value":"no"}}}}');
INSERT INTO "workflow_records" VALUES('failed','history',2,'2026-12-26T19:59:27.467187+00:00','{"record":"history","number":2,"entries":[{"delivered":{"event":{"message":"06638ee0c0363500c6ef7fd4fb9f19e2"},"at":1798315167465133}},{"scheduled":{"call":1,"at":1798315167466990,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":null},"undoes":0}}],"status":{"state":"undoing","message":"refused","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('failed','history',3,'2026-12-26T19:59:27.469891+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":1,"at":1798315167469752,"attempts":1,"completion":{"returned":{"inline":null}}}}],"status":{"state":"undoing"}}');
INSERT INTO "workflow_records" VALUES('undoing','message',0,'2026-12-26T19:59:27.464243+00:00','{"record":"message","number":0,"message":{"id":"06638ee0c03ae2c4f0a4b99744cbdcb2","sent_at":1798315167464241,"body":{"value":{"topic":"go","value":"no"}}}}');
INSERT INTO "workflow_records" VALUES('undoing','history',2,'2026-12-26T19:59:27.467861+00:00','{"record":"history","number":2,"entries":[{"delivered":{"event":{"message":"06638ee0c03ae2c4f0a4b99744cbdcb2"},"at":1798315167465265}},{"scheduled":{"call":1,"at":1798315167467736,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":null},"undoes":0}}],"status":{"state":"undoing","message":"refused","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('cancelled','message',0,'2026-12-26T19:59:27.470917+00:00','{"record":"message","number":0,"message":{"id":"unanimity.cancel","sent_at":1798315167470914,"body":{"cancel":{"reason":"the customer left"}}}}');
INSERT INTO "workflow_records" VALUES('cancelled','history',2,'2026-12-26T19:59:27.473319+00:00','{"record":"history","number":2,"entries":[{"delivered":{"event":{"message":"unanimity.cancel"},"at":1798315167472244}},{"scheduled":{"call":1,"at":1798315167473153,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":null},"undoes":0}}],"status":{"state":"undoing","message":"the customer left","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('cancelled','history',3,'2026-12-26T19:59:27.475170+00:00','{"record":"history","number":3,"entries":[{"completed":{"call":1,"at":1798315167474982,"attempts":1,"completion":{"returned":{"inline":null}}}}],"status":{"state":"undoing"}}');
INSERT INTO "workflow_records" VALUES('aborted','message',0,'2026-12-26T19:59:27.472368+00:00','{"record":"message","number":0,"message":{"id":"","sent_at":1798315167472365,"body":{"abort":{"reason":"aborted on request: a mistake"}}}}');
INSERT INTO "workflow_records" VALUES('aborted','history',2,'2026-12-26T19:59:27.473452+00:00','{"record":"history","number":2,"entries":[{"aborted":{"reason":"aborted on request: a mistake"}},{"handled":{"messages":1}},{"scheduled":{"call":1,"at":1798315167473358,"path":"1/1","target":{"name":"reserve","module":"stored_runs","kind":"step","is_compensable":true},"arguments":{"inline":null},"undoes":0}}],"status":{"state":"undoing","message":"aborted on request: a mistake","calls":["reserve"]}}');
INSERT INTO "workflow_records" VALUES('mailbox','message',0,'2026-12-26T19:59:27.473744+00:00','{"record":"message","number":0,"message":{"id":"number-1","sent_at":1798315167473742,"body":{"value":{"topic":"number","value":1}}}}');
INSERT INTO "workflow_records" VALUES('mailbox','message',1,'2026-12-26T19:59:27.475831+00:00','{"record":"message","number":1,"message":{"id":"number-2","sent_at":1798315167475819,"body":{"value":{"topic":"number","value":2}}}}');
INSERT INTO "workflow_records" VALUES('mailbox','history',1,'2026-12-26T19:59:27.476363+00:00','{"record":"history","number":1,"entries":[{"delivered":{"event":{"message":"number-1"},"at":1798315167474592}},{"scheduled":{"call":0,"at":1798315167476212,"path":"1/1","target":{"name":"echo","module":"stored_runs","kind":"step"},"arguments":{"inline":{"text":"first"}}}}],"status":{"state":"running","calls":["echo"]}}');
INSERT INTO "workflow_records" VALUES('mailbox','history',2,'2026-12-26T19:59:27.478756+00:00','{"record":"history","number":2,"entries":[{"completed":{"call":0,"at":1798315167477966,"attempts":1,"completion":{"returned":{"inline":"first"}}}},{"delivered":{"event":{"message":"number-2"},"at":1798315167477752}},{"delivered":{"event":{"result":0},"at":1798315167478354}}],"status":{"state":"waiting","topics":["go"]}}');
CREATE TABLE workflow_runs (
    run_id TEXT PRIMARY KEY,
    workflow TEXT NOT NULL,
    state TEXT NOT NULL,
    created_at TEXT NOT NULL,
    wake_at TEXT
) WITHOUT ROWID;
INSERT INTO "workflow_runs" VALUES('aborted','workflow order','undoing','2026-12-26T19:59:26.378652+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('branches','workflow branches','running','2026-12-26T19:59:26.382914+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('buggy','workflow buggy','parked','2026-12-26T19:59:26.427934+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('cancelled','workflow order','failed','2026-12-26T19:59:26.356864+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('caught','workflow caught','asleep','2026-12-26T19:59:26.397296+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('done','workflow order','completed','2026-12-26T19:59:26.345716+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('drawn','workflow drawn','asleep','2026-12-26T19:59:26.441753+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('failed','workflow order','failed','2026-12-26T19:59:26.350753+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('growing','workflow growing','asleep','2026-12-26T19:59:26.450615+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('mailbox','workflow mailbox','asleep','2026-12-26T19:59:26.455742+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('paid','workflow paid','asleep','2026-12-26T19:59:26.392882+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('parent','workflow parent','asleep','2026-12-26T19:59:26.405803+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('parent//0','workflow child','failed','2026-12-26T19:59:26.415671+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('parent//1','workflow child','asleep','2026-12-26T19:59:26.438328+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('past_pivot','workflow past_pivot','parked','2026-12-26T19:59:26.417750+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('timers','workflow timers','asleep','2026-12-26T19:59:26.388578+00:00','2126-12-02T19:59:23.991182+00:00');
INSERT INTO "workflow_runs" VALUES('undoing','workflow order','undoing','2026-12-26T19:59:26.374073+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('waits','workflow order','asleep','2026-12-26T19:59:26.364049+00:00',NULL);
INSERT INTO "workflow_runs" VALUES('waits-to-fail','workflow order','asleep','2026-12-26T19:59:26.369330+00:00',NULL);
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
CREATE INDEX idx_coordination_transactions_owner ON coordination_transactions(owner) WHERE completed_at IS NULL;
DELETE FROM "sqlite_sequence";
COMMIT;
