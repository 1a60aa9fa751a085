//! Tests known peers on loopback: calls, limits, broken connections and shutdown.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpListener;

use super::handshake::accept;
use super::network::{bind_first, cannot_listen};
use super::test_kit::{PATIENCE, eventually, node, node_of, open, options, secret};
use super::{Network, SetupError, Transport, TransportError};

const SECRET: &str = "the secret of the cluster";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_share_a_connection_and_get_their_own_answers() {
    for security in [open(), secret(SECRET)] {
        let (a, b) = (node("a", security.clone()).await, node("b", security).await);
        let requests: Vec<_> = (0..500_u32).map(u32::to_le_bytes).collect();
        let answers = join_all(requests.iter().map(|one| a.call(&b.address, one))).await;
        for (request, answer) in requests.iter().zip(answers) {
            assert_eq!(answer.unwrap(), request);
        }
        assert_eq!(b.network.counts().connections, 1);
        assert!(b.echo.from.lock().unwrap().iter().all(|from| from == "a"));
        assert_eq!(b.call(&a.address, b"back").await.unwrap(), b"back");
    }
}

#[tokio::test]
async fn a_slow_call_delays_no_other_and_ends_at_its_timeout() {
    let (a, b) = (node("a", open()).await, node("b", open()).await);
    let slow = a.call(&b.address, b"wait");
    tokio::pin!(slow);
    tokio::select! {
        _ = &mut slow => panic!("nobody let it go on"),
        quick = a.call(&b.address, b"quick") => assert_eq!(quick.unwrap(), b"quick"),
    }
    b.echo.go.notify_one();
    assert_eq!(slow.await.unwrap(), b"wait");
    let short = Duration::from_millis(50);
    let error = a.network.call(&b.address, b"wait".to_vec(), short).await.unwrap_err();
    assert!(matches!(&error, TransportError::Timeout(reason) if reason.contains("b=127")));
    assert_eq!(a.call(&b.address, b"next").await.unwrap(), b"next");
    assert_eq!(b.network.counts().connections, 1, "one timeout does not end a connection");
}

#[tokio::test]
async fn requests_and_answers_above_the_limit_are_refused_alone() {
    let mut narrow = options("b", open());
    narrow.frame_bytes_max = 4_096;
    let (a, b) = (node("a", open()).await, node_of(narrow).await);
    let over = vec![0; 4_096];
    let error = a.call(&b.address, &over).await.unwrap_err();
    assert!(matches!(&error, TransportError::TooLarge(reason) if reason.contains("4096")));
    let error = a.call(&b.address, b"big").await.unwrap_err();
    assert!(matches!(error, TransportError::TooLarge(_)), "{error}");
    let error = b.call(&a.address, &over).await.unwrap_err();
    assert!(matches!(error, TransportError::TooLarge(_)), "{error}");
    let fits = vec![7; 4_096 - 9];
    assert_eq!(a.call(&b.address, &fits).await.unwrap(), fits);
    assert_eq!(b.echo.asked.load(Ordering::SeqCst), 2, "what is too large is not handed over");
    assert_eq!(b.network.counts().connections, 1);
}

#[tokio::test]
async fn a_large_message_arrives_whole() {
    let (a, b) = (node("a", secret(SECRET)).await, node("b", secret(SECRET)).await);
    let large: Vec<u8> = (0..5_000_000_u32).map(|at| at.to_le_bytes()[at as usize % 3]).collect();
    assert!(a.call(&b.address, &large).await.unwrap() == large);
}

#[tokio::test]
async fn concurrent_large_messages_wait_for_the_byte_limit_and_all_arrive() {
    let narrow = |id| {
        let mut narrow = options(id, open());
        narrow.frame_bytes_max = 64 * 1_024;
        narrow
    };
    let (a, b) = (node_of(narrow("a")).await, node_of(narrow("b")).await);
    let large = vec![7; 60 * 1_024];
    let answers = join_all((0..40).map(|_| a.call(&b.address, &large)));
    assert!(answers.await.into_iter().all(|answer| answer.unwrap() == large));
}

