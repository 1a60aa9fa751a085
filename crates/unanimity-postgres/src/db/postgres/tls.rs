//! TLS for PostgreSQL connections. `crate::db::tls` loads the files and verifies certificates.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;

use super::stream::{Io, Stream};
use crate::db::tls::{self, Mismatch};

/// The ALPN protocol that a server requires for direct TLS.
pub(super) const PROTOCOL: &[u8] = b"postgresql";

/// Performs the TLS handshake with the server `name`.
pub(super) async fn encrypted(
    io: Box<dyn Io>,
    config: Arc<ClientConfig>,
    name: &str,
) -> Result<Stream, String> {
    let is_direct = !config.alpn_protocols.is_empty();
    let connected = tls::connect(io, config, name).await;
    let stream = connected.map_err(|error| explained(&error, is_direct))?;
    let (_, session) = stream.get_ref();
    if is_direct && session.alpn_protocol() != Some(PROTOCOL) {
        return Err(
            "the server does not support direct TLS, which sslnegotiation=direct requires; \
             remove that setting"
                .to_owned(),
        );
    }
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let binding = certificate.and_then(tls::end_point);
    Ok(Stream::new(Box::new(stream), binding))
}

fn explained(error: &io::Error, is_direct: bool) -> String {
    let advice = match Mismatch::of(error) {
        Some(Mismatch::Authority) => "; its certificate was not issued by any CA in sslrootcert",
        Some(Mismatch::Name) => {
            "; use the host name that appears in the server's certificate, or use \
             sslmode=verify-ca if the CA issues certificates only for this server"
        }
        Some(Mismatch::Protocol) if is_direct => {
            "; sslnegotiation=direct requires PostgreSQL 17 or later"
        }
        _ => "",
    };
    format!("TLS handshake failed: {error}{advice}")
}
