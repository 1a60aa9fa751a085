//! Tests clients on loopback. They authenticate like nodes but are not treated as nodes, they are
//! subject to limits, and unknown clients are rejected.

use super::test_kit::{Node, PATIENCE, node, node_of, open, options, secret};
use super::{Client, PeerAddress, Security, TransportError};

const SECRET: &str = "the secret of the cluster";

fn client(security: Security) -> Client {
    Client::new(None, security).unwrap()
}

/// The node's address for a caller that does not know its id.
fn place(node: &Node) -> PeerAddress {
    node.address.host_port().parse().unwrap()
}

async fn refused(client: &Client, to: &PeerAddress) -> String {
    match client.call(to, b"let me in".to_vec(), PATIENCE).await {
        Err(TransportError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_client_reaches_a_node_with_and_without_its_id() {
    for security in [open(), secret(SECRET)] {
        let b = node("b", security.clone()).await;
        let client = client(security);
        for to in [&b.address, &place(&b)] {
            let answer = client.call(to, b"how are you".to_vec(), PATIENCE).await.unwrap();
            assert_eq!(answer, b"how are you");
        }
        assert_eq!(*b.echo.from.lock().unwrap(), ["a client", "a client"]);
    }
}

#[tokio::test]
async fn a_client_without_the_secret_or_of_another_cluster_is_refused_and_counted() {
    let b = node_of(super::TransportOptions {
        cluster: Some("orders".to_owned()),
        ..options("b", secret(SECRET))
    })
    .await;
    refused(&client(secret("another secret, as long")), &place(&b)).await;
    refused(&client(open()), &place(&b)).await;
    let other = Client::new(Some("bills".to_owned()), secret(SECRET)).unwrap();
    refused(&other, &place(&b)).await;
    b.counts(|counts| counts.refused == 3).await;
    assert!(b.echo.from.lock().unwrap().is_empty());
    let own = Client::new(Some("orders".to_owned()), secret(SECRET)).unwrap();
    own.call(&place(&b), b"".to_vec(), PATIENCE).await.unwrap();
}

#[tokio::test]
async fn a_client_accepts_only_the_node_that_it_named() {
    let b = node("b", secret(SECRET)).await;
    let mut wrong = b.address.clone();
    wrong.id = "c".to_owned();
    refused(&client(secret(SECRET)), &wrong).await;
    b.counts(|counts| counts.refused == 1).await;
}

#[tokio::test]
async fn a_client_has_the_size_limit_of_a_node() {
    let mut narrow = options("b", open());
    narrow.frame_bytes_max = 1 << 20;
    let (b, client) = (node_of(narrow).await, client(open()));
    let error = client.call(&place(&b), vec![0; 1 << 20], PATIENCE).await.unwrap_err();
    assert!(matches!(error, TransportError::TooLarge(_)), "{error}");
    let large = client.call(&place(&b), vec![7; 1 << 19], PATIENCE).await.unwrap();
    assert_eq!(large.len(), 1 << 19);
}

#[tokio::test]
async fn clients_have_a_connection_limit_of_their_own() {
    let mut narrow = options("b", open());
    narrow.clients_max = 1;
    narrow.connections_max = 1;
    let (a, b) = (node("a", open()).await, node_of(narrow).await);
    let (first, second, to) = (client(open()), client(open()), place(&b));
    let waits = first.call(&to, b"wait".to_vec(), PATIENCE);
    tokio::pin!(waits);
    let meanwhile = async {
        // Once the first request arrives, the first client occupies its slot.
        super::test_kit::eventually(|| !b.echo.from.lock().unwrap().is_empty()).await;
        let error = second.call(&to, b"".to_vec(), PATIENCE).await.unwrap_err();
        assert!(!matches!(error, TransportError::Refused(_)), "{error}");
        b.counts(|counts| counts.crowded == 1).await;
        a.call(&b.address, b"").await.unwrap();
        b.echo.go.notify_one();
    };
    let (answer, ()) = tokio::join!(waits, meanwhile);
    assert_eq!(answer.unwrap(), b"wait");
}

#[tokio::test]
async fn a_client_reports_an_unreachable_node() {
    let port = crate::base::port::reserve();
    let nobody: PeerAddress = format!("127.0.0.1:{port}").parse().unwrap();
    let error = client(open()).call(&nobody, b"".to_vec(), PATIENCE).await.unwrap_err();
    assert!(matches!(error, TransportError::Unreachable(_)), "{error}");
    // This is not a loopback address, but could lead only to the reserved port.
    let elsewhere: PeerAddress = format!("0.0.0.0:{port}").parse().unwrap();
    let reason = refused(&client(open()), &elsewhere).await;
    assert!(reason.contains("secret"), "{reason}");
}
