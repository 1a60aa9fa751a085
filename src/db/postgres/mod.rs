//! PostgreSQL support: address parsing, connections to unanimity's own tables, and their
//! migrations.

mod address;
mod confirm;
mod connection;
pub(crate) mod consensus_log;
pub mod copy;
mod credentials;
mod design_tables;
pub mod migration;
pub mod one_sync;
mod own_session;
mod server;
mod session;
mod stream;
mod syntax;
mod tls;
pub mod unnamed;
mod version;

pub use self::address::{for_libpq, is_address};
pub use self::confirm::{confirm_visible_sql, test_write_sql};
pub use self::connection::{Connection, ConnectionOptions, ServerError, SynchronousCommit, drive};
pub use self::own_session::check_own_session;
pub use self::server::{Canceller, ConnectionDriver, DsnError, Server, describe, rows_of};
pub use self::session::{NEW_SESSION_ID, Scope, Session};
