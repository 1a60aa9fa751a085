//! The connection to the server, and the bus's two streams on it.
//!
//! Invariants: every request has a timeout; a stream with a different number of partitions is
//! rejected, because one stream's events would be split across partitions; error messages never
//! contain a password.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::jetstream::stream::{Config, Stream};
use async_nats::jetstream::{self, Context};
use async_nats::{Client, ConnectOptions, Event, ServerAddr};
use percent_encoding::percent_decode_str;
use tokio::sync::watch;

use super::super::EventBusError;
use super::NatsOptions;
use super::names::Names;
use crate::db::tls::{self, Purpose};

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between passes over the server list while no server is reachable.
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);

const CHECK_SERVER: &str = "check that a NATS server is running at that address";

/// An open connection. The client reconnects automatically.
pub(super) struct Server {
    pub(super) client: Client,
    pub(super) context: Context,
    pub(super) events: Stream,
    pub(super) parked: Stream,
    /// Changes on each reconnect.
    pub(super) connected: watch::Receiver<u64>,
    /// The address, as shown in messages.
    label: String,
}

impl Server {
    pub(super) async fn open(options: &NatsOptions, names: &Names) -> Result<Self, EventBusError> {
        let (addresses, settings) = (addresses(&options.url)?, Settings::of(&options.url)?);
        let label = label(&addresses);
        let unavailable = |action: &str, error: &dyn std::fmt::Display| {
            EventBusError::Unavailable { bus: label.clone(), reason: format!("{action}: {error}") }
        };
        let (reconnections, connected) = watch::channel(0);
        let connecting =
            with_login(settings.options().await?, &addresses)
                .reconnect_delay_callback(|attempts| {
                    if attempts > 1 { RECONNECT_PAUSE } else { Duration::ZERO }
                })
                .event_callback(move |event| {
                    if matches!(event, Event::Connected) {
                        reconnections.send_modify(|count| *count += 1);
                    }
                    std::future::ready(())
                })
                .name("unanimity")
                .connection_timeout(RESPONSE_TIMEOUT)
                .request_timeout(Some(RESPONSE_TIMEOUT))
                .connect(addresses);
        let client = tokio::time::timeout(RESPONSE_TIMEOUT, connecting)
            .await
            .map_err(|_| unavailable("timed out connecting", &CHECK_SERVER))?
            .map_err(|error| {
                unavailable("cannot connect", &format_args!("{error}; {CHECK_SERVER}"))
            })?;
        let context = jetstream::context::ContextBuilder::new()
            .timeout(RESPONSE_TIMEOUT)
            .ack_timeout(RESPONSE_TIMEOUT)
            .backpressure_on_inflight(true)
            .build(client.clone());
        let creating = "cannot create its streams; was the server started with JetStream (-js)?";
        let streams = async {
            let events = context.get_or_create_stream(events_config(options, names)).await?;
            let parked = context.get_or_create_stream(parked_config(options, names)).await?;
            Ok::<_, jetstream::context::CreateStreamError>((events, parked))
        };
        let (events, parked) = streams.await.map_err(|error| unavailable(creating, &error))?;
        check_partitions(&events, names, &label)?;
        Ok(Self { client, context, events, parked, connected, label })
    }

    pub(super) fn unavailable(&self, what: &str, error: &dyn std::fmt::Display) -> EventBusError {
        EventBusError::Unavailable { bus: self.label.clone(), reason: format!("{what}: {error}") }
    }

    pub(super) fn refused(&self, reason: String) -> EventBusError {
        EventBusError::Refused { bus: self.label.clone(), reason }
    }
}

fn unusable(reason: impl Into<String>) -> EventBusError {
    EventBusError::Refused { bus: "NATS".to_owned(), reason: reason.into() }
}

/// The URL's query parameters, which name the files for authentication and TLS.
#[derive(Debug, Default)]
pub(super) struct Settings {
    credentials: Option<PathBuf>,
    seed: Option<PathBuf>,
    authorities: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Settings {
    /// Parses the settings from all URLs in a list.
    pub(super) fn of(url: &str) -> Result<Self, EventBusError> {
        let mut settings = Self::default();
        let queries = url.split(',').filter_map(|one| one.trim().split_once('?'));
        for pair in queries.flat_map(|(_, query)| query.split('&')) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let setting = match name {
                "credentials" => &mut settings.credentials,
                "nkey" => &mut settings.seed,
                "tls_ca" => &mut settings.authorities,
                "tls_cert" => &mut settings.certificate,
                "tls_key" => &mut settings.key,
                _ => {
                    return Err(unusable(format!(
                        "the url has an unknown setting '{name}'; the valid settings are \
                         credentials, nkey, tls_ca, tls_cert and tls_key, each set to a file \
                         path"
                    )));
                }
            };
            *setting = Some(percent_decode_str(value).decode_utf8_lossy().into_owned().into());
        }
        if settings.certificate.is_some() != settings.key.is_some() {
            return Err(unusable(
                "the url has only one of tls_cert and tls_key; both are required",
            ));
        }
        Ok(settings)
    }

