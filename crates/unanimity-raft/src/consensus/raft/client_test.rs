//! Tests the cluster client over real sockets.

use std::sync::Arc;
use std::time::Duration;

use super::test_kit::BOUND;
use super::transport::{Network, PeerAddress, Secrets, Security, TransportError, TransportOptions};
use super::{Change, ClientError, RaftClient, RaftError, RaftNode, RaftOptions};
use crate::model::ids::ClusterId;

fn security() -> Security {
    Security::Secret(Secrets::new(b"the secret of the cluster").unwrap())
}

struct Served {
    node: RaftNode,
    network: Arc<Network>,
}

/// Starts a node that listens on its own address.
async fn serve(own: &PeerAddress, nodes: Vec<PeerAddress>) -> Served {
    let mut raft = RaftOptions::new(ClusterId::new("tests").unwrap(), &own.id, nodes);
    // Long enough that no pause of the machine causes an election.
    raft.election_timeout = Duration::from_secs(3);
    raft.heartbeat_interval = Duration::from_millis(60);
    let transport = TransportOptions::new(own.clone(), security());
    let network = Arc::new(Network::bind(transport).await.unwrap());
    let node = RaftNode::start(raft, network.clone()).await.unwrap();
    network.serve(node.handler());
    Served { node, network }
}

fn addresses(ids: &[&str]) -> Vec<PeerAddress> {
    let named = ids.iter().map(|id| PeerAddress {
        id: (*id).to_owned(),
        host: "127.0.0.1".to_owned(),
        port: crate::base::port::reserve(),
    });
    named.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_any_node_is_carried_out_by_the_leader() {
    let all = addresses(&["a", "b", "c"]);
    let (begin, joining) = (all[..2].to_vec(), &all[2]);
    let mut served = Vec::new();
    for own in &begin {
        served.push(serve(own, begin.clone()).await);
    }
    served.push(serve(joining, all.clone()).await);
    let client = RaftClient::new(None, security()).unwrap();
    for at in &begin {
        // Works through both the leader and a follower, and is idempotent.
        client.change(at, Change::Add(joining.clone()), BOUND).await.unwrap();
        let report = client.status(at, BOUND).await.unwrap();
        assert_eq!((report.node_id.as_str(), report.members.len()), (at.id.as_str(), 3));
        assert!(report.members.iter().all(|member| member.is_voter) && report.trouble.is_none());
    }
    client.change(&begin[0], Change::Transfer("c".into()), BOUND).await.unwrap();
    assert_eq!(client.status(joining, BOUND).await.unwrap().state, "leader");
    let refused =
        client.change(&begin[1], Change::Remove("nobody".into()), BOUND).await.unwrap_err();
    assert!(matches!(&refused, ClientError::Cluster(RaftError::Membership(reason))
        if reason.contains("not a member of the cluster")));
    client.change(&begin[0], Change::Remove("b".into()), BOUND).await.unwrap();
    assert_eq!(client.status(joining, BOUND).await.unwrap().members.len(), 2);
    for one in served {
        one.node.end().await;
        one.network.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_request_is_completed_after_the_client_disconnects() {
    let all = addresses(&["a", "b"]);
    let first = serve(&all[0], all[..1].to_vec()).await;
    let second = serve(&all[1], all.clone()).await;
    let client = RaftClient::new(None, security()).unwrap();
    // Wait until it is the leader, so that it handles the request itself.
    super::test_kit::wait(&first.node, |metrics| metrics.current_leader.is_some()).await;
    let gone = client.change(&all[0], Change::Add(all[1].clone()), Duration::from_millis(1)).await;
    // On a fast machine, this may already have finished.
    let is_gone = matches!(gone, Err(ClientError::Transport(TransportError::Timeout(_))));
    assert!(is_gone || gone.is_ok(), "{gone:?}");
    super::test_kit::wait(&first.node, |metrics| {
        let membership = metrics.membership_config.membership();
        membership.get_joint_config().len() == 1 && membership.voter_ids().count() == 2
    })
    .await;
    for one in [first, second] {
        one.node.end().await;
        one.network.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_between_nodes_are_refused_from_clients() {
    let [own] = addresses(&["a"]).try_into().unwrap();
    let served = serve(&own, vec![own.clone()]).await;
    let client = super::transport::Client::new(None, security()).unwrap();
    for request in [
        super::message::Request::Survey.encode(super::message::Route::default()),
        b"noise".to_vec(),
    ] {
        let answer = client.call(&own, request, BOUND).await.unwrap();
        let text = String::from_utf8_lossy(&answer).into_owned();
        assert!(text.contains("Refused"), "{text}");
    }
    let other = Security::Secret(Secrets::new(b"another secret, as long").unwrap());
    let stranger = RaftClient::new(None, other).unwrap();
    let refused = stranger.status(&own, BOUND).await.unwrap_err();
    assert!(matches!(refused, ClientError::Transport(TransportError::Refused(_))), "{refused}");
    served.node.end().await;
    served.network.close().await;
}
