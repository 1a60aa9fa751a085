PRAGMA application_id = 0;
PRAGMA user_version = 0;
BEGIN TRANSACTION;
CREATE TABLE unanimity_applied (
        transaction_id TEXT NOT NULL,
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        applied_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, transaction_id)
    ) WITHOUT ROWID;
CREATE TABLE unanimity_barrier (
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        coordination_id TEXT NOT NULL,
        operation_id TEXT NOT NULL,
        work TEXT NOT NULL CHECK (work IN ('execute', 'compensate')),
        result TEXT,
        recorded_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, coordination_id, operation_id, work)
    );
CREATE TABLE unanimity_decisions (
        cluster_id TEXT NOT NULL,
        coordination_id TEXT NOT NULL,
        decision TEXT NOT NULL CHECK (decision IN ('COMMIT', 'ABORT')),
        store_name TEXT NOT NULL,
        read_only TEXT NOT NULL,
        decided_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, coordination_id)
    ) WITHOUT ROWID;
CREATE TABLE unanimity_draft_parts (draft TEXT, position INTEGER, names TEXT, content TEXT, PRIMARY KEY (draft, position));
INSERT INTO "unanimity_draft_parts" VALUES('3983937840fa3cacca55de151ab55cc2',1,'[["", "CREATE TABLE notes (id)"], ["rows", "CREATE TABLE notes (id)"]]','{"operations":[{"store":"rows","type":"execute","statement":"CREATE TABLE notes (id)","operation_id":"draft-3983937840fa3cacca55de151ab55cc2-1:0"}],"keys":[],"changes":[{"store":"rows","key":null,"before":null,"after":null,"is_checked":false,"operation":{"type":"execute","statement":"CREATE TABLE notes (id)"},"layer":null}],"layers":{},"result":null}');
CREATE TABLE unanimity_drafts (id TEXT PRIMARY KEY, format INTEGER, title TEXT, state TEXT, reviewers TEXT, digest TEXT, created_at TEXT, expires_at TEXT, waiting_run TEXT, decided_by TEXT, decided_at TEXT, reason TEXT, outdated_keys TEXT, transaction_id TEXT, erasure_marks TEXT);
INSERT INTO "unanimity_drafts" VALUES('3983937840fa3cacca55de151ab55cc2',1,'notes','pending','ann','c0ac9102ec3ff758713195a78e5c2fa2994a141aefbd5b1b5322e77fa39cb58e','2026-12-31T18:16:38.467525+00:00',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'["08ff00644ebe6aa82e06e27b"]');
CREATE TABLE unanimity_fencing_tokens (
        resource TEXT NOT NULL,
        mode TEXT NOT NULL
            CHECK (mode IN ('intent_shared', 'intent_exclusive', 'shared', 'exclusive')),
        token INTEGER NOT NULL,
        PRIMARY KEY (resource, mode)
    ) WITHOUT ROWID;
CREATE TABLE unanimity_settings (
        name TEXT NOT NULL PRIMARY KEY,
        value TEXT NOT NULL
    ) WITHOUT ROWID;
INSERT INTO "unanimity_settings" VALUES('created_at','1798740998234249');
INSERT INTO "unanimity_settings" VALUES('foreign_keys','on');
CREATE TABLE unanimity_staged (
        transaction_id TEXT NOT NULL,
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        statements TEXT NOT NULL,
        staged_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, transaction_id)
    ) WITHOUT ROWID;
CREATE INDEX unanimity_drafts_state ON unanimity_drafts (state, created_at);
COMMIT;
