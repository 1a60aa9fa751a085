//! Tests Redis, NATS and ZooKeeper with TLS and client certificates. Clients connect as the address
//! specifies, and reject servers that they cannot verify.
//!
//! Uses real servers with generated certificates. Behaviour after connecting is tested in
//! `redis_restart`, `events_nats` and `locks_zookeeper`.

use std::net::TcpListener;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};
use unanimity::events::nats::NatsEventBus;
use unanimity::events::{EventBus, EventBusError};
use unanimity::locks::zookeeper::{ZooKeeperLockManager, ZooKeeperOptions, ZooKeeperTlsFiles};
use unanimity::locks::{LockManager as _, LockMode};
use unanimity::model::ids::{ClusterId, StoreName};
use unanimity::participants::{Participant, RedisStore};

use crate::events_nats::{answer, event, options, runtime};
use crate::locks_zookeeper::{ROOT, nodes};
use crate::support::authority::Authority;
use crate::support::lock_caller::{ANSWER_MAX, Caller, call, request};
use crate::support::nats::NatsServer;
use crate::support::proxy::Proxy;
use crate::support::redis::RedisServer;
use crate::support::zookeeper::ZooKeeperServer;

/// Each case is an address and part of its expected error, if any.
fn check(cases: &[(String, &str)], reach: impl Fn(&str) -> Result<(), String>) {
    for (url, refusal) in cases {
        match reach(url) {
            Ok(()) => assert_eq!(*refusal, "", "{url} was let in"),
            Err(error) => {
                assert!(!refusal.is_empty() && error.contains(refusal), "{url}: {error}");
            }
        }
    }
}

#[test]
fn redis_is_reached_with_tls_by_those_whom_it_and_who_trust_it() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    for name in ["localhost", "app"] {
        ours.certify(name);
    }
    theirs.certify("app");
    let port = crate::support::port::reserve();
    let [certificate, key, authority] =
        ["localhost.pem", "localhost.key", "ca.pem"].map(|name| ours.path(name));
    let tls_port = port.to_string();
    let _server = RedisServer::start(&[
        "--tls-port",
        &tls_port,
        "--tls-cert-file",
        &certificate,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &authority,
    ]);
    let login = |by: &Authority| {
        let [certificate, key] = ["app.pem", "app.key"].map(|name| by.path(name));
        format!("&ssl_certfile={certificate}&ssl_keyfile={key}")
    };
    let (known, unknown) = (login(&ours), login(&theirs));
    let stranger = theirs.path("ca.pem");
    let runtime = runtime();
    let cases = [
        (format!("rediss://localhost:{port}/2?ssl_ca_certs={authority}{known}"), ""),
        (format!("rediss://localhost:{port}?ssl_ca_certs={authority}{unknown}"), "localhost"),
        (format!("rediss://localhost:{port}?ssl_ca_certs={authority}"), "localhost"),
        (
            format!("rediss://127.0.0.1:{port}?ssl_ca_certs={authority}{known}"),
            "invalid peer certificate",
        ),
        (
            format!("rediss://localhost:{port}?ssl_ca_certs={stranger}{known}"),
            "invalid peer certificate",
        ),
        (
            format!("rediss://localhost:{port}?ssl_ca_certs=none.pem"),
            "cannot read the file 'none.pem'",
        ),
        (format!("redis://localhost:{port}"), "localhost"),
    ];
    check(&cases, |url| {
        let store = RedisStore::new(url, "cache", "", true, runtime.handle().clone());
        let store = store.map_err(|error| error.message)?;
        let (cluster, name) = (ClusterId::new("journal"), StoreName::new("cache"));
        store.attach(&cluster.unwrap(), &name.unwrap()).map_err(|error| error.message)
    });
}

#[test]
fn nats_is_reached_with_tls_by_those_whom_it_and_who_trust_it() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    for name in ["localhost", "app"] {
        ours.certify(name);
    }
    let [certificate, key, authority] =
        ["localhost.pem", "localhost.key", "ca.pem"].map(|name| ours.path(name));
    let settings =
        ["--tlsverify", "--tlscert", &certificate, "--tlskey", &key, "--tlscacert", &authority];
    let server = NatsServer::start_with(&settings);
    let plain = NatsServer::start();
    let port = |server: &NatsServer| server.url().rsplit(':').next().unwrap().to_owned();
    let (port, plain) = (port(&server), port(&plain));
    let login = format!("&tls_cert={}&tls_key={}", ours.path("app.pem"), ours.path("app.key"));
    let stranger = theirs.path("ca.pem");
    let runtime = runtime();
    let cases = [
        (format!("tls://localhost:{port}?tls_ca={authority}{login}"), ""),
        (format!("tls://localhost:{port}?tls_ca={authority}"), "localhost"),
        (format!("tls://127.0.0.1:{port}?tls_ca={authority}{login}"), "127.0.0.1"),
        (format!("tls://localhost:{port}?tls_ca={stranger}{login}"), "localhost"),
        (format!("nats://localhost:{plain}?tls_ca={authority}"), "localhost"),
    ];
    check(&cases, |url| {
        let bus = NatsEventBus::new(options(url), runtime.handle().clone()).unwrap();
        let published = answer(|reply| bus.publish(event(1, 1), reply));
        published.map_err(|error| error.to_string())
    });
}

