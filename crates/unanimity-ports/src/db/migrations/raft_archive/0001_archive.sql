-- What a node of a cluster does not keep in memory: everything that has ended or sleeps, as of one
-- entry of the log, and the rest of the state at that entry. `changed` is the entry that wrote a row.

-- Counts the starts of the node. Only the last one may write.
CREATE TABLE opened (
    one INTEGER PRIMARY KEY CHECK (one = 1),
    number INTEGER NOT NULL
);

CREATE TABLE checkpoint (
    one INTEGER PRIMARY KEY CHECK (one = 1),
    last_entry INTEGER NOT NULL,
    meta TEXT NOT NULL,
    state BLOB NOT NULL
);

CREATE TABLE coordinations (
    number INTEGER PRIMARY KEY,
    id TEXT NOT NULL UNIQUE,
    changed INTEGER NOT NULL,
    began INTEGER NOT NULL,
    -- The greatest number for a run that sleeps.
    ended INTEGER NOT NULL,
    -- The owner of a run that sleeps, and empty for all others.
    asleep TEXT NOT NULL,
    state TEXT NOT NULL,
    body TEXT NOT NULL
);
CREATE INDEX coordinations_changed ON coordinations (changed);
CREATE INDEX coordinations_began ON coordinations (began, number);
CREATE INDEX coordinations_ended ON coordinations (ended, id);
CREATE INDEX coordinations_asleep ON coordinations (asleep, id) WHERE asleep != '';
CREATE INDEX coordinations_state ON coordinations (state);

CREATE TABLE decisions (
    id TEXT PRIMARY KEY,
    changed INTEGER NOT NULL,
    body TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX decisions_changed ON decisions (changed);

CREATE TABLE events (
    position INTEGER PRIMARY KEY,
    changed INTEGER NOT NULL,
    stream TEXT NOT NULL,
    version INTEGER NOT NULL,
    body TEXT NOT NULL,
    UNIQUE (stream, version)
);
CREATE INDEX events_changed ON events (changed);

CREATE TABLE stream_snapshots (
    stream TEXT PRIMARY KEY,
    changed INTEGER NOT NULL,
    body TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX stream_snapshots_changed ON stream_snapshots (changed);

-- Rows that are gone, for nodes that still have them.
CREATE TABLE removals (
    tab INTEGER NOT NULL,
    id TEXT NOT NULL,
    changed INTEGER NOT NULL,
    PRIMARY KEY (tab, id)
) WITHOUT ROWID;
CREATE INDEX removals_changed ON removals (changed);

-- Rows that another node sends, until its snapshot is installed.
CREATE TABLE received (
    number INTEGER PRIMARY KEY,
    snapshot TEXT NOT NULL,
    rows BLOB NOT NULL
);
