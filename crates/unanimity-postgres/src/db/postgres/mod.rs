//! PostgreSQL support: address parsing, connections to unanimity's own tables, and their
//! migrations.

mod address;
mod client;
mod confirm;
mod connection;
pub(crate) mod consensus_log;
mod credentials;
mod demand;
mod design_tables;
mod first_query;
mod link;
pub mod migration;
pub mod one_sync;
mod own_session;
mod search_path;
mod server;
mod session;
mod settings;
mod stream;
mod tls;
pub mod unnamed;
mod version;

use unanimity_ports::db::postgres::syntax;
pub use unanimity_ports::db::postgres::{copy, is_address};

pub use self::address::for_libpq;
pub use self::client::Client;
pub use self::confirm::{confirm_visible_sql, test_write_sql};
pub use self::connection::{
    Connection, ConnectionOptions, ServerError, Statement, SynchronousCommit, ToStatement,
};
pub use self::consensus_log::ConsensusLog;
pub use self::demand::Demand;
pub use self::link::{Traffic, close_links_to, drive};
pub use self::own_session::{Route, check_own_session};
pub use self::search_path::{DEFAULT_PATH, SearchPath, schema_of_sql};
pub use self::server::{Canceller, ConnectionDriver, DsnError, Server, describe, rows_of};
pub use self::session::{NEW_SESSION_ID, Scope, Session};
pub use self::settings::{describe_hidden_table, describe_inherited_path, hidden_tables_sql};
