//! The dials in progress.
//!
//! A dial runs in a task of its own. Through a relay it may take longer than its first request waits,
//! and the next request then finds the channel open.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::session::Session;
use super::sessions::Sessions;
use super::{AdapterError, Dialer};
use crate::quic::NodeAddress;
use crate::{Locator, WireAddress as _};

/// Concurrent dials: twice those of a change of metadata or of the secret. Full: the request fails, and its peer is not blamed.
const MAX_DIALS: usize = 512;

/// About 17 round trips of 300 ms, which a circuit of libp2p over TCP needs.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

type Dialled = Result<Arc<Session>, AdapterError>;

pub(super) struct Dials {
    dialer: Box<dyn Dialer>,
    sessions: Arc<Sessions>,
    /// By the whole address, so that made-up routes do not delay the dial of the true routes.
    running: Mutex<HashMap<NodeAddress, watch::Receiver<Option<Dialled>>>>,
}

impl Dials {
    pub(super) fn new(dialer: Box<dyn Dialer>, sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self {
            dialer,
            sessions,
            running: Mutex::default(),
        })
    }

    /// The open session with the peer that an address names, or else a new session.
    pub(super) async fn dial(
        self: &Arc<Self>,
        address: &NodeAddress,
        needs_direct_path: bool,
    ) -> Dialled {
        let locator = address.locator().ok_or(AdapterError::NoLocator)?;
        if let Some(session) = self.sessions.named(locator.name()) {
            return Ok(session);
        }

        let mut result = self.join_or_start(address, locator, needs_direct_path)?;
        let result = result.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|result| result.clone());
        result.unwrap_or(Err(AdapterError::Closed))
    }

    fn join_or_start(
        self: &Arc<Self>,
        address: &NodeAddress,
        locator: &Locator,
        needs_direct_path: bool,
    ) -> Result<watch::Receiver<Option<Dialled>>, AdapterError> {
        if self.sessions.is_closed() {
            return Err(AdapterError::Closed);
        }
        let mut running = self.running.lock();
        if let Some(result) = running.get(address) {
            return Ok(result.clone());
        }
        if running.len() >= MAX_DIALS {
            return Err(AdapterError::TooManyDials);
        }

        let (sender, result) = watch::channel(None);
        running.insert(address.clone(), result.clone());
        let dials = self.clone();
        let address = address.clone();
        let locator = locator.clone();
        self.sessions.spawn(async move {
            let dialling = dials
                .dialer
                .dial(&locator, address.ip_sockets(), needs_direct_path);
            let dialled = match timeout(DIAL_TIMEOUT, dialling).await {
                Ok(Ok(channel)) => dials.sessions.add(channel, true),
                Ok(Err(error)) => Err(AdapterError::Dial(error.into())),
                Err(_) => Err(AdapterError::DialTimeout),
            };
            dials.running.lock().remove(&address);
            sender.send_replace(Some(dialled));
        });
        Ok(result)
    }
}
