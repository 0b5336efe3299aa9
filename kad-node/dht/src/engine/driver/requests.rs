//! Sends the requests of the state machine, each in a task.
//!
//! The STOREs of concurrent puts to one voter of a cluster are *merged* into one request, which saves
//! most of the work of both nodes. A STORE never waits for others: it takes further records only until
//! the tasks that are ready to run have had their turn. Elsewhere, a writer needs the contacts that a
//! response names for each key.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use kad_core::protocol::{Failure, Request, Response, StoreEntry};
use kad_core::{Contact, Input, RequestId};
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::{Completion, Driver};
use crate::engine::rpc::{Rpc, VerifiedResponse};
use crate::spans;

/// The bytes of the records of a merged STORE. Transports queue larger frames, for which the deadlines of
/// the single STOREs do not allow.
const MAX_MERGED_BYTES: usize = 2100;

/// The task of one request on the wire. It ends once the state machine has cancelled all its requests.
pub(super) struct RequestTask {
    task: AbortHandle,
    /// `None` once the task has begun to send it.
    unsent: Arc<Mutex<Option<Outgoing>>>,
}

impl Drop for RequestTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A request on the wire.
struct Outgoing {
    /// The requests of the state machine. If they are several, each is one entry of a STORE.
    ids: Vec<RequestId>,
    to: Contact<NodeAddress>,
    request: Request,
}

/// What the state machine knows about the recipient of a request.
#[derive(Clone, Copy)]
struct Route {
    client_mode: bool,
    /// Whether the peer gets the request only on a direct path.
    needs_host: bool,
    /// Whether the peer has answered at this address before.
    is_proven: bool,
}

impl Driver {
    pub(super) fn request(&mut self, id: RequestId, to: Contact<NodeAddress>, request: Request) {
        let is_mergeable = mergeable_entry(&request).is_some();
        if is_mergeable && let Some(task) = self.merge(id, &to, &request) {
            self.requests.insert(id, task);
            return;
        }

        let machine = &self.parts.machine;
        let known = machine.table().get(to.id);
        let route = Route {
            client_mode: machine.is_client(),
            needs_host: to.address.locator().is_some() && machine.needs_hosts(),
            is_proven: known.is_some_and(|entry| *entry.contact == to),
        };
        let peer = to.id;
        let ids = vec![id];
        let unsent = Arc::new(Mutex::new(Some(Outgoing { ids, to, request })));

        let rpc = self.parts.rpc.clone();
        let completions = self.completions.clone();
        let shared = unsent.clone();
        let send = async move {
            if is_mergeable {
                tokio::task::yield_now().await;
            }
            let outgoing = shared.lock().take();
            if let Some(outgoing) = outgoing {
                outgoing.send(&rpc, route, &completions).await;
            }
        };
        let task = machine.in_span_of(id, || spans::spawn(send)).abort_handle();

        let task = Arc::new(RequestTask { task, unsent });
        if is_mergeable {
            self.open_stores.retain(|_, task| task.strong_count() > 0);
            self.open_stores.insert(peer, Arc::downgrade(&task));
        }
        self.requests.insert(id, task);
    }

    /// Adds a STORE to an unsent STORE for the same peer, and returns the task of that STORE.
    fn merge(
        &self,
        id: RequestId,
        to: &Contact<NodeAddress>,
        request: &Request,
    ) -> Option<Arc<RequestTask>> {
        let task = self.open_stores.get(&to.id).and_then(Weak::upgrade)?;
        let is_added = task.unsent.lock().as_mut()?.add(id, to, request);
        is_added.then_some(task)
    }
}

impl Outgoing {
    /// Returns false if the request differs in more than its entry, or does not fit.
    fn add(&mut self, id: RequestId, to: &Contact<NodeAddress>, request: &Request) -> bool {
        let (
            Request::Store {
                entries,
                deployment,
                ..
            },
            Request::Store {
                deployment: other, ..
            },
            Some(entry),
        ) = (&mut self.request, request, mergeable_entry(request))
        else {
            return false;
        };
        let records = entries.iter().chain([entry]).flat_map(|it| &it.record);
        let bytes: usize = records.map(|record| record.as_bytes().len()).sum();
        if self.to != *to || deployment != other || bytes > MAX_MERGED_BYTES {
            return false;
        }

        entries.push(entry.clone());
        self.ids.push(id);
        true
    }

    /// Sends the request, and reports its progress and its result. The driver may have stopped.
    async fn send(self, rpc: &Rpc, route: Route, completions: &mpsc::Sender<Completion>) {
        let result = self.exchange(rpc, route, completions).await;
        if let [id] = self.ids[..] {
            let _ = completions.send(Completion::Request(id, result)).await;
            return;
        }

        for (index, &id) in self.ids.iter().enumerate() {
            let part = match &result {
                Ok(merged) => part_of(merged, index, self.ids.len()),
                Err(failure) => Err(*failure),
            };
            let _ = completions.send(Completion::Request(id, part)).await;
        }
    }

    async fn exchange(
        &self,
        rpc: &Rpc,
        route: Route,
        completions: &mpsc::Sender<Completion>,
    ) -> Result<VerifiedResponse, Failure> {
        // An open network gives no replica to a relayed peer.
        if route.needs_host {
            Box::pin(rpc.check_host(&self.to)).await?;
        }

        let (reporter, mut progress) = watch::channel(false);
        let report = |sent| {
            reporter.send_replace(sent);
        };
        let Self { to, request, .. } = self;
        let response = rpc.request(to, route.is_proven, route.client_mode, request, &report);
        let mut response = pin!(AssertUnwindSafe(response).catch_unwind());
        loop {
            tokio::select! {
                biased;
                result = &mut response => return result.unwrap_or(Err(Failure::Local)),
                Ok(()) = progress.changed() => {
                    let sent = *progress.borrow_and_update();
                    for &id in &self.ids {
                        let _ = completions.send(Completion::Input(Input::Progress { id, sent })).await;
                    }
                }
            }
        }
    }
}

/// The only entry of a writer's STORE in a cluster, if the record leaves space for others.
fn mergeable_entry(request: &Request) -> Option<&StoreEntry> {
    let Request::Store {
        entries,
        is_passed_on: false,
        deployment: Some(_),
    } = request
    else {
        return None;
    };
    let [entry] = &entries[..] else {
        return None;
    };
    let bytes = entry.record.as_ref().ok()?.as_bytes().len();
    (bytes <= MAX_MERGED_BYTES / 2).then_some(entry)
}

/// The response to one of the `count` entries of a merged STORE. A rejection concerns all entries.
fn part_of(
    merged: &VerifiedResponse,
    index: usize,
    count: usize,
) -> Result<VerifiedResponse, Failure> {
    let mut part = merged.clone();
    if let Response::Stored { verdicts, .. } = &mut part.response {
        if verdicts.len() != count {
            return Err(Failure::Malformed);
        }
        *verdicts = vec![verdicts[index]];
    }
    Ok(part)
}
