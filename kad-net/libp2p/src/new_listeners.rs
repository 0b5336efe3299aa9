//! Holds back dials while a new listener of the application has no address yet.
//!
//! The relay client of libp2p closes a listener if anything else is dialling its relay. That relay is often a
//! bootstrap node too, which a node dials as soon as the swarm is polled.

use std::collections::HashSet;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use libp2p::core::transport::ListenerId;
use libp2p::swarm::{FromSwarm, ListenerClosed, NewListenAddr};
use tokio::time::{Sleep, sleep};

/// Ample time for the swarm to begin the dial of a relay.
const MAX_PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct NewListeners {
    listeners: HashSet<ListenerId>,
    /// It begins with the first poll, as the swarm may be polled long after it was built.
    pause: Option<Pin<Box<Sleep>>>,
}

impl NewListeners {
    pub(crate) fn on_swarm_event(&mut self, event: &FromSwarm<'_>) {
        match event {
            FromSwarm::NewListener(event) => {
                self.listeners.insert(event.listener_id);
            }
            FromSwarm::NewListenAddr(NewListenAddr { listener_id, .. })
            | FromSwarm::ListenerClosed(ListenerClosed { listener_id, .. }) => {
                self.listeners.remove(listener_id);
            }
            _ => {}
        }
    }

    /// Ready when dials may begin.
    pub(crate) fn poll_settled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.listeners.is_empty() {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(MAX_PAUSE)));
            std::task::ready!(pause.as_mut().poll(cx));
            self.listeners.clear();
        }
        self.pause = None;
        Poll::Ready(())
    }
}
