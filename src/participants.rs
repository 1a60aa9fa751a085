//! The port for stores, and its adapters.

pub use unanimity_local::participants::files::{self, FileStore};
pub use unanimity_local::participants::memory::{self, MemoryStore};
pub use unanimity_local::participants::sqlite::{self, SqliteStore};
#[cfg(feature = "mysql")]
pub use unanimity_mysql::participants::mysql::{self, MySqlStore};
pub use unanimity_ports::participants::*;
#[cfg(feature = "postgres")]
pub use unanimity_postgres::participants::postgres::{self, PostgresStore};
#[cfg(feature = "redis")]
pub use unanimity_redis::participants::redis::{self, RedisStore};
