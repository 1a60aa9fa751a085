-- A backup of a journal with the open saga of upgrade_sagas.py, at feature level 3.
PRAGMA application_id = 1970168174;
PRAGMA user_version = 5;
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
INSERT INTO "coordination_operations" VALUES('order:0','order','office','work','{"store":"office","type":"work","operation_id":"order:0","number":0,"compensation":null}',0,'completed',0,3,NULL,'2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:36.264423+00:00');
INSERT INTO "coordination_operations" VALUES('order:1','order','office','work','{"store":"office","type":"work","operation_id":"order:1","number":1,"compensation":null}',1,'completed',0,3,NULL,'2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:36.264432+00:00','2027-01-03T07:24:36.488785+00:00');
INSERT INTO "coordination_operations" VALUES('order:2','order','office','work','{"store":"office","type":"work","operation_id":"order:2","number":2,"compensation":null}',2,'completed',0,3,NULL,'2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:36.488790+00:00','2027-01-03T07:24:36.585091+00:00');
INSERT INTO "coordination_operations" VALUES('order:3','order','office','check','{"store":"office","type":"check","operation_id":"order:3","compensation":null,"timeout_seconds":1000000000}',3,'executing',0,3,NULL,'2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:36.585096+00:00',NULL);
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
INSERT INTO "coordination_transactions" VALUES('order','saga_orchestration','["office"]','[{"store":"office","type":"work","operation_id":"order:0","number":0,"compensation":null},{"store":"office","type":"work","operation_id":"order:1","number":1,"compensation":null},{"store":"office","type":"work","operation_id":"order:2","number":2,"compensation":null},{"store":"office","type":"check","operation_id":"order:3","compensation":null,"timeout_seconds":1000000000}]','preparing',1000000000,'strong','{}','2027-01-03T07:24:35.262925+00:00','2027-01-03T07:24:36.585096+00:00',NULL,NULL,'01a2da6f930a72756e317772h1ad4b7d',1,1000000000000000,NULL,NULL,NULL,NULL,'[]','[{"operation_id":"order:0","state":"completed","attempts":1,"result":{"$bytes":{"py1:[\"stored in its record\",[],[],0]":[2,"upgrade unanimity to see this result","annabelle"]}},"started_at":1798961075262925,"completed_at":1798961076264423},{"operation_id":"order:1","state":"completed","attempts":1,"result":"small","started_at":1798961076264432,"completed_at":1798961076488785},{"operation_id":"order:2","state":"completed","attempts":1,"result":{"$bytes":{"py1:[\"stored in its record\",[],[],0]":[6,"upgrade unanimity to see this result"]}},"started_at":1798961076488790,"completed_at":1798961076585091},{"operation_id":"order:3","state":"executing","attempts":1,"started_at":1798961076585096,"completed_at":null}]',NULL);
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
INSERT INTO "distributed_locks" VALUES('office:intent_exclusive:1798961075130518','office','intent_exclusive','order','order','2027-01-03T07:24:35.262925+00:00','9999-12-31T23:59:59.999999+00:00','2027-01-03T07:24:35.262925+00:00','{"fencing_token":1798961075130518}');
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
INSERT INTO "journal_log" VALUES(1,'order','begin','01a2da6f930a72756e317772h1ad4b7d',1,1798961075262925,'{"record":"begin","request":{"id":"order","kind":"saga_orchestration","stores":["office"],"operations":[{"id":"order:0","body":{"store":"office","type":"work","operation_id":"order:0","number":0,"compensation":null}},{"id":"order:1","body":{"store":"office","type":"work","operation_id":"order:1","number":1,"compensation":null}},{"id":"order:2","body":{"store":"office","type":"work","operation_id":"order:2","number":2,"compensation":null}},{"id":"order:3","body":{"store":"office","type":"check","operation_id":"order:3","compensation":null,"timeout_seconds":1000000000}}],"timeout_us":1000000000000000,"consistency":"strong","metadata":{}},"owner":"01a2da6f930a72756e317772h1ad4b7d","epoch":1,"locks":[1798961075130518]}');
INSERT INTO "journal_log" VALUES(2,'order','step_done','01a2da6f930a72756e317772h1ad4b7d',1,1798961076264423,'{"record":"step_done","step":0,"work":"execute","result":{"user":"annabelle","text":"0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50 51 52 53 54 55 56 57 58 59 60 61 62 63 64 65 66 67 68 69 70 71 72 73 74 75 76 77 78 79 80 81 82 83 84 85 86 87 88 89 90 91 92 93 94 95 96 97 98 99 100 101 102 103 104 105 106 107 108 109 110 111 112 113 114 115 116 117 118 119 120 121 122 123 124 125 126 127 128 129 130 131 132 133 134 135 136 137 138 139 140 141 142 143 144 145 146 147 148 149 150 151 152 153 154 155 156 157 158 159 160 161 162 163 164 165 166 167 168 169 170 171 172 173 174 175 176 177 178 179 180 181 182 183 184 185 186 187 188 189 190 191 192 193 194 195 196 197 198 199 200 201 202 203 204 205 206 207 208 209 210 211 212 213 214 215 216 217 218 219 220 221 222 223 224 225 226 227 228 229 230 231 232 233 234 235 236 237 238 239 240 241 242 243 244 245 246 247 248 249 250 251 252 253 254 255 256 257 258 259 260 261 262 263 264 265 266 267 268 269 270 271 272 273 274 275 276 277 278 279 280 281 282 283 284 285 286 287 288 289 290 291 292 293 294 295 296 297 298 299","copies":[{"to":"benedict"}]}}');
INSERT INTO "journal_log" VALUES(3,'order','step_started','01a2da6f930a72756e317772h1ad4b7d',1,1798961076264432,'{"record":"step_started","step":1,"work":"execute","attempt":1}');
INSERT INTO "journal_log" VALUES(4,'order','step_done','01a2da6f930a72756e317772h1ad4b7d',1,1798961076488785,'{"record":"step_done","step":1,"work":"execute","result":"small"}');
INSERT INTO "journal_log" VALUES(5,'order','step_started','01a2da6f930a72756e317772h1ad4b7d',1,1798961076488790,'{"record":"step_started","step":2,"work":"execute","attempt":1}');
INSERT INTO "journal_log" VALUES(6,'order','step_done','01a2da6f930a72756e317772h1ad4b7d',1,1798961076585091,X'00B50400007B227265636F7264223A22737465705F646F6E65222C2273746570223A322C22776F726B223A2265786563757465222C22726573756C74223A5B22302031203220332034203520362037203820392031302031312031322031332031342031352031362031372031382031392032302032312032322032332032342032352032362032372032382032392033302033312033322033332033342033352033362033372033382033392034302034312034322034332034342034352034362034372034382034392035302035312035322035332035342035352035362035372035382035392036302036312036322036332036342036352036362036372036382036392037302037312037322037332037342037352037362037372037382037392038302038312038322038332038342038352038362038372038382038392039302039312039322039332039342039352039362039372039382039392031303020313031203130322031303320313034203130352031303620313037203130382031303920313130203131312031313220313133203131342031313520313136203131372031313820313139203132302031323120313232203132332031323420313235203132362031323720313238203132392031333020313331203133322031333320313334203133352031333620313337203133382031333920313430203134312031343220313433203134342031343520313436203134372031343820313439203135302031353120313532203135332031353420313535203135362031353720313538203135392031363020313631203136322031363320313634203136352031363620313637203136382031363920313730203137312031373220313733203137342031373520313736203137372031373820313739203138302031383120313832203138332031383420313835203138362031383720313838203138392031393020313931203139322031393320313934203139352031393620313937203139382031393920323030203230312032303220323033203230342032303520323036203230372032303820323039203231302032313120323132203231332032313420323135203231362032313720323138203231392032323020323231203232322032323320323234203232352032323620323237203232382032323920323330203233312032333220323333203233342032333520323336203233372032333820323339203234302032343120323432203234332032343420323435203234362032343720323438203234392032353020323531203235322032353320323534203235352032353620323537203235382032353920323630203236312032363220323633203236342032363520323636203236372032363820323639203237302032373120323732203237332032373420323735203237362032373720323738203237392032383020323831203238322032383320323834203238352032383620323837203238382032383920323930203239312032393220323933203239342032393520323936203239372032393820323939222C7B22246279746573223A7B22246174223A5B302C3230305D7D7D2C7B22246279746573223A7B227475706C65223A5B312E355D7D7D5D7D0000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000');
INSERT INTO "journal_log" VALUES(7,'order','step_started','01a2da6f930a72756e317772h1ad4b7d',1,1798961076585096,'{"record":"step_started","step":3,"work":"execute","attempt":1}');
CREATE TABLE journal_meta (
    key TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL
) WITHOUT ROWID;
INSERT INTO "journal_meta" VALUES('backup','1');
INSERT INTO "journal_meta" VALUES('cluster','63f69dbbf5012fee9733afadd142b173');
INSERT INTO "journal_meta" VALUES('overwritten','1');
INSERT INTO "journal_meta" VALUES('segments','0');
INSERT INTO "journal_meta" VALUES('watermark','7');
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
DELETE FROM "sqlite_sequence";
COMMIT;
