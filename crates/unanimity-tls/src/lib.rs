//! TLS for connections to servers, which the adapters of all servers share.

use unanimity_ports::{base, model};

/// Connections to servers.
pub mod db {
    #[doc(hidden)]
    pub mod tls;

    pub use self::tls::certificate_expiries;
}
