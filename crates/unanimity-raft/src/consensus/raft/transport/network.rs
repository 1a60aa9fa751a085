//! A [`Transport`] between cluster nodes over framed TCP.
//!
//! All calls to a peer are multiplexed over one connection. All tasks exit when the network is
//! closed or dropped.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::counts::{Counts, TransportCounts};
use super::credentials::CredentialSource;
use super::handshake::Identity;
use super::listener::{self, Acceptor};
use super::options::{SetupError, TransportOptions, check_exposure};
use super::peer::{CallKind, Peer};
use super::port::{Handler, PeerAddress, Transport, TransportError};
use super::socket::Socket;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;

/// The transport of a node, or of a client that keeps its connections open.
pub struct Network {
    identity: Arc<Identity>,
    counts: Arc<Counts>,
    options: Arc<TransportOptions>,
    runtime: Handle,
    /// `None` for a client.
    address: Option<SocketAddr>,
    state: Mutex<State>,
}

struct State {
    /// Present until [`Network::serve`] is called.
    listener: Option<Socket<TcpListener>>,
    acceptor: Option<JoinHandle<()>>,
    peers: HashMap<String, (Arc<Peer>, JoinHandle<()>)>,
    is_closed: bool,
}

impl Network {
    /// Binds the port. Incoming connections wait until [`Network::serve`] is called. All tasks run
    /// on the current runtime.
    pub async fn bind(options: TransportOptions) -> Result<Self, SetupError> {
        let credentials = credentials_of_node(&options)?;
        let bound = async { bind_first(lookup_host(options.listen_address()).await?).await }.await;
        let listener = bound.map_err(|error| cannot_listen(&options, &error))?;
        Ok(Self::new(options, credentials, Some(Socket::new(listener)), Handle::current()))
    }

    /// Rejects the options that [`Network::bind`] would reject before it binds the port.
    pub fn check(options: &TransportOptions) -> Result<(), SetupError> {
        credentials_of_node(options).map(drop)
    }

    /// Creates the transport of a client, which has no id and no port. Ignores `options.own`.
    pub fn of_client(mut options: TransportOptions, runtime: Handle) -> Result<Self, SetupError> {
        options.own.id.clear();
        let credentials = CredentialSource::load(&options.security, None)?;
        Ok(Self::new(options, credentials, None, runtime))
    }

    fn new(
        options: TransportOptions,
        credentials: CredentialSource,
        listener: Option<Socket<TcpListener>>,
        runtime: Handle,
    ) -> Self {
        let address = listener.as_ref().and_then(|it| it.inner.local_addr().ok());
        let identity = Arc::new(Identity {
            node: options.own.id.clone(),
            cluster: options.cluster.clone().unwrap_or_default(),
            credentials: Arc::new(credentials),
            frame_max: options.frame_bytes_max,
        });
        let state = State { listener, acceptor: None, peers: HashMap::new(), is_closed: false };
        Self {
            identity,
            counts: Arc::default(),
            options: Arc::new(options),
            runtime,
            address,
            state: Mutex::new(state),
        }
    }

    /// The port that the listener is bound to.
    pub fn port(&self) -> u16 {
        self.address.map_or(0, |it| it.port())
    }

    /// Reloads the credentials if their files were replaced. A listener does so periodically.
    pub fn refresh(&self) {
        self.identity.credentials.refresh();
    }

    /// Starts serving other nodes. Later calls have no effect.
    pub fn serve(&self, handler: Arc<dyn Handler>) {
        let mut state = self.state();
        let Some(listener) = state.listener.take() else { return };
        let acceptor = Acceptor {
            identity: self.identity.clone(),
            handler,
            counts: self.counts.clone(),
            node_permits: Semaphore::new(self.options.connections_max),
            client_permits: Semaphore::new(self.options.clients_max),
            options: self.options.clone(),
        };
        state.acceptor =
            Some(self.runtime.spawn_boxed(listener::run(listener, Arc::new(acceptor))));
    }

    /// The connection counters.
    pub fn counts(&self) -> TransportCounts {
        self.counts.read()
    }