    async fn options(&self) -> Result<ConnectOptions, EventBusError> {
        let unreadable = |file: &Path, error: std::io::Error| {
            unusable(format!("the file '{}' cannot be used: {error}", file.display()))
        };
        let mut options = ConnectOptions::new();
        if let Some(file) = &self.credentials {
            let read = options.credentials_file(file).await;
            options = read.map_err(|error| unreadable(file, error))?;
        }
        if let Some(file) = &self.seed {
            let read = tokio::fs::read_to_string(file).await;
            let seed = read.map_err(|error| unreadable(file, error))?;
            options = options.nkey(seed.trim().to_owned());
        }
        if let Some(file) = &self.authorities {
            tls::note_file(file, Purpose::Authorities);
            options = options.add_root_certificates(file.clone()).require_tls(true);
        }
        if let (Some(certificate), Some(key)) = (&self.certificate, &self.key) {
            tls::note_file(certificate, Purpose::Identity);
            let (certificate, key) = (certificate.clone(), key.clone());
            options = options.add_client_certificate(certificate, key).require_tls(true);
        }
        Ok(options)
    }
}

/// Parses a comma-separated list of URLs.
pub(super) fn addresses(url: &str) -> Result<Vec<ServerAddr>, EventBusError> {
    // Do not quote the URL, because it may contain a password.
    let refused = || {
        unusable(
            "the url is not a NATS url; expected \"nats://host:port\" or \"tls://host:port\", \
             or several of these separated by commas",
        )
    };
    let one = |part: &str| {
        let address = part.trim().split('?').next().unwrap_or_default();
        let has_login = address.contains('@');
        let address: ServerAddr = address.parse().map_err(|_| refused())?;
        // After a typo such as `nats:/user@host`, the scheme would be taken for the host.
        if has_login && address.username().is_none() && address.password().is_none() {
            return Err(refused());
        }
        let is_nats = matches!(address.scheme(), "nats" | "tls") && !address.host().is_empty();
        if is_nats { Ok(address) } else { Err(refused()) }
    };
    url.split(',').map(one).collect()
}

/// Applies the URL's user and password, which the driver ignores. As in other NATS clients, a user
/// without a password is treated as a token.
fn with_login(options: ConnectOptions, addresses: &[ServerAddr]) -> ConnectOptions {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let login = addresses.iter().find_map(|one| Some((decoded(one.username()?), one.password())));
    match login {
        Some((user, Some(password))) => options.user_and_password(user, decoded(password)),
        Some((token, None)) => options.token(token),
        None => options,
    }
}

fn label(addresses: &[ServerAddr]) -> String {
    let hosts = addresses.iter().map(|one| format!("{}:{}", one.host(), one.port()));
    format!("on NATS at {}", hosts.collect::<Vec<_>>().join(","))
}

fn stream_description(names: &Names) -> String {
    format!("events of unanimity in {} partitions", names.partitions)
}

fn events_config(options: &NatsOptions, names: &Names) -> Config {
    Config {
        name: names.stream.clone(),
        description: Some(stream_description(names)),
        subjects: names.subjects(),
        max_age: options.retention,
        duplicate_window: options.duplicate_window,
        num_replicas: options.replicas,
        allow_direct: true,
        ..Config::default()
    }
}

fn parked_config(options: &NatsOptions, names: &Names) -> Config {
    Config {
        name: names.parked_stream(),
        description: Some("parked events, which have run out of retries".to_owned()),
        subjects: names.parked_subjects(),
        max_messages_per_subject: 1,
        num_replicas: options.replicas,
        allow_direct: true,
        ..Config::default()
    }
}

fn check_partitions(events: &Stream, names: &Names, label: &str) -> Result<(), EventBusError> {
    let existing = events.cached_info().config.description.clone().unwrap_or_default();
    if existing == stream_description(names) {
        return Ok(());
    }
    let (name, wanted) = (&names.stream, stream_description(names));
    Err(EventBusError::Refused {
        bus: label.to_owned(),
        reason: format!(
            "the existing stream {name} has the description \"{existing}\", but this bus expects \
             \"{wanted}\"; use the same number of partitions, or a different stream"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_and_their_passwords_never_shown() {
        let good = addresses("nats://user:secret@one:4222, tls://two").unwrap();
        assert_eq!(label(&good), "on NATS at one:4222,two:4222");
        for bad in ["", "http://one", "nats://", "secret://one", "nats://one:port", "ws://one"]
            .into_iter()
            .chain(["nats:/ann:secret@one", "nats//ann:secret@one"])
        {
            let error = addresses(bad).unwrap_err().to_string();
            assert!(error.contains("expected \"nats://host:port\""), "{bad}: {error}");
            assert!(!error.contains("secret"));
        }
    }

    #[test]
    fn settings_of_the_url_name_files() {
        let url = "tls://one?tls_ca=%2Fa%2Cb.pem,tls://two?credentials=app.creds";
        assert_eq!(label(&addresses(url).unwrap()), "on NATS at one:4222,two:4222");
        let settings = Settings::of(url).unwrap();
        assert_eq!(settings.authorities, Some("/a,b.pem".into()));
        assert_eq!(settings.credentials, Some("app.creds".into()));
        for (bad, part) in
            [("tls://one?ca=x", "'ca'"), ("tls://one?tls_key=x", "both are required")]
        {
            assert!(Settings::of(bad).unwrap_err().to_string().contains(part), "{bad}");
        }
    }
}