#[tokio::test]
async fn calls_above_the_limit_wait() {
    let mut narrow = options("a", open());
    narrow.calls_max = 2;
    let (a, b) = (node_of(narrow).await, node("b", open()).await);
    let answers = join_all((0..50_u8).map(|one| a.network.call(&b.address, vec![one], PATIENCE)));
    assert!(answers.await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_closed_peer_is_unreachable_until_it_is_back() {
    let (a, b) = (node("a", open()).await, node("b", open()).await);
    a.call(&b.address, b"one").await.unwrap();
    let waiting = a.call(&b.address, b"wait");
    tokio::pin!(waiting);
    let went = async {
        eventually(|| b.echo.asked.load(Ordering::SeqCst) == 2).await;
        b.network.close().await;
    };
    let (error, ()) = tokio::join!(waiting, went);
    assert!(matches!(error, Err(TransportError::Unreachable(_))), "{error:?}");
    let error = a.call(&b.address, b"two").await.unwrap_err();
    assert!(matches!(&error, TransportError::Unreachable(reason) if reason.contains("b=127")));
    let mut again = options("b", open());
    again.listen = Some(("127.0.0.1".to_owned(), b.address.port));
    let b = node_of(again).await;
    // Calls fail immediately during the back-off.
    let mut tries = 0;
    while a.call(&b.address, b"three").await.is_err() {
        tries += 1;
        assert!(tries < 100_000, "it is never found again");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_silent_connection_is_replaced() {
    let mut quick = options("a", open());
    quick.silence_max = Duration::from_millis(20);
    let a = node_of(quick).await;
    let own = node("b", open()).await;
    let deaf = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut address = own.address.clone();
    address.port = deaf.local_addr().unwrap().port();
    let identity = own.network.identity();
    let mut kept = Vec::new();
    let taking = async {
        while kept.len() < 2 {
            let (tcp, _) = deaf.accept().await.unwrap();
            // The peer completes the handshake and then goes silent.
            kept.push(accept(&identity, tcp).await.ok().unwrap());
        }
    };
    let calling = async {
        loop {
            let _ = a.network.call(&address, vec![1], Duration::from_millis(30)).await;
        }
    };
    tokio::select! {
        () = taking => {}
        () = calling => {}
        () = tokio::time::sleep(PATIENCE) => panic!("it held on to a dead connection"),
    }
}

#[tokio::test]
async fn a_timeout_behind_a_large_request_does_not_end_the_connection() {
    let mut quick = options("a", open());
    quick.silence_max = Duration::from_millis(20);
    let (a, b) = (node_of(quick).await, node("b", open()).await);
    let slow = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut address = b.address.clone();
    address.port = slow.local_addr().unwrap().port();
    let calling = async {
        let (tcp, _) = slow.accept().await.unwrap();
        let _connection = accept(&b.network.identity(), tcp).await.ok().unwrap();
        for _ in 0..5 {
            let called = a.network.call(&address, vec![1], Duration::from_millis(30)).await;
            assert!(matches!(called, Err(TransportError::Timeout(_))), "{called:?}");
        }
    };
    tokio::select! {
        () = calling => {}
        ended = a.network.call(&address, vec![0; 4 << 20], PATIENCE) => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn closing_ends_calls_and_frees_the_port() {
    let (a, b) = (node("a", open()).await, node("b", open()).await);
    let waiting = a.call(&b.address, b"wait");
    tokio::pin!(waiting);
    let closing = async {
        eventually(|| b.echo.asked.load(Ordering::SeqCst) == 1).await;
        a.network.close().await;
    };
    let (ended, ()) = tokio::join!(waiting, closing);
    assert_eq!(ended, Err(TransportError::Closed));
    assert_eq!(a.call(&b.address, b"late").await, Err(TransportError::Closed));
    TcpListener::bind(("127.0.0.1", a.address.port)).await.unwrap();
    b.counts(|counts| counts.connections == 0).await;
}

#[tokio::test]
async fn a_taken_port_is_named_with_what_to_do() {
    let first = node("a", open()).await;
    let mut second = options("b", open());
    second.listen = Some(("127.0.0.1".to_owned(), first.address.port));
    let error = Network::bind(second).await.err().unwrap().to_string();
    let place = first.address.host_port();
    assert!(
        error.contains(&place) && error.contains("stop the process that is listening"),
        "{error}"
    );
    assert!(error.contains("node b"), "{error}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_does_not_move_to_another_address_of_its_name() {
    let first = node("a", open()).await;
    let at = |last| std::net::SocketAddr::from(([127, 0, 0, last], first.address.port));
    for order in [[1, 2], [2, 1]] {
        let error = bind_first(order.map(at).into_iter()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
    let listener = bind_first([3, 2, 3].map(at).into_iter()).await.unwrap();
    assert_eq!(listener.local_addr().unwrap(), at(3));
}

#[test]
fn an_unassigned_address_is_named_with_what_to_do() {
    // The error is constructed, so that nothing is bound.
    let unassigned = io::Error::from(io::ErrorKind::AddrNotAvailable);
    let error = cannot_listen(&options("b", open()), &unassigned).to_string();
    assert!(error.contains("127.0.0.1:0") && error.contains("no such address"), "{error}");
}

#[tokio::test]
async fn without_security_only_loopback_addresses_are_used() {
    let mut wide = options("a", open());
    wide.listen = Some(("0.0.0.0".to_owned(), 0));
    let error = Network::bind(wide).await.err().unwrap();
    assert!(matches!(error, SetupError::Exposed(_)), "{error}");
    let a = node("a", open()).await;
    let wildcard = format!("b=0.0.0.0:{}", a.address.port).parse().unwrap();
    let error = a.call(&wildcard, b"").await.unwrap_err();
    assert!(matches!(&error, TransportError::Refused(reason) if reason.contains("configure tls")));
}