    /// Closes all connections, fails all calls, and frees the port.
    pub async fn close(&self) {
        for task in self.stop() {
            let _ = task.await;
        }
    }

    fn stop(&self) -> Vec<JoinHandle<()>> {
        let mut state = self.state();
        state.is_closed = true;
        state.listener = None;
        let peers = std::mem::take(&mut state.peers);
        let mut tasks: Vec<_> = state.acceptor.take().into_iter().collect();
        for (peer, task) in peers.into_values() {
            peer.close();
            tasks.push(task);
        }
        tasks.iter().for_each(JoinHandle::abort);
        tasks
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the connection to a peer, replacing it if the peer's address has changed.
    fn peer(&self, to: &PeerAddress) -> Result<Arc<Peer>, TransportError> {
        let exposed = check_exposure(&self.options.security, &to.host);
        exposed.map_err(|error| TransportError::Refused(error.to_string()))?;
        let mut state = self.state();
        if state.is_closed {
            return Err(TransportError::Closed);
        }
        match state.peers.get(&to.id) {
            Some((peer, _)) if peer.address == *to => return Ok(peer.clone()),
            Some((peer, task)) => {
                peer.close();
                task.abort();
            }
            None => {}
        }
        let (identity, counts) = (self.identity.clone(), self.counts.clone());
        let (peer, requests) = Peer::new(to.clone(), identity, counts, self.options.clone());
        let task = self.runtime.spawn_boxed(peer.clone().run(requests));
        state.peers.insert(to.id.clone(), (peer.clone(), task));
        Ok(peer)
    }
}

#[cfg(test)]
impl Network {
    pub(super) fn identity(&self) -> Arc<Identity> {
        self.identity.clone()
    }

    /// An identity with another node's id.
    pub(super) fn identity_as(&self, node: &str) -> Identity {
        let credentials = self.identity.credentials.clone();
        let frame_max = self.identity.frame_max;
        Identity { node: node.to_owned(), cluster: String::new(), credentials, frame_max }
    }
}

impl Transport for Network {
    fn call(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let peer = self.peer(to);
        Box::pin(async move { peer?.call(request, CallKind::Ordinary, timeout).await })
    }

    fn probe(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let peer = self.peer(to);
        Box::pin(async move { peer?.call(request, CallKind::Probe, timeout).await })
    }

    fn listens(&self) -> Option<String> {
        self.address.map(|it| it.to_string())
    }

    fn frames_dropped(&self) -> u64 {
        // The first such frame ends its connection.
        let counts = self.counts();
        counts.garbage + counts.refused
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.stop();
    }
}

fn credentials_of_node(options: &TransportOptions) -> Result<CredentialSource, SetupError> {
    check_exposure(&options.security, &options.own.host)?;
    check_exposure(&options.security, options.listen_address().0)?;
    CredentialSource::load(&options.security, Some(&options.own.id))
}

/// Listens on the first of a name's addresses that this machine has, provided that the port is free
/// on all of them. Otherwise two processes could run one node, since resolvers vary their order.
pub(super) async fn bind_first(
    addresses: impl Iterator<Item = SocketAddr>,
) -> io::Result<TcpListener> {
    let (mut seen, mut bound) = (HashSet::new(), Vec::new());
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses.filter(|it| seen.insert(*it)) {
        match TcpListener::bind(address).await {
            Ok(listener) => bound.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => failure = error,
        }
    }
    bound.into_iter().next().ok_or(failure)
}

pub(super) fn cannot_listen(options: &TransportOptions, error: &io::Error) -> SetupError {
    let (host, port) = options.listen_address();
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "the port is already in use; stop the process that is listening on it, or choose \
             another port for this node"
                .to_owned()
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine has no such address; use one of its addresses for the node, or set a \
             separate listen address"
                .to_owned()
        }
        io::ErrorKind::PermissionDenied => "permission denied; use a port above 1023".to_owned(),
        _ => error.to_string(),
    };
    let address = PeerAddress { id: String::new(), host: host.to_owned(), port }.host_port();
    SetupError::Bind {
        node: options.own.id.clone(),
        address,
        reason,
        is_in_use: error.kind() == io::ErrorKind::AddrInUse,
    }
}
