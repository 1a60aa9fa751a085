//! A service's default bus, stored alongside its journal. It is opened on first use, so it has no
//! file, connection or thread until a choreographed saga needs it.
//!
//! Only callers that need the bus wait for it to open. If opening fails, the next caller retries.

use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;

use super::in_process::InProcessEventBus;
use super::journal::JournalEventBus;
#[cfg(feature = "postgres")]
use super::postgres::{PostgresBusOptions, PostgresEventBus};
use super::{
    BusEvent, BusReply, EventBus, EventBusError, ParkedEvent, SubscribeRequest, SubscriptionId,
};
use crate::base::sync::lock;

/// A hop waits for room in the next queue, so this must exceed the number of open sagas.
const PRIVATE_QUEUE_MAX: usize = 1 << 24;

type Opened = Result<Arc<dyn EventBus>, EventBusError>;
type Open = dyn Fn() -> Opened + Send + Sync;

enum BusState {
    Unused,
    Open(Arc<dyn EventBus>),
    Closed,
}

struct SharedBus {
    open: Box<Open>,
    // Held only briefly. `opening` is held while the bus is being opened.
    state: Mutex<BusState>,
    opening: Mutex<()>,
}

/// A bus that is opened on first use.
pub struct OnDemandEventBus {
    inner: Arc<SharedBus>,
    runtime: Handle,
    is_private: bool,
}

impl SharedBus {
    /// `None` before the first use.
    fn state_now(&self) -> Option<Opened> {
        match &*lock(&self.state) {
            BusState::Unused => None,
            BusState::Open(bus) => Some(Ok(Arc::clone(bus))),
            BusState::Closed => Some(Err(EventBusError::Closed)),
        }
    }

    /// Opens the bus if necessary. Blocks.
    fn opened(&self) -> Opened {
        let _guard = lock(&self.opening);
        if let Some(state_now) = self.state_now() {
            return state_now;
        }
        let bus = (self.open)()?;
        *lock(&self.state) = BusState::Open(Arc::clone(&bus));
        Ok(bus)
    }
}

impl OnDemandEventBus {
    /// `open` is called on a thread that may block.
    pub fn new(open: impl Fn() -> Opened + Send + Sync + 'static, runtime: Handle) -> Self {
        let (state, opening) = (Mutex::new(BusState::Unused), Mutex::default());
        let inner = Arc::new(SharedBus { open: Box::new(open), state, opening });
        Self { inner, runtime, is_private: false }
    }

    /// A bus in this process's memory. See [`EventBus::is_private`].
    pub fn private(runtime: Handle) -> Self {
        let handle = runtime.clone();
        let open = move || -> Opened {
            Ok(Arc::new(InProcessEventBus::new(PRIVATE_QUEUE_MAX, handle.clone())))
        };
        Self { is_private: true, ..Self::new(open, runtime) }
    }

    /// A bus in a file next to the journal's file.
    pub fn beside(journal: &Path, runtime: Handle) -> Self {
        let (file, handle) = (JournalEventBus::beside(journal), runtime.clone());
        let open =
            move || -> Opened { Ok(Arc::new(JournalEventBus::open(&file, handle.clone())?)) };
        Self::new(open, runtime)
    }

    /// A bus in the PostgreSQL database at `dsn`.
    #[cfg(feature = "postgres")]
    pub fn in_postgres(dsn: &str, runtime: Handle) -> Self {
        let (dsn, handle) = (dsn.to_owned(), runtime.clone());
        let open = move || -> Opened {
            let options = PostgresBusOptions::default();
            Ok(Arc::new(PostgresEventBus::open(&dsn, options, handle.clone())?))
        };
        Self::new(open, runtime)
    }

    /// Makes a call once the bus is open, or replies with the reason why it cannot be opened.
    fn with<T: 'static>(
        &self,
        reply: BusReply<T>,
        call: impl FnOnce(Arc<dyn EventBus>, BusReply<T>) + Send + 'static,
    ) {
        let work = move |bus: Opened| match bus {
            Ok(bus) => call(bus, reply),
            Err(error) => reply.send(Err(error)),
        };
        if let Some(state_now) = self.inner.state_now() {
            return work(state_now);
        }
        let inner = Arc::clone(&self.inner);
        self.runtime.spawn_blocking(move || work(inner.opened()));
    }
}

impl EventBus for OnDemandEventBus {
    fn is_durable(&self) -> bool {
        !self.is_private
    }

    fn is_private(&self) -> bool {
        self.is_private
    }

    fn is_on_demand(&self) -> bool {
        true
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        self.with(reply, move |bus, reply| bus.publish(event, reply));
    }

    fn publish_all(self: Arc<Self>, events: Vec<BusEvent>, reply: BusReply<()>) {
        self.with(reply, move |bus, reply| bus.publish_all(events, reply));
    }

    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>) {
        self.with(reply, move |bus, reply| bus.subscribe(request, reply));
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        self.with(reply, move |bus, reply| bus.unsubscribe(id, reply));
    }

    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        self.with(reply, move |bus, reply| bus.parked(limit, reply));
    }

    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>) {
        self.with(reply, move |bus, reply| bus.redrive(event_id, group, reply));
    }

    fn close(&self) {
        let _guard = lock(&self.inner.opening);
        let previous = std::mem::replace(&mut *lock(&self.inner.state), BusState::Closed);
        if let BusState::Open(bus) = previous {
            bus.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reply::answer_of;
    use crate::model::value::Value;

    #[test]
    fn the_file_is_created_by_the_first_use_and_never_after_the_close() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let journal = folder.path().join("j.db");
        let of = || OnDemandEventBus::beside(&journal, runtime.handle().clone());
        let event = || {
            let (id, kind, stream) = ("1".to_owned(), "K".to_owned(), "s".to_owned());
            BusEvent { id, kind, stream, body: Value::Null }
        };
        let file = folder.path().join("j.db-bus");
        let (unused, bus) = (of(), of());
        unused.close();
        assert!(!file.exists());
        let publish = |bus: &OnDemandEventBus| {
            runtime.block_on(answer_of(|reply| bus.publish(event(), reply)))
        };
        assert_eq!(publish(&bus), Ok(()));
        assert!(file.exists());
        bus.close();
        for closed in [unused, bus] {
            assert_eq!(publish(&closed), Err(EventBusError::Closed));
        }
    }
}
