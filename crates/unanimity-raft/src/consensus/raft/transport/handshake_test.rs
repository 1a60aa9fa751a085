//! Tests that peers outside the cluster are rejected and counted, learn nothing, and do not affect
//! other connections.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;

use super::handshake::connect_over;
use super::handshake_message::{SecurityKind, opening};
use super::message::Message;
use super::test_kit::{Node, Random, node, node_of, open, options, secret};
use super::{PeerAddress, Security, TransportError};
use crate::db::tls::anonymous;

const SECRET: &str = "the secret of the cluster";
const NEXT: &str = "the next secret of all";

/// Checks that a call from `caller` to `answerer` fails. The answerer never reveals its reason.
async fn refused(caller: &Node, answerer: &PeerAddress) -> String {
    match caller.call(answerer, b"let me in").await {
        Err(TransportError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

async fn raw(node: &Node) -> TcpStream {
    TcpStream::connect((node.address.host.as_str(), node.address.port)).await.unwrap()
}

/// Opens the TLS session of a caller with a secret, without proving anything.
async fn session_with(node: &Node) -> TlsStream<TcpStream> {
    let mut tcp = raw(node).await;
    tcp.write_all(&opening(SecurityKind::Secret)).await.unwrap();
    assert_eq!(tcp.read_u8().await.unwrap(), 1);
    anonymous().unwrap().1.connect("node".try_into().unwrap(), tcp).await.unwrap()
}

/// Reads what the peer sends until it closes the connection.
async fn fail_until_retry(mut tcp: TcpStream) -> Vec<u8> {
    let mut fail_until_retry = Vec::new();
    // A connection reset also counts as closing.
    let _ = tcp.read_to_end(&mut fail_until_retry).await;
    fail_until_retry
}

#[tokio::test]
async fn a_wrong_secret_is_refused_without_a_reason_and_counted() {
    let (a, b) =
        (node("a", secret("another secret, as long")).await, node("b", secret(SECRET)).await);
    let reason = refused(&a, &b.address).await;
    assert!(reason.contains("rejected this connection") && !reason.contains("know"), "{reason}");
    b.counts(|counts| counts.refused == 1 && counts.connections == 0).await;
    assert_eq!(b.echo.asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_secret_encrypts_the_traffic() {
    const TEXT: &[u8] = b"Ann lives in Oslo";
    for (security, is_readable) in [(open(), true), (secret(SECRET), false)] {
        let (a, b) = (node("a", security.clone()).await, node("b", security).await);
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let through = PeerAddress { port: relay.local_addr().unwrap().port(), ..b.address.clone() };
        let mut seen = Vec::new();
        let relaying = async {
            let (mut inbound, mut outbound) = (relay.accept().await.unwrap().0, raw(&b).await);
            let ((mut from_a, mut to_a), (mut from_b, mut to_b)) =
                (inbound.split(), outbound.split());
            let requests = async {
                let mut sent = 0;
                while from_a.read_buf(&mut seen).await.unwrap() > 0 {
                    to_b.write_all(&seen[sent..]).await.unwrap();
                    sent = seen.len();
                }
            };
            tokio::join!(requests, tokio::io::copy(&mut from_b, &mut to_a))
        };
        tokio::select! {
            response = a.call(&through, TEXT) => assert_eq!(response.unwrap(), TEXT),
            _ = relaying => panic!("the connection was closed"),
        }
        assert_eq!(seen.windows(TEXT.len()).any(|it| it == TEXT), is_readable);
    }
}

#[tokio::test]
async fn a_proof_is_rejected_in_another_session() {
    let (a, b) = (node("a", secret(SECRET)).await, node("b", secret(SECRET)).await);
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let through = PeerAddress { port: proxy.local_addr().unwrap().port(), ..b.address.clone() };
    // A proxy that terminates TLS, and forwards everything unchanged.
    let forwarding = async {
        let (mut tcp, _) = proxy.accept().await.unwrap();
        tcp.read_exact(&mut [0; 8]).await.unwrap();
        tcp.write_all(&[1]).await.unwrap();
        let mut inbound = anonymous().unwrap().0.accept(tcp).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut inbound, &mut session_with(&b).await).await;
    };
    tokio::join!(refused(&a, &through), forwarding);
    b.counts(|counts| counts.refused == 1 && counts.connections == 0).await;
    assert_eq!(b.echo.asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn nodes_connect_with_either_secret_during_its_replacement() {
    let both = node("b", secret(&format!("{NEXT}\nprevious: {SECRET}"))).await;
    let (old, new) = (node("a", secret(SECRET)).await, node("c", secret(NEXT)).await);
    for (one, other) in [(&old, &both), (&both, &old), (&both, &new), (&new, &both)] {
        one.call(&other.address, b"").await.unwrap();
    }
    refused(&old, &new.address).await;
}

#[tokio::test]
async fn a_replaced_secret_file_is_used_without_a_restart() {
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("secret");
    fs::write(&file, format!("{SECRET}\r\n")).unwrap();
    let b = node("b", Security::SecretFile(file.clone())).await;
    let (old, new) = (node("a", secret(SECRET)).await, node("c", secret(NEXT)).await);
    old.call(&b.address, b"").await.unwrap();
    // An invalid file is ignored.
    fs::write(&file, "short").unwrap();
    b.network.refresh();
    refused(&new, &b.address).await;
    old.call(&b.address, b"").await.unwrap();
    fs::write(&file, NEXT).unwrap();
    b.network.refresh();
    // The connection that used the old secret is closed.
    b.counts(|counts| counts.connections == 0).await;
    while matches!(old.call(&b.address, b"").await, Err(TransportError::Unreachable(_))) {}
    refused(&old, &b.address).await;
    // A rejected node backs off before it retries, so use a new node.
    node("d", secret(NEXT)).await.call(&b.address, b"").await.unwrap();
}

#[tokio::test]
async fn another_security_setting_is_refused_at_once() {
    let (bare, b) = (node("a", open()).await, node("b", secret(SECRET)).await);
    refused(&bare, &b.address).await;
    refused(&b, &bare.address).await;
    b.counts(|counts| counts.refused == 1).await;
    bare.counts(|counts| counts.refused == 1).await;
}

#[tokio::test]
async fn nodes_of_two_clusters_refuse_each_other_and_one_without_a_cluster_is_accepted() {
    let of = |id, cluster: Option<&str>| {
        let cluster = cluster.map(str::to_owned);
        node_of(super::TransportOptions { cluster, ..options(id, secret(SECRET)) })
    };
    let (one, other) = (of("a", Some("one")).await, of("b", Some("other")).await);
    let young = of("c", None).await;
    refused(&one, &other.address).await;
    other.counts(|counts| counts.refused == 1).await;
    young.call(&one.address, b"").await.unwrap();
    other.call(&young.address, b"").await.unwrap();
    let late = of("d", Some("other")).await;
    let reason = refused(&late, &one.address).await;
    assert!(!reason.contains("one"), "a stranger learns the cluster's name: {reason}");
}

#[tokio::test]
async fn another_node_at_the_address_is_refused() {
    let (a, b) = (node("a", open()).await, node("b", open()).await);
    let mut wrong = b.address.clone();
    wrong.id = "c".to_owned();
    refused(&a, &wrong).await;
    let twin = node("b", open()).await;
    refused(&twin, &b.address).await;
    b.counts(|counts| counts.refused == 2).await;
}

#[tokio::test]
async fn malformed_connections_are_dropped_and_counted() {
    let (a, b) = (node("a", open()).await, node("b", open()).await);
    a.call(&b.address, b"before").await.unwrap();
    let mut random = Random::new();
    for _ in 0..20 {
        let mut tcp = raw(&b).await;
        let noise = [&b"GET / HTTP/1.1\r\n"[..], &random.bytes(200)].concat();
        // The node may close the connection before everything is written.
        let _ = tcp.write_all(&noise).await;
        assert_eq!(fail_until_retry(tcp).await.iter().filter(|byte| **byte != 0).count(), 0);
    }
    b.counts(|counts| counts.garbage == 20).await;
    let mut version = opening(SecurityKind::Open);
    version[4] = 99;
    let mut tcp = raw(&b).await;
    tcp.write_all(&version).await.unwrap();
    assert_eq!(fail_until_retry(tcp).await, [0]);
    b.counts(|counts| counts.refused == 1).await;
    a.call(&b.address, b"after").await.unwrap();
    assert_eq!(b.network.counts().connections, 1);
}

#[tokio::test]
async fn a_malformed_handshake_is_dropped() {
    let b = node("b", secret(SECRET)).await;
    let mut random = Random::new();
    for run in 1..=50 {
        let mut session = session_with(&b).await;
        let _ = session.write_all(&[&[0xff; 8][..], &random.bytes(500)].concat()).await;
        let _ = session.read_to_end(&mut Vec::new()).await;
        b.counts(|counts| counts.garbage == run).await;
    }
}

#[tokio::test]
async fn malformed_data_of_a_known_node_ends_only_its_connection() {
    let (a, b) = (node("a", secret(SECRET)).await, node("b", secret(SECRET)).await);
    let c = node("c", secret(SECRET)).await;
    c.call(&b.address, b"before").await.unwrap();
    let identity = a.network.identity();
    // First an oversized frame, then an unsolicited response.
    for run in 1..=2 {
        let connection = connect_over(&identity, &b.address, raw(&b).await).await.ok().unwrap();
        let mut writer = connection.writer;
        if run == 1 {
            writer.put_noise(&[0xff; 32]);
        } else {
            writer.put(&Message::ResponseTooLarge { number: 7 });
        }
        writer.flush().await.unwrap();
        b.counts(|counts| counts.garbage == run && counts.connections == 1).await;
    }
    c.call(&b.address, b"after").await.unwrap();
}

#[tokio::test]
async fn a_slow_handshake_is_ended() {
    let mut quick = options("b", secret(SECRET));
    quick.handshake_timeout = Duration::from_millis(50);
    let b = node_of(quick).await;
    assert_eq!(fail_until_retry(raw(&b).await).await, b"");
    // Blocking calls, so that the node's timer cannot start before the opening has arrived.
    let mut half = std::net::TcpStream::connect(b.address.host_port()).unwrap();
    std::io::Write::write_all(&mut half, &opening(SecurityKind::Secret)).unwrap();
    half.set_nonblocking(true).unwrap();
    let half = TcpStream::from_std(half).unwrap();
    assert_eq!(fail_until_retry(half).await, [1]);
    b.counts(|counts| counts.unfinished == 2).await;
}

#[tokio::test]
async fn silent_connections_keep_no_node_out() {
    let mut narrow = options("b", secret(SECRET));
    narrow.handshakes_max = 4;
    narrow.handshake_timeout = Duration::from_secs(600);
    let (a, b) = (node("a", secret(SECRET)).await, node_of(narrow).await);
    let mut crowd = Vec::new();
    for _ in 0..10 {
        crowd.push(raw(&b).await);
    }
    a.call(&b.address, b"").await.unwrap();
    b.counts(|counts| counts.crowded == 7).await;
    assert_eq!(fail_until_retry(crowd.swap_remove(0)).await, b"");
}

#[tokio::test]
async fn connections_of_nodes_are_limited() {
    let mut narrow = options("b", open());
    narrow.connections_max = 1;
    let (a, b) = (node("a", open()).await, node_of(narrow).await);
    a.call(&b.address, b"").await.unwrap();
    let c = node("c", open()).await;
    let error = c.call(&b.address, b"").await.unwrap_err();
    assert!(matches!(error, TransportError::Unreachable(_)), "{error}");
    b.counts(|counts| counts.crowded >= 1).await;
    a.call(&b.address, b"").await.unwrap();
}