/// Starts a server that only completes a handshake with this certificate, and returns its port.
fn serve_certificate(authority: &Authority, name: &str) -> u16 {
    let [certificate, key] =
        ["pem", "key"].map(|ending| authority.path(&format!("{name}.{ending}")));
    let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(key).unwrap();
    #[expect(deprecated, reason = "the package uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let config = Arc::new(config.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let mut session = ServerConnection::new(config.clone()).unwrap();
            let _ = session.complete_io(&mut client);
        }
    });
    port
}

#[test]
fn nats_refuses_what_its_stream_has_no_room_for() {
    let server = NatsServer::start();
    let runtime = runtime();
    let bus = NatsEventBus::new(options(&server.url()), runtime.handle().clone()).unwrap();
    answer(|reply| bus.publish(event(1, 1), reply)).unwrap();
    runtime.block_on(async {
        let client = async_nats::connect(server.url()).await.unwrap();
        let context = async_nats::jetstream::new(client);
        let mut config = context.get_stream("TEST").await.unwrap().cached_info().config.clone();
        config.max_messages = 2;
        config.max_message_size = 2_000;
        config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
        context.update_stream(config).await.unwrap();
    });
    let publish = |number, length| {
        let body = "x".repeat(length).as_str().into();
        let event = unanimity::events::BusEvent { body, ..event(1, number) };
        match answer(|reply| bus.publish(event, reply)) {
            Err(EventBusError::Refused { reason, .. }) => reason,
            other => format!("{other:?}"),
        }
    };
    assert!(publish(2, 3_000).contains("exceeds its stream's limit"), "{}", publish(2, 3_000));
    assert_eq!(publish(2, 10), "Ok(())");
    assert!(publish(3, 10).contains("is full"), "{}", publish(3, 10));
}

mod long {
    use super::*;

    #[test]
    fn zookeeper_is_reached_with_tls_by_those_whom_it_and_who_trust_it() {
        let (ours, theirs) = (Authority::new(), Authority::new());
        for name in ["localhost", "app"] {
            ours.certify(name);
        }
        theirs.certify("app");
        let read = |name: &str| std::fs::read_to_string(ours.path(name)).unwrap();
        let own = ours.write("server.pem", &(read("localhost.key") + &read("localhost.pem")));
        let authority = ours.path("ca.pem");
        let (server, port) = ZooKeeperServer::start_secure(&own, &authority);
        ours.certify_until("localhost", 2020);
        let expired = serve_certificate(&ours, "localhost");
        let login = |by: &Authority| {
            let [certificate, key] = ["app.pem", "app.key"].map(|name| by.path(name));
            format!("&tls_cert={certificate}&tls_key={key}")
        };
        let (known, unknown, plain) = (login(&ours), login(&theirs), server.port);
        let stranger = theirs.path("ca.pem");
        let cases = [
            (format!("tls://localhost:{port}/apps?tls_ca={authority}{known}"), ""),
            (
                format!("localhost:{port},localhost:{port}?tls_ca={authority}"),
                "tls_cert and tls_key",
            ),
            (
                format!("localhost:{port}?tls_ca={authority}{unknown}"),
                "the certificate in tls_cert",
            ),
            (
                format!("127.0.0.1:{port}?tls_ca={authority}{known}"),
                "the host name that appears in the server's",
            ),
            (
                format!("localhost:{port}?tls_ca={stranger}{known}"),
                "set tls_ca to the certificate file",
            ),
            (format!("tls://localhost:{port}"), "set tls_ca to the certificate file"),
            (format!("localhost:{expired}?tls_ca={authority}"), "expired"),
            (format!("localhost:{plain}?tls_ca={authority}"), "secureClientPort"),
            (format!("localhost:{port}?tls_ca=none.pem"), "tls_ca=none.pem cannot be used"),
        ];
        let runtime = runtime();
        check(&cases, |address| {
            let manager =
                ZooKeeperLockManager::new(ZooKeeperOptions::new(address), runtime.handle().clone());
            let manager = manager.map_err(|error| error.to_string())?;
            let until = Instant::now() + ANSWER_MAX;
            loop {
                let reached = call(|reply| manager.reach(Duration::from_secs(1), reply));
                match reached.map_err(|error| error.to_string()) {
                    // The machine may be busy.
                    Err(error) if error.contains("in time") && Instant::now() < until => {}
                    reached => return reached,
                }
            }
        });
        // A lock stays held across a reconnect.
        let proxy = Proxy::before(port);
        let tls = ZooKeeperTlsFiles {
            authorities: Some(authority.into()),
            certificate: Some(ours.path("app.pem").into()),
            key: Some(ours.path("app.key").into()),
        };
        let address = format!("localhost:{}", proxy.port);
        let caller = Caller::new(ZooKeeperOptions { tls, ..ZooKeeperOptions::new(&address) });
        let held = caller.take(request("a", LockMode::Exclusive, "a")).unwrap();
        assert_eq!(nodes(&server.address(), ROOT).len(), 1);
        proxy.cut();
        assert_eq!(caller.listener.suspensions(2)[1], (held.lock_id.clone(), None));
        assert_eq!(caller.release(&held.lock_id, "a"), Ok(true));
    }
}
